"""Sends the model in pieces, one in each round, while the local steps go on. The setting `method.pieces` chooses this.

The local steps run on a model z of their own. Each piece has its *turn* once in a *cycle* of rounds:

    round t        x ← z on the piece, which is then mixed like a whole model and gives the base b′
    round t + 1    the local steps run during that exchange; after them, z ← z + (b′ − x) on the piece

So each weight is mixed as often as without pieces, and its correction is only one short round late. The base contains
no step that is under way, so all members keep the same one. The stages and the squares count cycles as their rounds.

`rounds.total`, `rounds.max_age_rounds` and a task's learning-rate schedule count the short rounds. Local steps,
intervals, patience, evaluations, and a script's checkpoints and `swarm.round` count cycles. No tensor is split, so a
model with few or very unequal tensors has fewer pieces.

A member that has missed rounds is *behind* for one cycle. Its pieces are *outdated*: it sends them without values,
takes the mean of the others, and drops its local steps.

Source: [Douillard et al. 2025, Streaming DiLoCo with overlapping communication], which blends z with b′ instead.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple, Protocol

from aggregation.algorithms import shared_squares
from aggregation.codecs.deltas import base_of
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.param_space import ParamSpace
from aggregation.stages.base import Stage
from aggregation.stages.best_model import resume
from aggregation.store import ITERATE, SPAN_MARK, Store

# B nodes, K slots, D entries of the model, C entries of a piece

MAX_PIECES = 8  # part of the format of snapshots

LOCAL = "pieces.local"  # z, [B, D]; a script has it in its own module instead
BEHIND = "pieces.behind"  # the local steps under way began with an outdated piece, bool [B]
ARRIVED = "pieces.arrived"  # of each piece: z lacks the correction of its last turn, bool [B]
EARLIER = "pieces.earlier"  # keeps the count of cycles when `method.pieces` changes, int64 [B]
OUTDATED = "pieces.outdated"  # of each piece, bool [B]


class Method(Protocol):
    """The part of `aggregation.method.Method` that the turns need."""

    @property
    def stages(self) -> list[Stage]: ...

    def init(self, st: Store, ctx: Ctx) -> None: ...


class Piece(NamedTuple):
    """Adjacent tensors of the model."""

    number: int
    span: slice
    space: ParamSpace


def cut(space: ParamSpace) -> tuple[Piece, ...]:
    """Return up to `MAX_PIECES` of about the same size. No tensor is split, because the squares judge each whole."""
    starts = [segment.offset for segment in space.segments]
    even = (space.width * number // MAX_PIECES for number in range(MAX_PIECES))
    edges, least = [0], space.width / MAX_PIECES / 2  # a smaller piece would waste its turn
    for edge in (min(starts, key=lambda start: abs(start - place)) for place in even):
        if edges[-1] + least <= edge <= space.width - least:
            edges.append(edge)
    spans = (slice(*pair) for pair in pairwise([*edges, space.width]))
    return tuple(Piece(number, span, space.part(span)) for number, span in enumerate(spans))


class Turns:
    """The piece of each round. Without `has_pieces`, that is the whole model."""

    def __init__(self, space: ParamSpace, *, has_pieces: bool) -> None:
        self.pieces = cut(space) if has_pieces else (Piece(0, slice(0, space.width), space),)
        self.count = len(self.pieces)
        self.has_pieces = self.count > 1

    def piece(self, round: int) -> Piece:
        return self.pieces[round % self.count]

    def cycle(self, st: Store, round: int) -> int:
        """Return the cycles before `round` at the first node. A round without pieces is a whole cycle."""
        return round // self.count + (int(st[EARLIER][0]) if EARLIER in st else 0)

    def steps(self, usual: int, round: int, total_rounds: int) -> int:
        """Return a round's share of the `usual` local steps. The last rounds only send the steps that are left."""
        is_last = 2 * self.count <= total_rounds < round + self.count
        return 0 if self.has_pieces and is_last else -(-usual // self.count)

    @contextmanager
    def within(self, st: Store, ctx: Ctx, piece: Piece | None = None) -> Iterator[tuple[Store, Ctx]]:
        """Yield the state and the context of one piece. By default, that is the one whose turn all nodes have."""
        piece = piece or self.piece(int(ctx.t[0]))
        with st.within(piece.span) as part:
            yield part, replace(ctx, t=ctx.t // self.count, space=piece.space)

    def init(self, method: Method, st: Store, ctx: Ctx, *, is_behind: bool = False) -> None:
        """Start the state of `method` from the model x."""
        method.init(st, ctx)
        st.pop(LOCAL, None)
        if not self.has_pieces:
            return
        st[BEHIND] = _flags(st, is_set=is_behind)
        for piece in self.pieces:
            with self.within(st, ctx, piece) as (part, ctx_of_piece):
                method.init(part, ctx_of_piece)
                part[OUTDATED] = _flags(part, is_set=is_behind)

    def follow_setting(self, method: Method, st: Store, ctx: Ctx) -> None:
        """Start anew from the base if the state is from before a change of `method.pieces`."""
        if (BEHIND in st) == self.has_pieces:
            return
        count_before = len(cut(ctx.space)) if BEHIND in st else 1
        st.state(EARLIER, ctx.t).add_(ctx.t // count_before - ctx.t // self.count)
        resume(st)
        for name in [name for name in st if SPAN_MARK in name or name == BEHIND]:
            del st[name]
        self.init(method, st, ctx)

    def worker(self, method: Method, st: Store) -> Store:
        """Return a copy of the state that the next local steps need, with z as its model."""
        resting = {
            "x",
            LOCAL,
            ITERATE,
            *shared_squares.RESTING,
            *(name for one in method.stages for name in one.resting),
        }
        worker = Store({name: one for name, one in st.items() if name not in resting and SPAN_MARK not in name})
        worker["x"] = st.get(LOCAL, base(st))
        return worker.copied()

    def hand_over(self, method: Method, st: Store, worker: Store, ctx: Ctx) -> None:
        """Keep the local steps in `worker`, add the corrections that have arrived, and give x this round's piece."""
        local_BD, base_BD = worker.pop("x"), base(st)
        sent_BD = st.get(LOCAL, base_BD)
        for piece in self.pieces:
            for row in self.take_arrival(st, piece).nonzero()[:, 0].tolist():
                correct(local_BD[row, piece.span], sent_BD[row, piece.span], base_BD[row, piece.span], piece.space)
        for row in self.take_behind(st).nonzero()[:, 0].tolist():
            local_BD[row] = base_BD[row]
        worker.pop(BEHIND)
        st.update(worker)
        st[LOCAL] = local_BD
        with self.within(st, ctx) as (part, _):
            for stage in method.stages:
                stage.before_steps(part)
            part["x"].copy_(part[LOCAL])
            if shared_squares.STEPS in st:
                part[shared_squares.STEPS] = st[shared_squares.STEPS].clone()

    def take_arrival(self, st: Store, piece: Piece) -> Tensor:
        """Return the nodes that have mixed `piece` since the last call, bool [B]."""
        with st.within(piece.span) as part:
            has_arrived_B, part[ARRIVED] = part[ARRIVED], _flags(part, is_set=False)
        return has_arrived_B

    def take_behind(self, st: Store) -> Tensor:
        """Return the nodes whose local steps since the last call must be dropped, bool [B]."""
        is_behind_B = st[BEHIND]
        st[BEHIND] = torch.stack([self.is_outdated(st, piece) for piece in self.pieces]).any(dim=0)
        return is_behind_B

    def is_outdated(self, st: Store, piece: Piece) -> Tensor:
        """Return the nodes that have no values of `piece` to send, bool [B]."""
        with st.within(piece.span) as part:
            return part.get(OUTDATED, _flags(part, is_set=False))


def base(st: Store) -> Tensor:
    """Return the base [B, D]. Pieces are always sent as changes, so there is one."""
    base_BD = base_of(st)
    assert base_BD is not None
    return base_BD


def correct(local_C: Tensor, sent_C: Tensor, base_C: Tensor, space: ParamSpace) -> None:
    """Move a piece of z as its mix has moved `sent_C`. Statistics are replaced, so that variances stay positive."""
    for span in space.parameters:
        if not kernels.on_entries("correct", [one[None, span] for one in (local_C, sent_C, base_C)]):
            local_C[span] += base_C[span] - sent_C[span]
    for span in space.buffers:
        local_C[span] = base_C[span]


class Turn(Stage):
    """Notes the end of a piece's turn, and keeps outdated pieces out of the mean."""

    @property
    def is_on(self) -> bool:
        return bool(self.features.pieces)

    def restart(self, st: Store, ctx: Ctx) -> None:
        st[ARRIVED] = _flags(st, is_set=True)

    def before_mix(self, st: Store, inbox: Inbox, ctx: Ctx) -> Inbox:
        is_outdated_B = st.get(OUTDATED, _flags(st, is_set=False))
        is_empty_BK = torch.zeros_like(inbox.meta.ok) if inbox.is_empty is None else inbox.is_empty
        if not (is_outdated_B.any() or is_empty_BK.any()):
            return inbox
        has_values_BK = inbox.meta.ok & ~is_empty_BK & (inbox.meta.age == 0)
        st[OUTDATED] = is_outdated_B & ~has_values_BK.any(dim=1)
        return replace(inbox, reach=None, counted=torch.cat([~is_outdated_B[:, None], has_values_BK], dim=1))

    def after_round(self, st: Store, ctx: Ctx) -> None:
        st[ARRIVED] = _flags(st, is_set=True)
        st[OUTDATED] = _flags(st, is_set=False)  # if nobody had values, there are no newer ones


def _flags(st: Store, *, is_set: bool) -> Tensor:
    return torch.full((st.num_nodes,), is_set)
