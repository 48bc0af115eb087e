"""A ring of six peers with one slow peer. Two partitions leave it behind: with one mate, and then with three."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from netsim.scenario.reading import scenario_of
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.protocols import build_fast_protocol
from netsim.virtual.world import World
from tests.doubles.ledger import Ledger

CUT_S = 45.0
FIRST_S, SECOND_S, END_S = 5.0, 85.0, 165.0
CUT_OFF = (0, 1), (3, 4)  # by each partition: places on the ring, from the slow peer on


def ring_order() -> list[int]:
    """Return the peers as they follow each other on the ring, from peer 0 on."""
    world = World(_scenario(), 1, lambda _: Ledger(6))
    order = [world.names[0]]
    while len(order) < 6:
        order.append(min(set(world.directory.whole.neighbours(order[-1])) - set(order)))
    return [world.index_of[name] for name in order]


def _listed(peers: Iterable[int]) -> dict[str, Any]:
    return {"name": "listed", "peers": [f"peer-{peer:04}" for peer in peers]}


def _scenario(membership: str = "directory", **tables: Any) -> Scenario:
    whole = {
        "name": "reunion",
        "recipe": "dfedsam-mgs",
        "peers": {"count": 6, "classes": [{"name": "slow", "speed": 0.2, "who": _listed([0])}]},
        "task": {"name": "digits-mlp", "hidden": 16},
        "topology": {"family": {"name": "ring"}},
        "method": {"local_steps": 10},
        "rounds": {"total": 0, "quorum": 1.0, "deadline_s": 16.0},
        "world": {"spread": 0.0, "step_s": {"name": "constant", "value": 0.05}, "membership": membership},
        "measure": {"every_s": END_S},
        "stop": {"time_s": END_S},
    }
    return scenario_of(whole | tables, "reunion")


def reunion(membership: str = "directory") -> Scenario:
    order = ring_order()
    timeline = [
        {"at_s": at_s, "event": {"name": "partition", "for_s": CUT_S, "who": _listed(order[one] for one in places)}}
        for at_s, places in zip((FIRST_S, SECOND_S), CUT_OFF, strict=True)
    ]
    return _scenario(membership, timeline=timeline)


class _Mixes(Ledger):
    def __init__(self) -> None:
        super().__init__(6)
        self.of: list[list[tuple[int, bool]]] = [[] for _ in range(6)]

    def mix(self, peer, round, degree, heard, *, last, catching_up):
        self.of[peer].append((round, catching_up))


def simulated_jumps(scenario: Scenario) -> list[list[bool]]:
    """Return for each place on the ring whether each jump to a later round has replaced the model."""
    mixes = _Mixes()
    World(scenario, 1, lambda _: mixes, make_exchange=build_fast_protocol).play()
    return [
        [is_replaced for (round, is_replaced), (later, _) in pairwise(mixes.of[peer]) if later > round + 1]
        for peer in ring_order()
    ]
