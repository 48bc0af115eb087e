"""The interface between a world and its protocol (`WorldAccess`, `ExchangeProtocol`), and the parts that both use."""

from collections import Counter
from collections.abc import Callable, Mapping, MutableSequence, Sequence
from typing import Any, Protocol, runtime_checkable

from aggregation.sites import Weighting
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.event_queue import Action, EventQueue, Owner
from netsim.virtual.invariants import InvariantChecker
from netsim.virtual.membership import Membership
from netsim.virtual.model_interface import RoundModels
from netsim.virtual.population import Population
from netsim.virtual.tally import WeightTally
from netsim.virtual.wire import Wire, WireEndpoint
from peer.core.messages import PeerId
from peer.core.rounds.early_stopping import IsolationDetector


class RoundTracker:
    """Tracks the round of the median online peer, and whether all are done. The `num_...` fields count online peers."""

    def __init__(self, num_peers: int) -> None:
        self.rounds: MutableSequence[int] = [0] * num_peers  # an offline peer keeps its last round
        self.is_done: MutableSequence[int] = [False] * num_peers
        self.reached = 0  # the round of the median peer
        self.num_there = self.num_done = 0
        self.num_ahead = 0  # peers beyond `reached`

    def count(self, peer: int, change: int) -> None:
        """Add a peer to the counts (`change` 1), or remove it (−1)."""
        self.num_there += change
        self.num_ahead += change * (self.rounds[peer] > self.reached)
        self.num_done += change * bool(self.is_done[peer])

    def move(self, peer: int, round: int) -> None:
        self.num_ahead += self.rounds[peer] <= self.reached < round
        self.rounds[peer] = round

    def end(self, peer: int) -> None:
        if not self.is_done[peer]:
            self.is_done[peer] = True
            self.num_done += 1

    def move_all(self, round: int, *, are_done: bool) -> None:
        self.rounds = [round] * len(self.rounds)
        self.num_ahead = self.num_there
        if are_done:
            self.is_done = [True] * len(self.rounds)
            self.num_done = self.num_there

    @property
    def are_all_done(self) -> bool:
        """Whether at least one peer is online, and all online peers are done."""
        return self.num_done == self.num_there > 0

    @property
    def has_news(self) -> bool:
        """Whether the median peer is beyond `reached`, or all are done."""
        return 2 * self.num_ahead > self.num_there or self.num_done == self.num_there

    def follow_median(self, online: Sequence[bool]) -> bool:
        """Advance `reached` by one round if the median peer is ahead, and return whether it was."""
        if not 2 * self.num_ahead > self.num_there > 0:
            return False
        self.reached += 1
        self.num_ahead = sum(here and r > self.reached for here, r in zip(online, self.rounds, strict=True))
        return True


class FrozenPeers:
    """Peers that are suspended, like a sleeping laptop or a stopped process.

    A frozen peer's events wait, and run in their original order when it thaws. Other peers only notice its silence: its
    links break after `Wire.silence_s`, and the members declare it dead.
    """

    def __init__(self, queue: EventQueue, wire: Wire) -> None:
        self._queue = queue
        self._wire = wire
        self._since_s: dict[int, float] = {}
        self._waiting: list[tuple[int, Owner, Action, tuple[Any, ...]]] = []  # (frozen peer, its event)
        self._frozen_s: dict[int, float] = {}

    def __contains__(self, peer: int) -> bool:
        return peer in self._since_s

    def begin(self, peer: int) -> None:
        self._since_s[peer] = self._queue.now
        self._queue.holds = self._holds
        self._queue.after(self._wire.silence_s, self._mute, peer, self._queue.now)

    def end(self, peer: int) -> None:
        """Thaw a peer, and run its waiting events now."""
        queue = self._queue
        self._frozen_s[peer] = self.frozen_s(peer)
        del self._since_s[peer]
        waiting, self._waiting = self._waiting, []
        for sleeper, owner, action, args in waiting:
            if sleeper == peer:
                queue.at(queue.now, action, *args, owner=owner)
            else:
                self._waiting.append((sleeper, owner, action, args))
        if not self._since_s:
            queue.holds = None

    def frozen_s(self, peer: int) -> float:
        """Return the total time that a peer has been frozen."""
        since_s = self._since_s.get(peer)
        now_s = 0.0 if since_s is None else self._queue.now - since_s
        return self._frozen_s.get(peer, 0.0) + now_s

    def _mute(self, peer: int, since_s: float) -> None:
        if self._since_s.get(peer) == since_s:
            self._wire.cut(peer)

    def _holds(self, owner: Owner, action: Action, args: tuple[Any, ...]) -> bool:
        """Keep an event of a frozen peer. The queue calls this before each event."""
        for peer in (owner,) if isinstance(owner, int) else owner:
            if peer in self._since_s:
                self._waiting.append((peer, owner, action, args))
                return True
        return False


