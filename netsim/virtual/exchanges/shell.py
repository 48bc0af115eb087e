"""The base classes of the simulator's shells, and the transfer of models between peers.

    wire ─── message, link ──▶ core ─── event ────▶ do(event)
    queue ── timer ──────────▶      ─── message ──▶ send ─▶ wire

A shell runs a core of the daemon in virtual time and decides nothing, like the shells in `peer/learning/`. A new
protocol needs a core, a `Peer` with its `do`, a `Peers`, and a case in `play` of this package.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from netsim.seeded_random import SeededRandom
from netsim.virtual.membership import ABOUT_MEMBERS
from netsim.virtual.model_interface import Version, name_of
from netsim.virtual.wire import Over, size_of
from netsim.virtual.world_access import WorldAccess
from peer.core.interface import Core, Linked
from peer.core.messages import FileRequest, Message, PeerId


class ModelProvider(Protocol):
    """A peer that serves models."""

    index: int

    def holds(self, version: Version) -> bool:
        """Return whether the peer can send this model."""


def transfer_model(world: WorldAccess, version: Version, size_bytes: int, sender: int, to: int, over: Over) -> None:
    """Transfer a model that the caller holds once, and release it afterwards."""

    def end(has_arrived: bool) -> None:
        over(has_arrived)
        world.learning.release(version)

    world.wire.transfer(sender, to, size_bytes, end)


def fetch(
    world: WorldAccess,
    version: Version,
    providers: Sequence[ModelProvider],
    to: int,
    over: Over,
    *,
    is_here: Callable[[], bool] = lambda: False,
    size_bytes: int | None = None,
) -> None:
    """Request a model for `to` from each provider in turn, until it arrives or `is_here()` is true.

    A provider that is listed twice is tried twice, unless it lacks the model. `size_bytes` defaults to a model's size.
    """
    if is_here() or not providers:
        over(is_here())
        return
    provider, others = providers[0], providers[1:]
    try_next = partial(fetch, world, version, to=to, over=over, is_here=is_here, size_bytes=size_bytes)

    def requested(has_arrived: bool) -> None:
        if not has_arrived:
            try_next(others)
        elif provider.holds(version):
            world.learning.hold(version)
            transfer_model(world, version, size_bytes or world.learning.model_bytes, provider.index, to, transferred)
        else:
            try_next([other for other in others if other is not provider])

    def transferred(has_arrived: bool) -> None:
        over(True) if has_arrived else try_next(others)

    world.wire.transfer(to, provider.index, size_of(FileRequest(0, name_of(version))), requested)


class SimShell[C: Core](ABC):
    """Runs a core of peer number `index`: sets its timers, handles its events and sends its messages."""

    __slots__ = ("_armed_at", "core", "index", "name", "world")

    def __init__(self, world: WorldAccess, index: int) -> None:
        self.world = world
        self.index = index
        self.name = world.names[index]
        self.core: C | None = None
        self._armed_at = math.inf

    @abstractmethod
    def do(self, core: C, event: Any, now: float) -> None:
        """Handle one event of the core."""

    def send(self, to: int, message: Message) -> None:
        self.world.wire.send(self.index, to, message)

    def get_timer(self, core: C) -> float | None:
        return core.get_timer()

    def handle_timer(self, core: C, now: float) -> None:
        core.handle_timer(now)

    def act(self, now: float) -> None:
        """Handle the core's events, send its messages and set its timer. Call this after each change to the core."""
        core, world = self.core, self.world
        assert core is not None
        while (event := core.next_event()) is not None:
            self.do(core, event, now)
        for peer, message in core.messages_to_send(now):
            self.send(world.index_of[peer], message)
        due = self.get_timer(core)
        if due is not None and due < self._armed_at:
            self._armed_at = due
            world.queue.at(due, self._wake, due, owner=self.index)

    def _wake(self, planned: float) -> None:
        if planned == self._armed_at and self.core is not None:
            self._armed_at = math.inf
            now = self.world.queue.now  # later than planned if the peer was frozen
            self.handle_timer(self.core, now)
            self.act(now)

    def stop(self) -> None:
        self.core = None
        self._armed_at = math.inf


