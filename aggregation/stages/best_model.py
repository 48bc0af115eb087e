"""Keeps the best model so far: a running mean of the mixed models, chosen by the held-out loss of all sites.

Short rounds give noisy models, and many rounds overfit. So between two rounds the model x is the *kept* one. Local
steps continue from the iterate z, which is the result of the last mix. After each mix:

    m ← m + max(r, 2/(k + 2))·(z − m)            the running mean of the last k mixes

and in every `EVERY`-th round:

    Δ ← the vote of the last check               now a mean over sites, because it was mixed with the model
    best ← candidate    if excess + Δ ≤ τ        `excess` is the loss of `best` above the lowest one so far
    z, m ← best         after `PATIENCE` rounds without a new best, so that z never overfits far
    candidate ← m
    vote ← loss(candidate) − loss(best)          on the site's held-out rows

The kept model is m while candidates win, and otherwise `best`. Both losses are measured on the current rows, so new
data or members need no reset. The tolerance τ is the sites' mean of ½ / held-out rows. It prefers the later model where
few rows cannot tell the two apart. On a complete graph all sites decide alike. The votes travel in the model's buffer
`VOTES`.

The two sides of a cut choose different `best` models, and no common model beats those on their own rows. So each side
starts again from the mix that ends the cut.

A model without that buffer can keep only m, at the rate clip(`WARM_UP`/k, 1/`method.mean_rounds`, 1). With unlike
sites, z swings between their classes from round to round, and m does not.

That mean lags by an eighth of the run, which costs accuracy while the model still improves. `method.mean_of_two` keeps

    y + w·(y⁻ − y),    w = min(½, (t − 1)·μ/2)       y is the mean of round t before its momentum μ, and y⁻ the last one

instead. A swing from round to round cancels at w = ½. The weight rises as the momentum makes up for its lag.

Source: the running mean of [Polyak & Juditsky 1992, Acceleration of Stochastic Approximation by Averaging], and early
stopping as in [Prechelt 1998, Early Stopping - But When?]. The votes are ours.
"""

from typing import cast

from aggregation.features import Features
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx, HeldOutEvaluator
from aggregation.param_space import ParamSpace
from aggregation.stages.base import Stage
from aggregation.stages.momentum import LAST_MEAN, NEXT_ROUND, VOTES, add_momentum, keeps_mean_of_two, momentum_at
from aggregation.store import ITERATE, Store
from aggregation.vector_pool import in_pieces, release_files

# B nodes, D entries of the model, C entries of a piece

WARM_UP = 8  # rounds before a model without votes is averaged, because early models are soon outdated
MIN_LEAD = 1 / 16  # takes the place of a smaller μ, so the mean of two lags by at most 3 % of the rounds
EVERY = 5  # rounds
PATIENCE = 50  # rounds
MIN_RATE = 0.08  # r
TOLERANCE = 0.5  # of the summed loss of one site's held-out rows
MIN_GAIN = 1e-5  # a smaller fall of the loss is no progress

MEAN, CANDIDATE, BEST = "best.mean", "best.candidate", "best.model"
MIXES = "best.mixes"  # k, int64 [B]
MEANS = "best.means"  # the y that the mean of two has seen, int64 [B]
EXCESS = "best.excess"  # float32 [B]
LOSING = "best.losing"  # rounds since a candidate has won, int64 [B]
HAS_WON = "best.has-won"  # whether any candidate has won here, bool [B]
FLAT = "best.flat"  # rounds since the lowest loss, int64 [B]


