"""Variants, budgets, baselines and the time axis of a comparison."""

import gc
import shlex
import weakref

import pytest

from netsim.experiments.report.conclusion import conclusion
from netsim.experiments.report.curves import pools_of
from netsim.experiments.running import parse_setting
from netsim.results import influence
from netsim.results.remarks import remarks
from netsim.virtual.cohorts.measuring import affordable_measure
from netsim.virtual.protocols import build_fast_protocol
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.config.protocols import protocols
from peer.errors import ConfigError
from tests.planning.test_declarations import registered_again

SMALL = """
task = { name = "digits-mlp", hidden = 0 }
peers.count = 6
data.samples_per_peer = 32
world.spread = 0.0
"""
HUB_LOSS = """
peers.count = 16
topology.family = { name = "barabasi-albert" }
rounds.total = 12
timeline = [{ at_round = 2, event = { name = "hub-loss", share = 0.3 } }]
"""
STEPS = """
world.step_samples = 8
method = { local_steps = 2, batch_size = 8 }
[variants.small]
[variants.large]
method.batch_size = 32
[variants.sam]
method.step = { name = "sam" }
"""


@pytest.mark.parametrize("every", [1, 3])
def test_a_row_by_time_equals_the_end_of_a_run_that_stops_then(study, every):
    run = study.run(HUB_LOSS, {"measure.every_rounds": every})
    last_round = run.totals[-2]
    row = next(row for row in run.by_time().totals if row.at_s > 3 * last_round.at_s)
    stopped = study.run(HUB_LOSS, {"stop.time_s": row.at_s, "measure.every_s": 1000.0}).totals[-1]
    assert row.round_min < row.round_median
    assert (row.accuracy_mean, row.consensus) == pytest.approx((stopped.accuracy_mean, stopped.consensus))
    assert pools_of([run])[0].time_to(last_round.accuracy_mean - 1e-9).mean > row.at_s


def test_a_step_takes_time_by_its_samples_and_passes(study):
    settings = {"rounds.total": 2, "links.latency_s": {"name": "constant", "value": 0.0}, "baselines": False}
    runs = study.runs(SMALL + STEPS, settings)
    assert {name: run.record.gradients for name, run in runs.items()} == {"small": 192, "large": 768, "sam": 384}
    assert [run.totals[-1].at_s for run in runs.values()] == pytest.approx([0.4, 1.6, 0.8])


def test_variants_and_baselines_share_a_budget_of_gradients(study):
    runs = study.runs(SMALL + "stop.gradients = 768" + STEPS)
    assert {(run.record.outcome.reason, run.record.gradients) for run in runs.values()} == {("gradients", 768)}
    assert runs["alone"].totals[-1].bytes_sent == 0
    assert [peer.samples for peer in runs["one place"].record.peers] == [192, 0, 0, 0, 0, 0]
    pools = pools_of(list(runs.values()))
    assert [pool.label for pool in pools] == ["small", "large", "sam", "alone", "one place"]
    ranking, _, baselines = conclusion(pools).partition("For comparison")
    assert "one place" in baselines
    assert "one place" not in ranking


def test_a_budget_of_bytes_ends_the_run_within_a_round(study):
    run = study.run(SMALL + "stop.bytes = 300_000")
    assert run.record.outcome.reason == "bytes"
    assert 300_000 <= run.totals[-1].bytes_sent < 400_000


def test_steps_that_a_crash_interrupts_use_no_budget(study):
    crash = 'timeline = [{ at_s = 0.05, event = { name = "crash", who = { name = "random", count = 2 } } }]'
    assert study.run(SMALL + crash, {"stop.gradients": 1e6, "rounds.total": 1}).record.gradients == 4 * 32


def test_a_budget_that_is_never_used_ends_the_run(study):
    world = study.world("peers.count = 1\nstop.bytes = 1e6\nrounds.interval_s = 50.0")
    world.play()
    assert world.stop_reason == "no more work"


def test_a_variant_removes_churn_and_keeps_the_files_settings_under_its_recipe(study):
    span = '{ name = "constant", value = 9.0 }'
    churn = f'churn = {{ name = "renewal", session = {span}, absence = {span} }}\nmethod.batch_size = 32\n'
    [spec] = study.specs(churn + '[variants.calm]\nchurn = false\nrecipe = "modest"', {"variant": "calm"})
    assert (spec.scenario.churn, spec.scenario.method.batch_size, spec.scenario.method.local_steps) == (None, 32, 5)


@pytest.mark.parametrize(
    ("text", "words"),
    [("[[variants]]", r"variants\.NAME"), ("[variants.a]\nseeds = [2]", "a.seeds"), ("[variants.a]\nx = 1", "'a': x")],
)
def test_a_bad_variant_is_named(study, text, words):
    with pytest.raises(ConfigError, match=words):
        study.specs(text)


SLOW_PEER = 'peers.classes = [{ name = "slow", share = 0.17, speed = 0.02 }]\n'
ADVISED = {
    "late": SLOW_PEER + 'topology.family = { name = "complete" }',
    "late in a sample": SLOW_PEER + 'protocol = { name = "modest", sample = 6 }',
    "rejected": 'topology.family = { name = "complete" }\nmethod.mixer = { name = "nna", f = 2 }\ndata.how = "shards"',
    "event after the end": 'timeline = [{ at_s = 999.0, event = { name = "heal" } }]',
    "unused budget": "stop.gradients = 3000",
}


@pytest.mark.parametrize("case", ADVISED)
def test_printed_advice_removes_its_warning(study, case):
    text = SMALL + "rounds.total = 14\n" + ADVISED[case]
    record = study.run(text).record
    advice = [*remarks(record), *influence.warnings(record)][0]
    words = shlex.split(advice[advice.index("--set") :])
    settings = [parse_setting(words[place + 1]) for place, word in enumerate(words) if word == "--set"]
    record = study.run(text, settings).record
    assert [*remarks(record), *influence.warnings(record)] == []


ALGORITHMS = {"rounds": "gossip", "modest": "gossip", "pairs": "ad-psgd", "pushes": "push-sum"}


@pytest.mark.parametrize("protocol", ALGORITHMS)
def test_a_protocol_keeps_the_interval_and_its_results_under_another_name(study, protocol):
    settings = {"rounds.total": 3, "rounds.interval_s": 20.0, "method.algorithm": ALGORITHMS[protocol]}
    run = study.run(SMALL, {**settings, "protocol": protocol})
    assert 20.0 <= run.totals[2].at_s - run.totals[1].at_s + 1 < 30.0
    with registered_again(protocols, protocol) as name:
        assert study.run(SMALL, {**settings, "protocol": name}).totals == run.totals


def test_a_finished_world_is_freed(study):
    [spec] = study.specs(SMALL + "rounds.total = 1")
    world = World(spec.scenario, 1, lambda world: learning_of(world, 1), make_exchange=build_fast_protocol)
    world.play()
    reference = weakref.ref(world)
    del world
    gc.collect()
    assert reference() is None


def test_only_expensive_default_measuring_is_reduced(study):
    text = 'recipe = "vc-average"\npeers.count = 50\nrounds.total = 100\n'
    [usual], [explicit] = study.specs(text), study.specs(text + "measure.every_rounds = 1")
    less = affordable_measure(usual.scenario, [1200] * 50, 10_000, 61_706)
    assert (1 + 100 / less.every_rounds) * less.peers * less.test_samples < 100 * 50 * 64
    assert affordable_measure(explicit.scenario, [1200] * 50, 10_000, 61_706) == explicit.scenario.measure
    assert affordable_measure(usual.scenario, [28] * 50, 360, 4810) == usual.scenario.measure
