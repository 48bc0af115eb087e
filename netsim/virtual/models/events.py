"""The models of the protocols `pairs` and `pushes`, computed in batches (see `work.py`).

Each work item is one event of one peer. It reads and writes that peer's state, so a peer has one event on each level.
It may also read or write copies. Before each event, `Algorithm.advance` applies the time since the previous one. Time
is in mean durations of a round of local steps.

Shapes: B peers of a batch, K shares, W width of a channel, D entries of a model.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from aggregation.algorithms.channel_codec import ChannelCodec
from aggregation.codecs import Codec
from aggregation.codecs.models import ModelCodec
from aggregation.method import Method
from aggregation.mixers.averaging import Linear
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.sites import Weighting
from aggregation.store import Store
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.model_interface import Version
from netsim.virtual.models.work import DeferredModels, ModelRows, batches
from netsim.virtual.sites import SiteSizes
from peer.store.tensor_file import snapshot_size
from peer.train.tensors import packet_layout

FIRST_ROWS = 256


class Copies(ModelRows):
    """Frozen states and shares, as rows of named tensors. Entries that a row was not given are zero, as in `Store`."""

    def __init__(self) -> None:
        super().__init__(0, FIRST_ROWS)
        self._tensors: dict[str, Tensor] = {}

    def put(self, rows: Tensor, sub: dict[str, Tensor]) -> None:
        """Write tensors [len(rows), ...] to `rows`."""
        room = len(self.matrix)
        for name, values in sub.items():
            known = self._tensors.get(name)
            if known is None or len(known) < room:
                more = values.new_zeros((room - (0 if known is None else len(known)), *values.shape[1:]))
                self._tensors[name] = more if known is None else torch.cat([known, more])
        for name, tensor in self._tensors.items():
            if name in sub:
                tensor.index_copy_(0, rows, sub[name])
            else:
                tensor.index_fill_(0, rows[rows < len(tensor)], 0)

    def get(self, rows: Tensor) -> Store:
        found = Store()
        for name, tensor in self._tensors.items():
            inside = rows < len(tensor)
            part = tensor.index_select(0, torch.where(inside, rows, 0))
            part[~inside] = 0
            found[name] = part
        return found


class PlannedEvent(NamedTuple):
    """One event of one peer. `dt` is the time since its previous event; `reads` and `writes` are rows of copies."""

    peer: int
    round: int
    at: float
    dt: float
    reads: tuple[int, ...]
    writes: tuple[int, ...]
    site: Weighting


class _StateCopy(NamedTuple):
    row: int
    level: int


class PlannedEvents(DeferredModels):
    """The states of all peers and their copies; the base of `PlannedPairs` and `PlannedPushes`."""

    def __init__(
        self,
        cohort: Cohort,
        method: Method,
        *,
        swarm: bytes,
        seed: int,
        names: Sequence[str],
        total_rounds: int,
        codec: Codec | None = None,
        sites: SiteSizes | None = None,
    ) -> None:
        n = len(names)
        super().__init__(cohort, method, swarm=swarm, seed=seed, names=names, total_rounds=total_rounds, sites=sites)
        self._copies = Copies()
        self._of_version: dict[Version, _StateCopy] = {}
        self._at = [0.0] * n
        is_linear = method.outer is None and all(type(mixer) is Linear for mixer in method.mixers.values())
        self._conserved = method.algorithm.conserved if is_linear else None  # a robust rule conserves no sum
        self._trained: Tensor | None = None  # the change of the conserved sum by local steps, [W] float64
        self._start: Tensor | None = None
        self.state = Store(x=cohort.first_models(names))
        method.init(self.state, self._at_times(range(n), [0] * n, self._at))
        self.model_bytes = snapshot_size(cohort.space.width)
        self.space_hash = cohort.space.space_hash
        coded = None if codec is None else ModelCodec(codec, cohort.space)
        self._channels = ChannelCodec(coded, method.algorithm.channels, cohort.space)
        self.exchange_bytes = packet_layout(self._channels.fields).size_bytes

    @property
    def method_state(self) -> Store:
        self.compute()
        return self.state

    # `EventModels` --------------------------------------------------------------------------------------------------

    def wake(self, peer: int, at: float) -> None:
        self._at[peer] = at

    def _drop(self, version: Version) -> None:
        self._copies.release(self._of_version.pop(version).row)

    def _plan(
        self, kind: str, peer: int, round: int, at: float, *, reads: Sequence[Version] = (), num_written: int = 0
    ) -> list[Version]:
        """Plan an event, and return the copies that it writes, each held once by the caller."""
        level, rows = self._ready[peer], []
        for version in reads:
            copy = self._of_version[version]
            level = max(level, copy.level)
            self._copies.hold(copy.row)
            rows.append(copy.row)
        level = self._next_level(level)
        written = [self._new_version() for _ in range(num_written)]
        for version in written:
            self._of_version[version] = _StateCopy(self._copies.take(), level)
        into = tuple(self._of_version[version].row for version in written)
        work = PlannedEvent(peer, round, at, max(0.0, at - self._at[peer]), tuple(rows), into, self._site_of(peer))
        self._add_work(level, kind, work)
        self._ready[peer] = level
        self._at[peer] = at
        self._note_outstanding()
        return written

    # Work -----------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _do(self, kind: str, work: Sequence[PlannedEvent], sub: Store, ctx: Ctx) -> None:
        """Apply events of one kind to the states `sub` of their peers, which are already advanced."""

    def _do_level(self, level: dict[str, list[PlannedEvent]]) -> None:
        for kind, events in sorted(level.items()):
            for work in batches(events, lambda one: (len(one.reads), len(one.writes))):
                self._do_batch(kind, work)
                for row in (row for one in work for row in one.reads):
                    self._copies.release(row)

    def _settle(self) -> None:
        self._copies.settle()

    def _do_batch(self, kind: str, work: Sequence[PlannedEvent]) -> None:
        peers = [one.peer for one in work]
        ids = torch.tensor(peers)
        sub, ctx = self.state.take(ids), self._at_times(peers, [one.round for one in work], [one.at for one in work])
        self._method.algorithm.advance(sub, torch.tensor([one.dt for one in work], dtype=torch.float64), ctx)
        probe, rounds = self.probe, [one.round for one in work]
        if probe is not None and kind == "steps":  # all exchanges since the previous local steps are mixed in
            probe.mixed(peers, rounds, sub["x"])
        self._do(kind, work, sub, ctx)
        self.state.put(ids, sub)
        if probe is not None and kind == "steps":
            probe.trained(peers, [round + 1 for round in rounds], sub["x"])
        elif probe is not None and kind in ("meet", "absorb"):  # peers without data have no local steps
            probe.mixed(peers, [None if self.num_steps(one.peer) else one.round for one in work], sub["x"])

    def _train(self, work: Sequence[PlannedEvent], st: Store, ctx: Ctx) -> None:
        """Run local steps on `st`, and record how they change the conserved sum."""
        peers = [one.peer for one in work]
        conserved = self._conserved
        before = torch.zeros(1) if conserved is None else conserved(st).sum(dim=0)
        steps = [self._cohort.num_steps(one.peer, one.site) for one in work]
        ctx = replace(ctx, sites=[one.site for one in work])
        self._loss[peers] = self._cohort.train(self._method, st, peers, ctx, steps)
        if conserved is not None:
            change = conserved(st).sum(dim=0) - before
            self._trained = change if self._trained is None else self._trained + change

    def _at_times(self, peers: Sequence[int], rounds: Sequence[int], at: Sequence[float]) -> Ctx:
        now = torch.tensor(at, dtype=torch.float64)
        return self._ctx(peers, rounds, now, torch.ones(len(now), dtype=torch.int64))

    def models(self, peers: Sequence[int]) -> Tensor:
        self.compute()
        return self.state["x"].index_select(0, torch.tensor(list(peers)))

    def _imbalance(self, under_way: Tensor | None) -> float:
        """Return the drift of the conserved sum since the first call; `under_way` [W] is added to the sum.

        The result is the largest drift of an entry, divided by the largest sum of an entry's absolute values.
        """
        if self._conserved is None:
            return 0.0
        self.compute()
        each_NW = self._conserved(self.state)
        total_W = each_NW.sum(dim=0)
        if under_way is not None:
            total_W = total_W + under_way
        if self._trained is not None:
            total_W = total_W - self._trained
        if self._start is None:
            self._start = total_W
        off = float((total_W - self._start).abs().max())
        if off == 0.0 or not math.isfinite(off):
            return 0.0  # diverged training is no fault of the exchanges
        least = 0.01 * float(self.state["x"].abs().max())  # on equal data, DADAO's terms are hardly above rounding
        return off / max(least, float(each_NW.abs().sum(dim=0).max()))


class PlannedPairs(PlannedEvents):
    """`PairModels` in batches. Each operation works on a frozen copy F, and adds its change to the state later.

        freeze   F ← the peer's whole state
        meet     F' ← mix(F, the message from the neighbour's copy);   state ← state + (F' − F)
        steps    F' ← local steps on the copy F from their start;      state ← state + (F' − F)

    So exchanges and training may overlap, and the two peers may apply an exchange at different times.
    """

    def freeze(self, peer: int, round: int, at: float) -> Version:
        (version,) = self._plan("freeze", peer, round, at, num_written=1)
        return version

    def steps(self, peer: int, round: int, at: float, start: Version | None = None) -> None:
        self._plan("steps", peer, round, at, reads=() if start is None else (start,))

    def meet(self, peer: int, round: int, at: float, own: Version, theirs: Version) -> None:
        self._plan("meet", peer, round, at, reads=(own, theirs))

    def verdict(self, peer: int, version: Version) -> str:  # noqa: ARG002  only `AttackedPairs` checks messages
        return ""

    def churn(self, peer: int, round: int, at: float) -> None:
        self._conserved = None  # the repair changes the sum on purpose
        self._plan("churn", peer, round, at)

    def imbalance(self, pending: Sequence[tuple[Version, Version]]) -> float:
        if self._conserved is None:
            return 0.0
        self.compute()
        under_way = None
        if pending:
            rows = [(self._of_version[own].row, self._of_version[theirs].row) for own, theirs in pending]
            ctx = self._at_times([0] * len(rows), [0] * len(rows), [0.0] * len(rows))
            before, after = self._exchanged([own for own, _ in rows], [theirs for _, theirs in rows], ctx)
            under_way = (self._conserved(after) - self._conserved(before)).sum(dim=0)
        return self._imbalance(under_way)

    def _do(self, kind: str, work: Sequence[PlannedEvent], sub: Store, ctx: Ctx) -> None:
        if kind == "freeze":
            self._copies.put(torch.tensor([one.writes[0] for one in work]), sub)
        elif kind == "churn":
            self._method.algorithm.on_churn(sub)
        elif kind == "meet":
            before, after = self._exchanged([one.reads[0] for one in work], [one.reads[1] for one in work], ctx)
            sub.add(after.changes_since(before))
        elif not work[0].reads:
            self._train(work, sub, ctx)
        else:
            before = self._copies.get(torch.tensor([one.reads[0] for one in work]))
            after = Store({name: tensor.clone() for name, tensor in before.items()})
            self._train(work, after, ctx)
            sub.add(after.changes_since(before))

    def _exchanged(self, own: Sequence[int], theirs: Sequence[int], ctx: Ctx) -> tuple[Store, Store]:
        """Return copies of the rows `own` before and after they mix the messages of the rows `theirs`."""
        before = self._copies.get(torch.tensor(own))
        after = Store({name: tensor.clone() for name, tensor in before.items()})
        sent = self._channels.arriving(self._outbox(theirs, ctx), ctx)
        meta = Meta.of(torch.ones(len(own), 1, dtype=torch.bool))
        self._method.mix(after, Inbox(meta, {name: Dense(v_BW[:, None]) for name, v_BW in sent.items()}), ctx)
        return before, after

    def _outbox(self, rows: Sequence[int], ctx: Ctx) -> dict[str, Tensor]:
        """Return the messages of the copies in `rows`."""
        return self._method.outbox(self._copies.get(torch.tensor(rows)), ctx, torch.ones(len(rows), dtype=torch.int64))


class PlannedPushes(PlannedEvents):
    """`PushModels` in batches. A share leaves the state at once, and is stored as a copy until it is mixed."""

    def steps(self, peer: int, round: int, at: float) -> None:
        self._plan("steps", peer, round, at)

    def give(self, peer: int, round: int, at: float, count: int) -> list[Version]:
        return self._plan("give", peer, round, at, num_written=count)

    def absorb(self, peer: int, round: int, at: float, shares: Sequence[Version]) -> None:
        self._plan("absorb", peer, round, at, reads=shares)

    def refund(self, peer: int, round: int, at: float, share: Version) -> None:
        self._plan("refund", peer, round, at, reads=(share,))

    def imbalance(self, under_way: Sequence[Version]) -> float:
        if self._conserved is None:
            return 0.0
        self.compute()
        if not under_way:
            return self._imbalance(None)
        rows = self._copies.get(torch.tensor([self._of_version[share].row for share in under_way]))
        names = [channel.name for channel in self._method.algorithm.channels]
        return self._imbalance(torch.cat([rows[name].double() for name in names], dim=1).sum(dim=0))

    def _do(self, kind: str, work: Sequence[PlannedEvent], sub: Store, ctx: Ctx) -> None:
        if kind == "steps":
            self._train(work, sub, ctx)
        elif kind == "give":
            self._give(work, sub, ctx)
        elif kind == "absorb":
            self._absorb(work, sub, ctx)
        else:
            shares = self._copies.get(torch.tensor([one.reads[0] for one in work]))
            for channel in self._method.algorithm.channels:
                self._method.algorithm.refund(sub, channel.name, shares[channel.name])

    def _give(self, work: Sequence[PlannedEvent], sub: Store, ctx: Ctx) -> None:
        count = len(work[0].writes)
        sent = self._method.outbox(sub, ctx, torch.full((len(work),), count))
        self._channels.keep_rest(self._method.algorithm, sub, sent, count, ctx)
        sent = self._channels.arriving(sent, ctx)
        for k in range(count):
            rows = torch.tensor([one.writes[k] for one in work])
            self._copies.put(rows, {name: _share(values, k) for name, values in sent.items()})

    def _absorb(self, work: Sequence[PlannedEvent], sub: Store, ctx: Ctx) -> None:
        rows_BK = torch.tensor([one.reads for one in work])
        shares = self._copies.get(rows_BK.flatten())
        values = {
            channel.name: Dense(shares[channel.name].view(*rows_BK.shape, -1))
            for channel in self._method.algorithm.channels
        }
        self._method.mix(sub, Inbox(Meta.of(torch.ones(rows_BK.shape, dtype=torch.bool)), values), ctx)


def _share(sent: Tensor, receiver: int) -> Tensor:
    """Return one receiver's share from `sent`, which is [B, W] if all shares are equal, or else [B, K, W]."""
    return sent if sent.ndim == 2 else sent[:, receiver]
