"""The protocol `pushes` for all peers, run by `netsim/virtual/native/pushes.c`.

The C code gives exactly the results of the cores and the shells in `pushes.py`. Links change rarely, so they stay on
the Python `Wire`. C requests the receivers of each turn from Python, so every sampler and graph works.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Sequence
from ctypes import CFUNCTYPE, c_double, c_int32, c_int64, c_void_p
from typing import cast

import numpy as np

from netsim.virtual.exchanges.event_shell import unit_of
from netsim.virtual.exchanges.pushes import receivers_of
from netsim.virtual.model_interface import PushModels, name_of
from netsim.virtual.native.exchange import NativeExchange
from netsim.virtual.native.plans import LONG, Plan, PlanRunner
from netsim.virtual.wire import Wire, size_of
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Pushes
from peer.core.messages import FileRefused, FileRequest, Message
from peer.core.push_sum import Cancel, Parcel, ParcelTaken, ParcelVoided, ShareBudget
from peer.core.timers import AGREE_UNITS

COUNTED = ("given", "cancelled", "refunded", "delivered", "voided", "taken")

_AskTime = CFUNCTYPE(c_double, c_int32, c_int32)
_AskReceivers = CFUNCTYPE(c_int32, c_int32, c_int32)
_AskSize = CFUNCTYPE(c_int64, c_int32, c_int64, c_int64)
_TellRounds = CFUNCTYPE(None)


class _PushesWorld(ctypes.Structure):
    """The struct `world` of pushes.c. `ours` is private to C."""

    _fields_ = (
        *((name, c_int32) for name in ("num_peers", "total_rounds", "agree_turns", "window", "max_open", "is_paced")),
        ("credit", c_int32),
        *((name, c_double) for name in ("unit_s", "cancel_after_s", "retry_s", "retry_max_s", "cancel_retry_s")),
        *((name, c_double) for name in ("cancel_retry_max_s", "silence_s")),
        ("share_bytes", c_int64),
        *((name, c_void_p) for name in ("num_steps", "sides", "receivers", "training_s", "randoms")),
        ("ask_training_s", _AskTime),
        ("ask_latency_s", _AskTime),
        ("ask_receivers", _AskReceivers),
        ("ask_size", _AskSize),
        ("tell_rounds", _TellRounds),
        *((name, c_double) for name in ("now", "until", "loss", "alone_from")),
        *((name, c_int64) for name in ("planned", "until_planned", "num_played", "num_messages", "num_lost")),
        *((name, c_int64) for name in ("num_broken", "node_rounds")),
        *((name, c_void_p) for name in ("bytes_in", "bytes_out", "rounds", "is_done")),
        ("plan", ctypes.POINTER(c_int32)),
        ("plan_size", c_int64),
        ("plan_room", c_int64),
        ("counts", c_int64 * len(COUNTED)),
        *((name, c_int32) for name in ("num_there", "num_ahead", "num_done", "reached", "num_rows", "num_held")),
        *((name, c_int32) for name in ("num_events", "failed")),
        ("ours", c_int64 * 32),
    )


class _Links(Wire):
    """A `Wire` that also reports partitions to C."""

    def __init__(self, wire: Wire, pushes: NativePushes) -> None:
        vars(self).update(vars(wire))
        self._pushes = pushes

    def partition(self, sides: Sequence[int] | None) -> None:
        super().partition(sides)
        self._pushes.arrays["sides"][:] = sides or 0


class _Peer:
    """The `WireEndpoint` that passes changes of links to C."""

    def __init__(self, pushes: NativePushes, index: int) -> None:
        self.is_online = False
        self._pushes = pushes
        self._index = index

    def receive(self, sender: int, message: Message) -> None:
        raise AssertionError(f"all messages are in C, but peer {sender} sent {message}")

    def link_up(self, other: int) -> None:
        self._pushes.call("push_link", self._index, other, True)

    def link_down(self, other: int) -> None:
        self._pushes.call("push_link", self._index, other, False)


class NativePushes(NativeExchange):
    """The `ExchangeProtocol` of a world that passes `needs_cores`."""

    prefix = "push_"
    peers: Sequence[_Peer]

    def __init__(self, world: WorldAccess, protocol: Pushes) -> None:
        super().__init__(world)
        n, config, count = len(world.names), protocol.core(), protocol.config.count
        is_paced = protocol.config.is_paced and not world.directory.changes_by_round
        self.peers = [_Peer(self, index) for index in range(n)]
        self._models = cast(PushModels, world.learning)
        self._budgets = [ShareBudget(name, seed=world.seed, count=count, is_paced=is_paced) for name in world.names]
        self.arrays |= {name: np.zeros(n, np.int32) for name in ("sides", "receivers")}
        state = _PushesWorld(
            num_peers=n,
            total_rounds=world.scenario.rounds.total,
            agree_turns=AGREE_UNITS,
            window=config.window,
            max_open=config.max_open,
            is_paced=is_paced,
            credit=self._budgets[0].credit,
            unit_s=unit_of(world),
            cancel_after_s=config.cancel_after_s,
            retry_s=config.retry.base_s,
            retry_max_s=config.retry.cap_s,
            cancel_retry_s=config.cancel_retry.base_s,
            cancel_retry_max_s=config.cancel_retry.cap_s,
            silence_s=world.scenario.links.silence_s,
            share_bytes=self._models.exchange_bytes,
            ask_training_s=_AskTime(self._guarded(self._training_time)),
            ask_latency_s=_AskTime(self._guarded(world.wire.latency_s)),
            ask_receivers=_AskReceivers(self._guarded(self._draw)),
            ask_size=_AskSize(self._guarded(_size_of)),
            tell_rounds=_TellRounds(self._guarded(self._check_rounds)),
            plan_room=LONG,
        )
        self._begin_world(state, _Links(world.wire, self))

    def _draw(self, peer: int, turn: int) -> int:
        drawn, into = receivers_of(self.world, peer, turn, self._budgets[peer]), self.arrays["receivers"]
        for place, name in enumerate(drawn):
            into[place] = self.world.index_of[name]
        return len(drawn)

    def _training_time(self, peer: int, round: int) -> float:
        return max(super()._training_time(peer, round), self.world.scenario.rounds.interval_s)

    def _plan(self) -> Plan:
        state = self._state
        return np.ctypeslib.as_array(state.plan, (state.plan_size,)) if state.plan_size else np.empty(0, np.int32)

    def start(self, peer: int) -> None:
        self._do_plan()
        self._models.wake(peer, self.world.queue.now / self._state.unit_s)
        self.peers[peer].is_online = True
        self.call("push_come", peer)
        self.neighbours_changed(peer)

    def begin(self, peer: int) -> None:
        self.call("push_begin", peer)

    def stop(self, peer: int, *, says_goodbye: bool) -> None:  # noqa: ARG002  the wire and the membership handle it
        self.peers[peer].is_online = False
        self.call("push_stop", peer)

    def neighbours_changed(self, peer: int) -> None:
        if not self.world.directory.changes_by_round and self.peers[peer].is_online:
            self.dial(peer)

    def dial(self, peer: int) -> None:
        for name in self.world.directory.neighbours(peer):
            self.world.wire.connect(peer, self.world.index_of[name])

    def counters(self) -> Counter[str]:
        counted = zip(COUNTED, self._state.counts, strict=True)
        return Counter({f"parcels_{name}": count for name, count in counted if count})

    def imbalance(self) -> float:
        """See `Conserving`."""
        self._do_plan()
        room = np.zeros(2 * self._state.num_rows, np.int32)  # a share that is counted twice must show
        rows = room[: self._native.push_under_way(self._where, c_void_p(room.ctypes.data), len(room))].tolist()
        return self._models.imbalance(rows if isinstance(self._models, PlanRunner) else self._replay.versions_of(rows))


def _size_of(kind: int, number: int, other: int) -> int:
    """Return the size of a message. As on the `Wire`, the first one sets the size of its kind."""
    parcels = Parcel(number, other, name_of(1)), Cancel(number, other), ParcelTaken(number), ParcelVoided(number)
    return size_of((*parcels, FileRequest(other, name_of(1)), FileRefused(other, "unknown"))[kind])
