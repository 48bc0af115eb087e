"""Gossip in which the sites also share the step sizes of Adam. The setting `method.squares_every` chooses it.

    local squares ─ coarse ─▶ message ─ bounded_mean ─▶ shared squares ─ finish ─▶ the squares of the next steps

A site sends the squares of its *local* gradients. If it sent the shared ones again, rounding would freeze them, and one
site could raise them by the bound in each exchange. Adam has only one mean, so `ADDED` records the part from mixing.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from aggregation.algorithms.coarse_squares import bounded_mean, coarse, disclosed, least_share, rounded
from aggregation.algorithms.gossip import Gossip
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Values
from aggregation.param_space import ParamSpace
from aggregation.store import Channel, Delivery, Store, model_channel
from aggregation.vector_pool import empty_like, in_pieces, release_files

# B nodes, K slots, M = K + 1 with the local node first, D entries of the model, E entries of a tensor,
# C entries of a bundle of tensors

SQUARES, STEPS = "adam.s", "adam.k"
SHARED = "squares.shared"  # the result of the last mix, which depends only on coarse squares, [B, D]
ADDED = "squares.added"  # by the last `finish` to Adam's mean of the local squares, [B, D]
MIXED_AT = "squares.mixed-at"  # Adam's number of steps at that time, int64 [B]
SUMMED_FOR = "squares.summed-for"  # between `mix` and `finish`: the number of Adam's next step; otherwise 0
RESTING = (SHARED, ADDED)  # no local step uses them
SUM_STATE = (STEPS, SHARED, MIXED_AT, SUMMED_FOR)  # all that `outbox` and `mix` use besides x, if a node `has_sum`
STATE = (*SUM_STATE, SQUARES, ADDED)  # the same for any node
PRECISION = 1e-5  # of a difference between two float32 means


@dataclass
class SharedSquares(Gossip):
    """Mix the models in each round, and Adam's mean of squared gradients ŝ in one of `every` rounds.

    Local Adam gives a site's small gradients the same step as another site's large ones. So the mean of the models does
    not minimise the mean loss, and the majority erases a class that only one site has. With a common ŝ it does.

    `beta2` is that of the local step, or None if that is not Adam. Only the plain mean mixes ŝ, and otherwise zeros
    are sent. With `holds`, ŝ is first mixed in the second round, and Adam gets it again after every round. Only the
    messages of changes can follow that schedule. Channels: x and s, LATEST.
    Source: [Chen, Li & Li 2020, Toward Communication Efficient Adaptive Gradient Method].
    """

    every: int
    beta2: float | None
    total_rounds: int = 0
    holds: bool = False

    @property
    def channels(self) -> tuple[Channel, ...]:
        squares = Channel(
            "s", Delivery.LATEST, lambda space: space.width, dtype="exponent", codec=False, every=self.every
        )
        return model_channel(), squares

    def is_due(self, round: int) -> bool:
        """Return whether the messages of `round` contain the squares."""
        first = 1 if self.holds else self.every - 1
        return (round - first) % self.every == 0 or 0 < self.total_rounds <= round + 1

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        sent_BD = torch.zeros_like(st["x"])
        if any(map(self.is_due, ctx.t.tolist())):
            for span, sent_BC in self.squares_to_send(st, ctx.space):
                sent_BD[:, span] = sent_BC
        return {"x": st["x"], "s": sent_BD}

    def squares_to_send(self, st: Store, space: ParamSpace) -> Iterator[tuple[slice, Tensor]]:
        """Yield the channel s of a round that `is_due`, in pieces with their columns. It is 0 where nothing comes."""
        for span, bundle in space.bundles if self.beta2 is not None else ():
            sum_BC = self._sum_so_far(st, span, bundle)
            for piece in in_pieces(slice(0, bundle.width)):
                sent_BC = rounded(sum_BC[:, piece], octaves=1)
                yield slice(span.start + piece.start, span.start + piece.stop), sent_BC

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        has_squares_BK = inbox.meta.ok & inbox.first("s").isfinite()
        if self.beta2 is None or not has_squares_BK.any():
            return
        w_BK = inbox.meta.w.masked_fill(~inbox.meta.ok, 0.0)
        w_BM = torch.cat([(1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0), w_BK], dim=1)
        has_any_B = has_squares_BK.any(dim=1)
        for span, bundle in ctx.space.bundles:
            shared_BC = st.resting(SHARED)[:, span]
            own_BC = self._sum_so_far(st, span, bundle)
            received = inbox.channels["s"].columns(span)
            for part in (segment.span for segment in bundle.segments):
                last_BE = shared_BC[:, part]
                members = [own_BC[:, part], *_slots(received.columns(part), has_squares_BK, last_BE)]
                mean_BE = bounded_mean(members, w_BM, out=last_BE if has_any_B.all() else None)
                last_BE.copy_(_chosen(has_any_B, mean_BE, last_BE))
                del members  # before the next ones are made
            release_files()
        st[SUMMED_FOR] = (st[STEPS] + 1).where(has_any_B.cpu(), st.state(SUMMED_FOR, st[STEPS].cpu()))

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Pass the shared squares to Adam, once for all hops of a round."""
        if SUMMED_FOR not in st or self.beta2 is None:
            return
        is_held_B = ~has_sum(st) & (st[MIXED_AT] > 0) & (_steps_since_mix(st) > 0) & self.holds
        gets_them_B = has_sum(st) | is_held_B
        if not gets_them_B.any():
            return
        filled_B1 = self._filled(st)
        own_part_B1 = filled_B1.new_tensor([[1 - site.max_momentum] for site in ctx.sites] or [[0.0]])
        own_part_B1 = own_part_B1 * is_held_B[:, None].to(filled_B1)
        spare_BD = empty_like(st["x"])
        for span, bundle in ctx.space.bundles:
            shared_BC, local_BC = st.resting(SHARED)[:, span], self.local_squares(st, span, spare_BD)
            vectors = shared_BC, local_BC, st[SQUARES][:, span], st[ADDED][:, span]
            for segment in bundle.segments:
                numbers = least_share(shared_BC[:, segment.span], local_BC[:, segment.span]), own_part_B1, filled_B1
                for piece, kept_BC in disclosed(local_BC, segment):
                    _pass_to_adam([kept_BC, *(one[:, piece] for one in vectors)], numbers, gets_them_B)
            release_files()
        st[MIXED_AT] = st[STEPS].where(gets_them_B, st[MIXED_AT])
        st[SUMMED_FOR] = torch.zeros_like(st[SUMMED_FOR])

    def local_squares(self, st: Store, span: slice, spare_BD: Tensor | None = None) -> Tensor:
        """Return the ŝ of the local gradients alone, for the entries `span`. It may use the memory of `spare_BD`."""
        all_BC, added_BC = st.state(SQUARES, st["x"])[:, span], st.resting(ADDED)[:, span]
        left_B1, filled_B1 = self._left_after(_steps_since_mix(st)).to(all_BC), self._filled(st)
        local_BC = torch.empty_like(all_BC) if spare_BD is None else spare_BD.view(-1)[: all_BC.numel()].view_as(all_BC)
        for piece in in_pieces(slice(0, all_BC.shape[1])):
            vectors = all_BC[:, piece], added_BC[:, piece], local_BC[:, piece]
            if not kernels.on_entries("local_squares", vectors, (left_B1, filled_B1, PRECISION)):
                own_BC = (all_BC[:, piece] - added_BC[:, piece] * left_B1).clamp_min_(PRECISION * all_BC[:, piece])
                torch.nan_to_num(own_BC.div_(filled_B1), out=local_BC[:, piece])
        return local_BC

    def _sum_so_far(self, st: Store, span: slice, bundle: ParamSpace) -> Tensor:
        """Return the coarse squares of a bundle after local steps, and the shared ones between two hops."""
        shared_BC = st.resting(SHARED)[:, span]
        has_trained_B = (_steps_since_mix(st) > 0) & ~has_sum(st)
        if not has_trained_B.any():
            return shared_BC
        local_BC = self.local_squares(st, span)
        return _chosen(has_trained_B, coarse(local_BC, bundle, out=local_BC), shared_BC)

    def _left_after(self, steps_B: Tensor) -> Tensor:
        """Return the share of Adam's mean that is left after these steps, float64 [B, 1]."""
        assert self.beta2 is not None
        return torch.pow(self.beta2, steps_B.double())[:, None]

    def _filled(self, st: Store) -> Tensor:
        """Return Adam's bias correction 1 − β₂^k, [B, 1]. Sites have done different numbers of steps."""
        return (1.0 - self._left_after(st[STEPS].clamp_min(1))).to(st["x"])


