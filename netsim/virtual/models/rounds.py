"""The models of the protocols `rounds` and `modest`, computed by torch in batches (see `work.py`).

A snapshot shares the row of its author's model. If the algorithm sends other or more vectors, snapshots have separate
rows. A *bare* snapshot leaves out the shared squares, so it can share the model's row too.

Shapes: B peers of a batch, K slots, D entries of a model.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from operator import attrgetter
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from aggregation.algorithms import Algorithm, shared_squares
from aggregation.algorithms.base import PublicCopies
from aggregation.algorithms.gossip import Gossip
from aggregation.attacks.base import Attack, AttackView
from aggregation.codecs import Codec, deltas
from aggregation.codecs.models import ModelCodec
from aggregation.method import Method, SlotWeights
from aggregation.mixers.averaging import Linear
from aggregation.mixers.base import combine
from aggregation.neighbourhood import Ctx, Dense, Gathered, Inbox, Meta, Neighbourhood, Reach, Values
from aggregation.privacy import GaussianMechanism
from aggregation.seeding import derived_seed, peer_number
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.stages.pieces import Turns
from aggregation.stages.reach import Sender, reach_of
from aggregation.step_counts.base import StepCount
from aggregation.store import ITERATE, MessageLayout, Store, model_channel
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.model_interface import UNCOUNTED, ReceivedSlot, Version
from netsim.virtual.models.bases import BaseNames
from netsim.virtual.models.checks import are_valid, norms, sizes
from netsim.virtual.models.pieces import file_sizes
from netsim.virtual.models.round_work import WHOLE, Averaging, Crafting, Encoding, Mixing, Training, kind_of, slot_mask
from netsim.virtual.models.work import MIN_WINDOW, DeferredModels, ModelRows, batches, put_rows
from netsim.virtual.sites import SiteSizes
from netsim.virtual.tally import WeightTally
from peer.train.tensors import check_message, mean_of, norm, packet_layout
from peer.train.trainer.mixing import VIEW
from peer.train.trainer.parts.deltas import half_codec
from peer.train.trainer.snapshots import MultiChannelFormat, snapshot_form

MAX_WAITING_BYTES = 1 << 30  # of the models that waiting work will write


class StepCounts:
    """The number of local steps under `method.step_count`. `rate(round)` is the learning rate.

    `step_s(peer, round)` is the duration of a step. As in the daemon, a peer uses its speed from the previous round,
    and keeps its number of steps when it repeats a round after a crash.
    """

    def __init__(
        self, rule: StepCount, num_peers: int, rate: Callable[[int], float], step_s: Callable[[int, int], float]
    ) -> None:
        self._rule = rule
        self._rate = rate
        self._step_s = step_s
        self._rounds = [(-1, 0)] * num_peers  # the last (round, steps) of each peer
        self._measured = [0.0] * num_peers

    def of(self, peer: int, round: int, usual: int) -> int:
        """Return a peer's steps in `round`. Rounds must not decrease between calls, and `usual` must be positive."""
        if self._rounds[peer][0] != round:
            steps = self._rule.steps(usual, self._rate(round), self._measured[peer])
            self._rounds[peer] = round, steps
            self._measured[peer] = self._step_s(peer, round)
        return self._rounds[peer][1]


class _Snapshot(msgspec.Struct, frozen=True):
    author: int
    row: int
    level: int
    size_bytes: int
    is_bare: bool = False  # it has only the model, although the algorithm has further channels
    round: int = 0
    is_empty: bool = False  # it is an outdated piece


@dataclass(frozen=True, kw_only=True)
class RoundEffects:
    """What shapes a round besides the method: unequal steps, noise, compression and attacks."""

    norm_cap_factor: float
    step_counts: StepCounts | None = None
    overlap: float = 0.0
    noise: GaussianMechanism | None = None
    codec: Codec | None = None
    attack: Attack | None = None
    attackers: Sequence[int] = ()


