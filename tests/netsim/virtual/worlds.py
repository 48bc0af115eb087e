"""Small worlds for tests."""

from collections.abc import Collection
from typing import Any

import pytest

from netsim.scenario.reading import scenario_of
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.world import World
from tests.doubles.ledger import Ledger

CONSTANT = {"name": "constant", "value": 0.02}


def scenario(count: int = 8, **tables: Any) -> Scenario:
    """Return a scenario of `count` peers on a complete graph, quick and without chance; tables are merged into it."""
    whole: dict[str, Any] = {
        "name": "test",
        "peers": {"count": count},
        "topology": {"family": {"name": "complete"}},
        "rounds": {"total": 5, "quorum": 1.0, "deadline_s": 5.0},
        "links": {"latency_s": CONSTANT, "silence_s": 2.0},
        "membership": {"probe_interval_s": 0.5, "probe_timeout_s": 0.2},
        "world": {"spread": 0.0, "detection_s": 4.0},
    }
    for name, table in tables.items():
        whole[name] = {**whole.get(name, {}), **table} if isinstance(table, dict) else table
    return scenario_of(whole, "test")


def world(count: int = 8, *, seed: int = 1, traces: bool = True, **tables: Any) -> World:
    """Return a world without models."""
    return World(scenario(count, **tables), seed, lambda world: Ledger(len(world.names), traces=traces))


def with_slow(cases: Collection[str], slow: Collection[str]) -> list[Any]:
    """Return `cases` as parameters of a test; those in `slow` run only with `make slow`."""
    assert set(slow) <= set(cases)
    return [pytest.param(case, marks=[pytest.mark.slow] if case in slow else []) for case in cases]


def event(at_s: float, **event: Any) -> dict[str, Any]:
    return {"at_s": at_s, "event": event}