class KeptModel(Stage):
    """Keeps the best model if the layout has votes, and otherwise a mean of rounds. Votes need the whole model."""

    resting = (MEAN, CANDIDATE, BEST, LAST_MEAN)

    @property
    def is_on(self) -> bool:
        return self.features.keeps_best

    def restart(self, st: Store, ctx: Ctx) -> None:
        if _votes_in(ctx.space):
            _begin_best(st)
        elif self.features.running_mean:
            _begin_mean(st, (ITERATE, MEAN))
        elif keeps_mean_of_two(st, ctx, self.features):
            _begin_mean(st, (ITERATE,))

    def before_steps(self, st: Store) -> None:
        resume(st)

    def after_round(self, st: Store, ctx: Ctx) -> None:
        if votes := _votes_in(ctx.space):
            if _was_chosen_apart(st, ctx):
                st["x"][:, votes] = 0.0
                _begin_best(st)
            _keep_best(st, ctx, votes)
        elif self.features.running_mean:
            _keep_mean(st, self.features.running_mean.value)
        elif keeps_mean_of_two(st, ctx, self.features):
            _keep_mean_of_two(st, ctx, self.features)


def _begin_best(st: Store) -> None:
    x_BD = st["x"]
    for name in (ITERATE, MEAN, CANDIDATE, BEST):
        st[name] = x_BD.clone()
    for name in (MIXES, LOSING, FLAT):
        st[name] = x_BD.new_zeros(len(x_BD), dtype=torch.int64)
    st[EXCESS] = x_BD.new_zeros(len(x_BD))
    st[HAS_WON] = x_BD.new_zeros(len(x_BD), dtype=torch.bool)


def _was_chosen_apart(st: Store, ctx: Ctx) -> bool:
    """Return whether sites return in this mix that have had no vote on `best`. Only a daemon reports that."""
    return len(ctx.sites) == 1 and int(st[LOSING][0]) + EVERY < ctx.sites[0].rounds_apart


def resume(st: Store) -> None:
    """Replace the kept model with the iterate, before local steps."""
    if ITERATE in st and st["x"] is not st[ITERATE]:
        st["x"].copy_(st[ITERATE])
        release_files()


def _keep_best(st: Store, ctx: Ctx, votes: slice) -> None:
    """Record the mixed model x as the iterate, and replace it with the kept model."""
    st[ITERATE].copy_(st["x"])
    rate_B = (2 / (st[MIXES] + 2)).clamp_min(MIN_RATE)
    st[MEAN].lerp_(st[ITERATE], rate_B[:, None])
    st[MIXES] += 1
    is_due_B = (ctx.t + 1) % EVERY == 0
    if is_due_B.any():
        ids = is_due_B.nonzero()[:, 0]
        due = st.take(ids)
        _decide(due, votes)
        st.put(ids, due)
        st[ITERATE][ids, votes] = _votes(st, ctx)[ids].to(st["x"])
    has_stopped_B = st[HAS_WON] & (st[LOSING] > 0)
    st["x"] = torch.where(has_stopped_B[:, None], st[BEST], st[MEAN])


def _begin_mean(st: Store, copies: tuple[str, ...]) -> None:
    for name in copies:
        st.resting(name).copy_(st["x"])
        release_files()
    st[MIXES] = st["x"].new_zeros(st.num_nodes, dtype=torch.int64)
    restart_mean(st)


def restart_mean(st: Store) -> None:
    """Let the next mixed model replace the running mean or the mean of two, if there is one."""
    _forget(st, MIXES, MEANS)


def _forget(st: Store, *counts: str) -> None:
    for name in st.keys() & counts:
        st[name].zero_()


def _keep_mean(st: Store, rounds: float) -> None:
    """Record the mixed model x as the iterate, and replace it with the mean of about `rounds` iterates."""
    x_BD, iterate_BD, mean_BD = st["x"], st.resting(ITERATE), st.resting(MEAN)
    rate_B1 = (WARM_UP / (st[MIXES] + 1)).clamp(1 / rounds, 1.0)[:, None]
    st[MIXES] += 1
    _forget(st, MEANS)
    for piece in in_pieces(slice(0, x_BD.shape[1])):
        x_BC, iterate_BC, mean_BC = vectors = [one[:, piece] for one in (x_BD, iterate_BD, mean_BD)]
        if not kernels.on_entries("keep_mean", vectors, (rate_B1,), models=[x_BC, iterate_BC]):
            iterate_BC.copy_(x_BC)
            x_BC.copy_(mean_BC.lerp_(x_BC, rate_B1))


