"""The daemon's `MembershipCore` in virtual time, for a whole world."""

import random
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

from netsim.scenario.upkeep import Upkeep
from netsim.seeded_random import SeededRandom
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.membership import COALESCE_S
from netsim.virtual.wire import Wire
from peer.core.membership.view import (
    MAX_LOST_DIALED,
    BadRecord,
    IncarnationBehind,
    MembershipConfig,
    MembershipCore,
    ViewChanged,
)
from peer.core.messages import Message, PeerId, PeerRecord
from topology.graph import Digraph, Graph
from topology.samplers import Sampler

REDIAL_S = 3.0  # mean pause between two dials of unlinked peers
SIGNATURE = bytes(64)


def unsigned_core(
    config: MembershipConfig, record: PeerRecord, name_of: Callable[[bytes], PeerId], rng: random.Random, now: float
) -> MembershipCore:
    """Return a core that skips signatures, because no simulated peer forges one."""
    return MembershipCore(
        config,
        record,
        own_id=name_of(record.author),
        sign=lambda *_: SIGNATURE,
        verify=lambda *_: True,
        author_of=lambda other: name_of(other.author),
        peer_id_of=name_of,
        rng=rng,
        now=now,
    )


class GossipMembership:
    """A `Membership` that simulates every message, for up to hundreds of peers. `authors` are the peers' keys.

    A new peer dials one online peer, and records spread over the links. A peer that misses pings is suspected, and then
    dropped unless it refutes. Each peer computes the graph from its view, so graphs differ briefly. A ping to an
    unlinked peer needs no dial here. `changed(peer)` is called when a peer's neighbours change.
    """

    def __init__(
        self,
        queue: EventQueue,
        wire: Wire,
        authors: Mapping[PeerId, bytes],
        config: MembershipConfig,
        upkeep: Upkeep,
        sampler: Sampler,
        *,
        seed: int,
        changed: Callable[[int], None],
    ) -> None:
        self._names: Sequence[PeerId] = tuple(authors)
        self.whole: Graph[PeerId] = upkeep.whole
        self._queue = queue
        self._wire = wire
        self._authors = authors
        self._name_of = {author: name for name, author in authors.items()}
        self._index = {name: i for i, name in enumerate(self._names)}
        self._sampler = sampler
        self._seed = seed
        self._upkeep = upkeep
        self._config = config
        self._changed = changed
        self.view_changed: Callable[[int], None] = lambda _: None
        self._cores: dict[int, MembershipCore] = {}
        self._lives = [0] * len(self._names)
        self._neighbours: list[tuple[PeerId, ...]] = [()] * len(self._names)
        self._armed_at: dict[int, float] = {}
        self._stale: set[int] = set()
        self._graphs: dict[tuple[PeerId, ...], Graph[PeerId]] = {}
        self._drawn: dict[tuple[tuple[PeerId, ...], int], Digraph[PeerId]] = {}
        self._chance = SeededRandom(seed, "gossip")

    # `Membership` ---------------------------------------------------------------------------------------------------

    @property
    def graph(self) -> Graph[PeerId]:
        """An edge exists only if both peers have it in their graphs."""
        adjacency = {self._names[peer]: set(self._neighbours[peer]) for peer in sorted(self._cores)}
        return Graph({n: [o for o in around if n in adjacency.get(o, ())] for n, around in adjacency.items()})

    @property
    def members(self) -> list[int]:
        return sorted(self._cores)

    @property
    def changes_by_round(self) -> bool:
        return self._sampler.changes

    def knows(self, peer: int) -> int:
        return len(self.view(peer))

    def view(self, peer: int) -> list[PeerId]:
        core = self._cores.get(peer)
        return [] if core is None else core.learners()

    def neighbours(self, peer: int) -> tuple[PeerId, ...]:
        return self._neighbours[peer]

    def exchange(self, peer: int, round: int) -> tuple[tuple[PeerId, ...], tuple[PeerId, ...]]:
        core, name = self._cores.get(peer), self._names[peer]
        if core is None:
            return (), ()
        view = tuple(core.learners())
        drawn = self._drawn.get((view, round))
        if drawn is None:
            if len(self._drawn) > 64:
                self._drawn.clear()
            drawn = self._sampler.draw(view, seed=self._seed, round=round, graph=self._graph_of(view))
            self._drawn[view, round] = drawn
        return drawn.senders(name), drawn.receivers(name)

    def start(self, peer: int) -> None:
        """Start a new core, which knows only itself, and dial another peer."""
        self._lives[peer] += 1
        name = self._names[peer]
        record = PeerRecord(self._authors[name], self._config.swarm, self._lives[peer], 0)
        rng = random.Random(f"{self._seed}/{name}/{self._lives[peer]}")
        self._cores[peer] = unsigned_core(self._config, record, self._name_of.__getitem__, rng, self._queue.now)
        self._flush(peer)
        self._redial(peer, self._lives[peer])

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        core = self._cores.pop(peer)
        self._lives[peer] += 1
        self._armed_at.pop(peer, None)
        self._neighbours[peer] = ()
        if says_goodbye:
            core.leave()
            for to, message in core.messages_to_send(self._queue.now):
                self._wire.send(peer, self._index[to], message)

    def settle(self) -> None:
        """Do nothing, because peers learn everything from messages."""

    def mute(self, peer: int) -> None:
        """Do nothing, because the other peers notice the missing answers."""

    def unmute(self, peer: int) -> None:
        """Do nothing, because the peer refutes the suspicion itself."""

    # Messages and links ---------------------------------------------------------------------------------------------

    def receive(self, peer: int, sender: int, message: Message) -> None:
        core = self._cores.get(peer)
        if core is not None:
            core.receive_message(message, self._names[sender], self._queue.now)
            self._flush(peer)

    def link_up(self, peer: int, other: int) -> None:
        core = self._cores.get(peer)
        if core is not None:
            core.link_up(self._names[other], self._queue.now)
            self._flush(peer)

    def link_down(self, peer: int, other: int) -> None:
        core = self._cores.get(peer)
        if core is not None:
            core.link_down(self._names[other], self._queue.now)
            self._flush(peer)

    def _wake(self, peer: int, planned: float) -> None:
        core = self._cores.get(peer)
        if core is not None and self._armed_at.get(peer) == planned:
            del self._armed_at[peer]
            core.handle_timer(self._queue.now)
            self._flush(peer)

    def _flush(self, peer: int) -> None:
        core = self._cores[peer]
        while (event := core.next_event()) is not None:
            match event:
                case ViewChanged():
                    if peer not in self._stale:
                        self._stale.add(peer)
                        self._queue.after(COALESCE_S, self._compute, peer, owner=peer)
                case IncarnationBehind(seen=seen):
                    self._lives[peer] = seen + 1
                    core.update_own(incarnation=seen + 1)
                case BadRecord():
                    raise AssertionError("no peer forges anything here")
        for to, message in core.messages_to_send(self._queue.now):
            self._wire.send(peer, self._index[to], message)
        due = core.get_timer()
        if due is not None and due < self._armed_at.get(peer, float("inf")):
            self._armed_at[peer] = due
            self._queue.at(due, self._wake, peer, due, owner=peer)

    # Neighbours -----------------------------------------------------------------------------------------------------

    def _graph_of(self, view: tuple[PeerId, ...]) -> Graph[PeerId]:
        graph = self._graphs.get(view)
        if graph is None:
            if len(self._graphs) > 64:
                self._graphs.clear()
            graph = self._upkeep.graph_over(view)
            self._graphs[view] = graph
        return graph

    def _compute(self, peer: int) -> None:
        self._stale.discard(peer)
        core = self._cores.get(peer)
        if core is None:
            return
        graph = self._graph_of(tuple(core.learners()))
        name = self._names[peer]
        self._neighbours[peer] = graph.neighbours(name) if name in graph else ()
        core.watchers_of = lambda other: graph.neighbours(other) if other in graph else ()
        self._dial(peer, core)
        self._changed(peer)
        self.view_changed(peer)

    def _dial(self, peer: int, core: MembershipCore) -> None:
        wanted = [*self._neighbours[peer], *islice(core.lost(), MAX_LOST_DIALED)]
        for other in wanted:
            self._wire.connect(peer, self._index[other])

    def _redial(self, peer: int, life: int) -> None:
        """Dial the wanted peers periodically. A peer without any link also dials a random online peer."""
        core = self._cores.get(peer)
        if core is None or life != self._lives[peer]:
            return
        if not self._wire.links[peer]:
            others = [other for other in sorted(self._cores) if other != peer]
            if others:
                self._wire.connect(peer, others[self._chance.below(len(others))])
        self._dial(peer, core)
        self._queue.after(self._chance.uniform(0.5 * REDIAL_S, 1.5 * REDIAL_S), self._redial, peer, life, owner=peer)
