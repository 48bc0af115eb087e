"""Gossip in which the sites also share the step sizes of Adam. The setting `method.squares_every` chooses it.

    local squares ─ coarse ─▶ message ─ bounded_mean ─▶ shared squares ─ finish ─▶ the squares of the next steps

A site sends the squares of its *local* gradients. If it sent the shared ones again, rounding would freeze them, and one
site could raise them by the bound in each exchange. Adam has only one mean, so `ADDED` records the part from mixing.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from aggregation.algorithms.coarse_squares import bounded_mean, disclosed, least_share, make_coarse, means_of, rounded
from aggregation.algorithms.gossip import Gossip
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, Values
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Channel, Delivery, Store, model_channel
from aggregation.vector_pool import in_pieces, release_files

# B nodes, K slots, M = K + 1 with the local node first, D entries of the model, E entries of a tensor,
# C entries of a piece

SQUARES, STEPS = "adam.s", "adam.k"
SHARED = "squares.shared"  # the result of the last mix, which depends only on coarse squares, [B, D]
ADDED = "squares.added"  # by the last `finish` to Adam's mean of the local squares, [B, D]
MIXED_AT = "squares.mixed-at"  # Adam's number of steps at that time, int64 [B]
SUMMED_FOR = "squares.summed-for"  # between `mix` and `finish`: the number of Adam's next step; otherwise 0
RESTING = (SHARED, ADDED)  # no local step uses them
SUM_STATE = (STEPS, SHARED, MIXED_AT, SUMMED_FOR)  # all that `outbox` and `mix` use besides x, if a node `has_sum`
STATE = (*SUM_STATE, SQUARES, ADDED)  # the same for any node
PRECISION = 1e-5  # of a difference between two float32 means


class OtherAdam(Protocol):
    """An Adam of one node whose squares are not in the store. It lends them, so that they need no copy."""

    @property
    def device(self) -> torch.device:
        """The device of the lent squares."""

    def lend(self, segment: Segment) -> tuple[Tensor | None, float]:
        """Return the squares of one tensor, float32 [1, E], and their bias correction. None: Adam has none."""

    def take_back(self, segment: Segment, squares_1E: Tensor) -> None:
        """Use the lent squares in the next steps, because they have changed."""


class _TensorState(NamedTuple):
    """The state of one tensor of the model. Each vector is [B, E]."""

    segment: Segment
    shared: Tensor
    added: Tensor
    left: Tensor  # the share of `added` that Adam's mean still has, [B, 1]
    squares: Tensor | None
    filled: Tensor | float  # Adam's bias correction, [B, 1]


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
    adam: OtherAdam | None = None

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
        for segment, sum_BE in self._sums_so_far(st, space) if self.beta2 is not None else ():
            first = segment.offset
            for piece in in_pieces(slice(0, sum_BE.shape[1]), device=sum_BE.device):
                yield slice(first + piece.start, first + piece.stop), rounded(sum_BE[:, piece], octaves=1)

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        has_squares_BK = inbox.meta.ok & inbox.first("s").isfinite()
        if self.beta2 is None or not has_squares_BK.any():
            return
        w_BK = inbox.meta.w.masked_fill(~inbox.meta.ok, 0.0)
        w_BM = torch.cat([(1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0), w_BK], dim=1)
        has_any_B = has_squares_BK.any(dim=1)
        shared_BD = self._resting(st, SHARED)
        for segment, own_BE in self._sums_so_far(st, ctx.space):
            last_BE, received = shared_BD[:, segment.span], inbox.channels["s"].columns(segment.span)
            members = [own_BE, *_slots(received, has_squares_BK, last_BE)]
            mean_BE = bounded_mean(members, w_BM, out=last_BE if has_any_B.all() else None)
            last_BE.copy_(_chosen(has_any_B, mean_BE, last_BE))
            del members  # before the next ones are made
        st[SUMMED_FOR] = (st[STEPS] + 1).where(has_any_B.cpu(), st.state(SUMMED_FOR, st[STEPS].cpu()))

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Pass the shared squares to Adam, once for all hops of a round."""
        if SUMMED_FOR not in st or self.beta2 is None:
            return
        is_held_B = ~has_sum(st) & (st[MIXED_AT] > 0) & (_steps_since_mix(st) > 0) & self.holds
        gets_them_B = has_sum(st) | is_held_B
        if not gets_them_B.any():
            return
        shared_BD = self._resting(st, SHARED)
        own_part_B1 = shared_BD.new_tensor([[1 - site.max_momentum] for site in ctx.sites] or [[0.0]])
        own_part_B1 = own_part_B1 * is_held_B[:, None].to(shared_BD)
        for tensor in self._tensors(st, ctx.space):
            if tensor.squares is not None:
                _pass_to_adam(tensor, own_part_B1, gets_them_B)
                if self.adam is not None:
                    self.adam.take_back(tensor.segment, tensor.squares)
        st[MIXED_AT] = st[STEPS].where(gets_them_B, st[MIXED_AT])
        st[SUMMED_FOR] = torch.zeros_like(st[SUMMED_FOR])

    def mean_square(self, st: Store, space: ParamSpace) -> float:
        """Return the mean ŝ of the local gradients of one node."""
        return float(sum(_local_squares(tensor).div_(space.width).sum() for tensor in self._tensors(st, space)))

    def _sums_so_far(self, st: Store, space: ParamSpace) -> Iterator[tuple[Segment, Tensor]]:
        """Yield each tensor's coarse squares after local steps, and its shared ones between two hops, [B, E]."""
        has_trained_B = (_steps_since_mix(st) > 0) & ~has_sum(st)
        if not has_trained_B.any():  # the store may have only `SUM_STATE`
            shared_BD = self._resting(st, SHARED)
            yield from ((one, shared_BD[:, one.span]) for one in space.segments if one.size)
            return
        for tensor in self._tensors(st, space):
            coarse_BE = make_coarse(_local_squares(tensor), tensor.segment.shape)
            yield tensor.segment, _chosen(has_trained_B, coarse_BE, tensor.shared)

    def _tensors(self, st: Store, space: ParamSpace) -> Iterator[_TensorState]:
        """Yield the state of each tensor that has entries."""
        shared_BD, added_BD = self._resting(st, SHARED), self._resting(st, ADDED)
        left_B1, filled_B1 = self._left_after(_steps_since_mix(st)).to(shared_BD), self._filled(st)
        for segment in (one for one in space.segments if one.size):
            shared_BE, added_BE = shared_BD[:, segment.span], added_BD[:, segment.span]
            if self.adam is None:
                squares_BE = st.state(SQUARES, st["x"])[:, segment.span]
                yield _TensorState(segment, shared_BE, added_BE, left_B1, squares_BE, filled_B1)
            else:
                yield _TensorState(segment, shared_BE, added_BE, left_B1, *self.adam.lend(segment))

    def _resting(self, st: Store, name: str) -> Tensor:
        """Return `SHARED` or `ADDED`, on the device that computes with Adam's squares."""
        if self.adam is None or self.adam.device.type == "cpu":
            return st.resting(name)
        return st.state(name, torch.empty((), device=self.adam.device).expand_as(st["x"]))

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


