"""A hub loss gives one answer: simulated, with daemons as processes, and in containers."""

import pytest

from benchmarks.emulated_methods import next_run
from netsim.emulation import command
from netsim.experiments.report.curves import estimate
from netsim.results.run_folder import read_run
from netsim.scenario.reading import read_scenario
from netsim.virtual.run import run_scenario
from topology.graph import Graph

pytestmark = pytest.mark.processes

HUB_LOSS = """
name = "hub-loss"
data = { how = "dirichlet", alpha = 0.5 }
method.local_steps = 10
rounds = { total = 20, deadline_s = 2.0 }
world.detection_s = 3.0
timeline = [{ at_round = 4, event = { name = "hub-loss", share = 0.125 } }]
"""
EIGHT = 'peers.count = 8\ntopology.family = { name = "barabasi-albert", m = 1 }\n'


def parts_of(run):
    graph = Graph.from_edges(run.record.alive_after, map(tuple, run.record.edges_after))
    return sorted(map(sorted, graph.components()))


def both(folder, text, world, seeds):
    """Return the real run of the seed 1, and the simulations."""
    path = folder / "scenario.toml"
    path.write_text(text)
    command.emulate(
        [str(path), "--in", world, "--set=twins=false", "--out", str(folder / "real")], standalone_mode=False
    )
    for seed in seeds:
        run_scenario(read_scenario(path), seed, folder / str(seed))
    (real,) = (folder / "real").glob("hub-loss-*")
    return read_run(real), [read_run(folder / str(seed)) for seed in seeds]


@pytest.mark.slow
@pytest.mark.parametrize("upkeep", ["static", "repair"])
@pytest.mark.parametrize("world", ["processes", "compose"])
def test_eight_peers_end_in_the_same_parts_with_a_likely_accuracy(tmp_path, request, world, upkeep):
    request.getfixturevalue("docker" if world == "compose" else "forked_commands")
    real, simulated = both(tmp_path, f'{HUB_LOSS}{EIGHT}topology.upkeep = "{upkeep}"', world, range(1, 6))
    accuracies = [run.totals[-1].accuracy_mean for run in simulated]
    low, high = next_run(estimate(accuracies))
    assert parts_of(real) == parts_of(simulated[0])
    assert (len(parts_of(real)) == 1) == (upkeep == "repair")
    assert low <= real.totals[-1].accuracy_mean <= high


@pytest.mark.slow
@pytest.mark.usefixtures("forked_commands")
@pytest.mark.parametrize("recipe", ["d-psgd", "hops"])
def test_the_leaves_of_a_physical_star_stay_apart_without_their_hub(tmp_path, recipe):
    star = f'recipe = "{recipe}"\npeers.count = 3\ntopology = {{ family.name = "star", network = "physical" }}'
    text = HUB_LOSS.replace("total = 20", "total = 12").replace("0.125", "0.33") + star
    real, (simulated,) = both(tmp_path, text, "processes", [1])
    assert parts_of(real) == parts_of(simulated)
    assert (len(parts_of(real)), real.record.network) == (2, "physical")
    assert real.totals[-1].consensus > 1e-3
