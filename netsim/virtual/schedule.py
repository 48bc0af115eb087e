"""Schedules a scenario's timeline and churn on the clock of a world.

A peer is online while it has a session and no event keeps it offline. An event that hits a share of the peers also
counts the offline ones.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, cast

from netsim.churn import registry as churns
from netsim.churn.base import Session
from netsim.distributions import uniform_of
from netsim.events import registry as happenings
from netsim.events.base import EventContext, WorldActions
from netsim.scenario.reading import names_in_trace
from netsim.scenario.scenario_file import Scenario, ScheduledEvent
from netsim.virtual.event_queue import EventQueue
from topology.registry import ComponentSpec

BATTERY = -1
"""Marks an event that never ends, because a peer with an empty battery never returns."""


class Availability:
    """Combines churn and events, and calls `start`, `leave` and `crash` of a world.

        online(i)  iff  i has a session (without churn: always), i is not waiting to join,
                        and every event that removed i has ended

    So a permanent loss overrides all sessions, and a peer returns from a crash with its current or next session. A
    frozen peer begins and ends no session. Nothing is scheduled for a removed peer, so a world ends when no peer can
    return. `is_graceful(peer)` decides whether a session that ends now is a departure or a crash.
    """

    def __init__(
        self, world: WorldActions, queue: EventQueue, is_graceful: Callable[[int], bool], *, has_batteries: bool
    ) -> None:
        self._world = world
        self._queue = queue
        self._is_graceful = is_graceful
        self._has_batteries = has_batteries
        self._sessions: dict[int, Iterator[Session]] = {}
        self._begins_s: dict[int, float] = {}  # start of the current or next session
        self._is_overdue: set[int] = set()  # their session ended while they were removed or frozen
        self._newcomers: set[int] = set()
        self._removed_by: dict[int, set[int]] = {}  # unfinished events that removed a peer
        self._frozen: set[int] = set()

    def members(self) -> list[int]:
        """Return the peers that are online, or that a session of churn will bring back."""
        online = set(self._world.online())
        return [peer for peer in self._world.everybody() if peer in online or self._will_start(peer)]

    def expect(self, newcomers: Iterable[int]) -> None:
        """Keep peers offline until an event starts them."""
        self._newcomers.update(newcomers)

    def follow(self, peer: int, sessions: Iterator[Session]) -> None:
        """Let churn decide when a peer is online."""
        self._sessions[peer] = sessions
        self._plan(peer)

    def is_due(self, peer: int) -> bool:
        return not self._is_kept_away(peer) and self._begins_s.get(peer, 0.0) <= self._queue.now

    def as_seen_by(self, event: int) -> EventContext:
        """Return the stage for one event of the timeline, which attributes removals to that event."""
        return cast("EventContext", _EventContext(self, self._world, event))

    def take(self, event: int, peers: Sequence[int], verb: Callable[[Sequence[int]], None]) -> None:
        """Remove peers by calling `verb`, and keep them offline until the event ends."""
        for peer in peers:
            self._removed_by.setdefault(peer, set()).add(event)
            self._frozen.discard(peer)
        verb(peers)

    def bring(self, event: int, peers: Iterable[int]) -> None:
        """Start peers that this event removed, that are new, or that another event removed."""
        due = []
        for peer in peers:
            removed_by = self._removed_by.get(peer, set())
            if event in removed_by:
                removed_by.remove(event)
            elif peer in self._newcomers:
                self._newcomers.remove(peer)
            else:
                removed_by.clear()
            self._catch_up(peer)
            if self.is_due(peer):
                due.append(peer)
        self._world.start(due)

    def freeze(self, peers: Sequence[int]) -> None:
        """Freeze peers, and postpone the ends of their sessions."""
        self._frozen.update(peers)
        self._world.freeze(peers)

    def thaw(self, peers: Sequence[int]) -> None:
        """Resume peers, and end the sessions that expired meanwhile."""
        self._world.thaw(peers)
        for peer in peers:
            if peer in self._frozen:
                self._frozen.remove(peer)
                if peer in self._is_overdue:
                    self._go(peer)
                    self._catch_up(peer)

    def _is_kept_away(self, peer: int) -> bool:
        return peer in self._newcomers or bool(self._removed_by.get(peer))

    def _will_start(self, peer: int) -> bool:
        return not self._is_kept_away(peer) and math.isfinite(self._begins_s.get(peer, math.inf))

    def _catch_up(self, peer: int) -> None:
        """Schedule the next session of a peer whose last session ended while it was removed or frozen."""
        if peer in self._is_overdue and not self._is_kept_away(peer):
            self._is_overdue.remove(peer)
            self._plan(peer)

    def _plan(self, peer: int) -> None:
        """Schedule a peer's current or next session."""
        now = self._queue.now
        start_s, end_s = next((one for one in self._sessions[peer] if one[1] > now), (math.inf, math.inf))
        self._begins_s[peer] = start_s
        if math.isfinite(start_s):
            self._queue.at(max(start_s, now), self._begin, peer)
        if math.isfinite(end_s):
            self._queue.at(end_s, self._end, peer)

    def _begin(self, peer: int) -> None:
        if self._is_kept_away(peer):
            return
        self._world.start([peer])
        if self._has_batteries and peer not in self._world.online():
            self._removed_by.setdefault(peer, set()).add(BATTERY)

    def _end(self, peer: int) -> None:
        if self._is_kept_away(peer) or peer in self._frozen:
            self._is_overdue.add(peer)
            return
        self._go(peer)
        self._plan(peer)

    def _go(self, peer: int) -> None:
        (self._world.leave if self._is_graceful(peer) else self._world.crash)([peer])


