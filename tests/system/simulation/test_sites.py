"""In each way of counting, a simulated site with 80 % of the rows has 80 % of the weight."""

import pytest

from netsim.results import influence
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of, run_scenario
from netsim.virtual.world import World
from tests.netsim.unequal import BY_ROWS, write_sites
from tests.wording import mentions

RING = {"family": {"name": "ring"}}


def scenario(folder, method=None, **tables):
    write_sites(folder)
    step = {"name": "sgd", "lr": 0.2, "momentum": 0.0}
    whole = {
        "name": "sites",
        "peers": {"count": 5},
        "task": {"name": "file", "file": str(folder / "task.py")},
        "data": {"path": str(folder / "site-*.txt"), "test": str(folder / "test.csv"), "how": "groups"},
        "topology": {"family": {"name": "complete"}},
        "world": {"spread": 0.0, "step_s": {"name": "constant", "value": 0.5}},
        "method": {"site_weights": "rows", "local_steps": 1, "step": step, **(method or {})},
        **tables,
        "rounds": {"total": 20, "quorum": 1.0, **tables.get("rounds", {})},
    }
    return scenario_of(whole, "test")


def weight(one):
    """Return the large site's weight in the mean of the final models."""
    world = World(one, 1, lambda world: learning_of(world, 1))
    world.play()
    return world.learning.merged_accuracy(world.everybody())


CASES = {
    "weights in the mix": {},
    "scaled progress on a ring": {"topology": RING},
    "scaled gradients": {"topology": RING, "method": {"algorithm": {"name": "gradient-tracking"}}},
    "public copies": {"recipe": "choco-sgd"},
    "adam": {"method": {"step": {"name": "adam", "lr": 0.05}, "local_steps": 20, "max_stretch": 8.0}},
    "late progress": {"recipe": "eager-diloco", "rounds": {"quorum": 0.0}},
    "pairs": {"recipe": "ad-psgd"},
    "a sample of all": {"protocol": {"name": "modest", "success_fraction": 1.0}, "rounds": {"total": 60}},
}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("case", CASES)
def test_sites_count_by_their_rows(tmp_path, case):
    assert weight(scenario(tmp_path, **CASES[case])) == pytest.approx(BY_ROWS, abs=0.02)


def test_a_sample_without_the_large_site_does_not_undo_its_work(tmp_path):
    protocol = {"name": "modest", "sample": 2, "success_fraction": 1.0}
    assert weight(scenario(tmp_path, protocol=protocol, rounds={"total": 100})) == pytest.approx(BY_ROWS, abs=0.1)


@pytest.mark.parametrize(("method", "due"), [({"site_weights": "equal"}, 0.2), ({"max_share": 0.5}, 0.5)])
def test_a_founder_can_choose_equal_weights_or_a_cap(tmp_path, method, due):
    assert weight(scenario(tmp_path, method)) == pytest.approx(due, abs=0.01)


def slow_line(folder, **rounds):
    links = {"latency_s": {"name": "constant", "value": 1.0}}
    return run_scenario(scenario(folder, links=links, rounds={"total": 30, **rounds}), 1, folder / "run")


def test_late_models_are_named_with_a_remedy(tmp_path):
    late, alone = influence.warnings(slow_line(tmp_path, quorum=0.0))
    assert mentions(late, "warning … too late … --set rounds.quorum=1")
    assert mentions(alone, "warning … mixed no model")


def test_the_remedy_works(tmp_path):
    record = slow_line(tmp_path, quorum=1.0, max_wait_s=600.0)
    assert not influence.warnings(record)
    assert [one.weights.got for one in influence.members(record)] == pytest.approx([0.8, 0.05, 0.05, 0.05, 0.05])
    assert mentions(influence.summary(record), "80 % … 5 %")