def has_sum(st: Store) -> Tensor:
    """Return which nodes have mixed squares that Adam does not have yet, bool [B]."""
    steps_B = st[STEPS].cpu()
    return st.state(SUMMED_FOR, steps_B) == steps_B + 1


def _pass_to_adam(vectors: Sequence[Tensor], numbers: Sequence[Tensor], gets_them_B: Tensor) -> None:
    """Write one piece of the squares for a site's next steps: the shared ones, but no less than a share of the local.

    The share is 1 for withheld squares, because the mean lacks them. Held squares also keep the site's own part,
    because its gradients may have grown, and a new mean would have that part of them.
    """
    if kernels.on_entries("pass_to_adam", vectors, numbers):
        return
    disclosed_BC, shared_BC, local_BC, squares_BC, added_BC = vectors
    least_B1, own_part_B1, filled_B1 = numbers
    share_BC = disclosed_BC.le_(0.0).clamp_min_(least_B1)  # as numbers, because torch is slow with masks
    used_BC = share_BC.mul_(local_BC).clamp_min_(shared_BC).clamp_min_(local_BC * own_part_B1)
    squares_BC.copy_(_chosen(gets_them_B, used_BC * filled_B1, squares_BC))
    added_BC.copy_(_chosen(gets_them_B, (used_BC - local_BC).mul_(filled_B1), added_BC))


def _slots(received: Values, has_squares_BK: Tensor, last_BE: Tensor) -> Iterator[Tensor]:
    """Yield each slot's squares of one tensor, [B, E]. The last shared ones replace those that a message lacks."""
    for slot in range(received.shape[1]):
        squares_BE = torch.empty_like(last_BE)
        for piece in in_pieces(slice(0, last_BE.shape[1])):
            sent_BC = received.slot(slot, piece, last_BE.device)
            squares_BE[:, piece].copy_(_chosen(has_squares_BK[:, slot], sent_BC, last_BE[:, piece])).clamp_min_(0.0)
        yield squares_BE


def _chosen(is_chosen: Tensor, vectors: Tensor, others: Tensor) -> Tensor:
    """Return the `vectors` [..., E] where `is_chosen` [...], and the `others` elsewhere. Usually all are chosen."""
    return vectors if is_chosen.all() else vectors.where(is_chosen[..., None].to(vectors.device), others)


def _steps_since_mix(st: Store) -> Tensor:
    like_B = torch.zeros(st.num_nodes, dtype=torch.int64)
    return st.state(STEPS, like_B) - st.state(MIXED_AT, like_B)
