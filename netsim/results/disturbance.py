"""The disturbances of a finished run: their times, and the peers and classes that they have hit."""

import math
from collections import Counter
from typing import NamedTuple

from msgspec.structs import replace

from netsim.results.run_folder import EventRecord, Run, RunRecord
from netsim.scenario.scenario_file import BEGIN_ATTACK, END_ATTACK

ATTACK = "attack"  # the name of `begin-attack` in a record
ENDINGS = ("return", "heal", END_ATTACK)
"""The events that end other events."""
OUTLAST_A_RETURN = ("data-loss", "slow-down", "throttle")


class Span(NamedTuple):
    """The start of the first disturbance, and the earliest time of a recovery.

    `recovers_from_s` is the end of the last disturbance, or its start if it `lasts` until the run ends.
    """

    begins_s: float
    recovers_from_s: float
    lasts: bool


def with_ends(record: RunRecord) -> list[EventRecord]:
    """Return the events. `ends_at_s` is set only for those that ended within the run, by themselves or by another."""
    return [replace(event, ends_at_s=_end_of(event, record)) for event in record.events]


def _end_of(event: EventRecord, record: RunRecord) -> float | None:
    if event.name in (*ENDINGS, "join"):
        return None
    ends = [other.at_s for other in record.events if other.at_s > event.at_s and _ends(other, event)]
    end_s = min([*ends, event.ends_at_s or math.inf])
    return end_s if end_s <= record.outcome.at_s else None


def _ends(later: EventRecord, event: EventRecord) -> bool:
    if event.name == "partition":
        return later.name == "heal"
    if event.name == ATTACK:
        return later.name == END_ATTACK
    if event.name == "freeze" and later.name == "return" and not later.peers:  # a return lists only offline peers
        return True
    has_returned = later.name == "return" and not set(event.peers).isdisjoint(later.peers)
    return has_returned and event.name not in OUTLAST_A_RETURN


def disturbances(record: RunRecord) -> list[EventRecord]:
    """Return the events that disturb the run, with their ends. An attack without an event begins with the run."""
    events = [event for event in with_ends(record) if event.name not in ENDINGS]
    attackers = [number for number, peer in enumerate(record.peers) if peer.is_byzantine]
    is_timed = any(entry["event"]["name"] == BEGIN_ATTACK for entry in record.scenario.get("timeline", ()))
    if not attackers or is_timed:
        return events
    ends_s = [event.at_s for event in record.events if event.name == END_ATTACK]
    attack = EventRecord(at_s=0.0, name=ATTACK, text="", peers=attackers, ends_at_s=min(ends_s, default=None))
    return [attack, *events]


def span_of(run: Run) -> Span:
    """Return the span of all disturbances. Churn, and peers that are yet to join, disturb a run from its start."""
    events = disturbances(run.record)
    if not events:
        return Span(0.0, 0.0, lasts=True)
    is_disturbed_at_once = run.record.scenario.get("churn") or any(event.name == "join" for event in events)
    begins_s = 0.0 if is_disturbed_at_once else min(event.at_s for event in events)
    last = max(events, key=lambda event: event.ends_at_s or event.at_s)
    return Span(begins_s, last.ends_at_s or last.at_s, lasts=last.ends_at_s is None)


def victims_classes(record: RunRecord) -> list[int]:
    """Return the labels that had more than half of their training samples at the peers that events have hit."""
    victims = {peer for event in disturbances(record) for peer in event.peers}
    of_all: Counter[int] = Counter()
    of_victims: Counter[int] = Counter()
    for number, peer in enumerate(record.peers):
        of_all.update(peer.labels)
        if number in victims:
            of_victims.update(peer.labels)
    return sorted(label for label, count in of_victims.items() if 2 * count > of_all[label])
