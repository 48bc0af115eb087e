"""Studies run the methods that users get, also above a physical network."""

from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from aggregation.stages.momentum import LAST_MEAN
from netsim.experiments.campaign import load_scenario, run_specs
from netsim.scenario.checks import check_scenario
from netsim.scenario.fitted import DIGITS
from netsim.scenario.reading import read_scenario, warn_once, with_settings
from netsim.scenario.summary import describe_variant
from netsim.virtual.run import learning_of, live_graph
from netsim.virtual.world import World
from peer.errors import ConfigError
from peer.planning.choices import with_own_settings
from peer.planning.fitting import draft_settings, fit_settings
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.planning.recipe_fits import recipe_for
from peer.train.task import public_task
from topology.registry import ComponentSpec

RING = """
name = "ring"
peers.count = 12
topology = { family = { name = "ring" }, network = "physical" }
rounds = { total = 3, quorum = 1.0 }
"""
HOPS = 'recipe = "hops"\n'
HEART = Path(__file__).parents[3] / "examples" / "heart"


@pytest.fixture
def read(tmp_path):
    def read(text, overrides=()):
        (tmp_path / "study.toml").write_text(text)
        return read_scenario(tmp_path / "study.toml", overrides)

    return read


def world_of(scenario):
    return World(scenario, 1, lambda world: learning_of(world, 1))


def has_one_mean(world, peers):
    means = world.learning.method_state[LAST_MEAN][peers]
    return torch.allclose(means, means[:1], atol=1e-6) and bool(means.any())


def test_hops_give_the_exact_mean_above_a_physical_ring_whose_peers_forward_them(read):
    scenario = read(HOPS + RING)
    physical, direct = world_of(scenario), world_of(with_settings(scenario, {"topology.network": "overlay"}))
    physical.play()
    direct.play()
    assert has_one_mean(physical, physical.everybody())
    assert sum(physical.wire.bytes_out) > 2 * sum(direct.wire.bytes_out)


def test_each_part_of_a_broken_network_gets_its_own_mean(read):
    crash = {"at_round": 1, "event": {"name": "crash", "who": {"name": "listed", "peers": [0, 1, 2]}}}
    world = world_of(
        with_settings(read(HOPS + RING), {"timeline": [crash], "world.detection_s": 1.0, "rounds.total": 6})
    )
    world.play()
    parts = world.wire.parts(world.online())
    assert len(list(live_graph(world).components())) == len(parts) > 1
    assert all(has_one_mean(world, part) for part in parts if len(part) > 1)
    assert not has_one_mean(world, world.online())


def test_the_overlay_comes_and_goes_with_the_recipe(read):
    assert with_settings(read(RING), {"recipe": "hops"}).topology.overlay == ComponentSpec("hops")
    assert with_settings(load_scenario("demo"), {"recipe": "hops"}).topology.overlay == ComponentSpec("hops")
    assert with_settings(read(HOPS + RING), {"recipe": "d-psgd"}).topology == read(RING).topology


def test_a_graph_that_replaces_hops_is_named_in_a_variant_too(read, capsys):
    warn_once.cache_clear()
    study = read(f"{RING.replace('physical', 'auto')}[variants.a]\n{HOPS}")
    check_scenario(with_settings(study, {"variant": "a"}), "study")
    assert "topology.overlay=hops" in capsys.readouterr().err