class PlannedRounds(DeferredModels):
    """`RoundModels` in batches. `cohort` trains and evaluates rows, and `method` mixes them."""

    def __init__(
        self,
        cohort: Cohort,
        method: Method,
        effects: RoundEffects,
        *,
        swarm: bytes,
        seed: int,
        names: Sequence[str],
        total_rounds: int,
        counters: Counter[str] | None = None,
        sites: SiteSizes | None = None,
        tally: WeightTally | None = None,
    ) -> None:
        n = len(names)
        self._squares = method.algorithm if type(method.algorithm) is shared_squares.SharedSquares else None
        least = MIN_WINDOW if self._squares is None else 2 * MIN_WINDOW  # encodings take half of it
        window = max(1, min(max(least, n // 4), MAX_WAITING_BYTES // (4 * cohort.space.width)))
        super().__init__(
            cohort, method, swarm=swarm, seed=seed, names=names, total_rounds=total_rounds, window=window, sites=sites
        )
        self.turns = Turns(cohort.space, has_pieces=bool(method.features.pieces))
        self._outdated: list[set[int]] = [set() for _ in range(n)]  # the numbers of each peer's pieces
        self._tally = tally or WeightTally(n)
        self._numbers = [peer_number(name) for name in names]
        self._norm_cap = effects.norm_cap_factor
        self._hop_stages = [stage for stage in method.stages if stage.alters_mixes]
        self._resting = {*shared_squares.RESTING, *(name for stage in method.stages for name in stage.resting)}
        self._codec = None if effects.codec is None else ModelCodec(effects.codec, cohort.space)
        self._noise = effects.noise
        self._attack = effects.attack
        self._attackers = tuple(sorted(effects.attackers)) if effects.attack is not None else ()
        self._attack_state = Store(x=torch.zeros(len(self._attackers), 1))
        self._sent: dict[int, Version] = {}  # with attackers: each peer's last honest message
        self._rows = ModelRows(cohort.space.width, 2 * n + 2 * window + min(64, window))
        self._message = MessageLayout(method.algorithm.channels, cohort.space)
        self._model_only = MessageLayout([model_channel()], cohort.space)
        self._is_bare = cache(self._lacks_squares)
        self._level = cache(self._level_of)
        is_mean = all(type(mixer) is Linear for mixer in method.mixers.values()) and method.ledger is None
        is_gossip = self._squares is not None or type(method.algorithm) is Gossip
        self._is_plain = is_mean and is_gossip and not (self._codec and self._codec.sends_part)
        self._has_own_rows = not self._message.is_model
        self._sent_rows = ModelRows(self._message.width, 2 * n + window) if self._has_own_rows else self._rows
        self._shares_bare = self._codec is None and not self._attackers  # a bare snapshot shares its model's row
        self._row_of = [self._rows.take() for _ in range(n)]
        self._rows.matrix[self._row_of] = cohort.first_models(names)
        self._trained = [-1] * n  # the round whose local steps the model includes
        self._begun: dict[int, int] = {}  # the starting row of local steps that began before mixing
        self._snapshots: dict[Version, _Snapshot] = {}
        self._step_counts = effects.step_counts
        self._overlap = effects.overlap
        self._public = method.algorithm if isinstance(method.algorithm, PublicCopies) else None
        self._moved: dict[int, int] = {}  # row of the public copy as a peer sent it, until it mixes
        self._state = Store()  # of all peers, without x
        self._init_state()
        self._last_mix = [0] * n  # the level of each peer's last mix
        self._format = form = snapshot_form(self._codec, self._message)
        self.model_bytes, self._sizes_bytes = form.size_bytes, form.sizes_bytes
        self.difference_bytes = 0 if self._public is None else self._difference_bytes(self._public)
        self.bases: BaseNames | None = None
        if method.features.changes:
            assert self._codec is not None
            first_BD = self._rows.matrix[self._row_of[:2]]
            self.bases = BaseNames(n, self.turns.count, start_alike=torch.equal(first_BD[0], first_BD[-1]))
        pieces = self.turns.pieces if method.features.changes else ()
        self._file_sizes = [file_sizes(one, self.turns, has_squares=self._squares is not None) for one in pieces]
        self.num_refused = 0
        self._has_hops = False  # until the first one is mixed
        self._newest_round = 0
        self._counters = Counter[str]() if counters is None else counters

    def _init_state(self) -> None:
        ids = torch.arange(len(self._names))
        sub = Store(x=self._rows.matrix.index_select(0, torch.tensor(self._row_of)))
        self.turns.init(self._method, sub, self._round_ctx(ids.tolist(), [0] * len(ids), [0] * len(ids)))
        if self._codec is not None:
            self._codec.init(sub)
        if self._public is not None:
            self._public.begin(sub)
        for name, tensor in sub.items():
            if name != "x":
                self._state[name] = tensor

    @property
    def method_state(self) -> Store:
        self.compute()
        return self._state

    def _mixed_state(self, peer: int) -> Store:
        """Return a peer's state with all its mixes, for an algorithm that adapts its timing to it."""
        if self._last_mix[peer] > self._done:
            self.compute()
        return Store({name: tensor[peer : peer + 1] for name, tensor in self._state.items()})

    def _difference_bytes(self, public: PublicCopies) -> int:
        codec = public.codec(self._round_ctx([0], [0], [0]))
        return packet_layout(codec.layout(self._message.width)).size_bytes

    # `RoundModels` --------------------------------------------------------------------------------------------------

    def num_steps(self, peer: int, round: int = 0) -> int:
        return self._steps(peer, round, self._site_of(peer))[0]

    def _steps(self, peer: int, round: int, site: Weighting) -> tuple[int, float]:
        """Return the local steps of a round, and the factor of their learning rate."""
        steps = 0 if self._has_lost_data[peer] else self._cohort.num_steps(peer, site)
        if steps and self._method.algorithm.adapts:
            steps = self._method.algorithm.local_steps(self._mixed_state(peer), round, steps, self._cohort.space)
        if steps and self._step_counts is not None:
            steps = self._step_counts.of(peer, round, steps)
        steps, stretch = site.shortened(steps)
        return self.turns.steps(steps, round, self._total_rounds), stretch

    def train(self, peer: int, round: int) -> None:
        if self._trained[peer] == round:
            return  # after a crash the model already has these steps
        self._trained[peer] = round
        if self.bases is not None:
            self.bases.train(peer, round % self.turns.count)
        if self._has_hops and round > self._newest_round:
            self._newest_round = round
            self._compute_whole_levels()  # a full window would split the batches of all hops
        level = self._next_level(self._ready[peer])
        start = self._begun.pop(peer, -1)
        site = self._site_of(peer)
        steps, stretch = self._steps(peer, round, site)
        row = self._row_of[peer]
        if self._has_hops:  # a peer that has crashed between two hops shares its row with its last sum
            self._row_of[peer] = self._rows.take()
        training = Training(peer, round, row, self._row_of[peer], steps, start, site, stretch)
        self._add_work(level, Training, training)
        self._ready[peer] = level

    def begin_training(self, peer: int) -> None:
        self.drop_training(peer)
        self._begun[peer] = self._row_of[peer]
        self._rows.hold(self._row_of[peer])

    def drop_training(self, peer: int) -> None:
        if peer in self._begun:
            self._rows.release(self._begun.pop(peer))

    def publish(self, peer: int, round: int) -> Version:
        """For an attacker, return the crafted message instead."""
        size_bytes, algorithm = self._size(round), self._method.algorithm
        if algorithm.adapts and isinstance(self._format, MultiChannelFormat):
            lengths = algorithm.lengths(self._mixed_state(peer), round // self._method.gossip_steps, self._cohort.space)
            size_bytes = self._format.size_with(self._level(round), lengths)
        row, level = self._written(peer, round)
        piece, with_squares = round % self.turns.count, 0 if self._is_bare(round) else -1
        is_empty = self._piece_in(round) in self._outdated[peer]
        if self._piece_in(round) != WHOLE:
            size_bytes = self._file_sizes[piece].empty if is_empty else self._file_sizes[piece].snapshots[with_squares]
        version = self._new_version()
        self._snapshots[version] = _Snapshot(peer, row, level, size_bytes, self._is_bare(round), round, is_empty)
        if self.bases is not None and not (self._is_final(round) or is_empty):
            self.bases.publish(peer, piece, version, self._file_sizes[piece].changes[with_squares])
        if not self._attackers:
            return version
        if peer in self._sent:
            self.release(self._sent[peer])
        self._sent[peer] = version
        if peer in self._attackers and self._cohort.is_attacked:
            return self._craft(peer, round)
        self.hold(version)
        return version

    def _is_final(self, round: int) -> bool:
        return 0 < self._total_rounds <= round

    def _piece_in(self, round: int) -> int:
        """Return the number of the piece that `round` sends, or `WHOLE`."""
        return self.turns.piece(round).number if self.turns.has_pieces and not self._is_final(round) else WHOLE

    def _cycle_of(self, round: int) -> int:
        return round if self._is_final(round) else round // self.turns.count

    def _level_of(self, exchange: int) -> int:
        return self._message.level(self._cycle_of(exchange), self._total_rounds * self._method.gossip_steps)

    def _lacks_squares(self, round: int) -> bool:
        """Return whether the honest messages of `round` leave out the shared squares."""
        return self._squares is not None and not self._squares.is_due(self._cycle_of(round))

    def _rows_of(self, is_bare: bool) -> ModelRows:
        """Return the rows of bare snapshots, or those of the others."""
        return self._rows if is_bare and self._shares_bare else self._sent_rows

    def _used_state(self, peers: list[int], *, is_bare: bool) -> Collection[str] | None:
        """Return the state that a message or a hop needs besides the model, or None for all. Copying it is slow."""
        if not self._is_plain:
            return None
        of_stages: tuple[str, ...] = ()
        if self._hop_stages:
            counters = [name for name, tensor in self._state.items() if tensor.ndim == 1]
            of_stages = (ITERATE, *counters, *(name for stage in self._hop_stages for name in stage.resting))
        if is_bare or self._squares is None:
            return of_stages
        have_sums = shared_squares.SUMMED_FOR in self._state and shared_squares.has_sum(self._state)[peers].all()
        return (*of_stages, *(shared_squares.SUM_STATE if have_sums else shared_squares.STATE))

    def _size(self, exchange: int) -> int:
        return self._sizes_bytes[self._level(exchange)]

    def size_of(self, version: Version) -> int:
        return self._snapshots[version].size_bytes

    def _written(self, peer: int, round: int) -> tuple[int, int]:
        """Return the row, held once, and the level of the peer's message as receivers decode it."""
        row, level = self._row_of[peer], self._ready[peer]
        self._rows.hold(row)
        if self._codec is None and self._public is None and self._rows_of(self._is_bare(round)) is self._rows:
            return row, level
        into, level = self._sent_rows.take(), self._next_level(level)
        self._add_work(level, Encoding, Encoding(peer, round, row, into))
        self._ready[peer] = level  # mixing changes the codec's state
        if self._public is not None:
            self._sent_rows.hold(into)
            if peer in self._moved:  # it has crashed since
                self._sent_rows.release(self._moved[peer])
            self._moved[peer] = into
        self._note_outstanding()
        return into, level

    def _new_snapshot(self, peer: int, row: int, level: int, size_bytes: int) -> Version:
        version = self._new_version()
        self._snapshots[version] = _Snapshot(peer, row, level, size_bytes)
        return version

    def _craft(self, peer: int, round: int) -> Version:
        if self._has_own_rows:  # add the messages of peers that have not published yet
            for other in range(len(self._names)):
                if other not in self._sent:
                    self._sent[other] = self._new_snapshot(other, *self._written(other, round), self._size(round))
        sent = [
            self._snapshots[self._sent[i]] if i in self._sent else self._current(i) for i in range(len(self._names))
        ]
        for snapshot in sent:
            self._sent_rows.hold(snapshot.row)
        level = self._next_level(max(snapshot.level for snapshot in sent))
        into = self._sent_rows.take()
        rows = tuple(snapshot.row for snapshot in sent)
        self._add_work(level, Crafting, Crafting(peer, round, into, rows))
        return self._new_snapshot(peer, into, level, self._size(round))

    def _current(self, peer: int) -> _Snapshot:
        return _Snapshot(peer, self._row_of[peer], self._ready[peer], self.model_bytes)

    def _drop(self, version: Version) -> None:
        snapshot = self._snapshots.pop(version)
        if self.bases is not None:
            self.bases.drop(version)
        self._rows_of(snapshot.is_bare).release(snapshot.row)

    def verdict(self, peer: int, version: Version) -> str:
        """Check an attacker's snapshot now. Other snapshots are checked when they are mixed."""
        snapshot = self._snapshots[version]
        if snapshot.author not in self._attackers:
            return ""
        self.compute()
        space = self._cohort.space
        reason, received = check_message(self._sent_rows.matrix[snapshot.row], self._message, space)
        own = norm(self._rows.matrix[self._row_of[peer]], space.parameters)
        return reason or ("norm_too_large" if received > self._norm_cap * max(own, 1.0) else "")

    def mix(
        self, peer: int, round: int, degree: int, received: Sequence[ReceivedSlot], *, last: bool, catching_up: bool
    ) -> None:
        piece, falls_behind = self._piece_in(round), False
        if piece != WHOLE:
            final = [slot for slot in received if self._is_final(self._snapshots[slot.version].round)]
            falls_behind = catching_up and any(self._snapshots[slot.version].round > round for slot in received)
            received = [slot for slot in received if self._piece_in(self._snapshots[slot.version].round) == piece]
            if final and (catching_up or (last and self._is_final(round + 1))):
                piece, received, catching_up, falls_behind = WHOLE, final, True, False
            elif falls_behind:
                received = []
        empty = tuple(self._snapshots[slot.version].is_empty for slot in received)
        if falls_behind:
            self._outdated[peer] = set(range(self.turns.count))
        elif not all(empty) or (last and not catching_up):
            self._outdated[peer].discard(piece)
        slots, level = [], self._ready[peer]
        has_shares = bool(received) and received[0].share is not None
        self._has_hops |= has_shares
        is_bare = True
        for slot in received:
            is_bare &= self._snapshots[slot.version].is_bare
        for slot in received:
            snapshot = self._snapshots[slot.version]
            self._rows_of(snapshot.is_bare).hold(snapshot.row)
            if self._shares_bare and snapshot.is_bare and not is_bare:
                snapshot = self._widened(snapshot)
            level = max(level, snapshot.level)
            slots.append((snapshot.row, slot))
        into = self._rows.take()
        level = self._next_level(level)
        sent = self._moved.pop(peer, -1)
        is_inner_hop = has_shares and not last and not catching_up
        needs_only_shares = is_inner_hop and self._is_plain and not self._hop_stages
        site = UNWEIGHTED if needs_only_shares else self._site_of(peer)
        mixing = Mixing(
            peer,
            round,
            degree,
            self._row_of[peer],
            into,
            tuple(slots),
            last,
            catching_up,
            sent,
            site,
            is_bare,
            has_shares,
            has_other_base=self.bases is not None and self.bases.mix(peer, max(0, piece), degree, received),
            piece=piece,
            empty=empty if any(empty) else (),
            falls_behind=falls_behind,
        )
        if self.bases is not None and catching_up:
            self.bases.replace(peer)
        elif self.bases is not None and last:
            has_momentum = site.has_one_mean and bool(self._method.features.momentum)
            self.bases.finish(peer, max(0, piece), self._cycle_of(round), has_momentum=has_momentum)
        self._add_work(level, Mixing, mixing)
        self._last_mix[peer] = level
        self._ready[peer] = level
        self._row_of[peer] = into
        self._trained[peer] = -1
        self._note_outstanding()

    def _widened(self, bare: _Snapshot) -> _Snapshot:
        """Return a copy of a bare snapshot among the whole messages. It takes over one hold of the row."""
        into, level = self._sent_rows.take(), self._next_level(bare.level)
        self._add_work(level, Encoding, Encoding(bare.author, 0, bare.row, into))  # round 0 is bare, if any is
        return _Snapshot(bare.author, into, level, bare.size_bytes)

    def rows_in_mean(self, peer: int) -> int:
        return self._site_of(peer).rows

    def average(self, author: int, versions: Sequence[Version], rows: Sequence[int] = ()) -> Version:
        row, level = self._averaged(
            versions, weights=() if self._sites is None else self._sites.rule.mean_weights(rows)
        )
        return self._new_snapshot(author, row, level, self.model_bytes)

    def adopt(self, peer: int, version: Version) -> None:
        row, self._ready[peer] = self._averaged([version], peer)
        self._rows.release(self._row_of[peer])
        self._row_of[peer] = row
        self._trained[peer] = -1
        if self.bases is not None:
            self.bases.replace(peer)

    def _averaged(
        self, versions: Sequence[Version], peer: int = -1, weights: tuple[float, ...] = ()
    ) -> tuple[int, int]:
        found = [self._snapshots[version] for version in versions]
        for snapshot in found:
            self._rows.hold(snapshot.row)
        level = self._next_level(max(snapshot.level for snapshot in found))
        into = self._rows.take()
        work = Averaging(tuple(snapshot.row for snapshot in found), into, peer, weights)
        self._add_work(level, Averaging, work)
        self._note_outstanding()
        return into, level

    # Work -----------------------------------------------------------------------------------------------------------

    def _do_level(self, level: dict[type, list[Any]]) -> None:
        if self._has_hops:
            for kind in (Training, Encoding, Mixing):
                level.get(kind, []).sort(key=attrgetter("peer"))
        for averaging in level.get(Averaging, ()):
            self._average(averaging)
        trainings = level.get(Training, [])
        for piece in sorted({self._piece_in(one.round) for one in trainings}):
            self._train([one for one in trainings if self._piece_in(one.round) == piece])
        for crafting in level.get(Crafting, ()):
            self._do_craft(crafting)
        for encodings in batches(
            level.get(Encoding, ()), lambda one: (self._is_bare(one.round), self._piece_in(one.round))
        ):
            self._encode(encodings)
        for mixings in batches(level.get(Mixing, ()), kind_of):
            self._mix(mixings)
        for mixing in level.get(Mixing, ()):
            self._rows.release(mixing.row)
            for row, _ in mixing.slots:
                self._rows_of(mixing.is_bare).release(row)
            if mixing.sent >= 0:
                self._sent_rows.release(mixing.sent)

    def _settle(self) -> None:
        unwritten = {work.into for work in self._waiting()}
        self._rows.settle(unwritten)
        if self._has_own_rows:
            self._sent_rows.settle(unwritten)

    def _average(self, work: Averaging) -> None:
        matrix = self._rows.matrix
        if len(work.rows) == 1:
            matrix[work.into] = matrix[work.rows[0]]
        else:
            matrix[work.into] = mean_of(matrix[torch.tensor(work.rows)], work.weights).to(matrix.dtype)
            if self._codec is not None:  # receivers get the encoded mean
                mean = matrix[work.into][None]
                packet = self._codec.encode(Store(x=mean), mean, self._round_ctx([0], [0], [0]))
                matrix[work.into] = self._codec.decode(packet)[0][0]
        if self.probe is not None:
            self.probe.mixed([work.peer], [UNCOUNTED], matrix[work.into][None])
        for row in work.rows:
            self._rows.release(row)

    def _do_craft(self, work: Crafting) -> None:
        assert self._attack is not None
        matrix, place = self._sent_rows.matrix, self._attackers.index(work.peer)
        sent = matrix.index_select(0, torch.tensor(work.sent))
        ctx = self._round_ctx(self._attackers, [work.round] * len(self._attackers), [0] * len(self._attackers))
        for channel, span in self._message.spans.items():
            view = AttackView(
                channel,
                sent[:, span],
                torch.tensor(self._attackers),
                torch.zeros(len(self._attackers), 1, dtype=torch.int64),
                torch.ones(len(self._attackers), 1, dtype=torch.bool),
            )
            matrix[work.into, span] = self._attack.craft(view, ctx, self._attack_state)[place, 0]
        for row in work.sent:
            self._sent_rows.release(row)

    def _train(self, work: Sequence[Training]) -> None:
        peers, rounds = [one.peer for one in work], [one.round for one in work]
        used = self._state.keys() - self._resting if self._is_plain else None
        sub = self._take(peers, [one.row for one in work], used)
        ctx = self._round_ctx(peers, rounds, [0] * len(work))
        ahead = [b for b, one in enumerate(work) if one.start >= 0]
        mixed = self._take_back(sub["x"], ahead, [work[b].start for b in ahead]) if ahead else None
        before = sub["x"].clone() if self._noise is not None else sub["x"]
        weighted = replace(ctx.stretched([one.stretch for one in work]), sites=[one.site for one in work])
        worker = self.turns.worker(self._method, sub) if self.turns.has_pieces else sub
        loss = self._cohort.train(self._method, worker, peers, weighted, [one.steps for one in work])
        if self.turns.has_pieces:  # unlike a device's, these steps already have the squares of the last exchange
            self.turns.hand_over(self._method, sub, worker, ctx)
        if self._noise is not None:
            self._noise.hide(before, sub["x"], ctx, [b for b, peer in enumerate(peers) if self._cohort.num_steps(peer)])
        if mixed is not None:
            sub["x"][ahead] += self._overlap * mixed
        self._put(peers, torch.tensor([one.into for one in work]), sub)
        for one in work:
            if one.into != one.row:
                self._rows.release(one.row)
        self._loss[peers] = loss
        if self.probe is not None:
            self.probe.trained(peers, [round + 1 for round in rounds], sub["x"])

    def _take_back(self, x_BD: Tensor, ahead: list[int], rows: list[int]) -> Tensor:
        """Reset the models `ahead` to their starting `rows`, and return the changes that mixing has made since."""
        starts = self._rows.matrix[rows]
        mixed = x_BD[ahead] - starts
        x_BD[ahead] = starts
        for row in rows:
            self._rows.release(row)
        return mixed

    def _encode(self, work: Sequence[Encoding]) -> None:
        """Write the messages as receivers decode them. NaN marks entries that the codec does not send."""
        peers = [one.peer for one in work]
        used = self._used_state(peers, is_bare=self._is_bare(work[0].round))
        sub = self._take(peers, [one.row for one in work], used)
        ctx = self._round_ctx(peers, [one.round for one in work], [0] * len(work))
        if self._public is not None:
            self._public.send(sub, ctx)
            values, _ = self._public.snapshot(sub)
        elif self._piece_in(work[0].round) != WHOLE:
            values = self._with_rounded_piece(sub, ctx)
        elif self._codec is None or self._has_own_rows:
            if (steps := self._method.gossip_steps) > 1:  # an outbox sees the round, not the exchange
                ctx = self._round_ctx(peers, [one.round // steps for one in work], [0] * len(work))
            channels = self._method.outbox(sub, ctx, torch.ones(len(work), dtype=torch.int64))
            if self._codec is not None:
                channels["x"], _ = self._decoded(sub, channels["x"], ctx)
            values = self._message.pack(channels)
            self._message.shorten(values, torch.tensor([self._level(one.round) for one in work]))
        else:
            values, sent = self._decoded(sub, sub["x"], ctx)
            if sent is not None:
                values.masked_fill_(~sent, torch.nan)
        put_rows(self._sent_rows.matrix, torch.tensor([one.into for one in work]), values)
        for one in work:
            self._rows.release(one.row)

    def _with_rounded_piece(self, sub: Store, ctx: Ctx) -> Tensor:
        """Return whole messages [B, W], of which receivers read only this round's piece."""
        values_BW = sub["x"].new_zeros(sub.num_nodes, self._message.width)
        values_BW[:, self._message.spans["x"]] = sub["x"]
        span = self.turns.piece(int(ctx.t[0])).span
        with self.turns.within(sub, ctx) as (part, turn):
            channels = self._method.outbox(part, turn, torch.ones_like(ctx.t))
            channels["x"], _ = self._decoded(part, channels["x"], turn, half_codec(turn.space))
        for name, sent_BC in channels.items():
            values_BW[:, self._message.spans[name]][:, span] = sent_BC
        self._message.shorten(values_BW, torch.tensor([self._level(round) for round in ctx.t.tolist()]))
        return values_BW

    def _decoded(
        self, sub: Store, x_BD: Tensor, ctx: Ctx, codec: ModelCodec | None = None
    ) -> tuple[Tensor, Tensor | None]:
        """Return the models as receivers decode them, and which entries were sent. A piece has its own `codec`."""
        codec = codec or self._codec
        assert codec is not None
        packet = codec.encode(sub, x_BD, ctx)
        for row, round in enumerate(ctx.t.tolist()) if self.bases is not None else ():
            if not self._is_final(round) and "values" in packet.fields:  # all tensors may be exact
                packet.fields["values"][row] = deltas.rounded_model(sub, row, ctx.space).values
        return codec.decode(packet)

    def _mix(self, work: Sequence[Mixing]) -> None:
        peers, rounds = [one.peer for one in work], [one.round for one in work]
        first = work[0]
        is_hop = first.has_shares and not first.last and not first.catching_up
        used = self._used_state(peers, is_bare=first.is_bare) if is_hop else None
        sub = self._take(peers, [one.row for one in work], used)
        if used == () and self._codec is None:
            self._add_sums(work, sub["x"])
            return
        ctx = self._round_ctx(peers, rounds, [one.degree for one in work])
        ctx = replace(ctx, sites=[one.site for one in work])
        if self._noise is None and used is None:
            ctx = replace(ctx, eval=self._cohort.evaluator(peers, ctx.rng))
        most = max(len(one.slots) for one in work)
        ids, meta = self._slots(work, most, sub["x"])
        self._check_view(sub, work, ctx)
        too_few_B = ~self._method.has_enough_models(meta)
        if num_held_back := int(too_few_B.sum()):
            self._counters["mixings_refused"] += num_held_back
        inbox = Inbox(meta, self._channels(ids, is_bare=first.is_bare), self._arrived(ids))
        if self.bases is not None:
            inbox = replace(inbox, has_other_base=torch.tensor([one.has_other_base for one in work]))
        if first.has_shares:
            shares = [[header.share for _, header in one.slots] + [0.0] * (most - len(one.slots)) for one in work]
            inbox = replace(inbox, shares=torch.tensor(shares, dtype=torch.float64))
        if self._method.features.bound:
            inbox = replace(inbox, reach=partial(self._reach, work, most))
        if self._codec is not None:
            self._codec.note_sent(sub, sub["x"], ctx)
        if self._public is not None:
            self._move(self._public, sub, torch.tensor([one.sent for one in work]))
        if first.piece == WHOLE:
            weights = self._method.mix(sub, inbox, ctx, last=first.last, catching_up=first.catching_up)
        else:
            weights = self._mix_piece(work, sub, inbox, ctx)
        self._count_weights(work, weights, meta.ok, too_few_B)
        self._put(peers, torch.tensor([one.into for one in work]), sub)
        if self.probe is not None:
            ended = [self.probe.round_after(one.round, last=one.last, catching_up=one.catching_up) for one in work]
            self.probe.mixed(peers, ended, sub["x"])

    def _mix_piece(self, work: Sequence[Mixing], sub: Store, inbox: Inbox, ctx: Ctx) -> SlotWeights:
        first = work[0]
        if first.falls_behind:
            self.turns.init(self._method, sub, ctx, is_behind=True)
        is_empty_BK = torch.zeros_like(inbox.meta.ok)
        for row, one in enumerate(work):
            is_empty_BK[row, : len(one.empty)] = torch.tensor(one.empty, dtype=torch.bool)
        span = self.turns.pieces[first.piece].span
        channels = {name: values.columns(span) for name, values in inbox.channels.items()}
        inbox = replace(inbox, channels=channels, is_empty=is_empty_BK)
        with self.turns.within(sub, ctx) as (part, turn):
            return self._method.mix(part, inbox, turn, last=first.last, catching_up=first.catching_up)

    def _add_sums(self, work: Sequence[Mixing], x_BD: Tensor) -> None:
        """Mix a hop that needs only the models and their shares, which saves the context and the metadata."""
        slots = [slot for one in work for slot in one.slots]
        is_slot_BK = slot_mask(work)
        ids_BK, share_BK = np.zeros(is_slot_BK.shape, np.int64), np.zeros(is_slot_BK.shape)
        ids_BK[is_slot_BK] = [row for row, _ in slots]
        share_BK[is_slot_BK] = [header.share for _, header in slots]
        ok_BK = self._admitted(work, is_slot_BK, x_BD)
        sums = self._channels(torch.from_numpy(ids_BK), is_bare=work[0].is_bare)["x"]
        around = Neighbourhood(x_BD, sums, Meta.of(ok_BK))
        mean_BD = combine(around, torch.from_numpy(share_BK), Linear.chunk_entries)
        put_rows(self._rows.matrix, torch.tensor([one.into for one in work]), mean_BD)
        authors = np.array([header.author for _, header in slots])
        self._tally.note_weights(authors, ok_BK.double().numpy()[is_slot_BK], np.zeros(len(slots), np.bool_))

    def _reach(self, work: Sequence[Mixing], num_slots: int) -> Reach:
        round_B = torch.tensor([one.round for one in work])
        reach_BK = np.full((len(work), num_slots), np.inf)
        step, count = self._method.step, self._method.step_count
        for b, (one, rate) in enumerate(zip(work, step.rate(round_B).tolist(), strict=True)):
            for k, (_, header) in enumerate(one.slots):
                sender = Sender(header.samples, header.steps / (one.round + 1), one.has_shares)
                reach_BK[b, k] = reach_of(sender, step, count, self._cohort.each_round, one.site, rate)
        return Reach(torch.from_numpy(reach_BK))

    def _channels(self, ids: Tensor, *, is_bare: bool) -> dict[str, Values]:
        """Return the channels of the snapshots in the rows `ids` [B, K]."""
        if not is_bare or self._squares is None:
            return self._message.unpack(Gathered(self._sent_rows.matrix, ids))
        width = self._cohort.space.width
        left_out = torch.tensor(torch.nan).expand(*ids.shape, width)
        return {"x": Gathered(self._rows_of(is_bare).matrix[:, :width], ids), "s": Dense(left_out)}

    def _count_weights(self, work: Sequence[Mixing], weights: SlotWeights, ok_BK: Tensor, too_few_B: Tensor) -> None:
        """Count which part of its mixing weight the rule has left to each received model."""
        authors = np.array([header.author for one in work for _, header in one.slots], dtype=np.int64)
        is_slot_BK = slot_mask(work)
        too_few_BK = too_few_B[:, None].expand_as(ok_BK)
        kept_BK = (weights.got / weights.planned).where(weights.planned > 0, 1.0).masked_fill(~ok_BK | too_few_BK, 0.0)
        self._tally.note_weights(authors, kept_BK.numpy()[is_slot_BK], too_few_BK.numpy()[is_slot_BK])

    def _move(self, public: PublicCopies, sub: Store, sent: Tensor) -> None:
        """Update the public copies in `sub` to the rows `sent` [B]; -1 means that nothing was sent."""
        public.snapshot(sub)  # creates missing entries
        moved = (sent >= 0).nonzero()[:, 0]
        part = sub.take(moved)
        public.take_note(part, public.followed(part), self._sent_rows.matrix[sent[moved]])
        sub.put(moved, part)

    def _arrived(self, ids: Tensor) -> dict[str, Tensor]:
        """Return which entries of the slots `ids` [B, K] were sent, [B, K, D] bool; nothing if all were."""
        if self._codec is None or not self._codec.sends_part:
            return {}
        arrived = torch.empty(*ids.shape, self._rows.matrix.shape[1], dtype=torch.bool)
        for slot in range(ids.shape[1]):
            arrived[:, slot] = ~self._rows.matrix[ids[:, slot]].isnan()
        return {"x": arrived}

    def _slots(self, work: Sequence[Mixing], most: int, x_BD: Tensor) -> tuple[Tensor, Meta]:
        """Return the rows [B, K] of the received snapshots and their metadata. Rejected snapshots are masked."""
        is_slot_BK = slot_mask(work)
        fields = [
            (row, self._numbers[slot.author], slot.age_rounds, slot.steps, slot.degree, slot.samples, slot.seq)
            for one in work
            for row, slot in one.slots
        ]
        table = np.zeros((7, len(work), most), dtype=np.int64)
        table[:, is_slot_BK] = np.array(fields, dtype=np.int64).reshape(-1, 7).T
        ids, index, age, steps, degree, samples, seq = (torch.from_numpy(part) for part in table)
        meta = Meta.of(
            self._admitted(work, is_slot_BK, x_BD),
            ids=index,
            age=age.double(),
            steps=steps,
            degree=degree,
            samples=samples,
            origin_version=seq,
        )
        return ids, meta

    def _admitted(self, work: Sequence[Mixing], is_slot_BK: npt.NDArray[np.bool_], x_BD: Tensor) -> Tensor:
        """Return which snapshots are finite and not too large, as the trainer checks them, [B, K] bool."""
        space = self._cohort.space
        rows = [row for one in work for row, _ in one.slots]
        own_B = norms(x_BD, space)
        size_of: dict[int, float] = {}
        if work[0].is_bare and self._shares_bare:  # most are the models of other peers in this batch
            known_B = own_B.where(are_valid(x_BD, self._model_only, space), torch.nan)
            size_of = dict(zip([one.row for one in work], known_B.tolist(), strict=True))
        if others := sorted(set(rows) - size_of.keys()):
            size_of |= zip(others, self._valid_sizes(others, is_bare=work[0].is_bare).tolist(), strict=True)
        size_BK = np.full(is_slot_BK.shape, np.nan)
        size_BK[is_slot_BK] = [size_of[row] for row in rows]
        fine_BK = np.isfinite(size_BK) & (size_BK <= self._norm_cap * own_B.clamp_min(1).numpy()[:, None])
        self.num_refused += len(rows) - int(fine_BK.sum())
        return torch.from_numpy(fine_BK)

    def _valid_sizes(self, rows: list[int], *, is_bare: bool) -> Tensor:
        """Return the `sizes` of the snapshots in `rows`, and NaN for those that are not valid."""
        form, space = self._model_only if is_bare else self._message, self._cohort.space
        messages = self._rows_of(is_bare).matrix[:, : form.width].index_select(0, torch.tensor(rows))
        if self._codec is not None and self._codec.sends_part:
            messages = messages.masked_fill(messages.isnan(), 0.0)
        messages = form.filled(messages)
        return sizes(messages, form, space).where(are_valid(messages, form, space), torch.nan)

    def _check_view(self, sub: Store, work: Sequence[Mixing], ctx: Ctx) -> None:
        """Call the algorithm's `on_view` for the peers whose senders have changed since the previous round."""
        algorithm = self._method.algorithm
        if type(algorithm).on_view is Algorithm.on_view:
            return
        views = [
            derived_seed(0, "".join(self._names[header.author] for _, header in one.slots), "", 0, "view") >> 1
            for one in work
        ]
        view = torch.tensor(views)
        before = sub.get(VIEW, view)
        sub[VIEW] = view
        changed = (before != view).nonzero()[:, 0]
        if len(changed):
            part = sub.take(changed)
            algorithm.on_view(part, ctx.rows(changed))
            sub.put(changed, part)

    def _take(self, peers: list[int], rows: Sequence[int], names: Collection[str] | None = None) -> Store:
        """Return the models in `rows`, with the peers' state. The state of a whole swarm in hops is not copied."""
        sub = Store({name: tensor for name, tensor in self._state.items() if names is None or name in names})
        if sub and not self._is_whole(peers):
            sub = sub.take(torch.tensor(peers))
        sub["x"] = self._rows.matrix.index_select(0, torch.tensor(rows))
        return sub

    def _is_whole(self, peers: list[int]) -> bool:
        return self._has_hops and self._is_plain and peers == list(range(len(self._names)))

    def _put(self, peers: list[int], rows: Tensor, sub: Store) -> None:
        put_rows(self._rows.matrix, rows, sub["x"])
        ids = torch.tensor(peers)
        for name, tensor in sub.items():
            if name == "x" or tensor is self._state.get(name):
                continue
            if name not in self._state:
                self._state[name] = tensor.new_zeros((len(self._names), *tensor.shape[1:]))
            put_rows(self._state[name], ids, tensor)

    def _round_ctx(self, peers: Sequence[int], rounds: Sequence[int], degrees: Sequence[int]) -> Ctx:
        now = torch.zeros(len(peers), dtype=torch.float64)
        ctx = self._ctx(peers, rounds, now, torch.tensor(degrees))
        return replace(ctx, public=self._cohort.public(peers), embedded=self._cohort.embedded(peers))

    def models(self, peers: Sequence[int]) -> Tensor:
        self.compute()
        return self._rows.matrix.index_select(0, torch.tensor([self._row_of[peer] for peer in peers]))

    @property
    def state_bytes(self) -> int:
        """The memory of all models, their last snapshots and the methods' states."""
        kept = sum(tensor.numel() * tensor.element_size() for tensor in self._state.values())
        sent = 4 * self._sent_rows.num_held * self._message.width if self._has_own_rows else 0
        return kept + sent + 4 * self._rows.num_held * self._cohort.space.width
