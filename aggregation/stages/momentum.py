"""Nesterov momentum on the mean of all members, as a server's optimizer would apply it.

    x ← y + μ·(y − y⁻)        y is the mean of this round, and y⁻ that of the round before

This equals the outer optimizer `diloco` with lr = 1. In this form the only state is the last mean, which all members
share. So a device that joins, restarts or catches up has the others' momentum one round later, and none is sent.
Running statistics are only averaged.

Steady progress grows by the factor 1/(1 − μ). The mean of n sites has the progress of one, so μ = 1 − 1/n gives that of
training in one place. More would overfit sooner than the same epochs do there. So that limits a script's μ.

Source: [Hsu, Qi & Brown 2019, Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification]. The limit is that of [Chen & Huo 2016, Scalable Training of Deep Learning Machines by Incremental Block
Training with Intra-block Parallel Optimization and Blockwise Model-Update Filtering].
"""

from collections.abc import Callable

from aggregation.features import Features
from aggregation.lazy_torch import Tensor
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx
from aggregation.sites import Weighting
from aggregation.stages.base import Stage
from aggregation.store import ITERATE, Store
from aggregation.vector_pool import in_pieces

# B nodes, D entries of the model, C entries of a piece

VOTES = "held_out_votes"  # the buffer of `aggregation.stages.best_model`
LAST_MEAN = "round-momentum.mean"
NEXT_ROUND = "round-momentum.round"  # the round that may use `LAST_MEAN`, int64 [B]; 0: none


def momentum_at(site: Weighting, features: Features) -> float:
    """Return μ for one site's round."""
    momentum = features.momentum.value * (site.has_one_mean and not site.has_return)
    return min(momentum, site.max_momentum) if features.limits_momentum else momentum


def last_mean(st: Store, ctx: Ctx) -> Tensor | None:
    """Return y⁻ [B, D] for the round of `ctx`, or None if that round has no momentum."""
    follows = NEXT_ROUND in st and bool(((st[NEXT_ROUND] == ctx.t) & (ctx.t > 0)).all())
    return st[LAST_MEAN] if follows and LAST_MEAN in st else None


def follow_mean(st: Store, last_BD: Tensor, ctx: Ctx) -> None:
    """Give the round of `ctx` the momentum of another member, whose `last_mean` is `last_BD`."""
    st.resting(LAST_MEAN).copy_(last_BD)
    st[NEXT_ROUND] = ctx.t.clone()


class Momentum(Stage):
    """Acts only at sites that share one mean with all others, because it amplifies the differences between members."""

    resting = (LAST_MEAN,)

    @property
    def is_on(self) -> bool:
        return bool(self.features.momentum)

    def restart(self, st: Store, ctx: Ctx) -> None:
        if NEXT_ROUND in st:
            st[NEXT_ROUND].zero_()

    def after_round(self, st: Store, ctx: Ctx) -> None:
        if not keeps_mean_of_two(st, ctx, self.features) and any(momentum_at(one, self.features) for one in ctx.sites):
            add_momentum(st, st["x"], ctx, self.features)


def keeps_mean_of_two(st: Store, ctx: Ctx, features: Features) -> bool:
    """Return whether `KeptModel` keeps the mean of y and y⁻. It then adds the momentum in the same pass.

    Once there is an iterate, it must follow the rounds, also while a script turns the feature off.
    """
    two = features.mean_of_two
    has_other_model = bool(features.running_mean) or any(one.name == VOTES for one in ctx.space.segments)
    return features.keeps_best and not has_other_model and bool(two or (two.asked and ITERATE in st))


def add_momentum(
    st: Store, y_BD: Tensor, ctx: Ctx, features: Features, before: Callable[[slice], None] = lambda _: None
) -> None:
    """Add the momentum to y, and keep the former y as the last mean. `before(piece)` may write that piece of y."""
    last_BD, momenta = st.resting(LAST_MEAN), [momentum_at(site, features) for site in ctx.sites]
    moved = ctx.space.trained if any(momenta) else ()
    for piece in in_pieces(*(ctx.space.untrained if moved else (slice(0, y_BD.shape[1]),))):
        before(piece)
        last_BD[:, piece] = y_BD[:, piece]
    if not moved:
        return
    next_B = st.state(NEXT_ROUND, ctx.t)
    follows_B = (next_B == ctx.t) & (next_B > 0)
    momentum_B1 = (y_BD.new_tensor(momenta) * follows_B.to(y_BD))[:, None]
    st[NEXT_ROUND] = ctx.t + 1
    move = _move_exactly if features.changes else _move
    for piece in in_pieces(*moved):
        before(piece)
        move(y_BD[:, piece], last_BD[:, piece], momentum_B1)


def _move(y_BC: Tensor, last_BC: Tensor, momentum_B1: Tensor) -> None:
    """Add the momentum to y, and keep the former y as the last mean."""
    moved_BC = y_BC.lerp(last_BC, -momentum_B1)
    last_BC.copy_(y_BC)
    y_BC.copy_(moved_BC)


def _move_exactly(y_BC: Tensor, last_BC: Tensor, momentum_B1: Tensor) -> None:
    """Do `_move` with the same bits on all processors."""
    if not kernels.on_entries("momentum", (y_BC, last_BC), (momentum_B1,), models=[y_BC]):
        moved_BC = (y_BC - last_BC).mul_(momentum_B1).add_(y_BC)
        last_BC.copy_(y_BC)
        y_BC.copy_(moved_BC)