class WorldAccess(Protocol):
    """The world as the shells see it. Peers are numbers 0 .. n − 1."""

    scenario: Scenario
    seed: int
    swarm: bytes
    names: tuple[PeerId, ...]
    index_of: dict[PeerId, int]
    authors: dict[PeerId, bytes]  # public keys
    population: Population
    queue: EventQueue
    wire: Wire
    directory: Membership
    learning: RoundModels
    watch: InvariantChecker
    sample_orders: dict[int, list[int]]  # for a peer that trains under MoDeST: the online peers, its sample first
    paces: dict[int, Callable[[Weighting], Weighting]]  # fits a peer's current round to the measured speeds
    tally: WeightTally
    frozen: FrozenPeers
    counters: Counter[str]
    progress: RoundTracker
    isolation: IsolationDetector  # of a peer while no other one is online
    steps_changed: Callable[[int], None]
    """Called with a peer whose local steps have changed in number or duration."""

    def everybody(self) -> list[int]:
        """Return all peers of the scenario, online or not."""

    def linked_neighbours(self, peer: int) -> list[PeerId]:
        """Return the neighbours that a peer has a link to."""

    def training_time(self, peer: int, round: int) -> float:
        """Return how long the local steps of `round` take, in seconds."""

    def step_units(self, peer: int, steps: int) -> float:
        """Return the cost of a peer's local steps, in multiples of `world.step_s`."""

    def punish(self, peer: int, culprit: int, kind: str) -> None:
        """Report that `peer` has caught `culprit` breaking the protocol."""

    def round_done(self, peer: int, round: int) -> None:
        """Report that a peer has finished a round and begins `round`."""

    def check_done(self, peer: int) -> None:
        """Check whether a peer is done."""

    def look_at_rounds(self) -> None:
        """Check whether the median peer has begun another round, or all peers are done."""

    def all_in_round(self, round: int) -> None:
        """Move all peers to `round`, for protocols in which only a sample trains."""


class ExchangeProtocol(Protocol):
    """An exchange protocol as the world sees it."""

    @property
    def peers(self) -> Sequence[WireEndpoint]:
        """The receivers of the wire's messages."""

    def start(self, peer: int) -> None:
        """Bring a peer online, from its checkpoint if it has one."""

    def begin(self, peer: int) -> None:
        """Let a peer start to learn, now that enough members are online."""

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        """Take a peer offline. Its links break after this call."""

    def neighbours_changed(self, peer: int) -> None:
        """Update a peer's neighbours from the membership."""

    def dial(self, peer: int) -> None:
        """Dial the peer's unlinked neighbours."""

    def measured(self, peers: Sequence[int]) -> list[int]:
        """Return the subset of `peers` whose models are measured."""

    def is_done(self, peer: int) -> bool:
        """Return whether a peer has finished its rounds and the exchanges after them."""

    def counters(self) -> Mapping[str, int]:
        """Return the counters of all cores, including those from before crashes."""

    def late_by(self, peer: int, now: float) -> float:
        """Return by how many seconds a peer has missed its deadline; 0 or less if it has not."""


@runtime_checkable
class Conserving(Protocol):
    """An `ExchangeProtocol` that conserves a sum over all peers despite any fault."""

    def imbalance(self) -> float:
        """Return the relative drift of the sum since the first call, or 0 if it is unknown."""
