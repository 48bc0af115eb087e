"""The disturbances, as timelines of a scenario. They hit the last site, or all."""

from typing import NamedTuple

EPOCHS = 30
FIRST, SECOND = EPOCHS // 3, 2 * EPOCHS // 3
MID_EPOCH = FIRST + 0.5
LAST_SITE = "2"
LAST, ALL = {"name": "listed", "peers": [LAST_SITE]}, {"name": "random", "share": 1.0}

Entry = dict[str, object]


def _away(event: Entry, first: float, until: float) -> tuple[Entry, ...]:
    """Return an event at an epoch of the last site, and its end. A later end follows the other sites."""
    begin = {"at_epoch": first, "site": LAST_SITE, "event": event}
    return begin, {"at_epoch": until, "site": LAST_SITE * (until == first), "event": {"name": "return"}}


class Disturbance(NamedTuple):
    """A timeline, and the epochs that the last site misses by it. With `stops`, its loop ends before them."""

    timeline: tuple[Entry, ...] = ()
    missed: range = range(0)
    num_seeds: int = 1
    stops: bool = False


DISTURBANCES = {
    "none": Disturbance(num_seeds=3),
    "late-join": Disturbance(({"at_epoch": FIRST, "event": {"name": "join", "who": LAST}},), range(FIRST)),
    "outage": Disturbance(_away({"name": "leave", "who": LAST}, FIRST, SECOND), range(FIRST, SECOND), num_seeds=3),
    "freeze": Disturbance(_away({"name": "freeze", "who": LAST, "for_s": 600}, FIRST, SECOND), range(FIRST, SECOND)),
    "kill": Disturbance(_away({"name": "crash", "who": LAST}, MID_EPOCH, MID_EPOCH)),
    "early-stop": Disturbance(missed=range(FIRST, EPOCHS), num_seeds=3, stops=True),
    "restart": Disturbance(_away({"name": "leave", "who": ALL}, MID_EPOCH, MID_EPOCH)),
}
