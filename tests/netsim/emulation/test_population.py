"""Real daemons are the simulation's peers: the same samples, the same classes, hit by the same targets."""

import hashlib
from pathlib import Path

import pytest

from netsim.emulation.population import LivePopulation
from netsim.scenario.reading import read_scenario
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.cohorts.build import cohort_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.config.net_settings import NetSettings
from peer.config.swarm_file import swarm_id
from peer.planning.checks import check_components
from tests.netsim.emulation.scenarios import of_a_team, small
from topology.registry import ComponentSpec

CLASSES = """
[[peers.classes]]
name = "relays"
share = 0.3
holds_data = false

[[peers.classes]]
name = "slow"
share = 0.3
speed = 0.5
"""


@pytest.fixture
def population(tmp_path: Path) -> LivePopulation:
    return LivePopulation(read_scenario(small(tmp_path, CLASSES)), 5)


def test_each_has_the_samples_and_the_class_of_its_number_in_the_simulation(population: LivePopulation) -> None:
    scenario = population.scenario
    cohorts: list[Cohort] = []

    def learning(world: World) -> object:
        cohorts.append(cohort_of(scenario, world.population, seed=5, swarm=world.swarm))
        return learning_of(world, 1)

    simulated = World(scenario, 5, learning)  # type: ignore[arg-type]  # what it returns is one
    swarm = population.swarm_file(3)
    live = cohort_of(scenario, population.roles, seed=5, swarm=swarm_id(swarm))
    assert population.roles.groups == simulated.population.groups
    assert sorted(population.roles.groups) == ["peers", "relays", "slow"]
    for peer in range(3):
        assert live.samples_of(peer).tolist() == cohorts[0].samples_of(peer).tolist()
    who = ComponentSpec("random", {"count": 2})
    online = [0, 1, 2]
    assert population.roles.hit_by(who, 4, population.whole, online, seed=5) == simulated.choose(who, 4, among=online)


def test_the_files_of_a_task_are_named_by_their_hashes_and_trusted(tmp_path: Path) -> None:
    population = LivePopulation(read_scenario(of_a_team(tmp_path)), 5)
    sha256 = hashlib.sha256((tmp_path / "patients.py").read_bytes()).hexdigest()
    swarm, peer = population.swarm_file(3), population.peer_file(1, (), NetSettings())
    check_components(swarm, Path("clinic.toml"))
    assert swarm.task.params == {"file": "patients.py", "sha256": sha256}
    assert peer.train.trusts == (sha256,)
    assert peer.data.path == tmp_path / "patients.csv"


def test_what_the_daemons_agree_on_is_what_the_scenario_says(population: LivePopulation) -> None:
    scenario, swarm = population.scenario, population.swarm_file(3)
    check_components(swarm, Path("small.toml"))
    assert (swarm.task, swarm.method, swarm.seed) == (scenario.task, scenario.method, 5)
    assert swarm.rounds.start_members == 3
    slow = population.roles.groups.index("slow")
    assert population.peer_file(slow, (), NetSettings()).train.step_s > 0.03