class _EventContext:
    """The world as one event sees it. `Availability` learns which event removed each peer."""

    def __init__(self, availability: Availability, world: WorldActions, event: int) -> None:
        self._availability = availability
        self._world = world
        self._event = event
        self.members, self.freeze, self.thaw = availability.members, availability.freeze, availability.thaw

    def __getattr__(self, verb: str) -> Any:
        return getattr(self._world, verb)

    def start(self, peers: Iterable[int]) -> None:
        self._availability.bring(self._event, peers)

    def crash(self, peers: Iterable[int]) -> None:
        self._availability.take(self._event, list(peers), self._world.crash)

    def leave(self, peers: Iterable[int]) -> None:
        self._availability.take(self._event, list(peers), self._world.leave)

    def choose_lost(self, who: ComponentSpec, number: int) -> tuple[int, ...]:
        members = self.members()
        return self._world.choose(who, number, among=None if members == self._world.online() else members)


class EventSchedule:
    """The schedule of a run on `stage`, on the clock of `queue`. `churns[i]` is whether churn applies to peer i."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        stage: WorldActions,
        queue: EventQueue,
        *,
        names: Sequence[str],
        churns: Sequence[bool],
    ) -> None:
        self._scenario = scenario
        self._seed = seed
        self._stage = stage
        self._queue = queue
        self._names = names
        self._churns = churns
        self._availability = Availability(
            stage, queue, self._is_graceful, has_batteries=scenario.battery.who is not None
        )
        self._timeline = [happenings.build(entry.event.name, entry.event.params) for entry in scenario.timeline]
        self._stages = [self._availability.as_seen_by(number) for number in range(len(self._timeline))]

    def plan_arrivals(self) -> int:
        """Schedule the start of the initial peers and the sessions of churn. Return the number of initial peers."""
        for number, one in enumerate(self._timeline):
            self._availability.expect(one.absent_before(self._stages[number], number))
        churn = self._scenario.churn
        component = churns.build(churn.name, churn.params) if churn is not None else None
        names = self._names if component is None else names_in_trace(self._scenario, component, self._names)
        until_s = self._scenario.stop.time_s or math.inf
        for peer, name in enumerate(names):
            if component is not None and self._churns[peer]:
                self._availability.follow(peer, component.presence(name, peer, seed=self._seed, until_s=until_s))
            elif self._availability.is_due(peer):
                self._queue.at(0.0, self._stage.start, [peer])
        return sum(map(self._availability.is_due, range(len(self._names))))

    @property
    def awaits_session(self) -> bool:
        """Whether churn will bring back a peer that is offline."""
        return len(self._availability.members()) > len(self._stage.online())

    def actions(self) -> Iterator[tuple[ScheduledEvent, Callable[[], None]]]:
        """Yield each entry of the timeline, with the function that applies its event."""
        for number, (entry, event) in enumerate(zip(self._scenario.timeline, self._timeline, strict=True)):
            yield entry, partial(event.apply, self._stages[number], number)

    def plan_events(self, when_round: Callable[[int, Callable[[], None]], None]) -> None:
        """Schedule the timeline. `when_round(round, action)` makes the world call `action` when that round begins."""
        for entry, action in self.actions():
            if entry.at_round:
                when_round(entry.at_round, action)
            else:
                self._queue.at(entry.at_s or 0.0, action)

    def _is_graceful(self, peer: int) -> bool:
        """Draw whether the session that ends now ends with an announced departure."""
        return uniform_of(self._seed, "goodbye", peer, self._queue.now.hex()) < self._scenario.peers.goodbyes
