"""A version has the steps and the runs of the versions that it continues, and no others."""

import pytest

from peer.core.versions.lineage import base_of, continued_by, steps_in
from peer.core.versions.log import LogEntry, RollbackOrder, Version, VersionLog


def log_of(*events):
    """A letter is a version with that model, and a number is a rollback to that version."""
    log = VersionLog("A")
    for place, event in enumerate(events):
        if isinstance(event, int):
            entry = LogEntry(log.head, ("A",), rollback=RollbackOrder(place, "A", event))
        else:
            entry = LogEntry(log.head, ("A",), version_of(log.next_number, event))
        log.append(bytes([place]), entry)
    return log


def version_of(number, model):
    return Version(number, model.encode(), b"", 1, 1, 1, "finish", False, ())


@pytest.mark.parametrize(
    ("events", "counts", "steps"),
    [
        (("a", "b"), [(0, 30), (30, 120)], 120),
        (("a", "b", 1, "c"), [(None, 30), (None, 120), (None, 150)], 60),
        (("a", "b", 1, "c", "d"), [(0, 30), (30, 120), (120, 150), (150, 155)], 65),
        (("a", 1, "b"), [(0, 30), (70, 100)], 60),
        (("a", "a"), [(0, 30), (30, 120)], 30),
        (("a", "a", "b"), [(0, 30), (30, 120), (120, 150)], 60),
        (("a", "b", "c"), [(0, 30), (None, None), (80, 100)], 100),
        (("a", "b"), [(0, 30), (0, 10)], 40),
        (("a", "b"), [(0, 30), (None, None)], None),
    ],
    ids=[
        *("continued", "rollback in an older release", "after a rollback", "rollback during a run"),
        *("no better model", "after no better model", "offline", "lost checkpoint", "withheld"),
    ],
)
def test_steps_in_the_newest_version(events, counts, steps):
    log = log_of(*events)
    assert steps_in(log, log.current, lambda version: counts[version.number - 1]) == steps


def test_a_provisional_version_continues_the_current_one():
    log, provisional = log_of("a", "b", 1), version_of(0, "c")
    assert steps_in(log, provisional, lambda version: (None, (150, 30, 120)[version.number])) == 60
    assert continued_by(log, provisional, {3}) == 1
    assert [base_of(log, number) for number in (1, 2, 0)] == [b"", b"\0", b"\2"]


@pytest.mark.parametrize(
    ("events", "start", "earlier"),
    [(("a", "b"), 2, 1), (("a", "b", "c"), 2, 1), (("a", "b", 1, "c"), 2, None), (("a",), 1, 0), (("a",), 2, None)],
)
def test_only_a_run_in_the_lineage_counts(events, start, earlier):
    log = log_of(*events)
    assert continued_by(log, log.current, {start}) == earlier
