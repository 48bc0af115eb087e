"""A scenario for a script: its runs, its swarm, and the errors of settings that mean nothing for a script."""

from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from netsim.containers import engine
from netsim.emulation.rehearsal.campaign import check_runs, usual_world
from netsim.emulation.rehearsal.plans import plan_runs
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.scenario.reading import warn_once
from peer.cli.main import exit_code_of
from peer.config.reading import read_swarm_file
from peer.errors import ConfigError
from tests.wording import mentions

SCRIPT = ("python", "train.py", "{site}")
CRASH = 'event = { name = "crash", who = { name = "listed", peers = ["b"] } }'


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def planned(text="", *settings, sites="a,b,c"):
    Path("own.toml").write_text(f'name = "own"\n{text}')
    return plan_runs("own.toml", SCRIPT, sites, (), settings)


@pytest.mark.parametrize("sites", ["a,b", "0,1,2", "1,0", "a,b,c,d,e,f,g,h,i"])
def test_the_disasters_fit_any_number_of_sites_and_hit_the_last_one(sites):
    plans = plan_runs("disasters", SCRIPT, sites, (), ())
    faults = ["kill", "stopped", "lost", "cut-off", "halves", "late", "slow-line"]
    assert [plan.variant for plan in plans] == ["undisturbed", *faults]
    assert usual_world(plans) == "namespaces"
    check_runs(plans, "disasters", "namespaces", runs_here=False)
    *others, last = ScriptPopulation(plans[-1]).roles.up_bytes_s
    assert last < min(others)


def test_a_chosen_variant_follows_the_undisturbed_run_which_keeps_its_empty_timeline():
    settings = ["variant=kill", "timeline[0].at_share=0.2", "rounds.deadline_s=3"]
    calm, kill = plans = plan_runs("disasters", SCRIPT, "", (), settings)
    assert (calm.variant, calm.scenario.timeline, calm.sites) == ("undisturbed", (), ("0", "1", "2"))
    assert kill.scenario.timeline[0].at_share == 0.2
    assert [plan.scenario.rounds.deadline_s for plan in plans] == [3, 3]


def test_a_latency_needs_namespaces_and_plain_processes_warn_of_it(capsys):
    assert usual_world(planned(f"[[timeline]]\nat_epoch = 1\n{CRASH}")) == "processes"
    plans = planned('links.jitter_s = { name = "constant", value = 0.1 }')
    assert usual_world(plans) == "namespaces"
    warn_once.cache_clear()
    check_runs(plans, "own.toml", "processes", runs_here=False)
    assert mentions(capsys.readouterr().err, "links.jitter_s … no latency")


@pytest.mark.parametrize(("time", "variants"), [("at_epoch", ["own"]), ("at_share", ["undisturbed", "own"])])
def test_only_a_share_needs_an_undisturbed_run(time, variants):
    plans = planned(f"[[timeline]]\n{time} = 0.5\n{CRASH}")
    assert [plan.variant for plan in plans] == variants
    assert [len(plan.scenario.timeline) for plan in plans] == [0, 1][-len(plans) :]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("", []),
        ('recipe = "modest"', ["--method", "modest"]),
        ('recipe = "monna"\nmethod.mixer.f = 1', ["--method", "monna", "--set", "method.mixer.f=1"]),
        (
            'topology.family = { name = "ring" }\nrounds.total = 9',
            ["--set", "topology=ring", "--set", "rounds.total=9"],
        ),
    ],
)
def test_the_swarm_is_that_of_swarm_new(text, options):
    new = ["swarm", "new", "rehearsal", "-y", "--task", "script", "--start-members", "4", *options]
    assert exit_code_of([*new, "--listen", "/ip4/127.0.0.1/tcp/0"]) == 0
    real = read_swarm_file(Path("rehearsal/swarm.toml"))
    (plan,) = planned(text, sites="a,b,c,d")
    swarm = ScriptPopulation(plan).swarm_file(4)
    assert swarm == replace(real, seed=1, membership=replace(real.membership, founder=swarm.membership.founder))


def test_a_slow_site_is_measured_against_the_fastest():
    (plan,) = planned('peers.classes = [{ name = "fast", who = { name = "listed", peers = ["b"] }, speed = 4 }]')
    assert list(map(ScriptPopulation(plan).slowdown_of, range(3))) == [4, 1, 4]


