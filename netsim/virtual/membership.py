"""The members of a simulated world, and a directory that tells each its neighbours at no cost."""

from collections.abc import Callable, Collection, Sequence
from typing import Protocol, get_args

from netsim.scenario.upkeep import Upkeep
from netsim.virtual.event_queue import EventQueue
from peer.core.membership.swim import RecordsWanted
from peer.core.messages import Message, PeerId
from peer.core.reconciliation import ReconciliationMessage
from peer.core.rounds.delivery import MAX_DRIFT
from peer.core.wire import SwimMessage
from topology.graph import Digraph, Graph
from topology.samplers import Sampler

MAX_DRAWN = 500_000  # peers × rounds of drawn partners that are kept for slow peers
COALESCE_S = 0.05  # least time between two computations of the graph, as `peer.node.node.VIEW_PAUSE_S`
ABOUT_MEMBERS: frozenset[type[Message]] = frozenset(  # the messages for `Membership.receive`
    (*get_args(SwimMessage), *get_args(ReconciliationMessage), RecordsWanted)
)


class Membership(Protocol):
    """The members and neighbours that each peer knows. Peers are numbers."""

    whole: Graph[PeerId]
    """The graph of all peers of the scenario, online or not."""
    view_changed: Callable[[int], None]
    """Called with a peer whose list of members has changed, even if its neighbours have not."""

    @property
    def graph(self) -> Graph[PeerId]:
        """The graph over the members."""

    @property
    def members(self) -> Collection[int]:
        """The current members, as an outside observer sees them."""

    @property
    def changes_by_round(self) -> bool:
        """Whether the neighbours are drawn again in every round."""

    def knows(self, peer: int) -> int:
        """Return how many members a peer knows, itself included."""

    def view(self, peer: int) -> Sequence[PeerId]:
        """Return the members that a peer knows, in order."""

    def neighbours(self, peer: int) -> tuple[PeerId, ...]:
        """Return the peer's neighbours among the members that it knows."""

    def exchange(self, peer: int, round: int) -> tuple[tuple[PeerId, ...], tuple[PeerId, ...]]:
        """Return the peer's senders and receivers in `round`."""

    def start(self, peer: int) -> None:
        """Note that a peer is online."""

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        """Note that a peer goes offline. Its links break after this call."""

    def settle(self) -> None:
        """Compute the graph now if it is outdated. Called once all initial peers are online."""

    def receive(self, peer: int, sender: int, message: Message) -> None:
        """Handle a message about members."""

    def link_up(self, peer: int, other: int) -> None:
        """Note a new link."""

    def link_down(self, peer: int, other: int) -> None:
        """Note a broken link."""

    def mute(self, peer: int) -> None:
        """Note that a peer is frozen."""

    def unmute(self, peer: int) -> None:
        """Note that a frozen peer runs again."""


class Directory:
    """A member list that all peers share without messages, for thousands of peers.

    All peers learn of a join or a goodbye at once, and of a crash after `detection_s`. Neighbours follow from the list
    as in a daemon. `changed(peer)` is called for each peer whose neighbours may have changed.
    """

    def __init__(
        self,
        queue: EventQueue,
        names: Sequence[PeerId],
        upkeep: Upkeep,
        sampler: Sampler,
        *,
        seed: int,
        detection_s: float,
        changed: Callable[[int], None],
    ) -> None:
        self.whole: Graph[PeerId] = upkeep.whole
        self.graph: Graph[PeerId] = self.whole
        self.members: set[int] = set()
        self.view_changed: Callable[[int], None] = lambda _: None
        self._queue = queue
        self._names = names
        self._sampler = sampler
        self._seed = seed
        self._upkeep = upkeep
        self._detection_s = detection_s
        self._changed = changed
        self._lives = [0] * len(names)
        self._is_stale = False
        self._drawn: dict[int, Digraph[PeerId]] = {}
        self._asked = [0] * len(names)  # the round of each peer's last request for partners
        self._neighbours: list[tuple[PeerId, ...]] = [()] * len(names)
        self._views: dict[PeerId, Sequence[PeerId]] = {}  # of the members, until they change

    @property
    def changes_by_round(self) -> bool:
        return self._sampler.changes

    def knows(self, peer: int) -> int:  # noqa: ARG002  all peers share the list
        return len(self.members)

    def view(self, peer: int) -> Sequence[PeerId]:
        if not self._views:
            for part in self._upkeep.parts(self._listed()):
                self._views |= dict.fromkeys(part, part)
        return self._views.get(self._names[peer]) or self._listed()

    def _listed(self) -> list[PeerId]:
        return [self._names[i] for i in sorted(self.members)]

    def receive(self, peer: int, sender: int, message: Message) -> None:
        """Do nothing, because the directory needs no messages."""

    def link_up(self, peer: int, other: int) -> None:
        """Do nothing, because links do not change the list."""

    def link_down(self, peer: int, other: int) -> None:
        """Do nothing, because links do not change the list."""

    def neighbours(self, peer: int) -> tuple[PeerId, ...]:
        return self._neighbours[peer]

    def exchange(self, peer: int, round: int) -> tuple[tuple[PeerId, ...], tuple[PeerId, ...]]:
        name = self._names[peer]
        if not self._sampler.changes:
            return self._neighbours[peer], self._neighbours[peer]
        if peer not in self.members:
            return (), ()
        self._asked[peer] = round
        drawn = self._drawn.get(round)
        if drawn is None:
            slowest = max(min(self._asked[other] for other in self.members), round - MAX_DRAWN // len(self.members))
            for old in [known for known in self._drawn if known < min(slowest, round - MAX_DRIFT)]:
                del self._drawn[old]
            drawn = self._sampler.draw(self._listed(), seed=self._seed, round=round, graph=self.graph)
            self._drawn[round] = drawn
        return drawn.senders(name), drawn.receivers(name)

    def start(self, peer: int) -> None:
        self._lives[peer] += 1
        if peer not in self.members:
            self.members.add(peer)
            self._note_change()

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        self._lives[peer] += 1
        if says_goodbye:
            self._remove(peer, self._lives[peer])
        else:
            self._queue.after(self._detection_s, self._remove, peer, self._lives[peer])

    def mute(self, peer: int) -> None:
        """Treat a frozen peer as crashed."""
        self.stop(peer, says_goodbye=False)

    def unmute(self, peer: int) -> None:
        self.start(peer)

    def settle(self) -> None:
        if self._is_stale:
            self._compute()

    def move(self, graph: Graph[PeerId]) -> None:
        """Replace the edges of a static graph."""
        self._upkeep.move(graph)
        self._note_change()

    def _remove(self, peer: int, life: int) -> None:
        if life == self._lives[peer]:
            self.members.discard(peer)
            self._upkeep.forget(self._names[peer])
            self._note_change()

    def _note_change(self) -> None:
        self._drawn.clear()
        self._views.clear()
        if not self._is_stale:
            self._is_stale = True
            self._queue.after(COALESCE_S, self._compute)

    def _compute(self) -> None:
        if not self._is_stale:
            return
        self._is_stale = False
        self._drawn.clear()  # drawn before the graph was known
        self.graph = self._upkeep.graph_over(self._listed())
        for peer, name in enumerate(self._names):
            found = self.graph.neighbours(name) if name in self.graph else ()
            if found != self._neighbours[peer] or (self._sampler.changes and peer in self.members):
                self._neighbours[peer] = found
                self._changed(peer)
            self.view_changed(peer)