def _local_squares(tensor: _TensorState, out: Tensor | None = None) -> Tensor:
    """Return the ŝ of the local gradients alone, [B, E]. `out` may be the `added` part."""
    all_BE, added_BE = tensor.squares, tensor.added
    if all_BE is None:
        return torch.zeros_like(added_BE)
    local_BE = torch.empty_like(all_BE) if out is None else out
    for piece in in_pieces(slice(0, all_BE.shape[1]), device=all_BE.device):
        all_BC, added_BC, local_BC = vectors = all_BE[:, piece], added_BE[:, piece], local_BE[:, piece]
        if not kernels.on_entries("local_squares", vectors, (tensor.left, tensor.filled, PRECISION)):
            own_BC = (all_BC - added_BC * tensor.left).clamp_min_(PRECISION * all_BC)
            torch.nan_to_num(own_BC.div_(tensor.filled), out=local_BC)
    return local_BE


def _pass_to_adam(tensor: _TensorState, own_part_B1: Tensor, gets_them_B: Tensor) -> None:
    """Write the squares of one tensor for the next steps. Meanwhile, `added` may have the local ones."""
    assert tensor.squares is not None
    local_BE = _local_squares(tensor, out=tensor.added if gets_them_B.all() else None)
    means = means_of(local_BE, tensor.segment.shape)
    vectors = tensor.shared, local_BE, tensor.squares, tensor.added
    numbers = least_share(tensor.shared, means.size[:, 0]), own_part_B1, tensor.filled
    for piece, kept_BC in disclosed(local_BE, means):
        _pass_piece([kept_BC, *(one[:, piece] for one in vectors)], numbers, gets_them_B)
    release_files()


def _pass_piece(vectors: Sequence[Tensor], numbers: tuple[Tensor, Tensor, Tensor | float], gets_them_B: Tensor) -> None:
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
        for piece in in_pieces(slice(0, last_BE.shape[1]), device=last_BE.device):
            sent_BC = received.slot(slot, piece, last_BE.device)
            squares_BE[:, piece].copy_(_chosen(has_squares_BK[:, slot], sent_BC, last_BE[:, piece])).clamp_min_(0.0)
        yield squares_BE


def _chosen(is_chosen: Tensor, vectors: Tensor, others: Tensor) -> Tensor:
    """Return the `vectors` [..., E] where `is_chosen` [...], and the `others` elsewhere. Usually all are chosen."""
    return vectors if is_chosen.all() else vectors.where(is_chosen[..., None].to(vectors.device), others)


def _steps_since_mix(st: Store) -> Tensor:
    like_B = torch.zeros(st.num_nodes, dtype=torch.int64)
    return st.state(STEPS, like_B) - st.state(MIXED_AT, like_B)