def test_the_nodes_of_a_graph_file_are_the_sites():
    Path("edges.txt").write_text("x y\ny z\n")
    graph = 'topology.family = { name = "file", path = "edges.txt" }'
    assert planned(graph, sites="")[0].sites == planned(graph, sites="z,x,y")[0].sites == ("x", "y", "z")
    with pytest.raises(ConfigError, match="must be its nodes"):
        planned(graph)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('task = { name = "digits-mlp" }', "task: … its own model"),
        ('data.how = "iid"', "data: … {site}"),
        ("measure.every_s = 1", "measure: … evaluate"),
        ("stop.time_s = 60", "stop: … rounds.total"),
        ("fitted = true", "fitted: … swarm new"),
        ('attack.attack = { name = "sign-flip" }', "attack:"),
        ('world.device = "cpu"', "world.device:"),
        ('peers.sites = [{ name = "a", rows = 5 }]', "peers.sites.rows:"),
        ('peers.classes = [{ name = "x", share = 0.5, holds_data = false }]', "peers.classes.holds_data:"),
        ("rounds.start_members = 2", "rounds.start_members: … join"),
        ('method.step = { name = "adam" }', "its own optimizer"),
        ("privacy.noise = 1.0", "privacy.noise"),
        ("method.mixr = 1", "method.mixr … method.mixer"),
        ("links.los = 0.1", "links.los … links.loss"),
        ('recipe = "nonsense"', "nonsense"),
        ("peers.count = 5", "peers.count is 5 … 3 sites"),
        ("links.silence_s = 1.0", "links.silence_s: … keepalives"),
        ("method = 3", "method"),
        ("peers = 3", "peers"),
        ("[[timeline]]\nat_epoch = 1\nsite = 'd'\n" + CRASH, "timeline[0].site: … a, b, c"),
        ("[[timeline]]\nat_epoch = 1\n" + CRASH.replace('"b"', '"d"'), "timeline[0].event.who: … 'd'"),
        ("[[timeline]]\nat_epoch = 1\n" + CRASH.replace("crash", "data-loss"), "data-loss"),
        ("[[timeline]]\nat_epoch = 1\nat_s = 1\n" + CRASH, "give either"),
        ("[[timeline]]\nat_share = 1.5\n" + CRASH, "at_share = 1.5"),
        ("[[variants.undisturbed.timeline]]\nat_share = 0.5\n" + CRASH, "'undisturbed' … at_share"),
    ],
)
def test_a_setting_without_meaning_is_named(text, words):
    with pytest.raises(ConfigError) as caught:
        planned(text)
    assert mentions(str(caught.value), f"own.toml: … {words}")


@pytest.mark.parametrize(
    "words", [["sim", "disasters"], ["sim", "demo", "--", *SCRIPT], ["sim", "own.toml"], ["emulate", "disasters"]]
)
def test_only_emulate_with_a_command_runs_a_script(words, capsys):
    Path("own.toml").write_text('name = "own"\ntimeline = [{ at_epoch = 1, event = { name = "heal" } }]')
    assert exit_code_of(words) == 2
    assert mentions(capsys.readouterr().err, "real time … murmuration emulate SCENARIO -- python")


def test_a_partition_on_loopback_is_rejected_before_any_run(capsys):
    assert exit_code_of(["emulate", "disasters", "--in", "processes", "--", *SCRIPT]) == 2
    assert mentions(capsys.readouterr().err, "--in namespaces")
    assert not Path("runs").exists()


def test_a_container_gets_the_command_as_it_is_and_mounts_its_folder_and_data(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(engine, "call", lambda *_: "")
    outside = tmp_path_factory.mktemp("outside")
    script = ["python", "train.py", "$HOME", f"--data={outside}", "{site}"]
    assert exit_code_of(["emulate", "disasters", "--in", "compose", "--write", "net", "--", *script]) == 0
    service = yaml.safe_load(Path("net/compose.yaml").read_text())["services"]["peer-0001"]
    assert service["command"] == ["run", "/device", "--", "python", "train.py", "$$HOME", f"--data={outside}", "1"]
    assert service["working_dir"] == str(tmp_path)
    assert service["tmpfs"] == ["/tmp:exec"]
    binds = {one["target"]: one["read_only"] for one in service["volumes"] if isinstance(one, dict)}
    assert binds == {str(tmp_path): False, str(outside): True}


@pytest.mark.parametrize(
    ("later", "settings", "wait_s"),
    [
        ("", (), 0.0),
        (', { at_epoch = 5, event = { name = "return" } }', (), 180.0),
        ("", ("rounds.last_wait_s=9",), 9.0),
    ],
)
def test_scripts_wait_for_lost_sites_only_if_the_scenario_brings_one_back(later, settings, wait_s):
    (plan,) = planned(f"timeline = [{{ at_epoch = 2, {CRASH} }}{later}]", *settings)
    assert plan.swarm_plan(3).swarm.rounds.last_wait_s == wait_s