class Peer[C: Core](SimShell[C]):
    """One peer of `protocol`; a `WireEndpoint` of the wire. `life` changes with each start and stop."""

    __slots__ = ("is_online", "life", "protocol", "rng", "round")

    def __init__(self, protocol: Peers[Any], index: int) -> None:
        super().__init__(protocol.world, index)
        self.protocol = protocol
        self.is_online = False
        self.life = 0
        self.round = 0
        self.rng = SeededRandom(self.world.seed, self.name, "core")

    @abstractmethod
    def make_core(self) -> C:
        """Return a new core, at the start or after a crash."""

    @abstractmethod
    def begin(self) -> None:
        """Start to learn, now that enough members are online."""

    @property
    @abstractmethod
    def is_done(self) -> bool:
        """Whether the peer has finished its rounds and the exchanges after them."""

    @abstractmethod
    def late_by(self, now: float) -> float:
        """Return by how many seconds the peer has missed its deadline; 0 or less if it has not."""

    def start(self) -> None:
        """Go online, for the first time or after a crash."""
        self.life += 1
        self.is_online = True
        self.core = self.make_core()

    def stop(self) -> None:
        """Go offline, as after kill -9."""
        super().stop()
        self.life += 1
        self.is_online = False

    def later(self, at_s: float, action: Callable[[], None]) -> None:
        """Call `action` at `at_s`, unless the peer stops before then."""
        self.world.queue.at(at_s, self._in_life, self.life, action, owner=self.index)

    def _in_life(self, life: int, action: Callable[[], None]) -> None:
        if life == self.life:
            action()

    def receive(self, sender: int, message: Message) -> None:
        if self.core is None:
            return
        if type(message) in ABOUT_MEMBERS:
            self.world.directory.receive(self.index, sender, message)
            return
        now = self.world.queue.now
        self.deliver(self.core, message, sender, now)
        self.act(now)

    def deliver(self, core: C, message: Message, sender: int, now: float) -> None:
        """Pass a message of the protocol to the core."""
        core.receive_message(message, self.world.names[sender], now)

    def link_up(self, other: int) -> None:
        self.world.directory.link_up(self.index, other)
        core: object = self.core
        if isinstance(core, Linked):
            core.link_up(self.world.names[other], self.world.queue.now)
            self.act(self.world.queue.now)

    def link_down(self, other: int) -> None:
        self.world.directory.link_down(self.index, other)
        core: object = self.core
        if isinstance(core, Linked):
            core.link_down(self.world.names[other], self.world.queue.now)
            self.act(self.world.queue.now)

    def punish(self, culprit: PeerId, kind: str) -> None:
        self.world.punish(self.index, self.world.index_of[culprit], kind)

    def counters(self) -> Counter[str]:
        """Return the counts since the last start."""
        return Counter() if self.core is None else self.core.counters


class Peers[P: Peer[Any]]:
    """All peers of a world, with the default behaviour of an `ExchangeProtocol`."""

    peers: Sequence[P]

    def __init__(self, world: WorldAccess) -> None:
        self.world = world
        self.total_rounds = world.scenario.rounds.total
        self._counted: Counter[str] = Counter()

    def start(self, peer: int) -> None:
        self.peers[peer].start()
        self.neighbours_changed(peer)

    def begin(self, peer: int) -> None:
        self.peers[peer].begin()

    def stop(self, peer: int, *, says_goodbye: bool) -> None:  # noqa: ARG002  the membership handles it
        self._counted.update(self.peers[peer].counters())
        self.peers[peer].stop()

    def neighbours_changed(self, peer: int) -> None:
        if self.peers[peer].is_online:
            self.dial(peer)

    def dial(self, peer: int) -> None:
        for name in self.world.directory.neighbours(peer):
            self.world.wire.connect(peer, self.world.index_of[name])

    def measured(self, peers: Sequence[int]) -> list[int]:
        return list(peers)

    def is_done(self, peer: int) -> bool:
        return self.peers[peer].is_done

    def late_by(self, peer: int, now: float) -> float:
        return self.peers[peer].late_by(now)

    def counters(self) -> Counter[str]:
        counted = Counter(self._counted)
        for peer in self.peers:
            counted.update(peer.counters())
        return counted