def _keep_mean_of_two(st: Store, ctx: Ctx, features: Features) -> None:
    """Make y with its momentum the iterate, and replace the model with the mean of y and y⁻."""
    x_BD, iterate_BD, last_BD = st["x"], st.resting(ITERATE), st.resting(LAST_MEAN)
    means_B = st.state(MEANS, ctx.t)
    momentum_B = x_BD.new_tensor([momentum_at(site, features) for site in ctx.sites] or [0.0])
    weight_B = ((ctx.t - 1).to(x_BD) * momentum_B.clamp_min(MIN_LEAD) / 2).clamp(0.0, 0.5)
    weight_B1 = (weight_B * (means_B > 0).to(x_BD) * bool(features.mean_of_two))[:, None]
    means_B += 1
    _forget(st, MIXES)

    def keep(piece: slice) -> None:
        x_BC, iterate_BC, last_BC = vectors = [one[:, piece] for one in (x_BD, iterate_BD, last_BD)]
        if not kernels.on_entries("keep_mean_of_two", vectors, (weight_B1,), models=[x_BC, iterate_BC]):
            iterate_BC.copy_(x_BC)
            x_BC.lerp_(last_BC, weight_B1)

    add_momentum(st, iterate_BD, ctx, features, before=keep)


def rounds_without_progress(st: Store) -> int | None:
    """Return the rounds since the lowest held-out loss of the first node, or None if no best model is kept."""
    return int(st[FLAT][0]) if FLAT in st else None


def _decide(st: Store, votes: slice) -> None:
    """Count the votes on the last candidate, and name the next one."""
    change_B, tolerance_B = st[ITERATE][:, votes].T
    excess_B = st[EXCESS] + change_B
    wins_B = excess_B <= tolerance_B
    st[BEST] = torch.where(wins_B[:, None], st[CANDIDATE], st[BEST])
    st[EXCESS] = torch.where(wins_B, excess_B.clamp_min(0.0), st[EXCESS])
    st[HAS_WON] |= wins_B
    st[LOSING] = (st[LOSING] + EVERY) * ~wins_B
    st[FLAT] = (st[FLAT] + EVERY) * (excess_B > -MIN_GAIN)
    returns_B1 = ((st[LOSING] % PATIENCE == 0) & ~wins_B)[:, None]
    st[ITERATE] = torch.where(returns_B1, st[BEST], st[ITERATE])
    st[MEAN] = torch.where(returns_B1, st[BEST], st[MEAN])
    if NEXT_ROUND in st:  # the way back is no progress
        st[NEXT_ROUND] *= ~returns_B1[:, 0]
    st[CANDIDATE] = st[MEAN].clone()


def _votes(st: Store, ctx: Ctx) -> Tensor:
    """Return Δ and τ of each node, [B, 2]. A node without held-out rows abstains."""
    evaluator = cast(HeldOutEvaluator, ctx.eval)  # only models of local data have votes
    candidate_B, best_B, rows_B = evaluator.held_out_losses(torch.stack([st[CANDIDATE], st[BEST]], dim=1)).T
    votes_B2 = torch.stack([candidate_B - best_B, TOLERANCE / rows_B], dim=1).nan_to_num(0.0, 0.0, 0.0)
    if ctx.sites:  # where the mix ignores sizes, a vote counts as much as the site's progress
        votes_B2 *= votes_B2.new_tensor([[site.progress] for site in ctx.sites])
    return votes_B2


def _votes_in(space: ParamSpace) -> slice | None:
    return next((segment.span for segment in space.segments if segment.name == VOTES), None)
