"""The figure, the headline and the events of a report, and the bundled studies."""

import math
import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from netsim.experiments.campaign import load_scenario
from netsim.experiments.report.conclusion import sentences
from netsim.experiments.report.curves import drawn_pools, pools_of
from netsim.experiments.report.figure import final_value, why_no_figure, with_figure
from netsim.experiments.report.page import _events, write_report
from netsim.experiments.report.paper import comparisons
from netsim.experiments.report.plots import pool_plots
from netsim.experiments.running import simulate
from netsim.experiments.sim_command import sim
from netsim.results.run_folder import LiveRecord
from netsim.scenario.reading import warn_once, with_settings
from netsim.scenario.scenario_file import FigureSettings
from peer.errors import ConfigError
from peer.tasks.least_squares import DISTANCE
from tests.netsim.studies.conftest import Study
from tests.wording import mentions

RING = f"""
task = {{ name = "least-squares", parts = 4 }}
data.how = "groups"
peers.count = 4
topology.family = {{ name = "ring" }}
method = {{ batch_size = 32, local_steps = 1, step = {{ name = "sgd" }} }}
rounds = {{ total = 6, quorum = 1.0 }}
measure.every_rounds = 2
baselines = false
figure = {{ x = "exchanges", y = "{DISTANCE}", log = true }}
variants = {{ slow = {{ method.step.lr = 0.01 }}, fast = {{ method.step.lr = 0.5 }} }}
"""


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return list(Study(tmp_path_factory.mktemp("ring")).runs(RING).values())


def test_the_totals_count_gradients_and_exchanges(runs):
    first, *_, last = runs[0].totals
    assert first.exchanges == 0
    assert (last.gradients, last.exchanges) == (6 * 4 * 32, 6 * 4)


@pytest.mark.parametrize(("x", "end"), [("exchanges", 24), ("gradients", 768), ("rounds", 6)])
def test_the_figure_has_the_axes_of_the_scenario(runs, x, end):
    figure = FigureSettings(x=x, y=DISTANCE, log=True)
    pools = pools_of(with_figure(runs, figure))
    [plot] = pool_plots(pools, only="figure")
    [axes] = plot.figure.axes
    assert (axes.get_yscale(), axes.get_ylabel()) == ("log", DISTANCE)
    assert tuple(axes.lines[0].get_xydata()[-1]) == pytest.approx((end, final_value(pools[0], figure)))