@pytest.mark.parametrize("recipe", ["hops", "dfedsam-mgs", "modest", "vc-average", "monna", "dadao"])
def test_a_built_in_task_gets_the_settings_of_a_python_file(read, recipe):
    study = read(f'{RING}[variants.a]\nfitted = true\nrecipe = "{recipe}"')
    variant = with_settings(study, {"variant": "a"})
    task = ComponentSpec("file")
    trial = replace(DIGITS, is_public=False, samples=DIGITS.samples // 12, step_s=0.1)
    swarm = fit_settings(draft_settings(recipe_for(recipe, task, {}), task), trial)
    method = replace(variant.method, layout="canonical", selector=ComponentSpec("trained"))
    assert (method, variant.protocol) == (swarm.method, swarm.protocol)
    assert (variant.topology.family.name, variant.topology.overlay) == ("ring", swarm.topology)
    assert (variant.rounds.total, variant.rounds.max_wait_s) == (3, swarm.rounds.max_wait_s)


def test_a_rate_without_a_name_stays_one_for_sgd(read):
    step = read(f'name = "old"\n{HOPS}fitted = true\nmethod.step.lr = 0.3').method.step
    assert (step.name, step.params["lr"]) == ("sgd", 0.3)


@pytest.mark.parametrize(
    ("line", "settings", "step"),
    [
        ("", {"method.step.lr": 0.3}, ComponentSpec("sgd", {"lr": 0.3})),
        ("", {"method.step.momentum": 0.5}, ComponentSpec("sgd", {"lr": 0.1, "momentum": 0.5})),
        ("", {"method.step.name": "sam"}, ComponentSpec("sam", {"lr": 0.1})),
        ("", {"method.step": "adam", "method.step.lr": 0.01}, ComponentSpec("adam", {"lr": 0.01})),
        ('method.step = { name = "adam", lr = 0.001 }', {"method.step.lr": 0.01}, ComponentSpec("adam", {"lr": 0.01})),
    ],
)
def test_an_option_gives_the_step_of_release_0_8(read, line, settings, step):
    study = read(f'name = "old"\nfitted = true\n{line}\n[variants.a]\n{HOPS}', settings)
    assert with_settings(study, {"variant": "a", **settings}).method.step == step


@pytest.mark.parametrize("algorithm", ["one-bit-adam", "pbt"])
def test_an_algorithm_that_rejects_the_fitted_step_gets_that_of_the_task(study, algorithm):
    top, line = "fitted = true\npeers.count = 4\n", f'method.algorithm = {{ name = "{algorithm}" }}\n'
    (in_file,), variants = (
        study.specs(top + line),
        study.specs(f"{top}baselines = false\n[variants.a]\n[variants.b]\n{line}"),
    )
    assert [one.scenario.method.step.name for one in (in_file, *variants)] == ["sgd", "adam", "sgd"]
    path = study.write("sweep.toml", f'name = "sweep"\n{top}')
    sweep = run_specs(load_scenario(path, [7]), {"method.algorithm": ["gossip", algorithm]}, path)
    assert [(one.seed, one.scenario.method.step.name) for one in sweep] == [(7, "adam"), (7, "sgd")]
    with pytest.raises(ConfigError, match=f"{algorithm}.*'adam'"):
        study.specs(f'{top}{line}method.step = {{ name = "adam" }}')


def test_the_known_sizes_are_those_of_the_default_task():
    task = public_task(ComponentSpec("digits-mlp"))
    assert DIGITS.parameters == sum(parameter.numel() for parameter in task.model().parameters())
    assert DIGITS.samples == len(task.train_data().targets)


def test_the_fitted_default_withstands_flipped_signs(study):
    attack = 'attack = { attack = { name = "sign-flip" }, who = { name = "random", count = 1 } }'
    run = study.run(f"{HOPS}fitted = true\npeers.count = 5\nrounds.total = 5\n{attack}")
    assert run.record.scenario["method"]["round_momentum"]
    assert run.totals[-1].accuracy_mean > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["hops", "dadao"])
def test_a_table_gets_the_model_and_the_trial_of_swarm_new(read, recipe):
    top = f'name = "heart"\nfitted = true\nrecipe = "{recipe}"\ntask.name = "table"\nrounds.total = 2\n'
    scenario = read(f'{top}peers.count = 2\ndata = {{ path = "{HEART}/[cz]*.csv", how = "groups" }}')
    swarm = plan_swarm(SwarmRequest(method=recipe, data=HEART / "cleveland.csv")).swarm
    assert (scenario.task, scenario.method) == (swarm.task, swarm.method)
    world_of(scenario).play()


@pytest.mark.parametrize(
    ("top", "is_shared"), [("", False), ("paired = true", True), ("variants.c.fitted = true", True)]
)
def test_only_new_studies_share_their_initial_weights(read, top, is_shared):
    study = read(f'{top}{RING}variants.a.recipe = "hops"\nvariants.b.recipe = "dfedsam"')
    first, *others = (world_of(with_settings(study, {"variant": name})).learning.models([0]) for name in study.variants)
    assert {torch.equal(first, other) for other in others} == {is_shared}


def test_settings_that_would_spoil_a_fit_are_rejected(read):
    with pytest.raises(ConfigError, match="recipe: the other settings are fitted"):
        with_settings(read(f"fitted = true{RING}"), {"recipe": "monna"})
    with pytest.raises(ConfigError, match="fitted: only the scenario's file"):
        with_settings(read(RING), {"fitted": True})
    with pytest.raises(ConfigError, match="leave out one of the two"):
        read(f'fitted = true\nswarm = "swarm.toml"{RING}')
    with pytest.raises(ConfigError, match=r"fitted: .*mona"):
        read(f'fitted = true\nrecipe = "mona"{RING}')
    with pytest.raises(ConfigError, match=r"data\.path"):
        read(f'fitted = true\ntask.name = "table"{RING}')


def test_a_fitted_method_gets_its_gossip_steps_back_on_the_users_graph(read):
    fitted = 'name = "mgs"\nrecipe = "dfedsam-mgs"\nfitted = true\npeers.count = 12\n'
    in_hops, on_ring = read(fitted), read(fitted + 'topology.family = { name = "ring" }')
    assert (in_hops.method.gossip_steps, on_ring.method.gossip_steps) == (1, 4)
    assert with_settings(in_hops, {"topology.family": "ring"}).method.gossip_steps == 4
    assert with_settings(in_hops, {"topology.family": "ring", "method.gossip_steps": 1}).method.gossip_steps == 1
    assert "graph ring, 4 gossip steps a round" in describe_variant(on_ring)
    assert "all-reduce" in describe_variant(in_hops)
    swarm = plan_swarm(SwarmRequest(task="digits-mlp", method="dfedsam-mgs"), tries=False).swarm
    assert with_own_settings(swarm, {"topology": {"name": "ring"}}).method.gossip_steps == 4


@pytest.mark.parametrize(("count", "graph"), [(8, "graph complete,"), (40, "graph regular (degree = 4")])
def test_the_summary_names_a_small_regular_graph_complete(read, count, graph):
    scenario = read(f'name = "gossip"\nrecipe = "d-psgd"\nfitted = true\npeers.count = {count}\n')
    assert graph in describe_variant(scenario)
