"""The base classes that the simulator's shells of `pushes` and `pairs` share."""

import math
from abc import abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Any

from netsim.virtual.exchanges.shell import Peer, Peers, transfer_model
from netsim.virtual.model_interface import EventModels, Version, version_of
from netsim.virtual.population import distribution
from netsim.virtual.world_access import WorldAccess
from peer.core.messages import FileRefused, FileRequest, Message

if TYPE_CHECKING:
    from peer.learning.protocols.merge import JournaledCore


class EventPeer[C: JournaledCore](Peer[C]):
    """The shell of a peer that trains at its own speed. `trained_at` is the end of its current local steps.

    The model and the journal count as saved at every instant, so a crash loses only the running local steps. As in the
    daemon, a message that names vectors reaches the core only after they are fetched.
    """

    __slots__ = ("_num_requests", "_waiting", "journal", "trained_at", "unanswered")

    protocol: EventPeers[Any]

    def __init__(self, protocol: EventPeers[Any], index: int, journal: Any) -> None:
        super().__init__(protocol, index)
        self.journal = journal
        self.trained_at = math.inf
        self._waiting: dict[int, Message] = {}  # messages that wait for their vectors, by request id
        self.unanswered: set[int] = set()  # requests whose transfer has not started
        self._num_requests = 0

    @property
    @abstractmethod
    def at(self) -> float:
        """The algorithm's time, in units of one round of local steps."""

    @abstractmethod
    def holds(self, version: Version) -> bool:
        """Return whether other peers may fetch these vectors."""

    @abstractmethod
    def missed(self, core: C, message: Any, sender: int, now: float) -> None:
        """Report to the core that the vectors of a message could not be fetched."""

    def admits(self, message: Any, sender: int) -> bool:  # noqa: ARG002  a protocol with attackers checks them
        """Check the fetched vectors of a message."""
        return True

    def start(self) -> None:
        self.protocol.learning.wake(self.index, self.at)
        super().start()
        self.act(self.world.queue.now)

    def stop(self) -> None:
        assert self.core is not None
        self.journal = self.core.journal()
        super().stop()
        self.trained_at = math.inf
        self._waiting.clear()
        self.unanswered.clear()

    def last_journal(self) -> Any:
        """Return the journal as it would be on disk."""
        return self.journal if self.core is None else self.core.journal()

    @property
    def has_trained(self) -> bool:
        """Whether the peer has finished its local steps. It keeps exchanging afterwards."""
        return 0 < self.protocol.total_rounds <= self.round

    def late_by(self, now: float) -> float:
        return 0.0 if self.has_trained else now - self.trained_at

    def training_time(self) -> float:
        """Return the duration of the next local steps in seconds. A peer without data takes one unit."""
        has_data = self.protocol.learning.num_steps(self.index) > 0
        return self.world.training_time(self.index, self.round) if has_data else self.protocol.unit_s

    # Vectors --------------------------------------------------------------------------------------------------------

    def request(self, sender: int, message: Message, vectors: bytes) -> None:
        """Request the vectors of `message` from its sender, unless they are already requested."""
        if message in self._waiting.values():  # a repetition
            return
        self._num_requests += 1
        self._waiting[self._num_requests] = message
        self.unanswered.add(self._num_requests)
        wire = self.world.wire
        wire.send(self.index, sender, FileRequest(self._num_requests, vectors))
        patience_s = 2 * wire.latency_s(self.index, sender) + wire.silence_s
        self.world.queue.after(patience_s, self._give_up, sender, self._num_requests)

    def _give_up(self, sender: int, request_id: int) -> None:
        if request_id in self.unanswered:
            self.fetched(sender, request_id, False)

    def receive(self, sender: int, message: Message) -> None:
        if isinstance(message, FileRequest):
            self._answer(sender, message)
        elif isinstance(message, FileRefused):
            self.fetched(sender, message.request_id, False)
        else:
            super().receive(sender, message)

    def _answer(self, to: int, want: FileRequest) -> None:
        version, requester, learning = version_of(want.sha256), self.protocol.peers[to], self.protocol.learning
        if not self.holds(version):
            self.world.wire.send(self.index, to, FileRefused(want.request_id, "unknown"))
            return
        requester.unanswered.discard(want.request_id)  # the transfer starts
        learning.hold(version)
        over = partial(requester.fetched, self.index, want.request_id)
        transfer_model(self.world, version, learning.exchange_bytes, self.index, to, over)

    def fetched(self, sender: int, request_id: int, is_here: bool) -> None:
        if self.index in self.world.frozen:  # waits until the peer thaws
            again = partial(self.fetched, sender, request_id, is_here)
            self.world.queue.at(self.world.queue.now, again, owner=self.index)
            return
        self.unanswered.discard(request_id)
        message = self._waiting.pop(request_id, None)
        if message is None or self.core is None:
            return
        now = self.world.queue.now
        if is_here and self.admits(message, sender):
            self.core.receive_message(message, self.world.names[sender], now)
        else:
            self.missed(self.core, message, sender, now)
        self.act(now)


class EventPeers[P: EventPeer[Any]](Peers[P]):
    """All peers of a world. `unit_s` is the mean duration of a round of local steps."""

    learning: EventModels

    def __init__(self, world: WorldAccess) -> None:
        super().__init__(world)
        self.unit_s = unit_of(world)


def unit_of(world: WorldAccess) -> float:
    """Return the mean duration of a round of local steps over the peers that have data, in seconds."""
    step_s = distribution(world.scenario.world.step_s).mean
    durations = [
        max(world.step_units(peer, steps) * step_s / world.population.speed[peer], world.scenario.rounds.interval_s)
        for peer in world.everybody()
        if (steps := world.learning.num_steps(peer))
    ]
    return math.fsum(durations) / len(durations) if durations else max(step_s, world.scenario.rounds.interval_s)