def test_the_report_opens_with_it_under_a_headline_of_one_sentence(runs, tmp_path):
    write_report([run.folder for run in runs], tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    headline = re.sub("<.*?>", "", re.search('<p class="conclusion">(.*?)</p>', page)[1])
    assert re.fullmatch(r"Squared distance .* lowest with fast \(\S+\) and highest with slow \(\S+\)\.", headline)
    assert re.search('<figure id="(.*?)"', page)[1] == "figure"


def test_another_figure_needs_no_new_run(study):
    assert [one.folder for one in study.specs(RING)] == [one.folder for one in study.specs(RING, {"figure.x": "bytes"})]


def test_an_unknown_metric_is_named_with_the_known_ones(runs):
    pools = pools_of(with_figure(runs, FigureSettings(y="f1")))
    assert mentions(why_no_figure(pools), f"figure.y … no metric 'f1' … accuracy … {DISTANCE}")
    assert sentences(pools)[0].startswith("Mean accuracy")
    assert not pool_plots(pools, only="figure")


def test_targets_that_are_no_labels_cannot_be_split_by_label(study):
    with pytest.raises(ConfigError, match="not labels"):
        study.runs(RING.replace('"groups"', '"dirichlet"'))


def test_simulated_and_real_runs_of_a_variant_share_a_panel(runs):
    facts = {"began": "", "machine": "", "cores": 1, "load_mean": 0.0, "load_max": 0.0, "libp2p": "", "peer_ids": []}
    real = [replace(run, record=replace(run.record, live=LiveRecord(world="processes", **facts))) for run in runs]
    pools = drawn_pools(with_figure([*runs, *real], FigureSettings()))
    assert {(pool.panel, pool.curve) for pool in pools} == {
        (variant, world) for variant in ("slow", "fast") for world in ("virtual time", "processes")
    }
    assert mentions(sentences(pools)[0], "simulated and real … at most 0.0 points apart")
    tested = {(one.name, one.other) for one in comparisons(pools_of([*runs, *real]))}
    assert tested == {(f"fast, {world}", f"slow, {world}") for world in ("virtual time", "processes")}
    names = {(pool.variant, pool.curve) for pool in drawn_pools([*runs, *real], ["hare", "snail"])}
    assert names == {("fast", "hare"), ("slow", "snail")}


def test_an_event_names_its_peers_and_their_return(study):
    run = study.run("""
        peers.sites = [{ name = "north" }, { name = "south" }, { name = "east" }]
        topology.family = { name = "complete" }
        rounds.total = 0
        stop.time_s = 30.0
        measure.every_s = 30.0
        timeline = [
            { at_s = 2.0, event = { name = "crash", who = { name = "listed", peers = ["south"] }, for_s = 5.0 } },
            { at_s = 10.0, event = { name = "leave", who = { name = "listed", peers = ["east"] } } },
            { at_s = 14.0, event = { name = "return" } },
            { at_s = 20.0, event = { name = "crash", who = { name = "listed", peers = ["north"] }, for_s = 60.0 } },
        ]
    """)
    rows = [re.findall("<td.*?>(.*?)</td>", row)[3:] for row in _events(run).split("<tr>")[2:]]
    assert rows == [["south", "7.0 s"], ["east", "14.0 s"], ["east", ""], ["north", "the end of the run"]]


def test_the_study_of_dadao_takes_other_peers_and_another_task():
    scenario = load_scenario("why-dadao")
    larger = with_settings(scenario, {"variant": "DADAO", "peers.count": 12})
    assert (larger.task.params["parts"], larger.data.how) == (12, "groups")
    assert with_settings(scenario, {"peers.count": 12, "task.parts": 24}).task.params["parts"] == 24
    digits = with_settings(scenario, {"task.name": "digits-mlp"})
    assert (digits.task.params, digits.data.how) == ({}, "iid")


def test_the_list_of_scenarios_prints_no_warning():
    warn_once.cache_clear()
    listed = CliRunner().invoke(sim, ["--list"])
    assert mentions(listed.stdout, "why-dadao … AD-PSGD")
    assert not listed.stderr


def test_dadao_makes_the_planned_exchanges_on_a_ring(study):
    run = study.run("""
        recipe = "dadao"
        task = { name = "least-squares", parts = 12 }
        peers.count = 12
        topology.family = { name = "ring" }
        links.latency_s = { name = "constant", value = 0.0001 }
        method = { algorithm = { mu = 0.04, smoothness = 1.0 }, batch_size = 32, local_steps = 1 }
        world = { step_s = { name = "constant", value = 1.0 }, spread = 0.0 }
        rounds.total = 0
        stop.time_s = 8.0
        measure.every_s = 8.0
    """)
    needed = math.sqrt(12 / (1 - math.cos(2 * math.pi / 12)) * 11 / 2)  # √(2 χ₁ χ₂) for each gradient of all peers
    assert 1.3 < run.totals[-1].exchanges / (needed * run.totals[-1].node_rounds / 12) < 1.9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("why-dfedsam-mgs", "highest with DFedSAM-MGS"),
        ("why-modest", "highest with MoDeST"),
        ("why-vc-average", "highest with variance correction"),
        ("why-monna", "highest with MoNNA"),
        ("why-dadao", "lowest with DADAO"),
    ],
)
def test_each_named_method_wins_its_study(name, words, tmp_path):
    found = simulate(name, {}, {}, (), tmp_path, 1, progress=False)
    headline, *_ = sentences(pools_of(found))
    assert words in headline
    assert "overlap" not in headline
    assert found.plot("figure").figure.axes
