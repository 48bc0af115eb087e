"""No setting of a scenario is silently ignored by `emulate`."""

from netsim.emulation.campaign import tasks_for
from netsim.emulation.differences import NAMED, REJECTED
from netsim.emulation.population import LivePopulation
from netsim.scenario.reading import read_scenario, warn_once, with_settings
from netsim.scenario.scenario_file import Scenario
from peer.config.declarations import settings_by_path
from tests.netsim.emulation.scenarios import small

IN_SWARM_FILE = ("method", "rounds", "membership", "limits", "privacy")
"""The tables that daemons get whole."""

HONOURED = (
    *("name", "about", "seeds", "swarm", "variants", "variant", "baselines", "recipe", "fitted", "task", "protocol"),
    *("peers.count", "peers.classes", "peers.sites", "peers.speeds", "peers.goodbyes"),
    *("data.path", "data.test", "data.holdout", "data.how", "data.partition", "data.alpha"),
    *("data.shards_per_peer", "data.samples_per_peer"),
    *("topology.family", "topology.overlay", "topology.upkeep", "topology.network", "topology.repair_below"),
    *("topology.sampler", "links.loss", "world.step_s", "world.step_samples", "world.spread"),
    *("churn", "attack.attack", "attack.who", "timeline", "stop.time_s", "stop.accuracy", "stop.version"),
    *("measure.every_s", "measure.every_rounds", "measure.peers", "measure.test_samples", "measure.merged"),
    *("measure.metrics", "measure.trained", "figure.x", "figure.y", "figure.log", "figure.margin"),
    *("twins", "tuned", "measure.classes"),
)
"""`differences` and `refusals` name the values of these that daemons cannot follow."""


def test_each_setting_is_honoured_or_named_or_rejected():
    paths = [path for path in settings_by_path(Scenario) if path.partition(".")[0] not in IN_SWARM_FILE]
    assert sorted(paths) == sorted([*HONOURED, *NAMED, *REJECTED])


def test_daemons_get_the_shared_tables(tmp_path):
    settings = {"limits.max_members": 9, "membership.indirect_probes": 1, "privacy.clip": 2.0}
    scenario = with_settings(read_scenario(small(tmp_path)), settings)
    swarm = LivePopulation(scenario, 1).swarm_file(1)
    assert [getattr(swarm, name) for name in IN_SWARM_FILE] == [getattr(scenario, name) for name in IN_SWARM_FILE]


def test_only_the_settings_that_differ_are_named_before_the_run(tmp_path, capsys):
    warn_once.cache_clear()
    tasks_for(str(small(tmp_path)), "processes", (), ["links.silence_s=1", "measure.save_model=true", "data.alpha=2"])
    first, second = capsys.readouterr().err.splitlines()
    assert "links.silence_s" in first
    assert "measure.save_model" in second
