"""Meetings of two in a virtual world: atomic under loss and crashes, at the rates and speeds that theory gives."""

import math

import numpy as np
import pytest

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.base import Algorithm
from aggregation.store import Delivery
from netsim.scenario.checks import check_scenario
from netsim.virtual.exchanges.pairs import PairProtocol
from netsim.virtual.invariants import InvariantError
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.core.pairs.protocol import PairCore
from peer.core.timers import AGREE_UNITS
from peer.errors import ConfigError
from tests.conformance.cases import example
from tests.netsim.virtual.pure_gossip import StillCohort, models_world, numbers_world, starts
from tests.netsim.virtual.worlds import event, scenario
from topology.families import registry as families
from topology.spectra import chi

RING = {"family": {"name": "ring"}}
QUICK = {"latency_s": {"name": "constant", "value": 0.001}, "silence_s": 0.5}
ACID = {"name": "acid", "chi1": 3.4, "chi2": 0.9}
UNREST = [
    event(3.0, name="crash", who={"name": "random", "share": 0.5}, for_s=6.0),
    event(12.0, name="partition", shares=[0.5, 0.5], for_s=5.0),
    event(18.0, name="crash", who={"name": "random", "share": 0.3}, for_s=3.0),
]


def test_everybody_ends_at_the_mean_of_the_beginning():
    played = numbers_world("pairs", rounds={"total": 60}, links=QUICK)
    played.play()
    assert played.stop_reason == "rounds"
    assert np.abs(played.learning.values - starts(16).mean(axis=0)).max() < 1e-5


@pytest.mark.parametrize(("rate", "latency_s"), [(0.5, 0.001), (4.0, 0.02)])
def test_peers_exchange_as_often_as_was_asked_for_though_others_are_busy_now_and_then(rate, latency_s):
    slow = {**QUICK, "latency_s": {"name": "constant", "value": latency_s}}
    played = numbers_world("pairs", params={"rate": rate}, rounds={"total": 100}, links=slow)
    played.play()
    wanted = rate * 16 / 2 * (100 + AGREE_UNITS)
    assert played.all_counters()["pairs_committed"] == pytest.approx(wanted, abs=4 * math.sqrt(wanted))


def test_local_training_never_waits_for_meetings():
    slow = {"latency_s": {"name": "constant", "value": 3.0}}
    played = numbers_world("pairs", rounds={"total": 60}, links=slow)
    played.play()
    assert played.queue.now == pytest.approx((60 + AGREE_UNITS) * played.protocol.unit_s)
    assert played.all_counters()["pairs_committed"] > 0


@pytest.mark.parametrize(("seed", "max_answers"), [(1, 1), (2, 4)])
def test_sums_are_kept_under_loss_crashes_and_partitions(seed, max_answers):
    played = numbers_world(
        "pairs",
        seed=seed,
        params={"rate": 3.0, "timeout_s": 1.0, "max_answers": max_answers},
        rounds={"total": 60},
        links={"loss": 0.1},
        timeline=UNREST,
    )
    for at_s in range(1, 40):
        played.queue.at(float(at_s), played.check_sums)
    played.play()
    counted = played.all_counters()
    assert counted["crashes"] > 8
    assert counted["doubts"] > 0
    assert counted["pairs_committed"] > 100
    assert np.abs(played.learning.values - starts(16).mean(axis=0)).max() < 0.2


def test_an_exchange_may_be_applied_by_its_other_end_a_crash_later():
    """The initiator commits while the responder is gone; the responder comes back, asks, and applies it."""
    played = numbers_world("pairs", 2, params={"timeout_s": 1.0}, rounds={"total": 400}, links=QUICK)
    send_anyhow = played.wire.send
    gone = []

    def send(sender, to, message):
        send_anyhow(sender, to, message)
        if type(message).__name__ == "Commit" and not gone:
            gone.append(to)
            played.crash([to])
            played.queue.after(20.0, played.start, [to])

    played.wire.send = send
    played.play()
    assert gone
    assert played.all_counters()["doubts_committed"] >= 1
    assert np.abs(played.learning.values.mean(axis=0) - starts(2).mean(axis=0)).max() < 1e-12


def test_the_watch_notices_an_exchange_that_one_end_only_applies():
    played = numbers_world("pairs", rounds={"total": 30}, links=QUICK)
    once = []
    meet = played.learning.meet

    def lost(peer, round, at, own, theirs):
        if at > 5 and not once:
            once.append(peer)
        else:
            meet(peer, round, at, own, theirs)

    played.learning.meet = lost
    with pytest.raises(InvariantError, match=r"test, seed 1, at [\d.]+ s: .*off by .*half done"):
        played.play()
    assert once


def test_the_watch_notices_a_core_that_decides_alone(monkeypatch):
    """A responder that gives up what it accepted after a while: the textbook mistake."""

    def give_up(core, one, now):
        core._drop(one) if one.is_doubt else repeat(core, one, now)

    repeat = PairCore._repeat
    monkeypatch.setattr(PairCore, "_repeat", give_up)
    played = numbers_world(
        "pairs", params={"rate": 3.0, "timeout_s": 1.0}, rounds={"total": 100}, links={"loss": 0.2}, timeline=UNREST
    )
    with pytest.raises(InvariantError, match="half done"):
        played.play()


def test_no_copy_is_held_for_longer_than_its_exchange():
    played = numbers_world("pairs", rounds={"total": 40}, links={"loss": 0.1}, timeline=UNREST)
    played.play()
    protocol = played.protocol
    assert isinstance(protocol, PairProtocol)
    open_ = sum(len(shell._held) for shell in protocol.peers)
    assert len(played.learning.holders) <= 2 * open_ + 2 * 16


def test_one_seed_is_one_run_and_another_seed_another():
    def story(seed):
        played = models_world(
            "pairs", {"name": "ad-psgd"}, 8, seed=seed, rounds={"total": 12}, links={"loss": 0.1}, timeline=UNREST[:1]
        )
        played.play()
        return played.queue.num_played, played.all_counters(), played.learning.digest(range(8))

    assert story(1) == story(1)
    assert story(1) != story(2)


def test_results_do_not_depend_on_when_they_are_computed():
    def digest(every_s):
        played = models_world("pairs", ACID, 8, rounds={"total": 15}, cohort=StillCohort(drift=0.01))
        for k in range(1, int(10 / every_s)):
            played.queue.at(k * every_s, played.learning.compute)
        played.play()
        return played.learning.digest(range(8))

    assert digest(0.1) == digest(8.0)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "ad-psgd"},
        ACID,
        {"name": "dadao", "mu": 1.0, "smoothness": 4.0, "chi1": 0.5},
    ],
)
def test_what_algorithms_conserve_is_kept_under_training_loss_and_crashes(algorithm):
    played = models_world(
        "pairs",
        algorithm,
        params={"rate": 2.0, "timeout_s": 1.0},
        cohort=StillCohort(drift=0.01),
        rounds={"total": 40},
        links={"loss": 0.1},
        timeline=UNREST,
    )
    for at_s in range(1, 40):
        played.queue.at(float(at_s), played.check_sums)
    played.play()
    assert played.all_counters()["pairs_committed"] > 100


def test_a_half_done_exchange_of_models_is_noticed_under_training():
    played = models_world("pairs", ACID, cohort=StillCohort(drift=0.01), rounds={"total": 30})
    meet, calls = played.learning.meet, []

    def lost(*what):
        calls.append(what)
        if len(calls) != 77:
            meet(*what)

    played.learning.meet = lost
    with pytest.raises(InvariantError, match="half done"):
        played.play()


def decay_rate(algorithm, *, seed, count=16, until=40):
    """Return the rate at which distances from the mean fall per unit of time, on a ring without training."""
    played = models_world("pairs", algorithm, count, seed=seed, topology=RING, rounds={"total": until}, links=QUICK)
    unit_s, seen = played.protocol.unit_s, {}

    def look(at):
        for peer in range(count):
            played.learning.freeze(peer, 0, at)  # time passes up to now
        seen[at] = played.learning.consensus(range(count))

    first, last = 10, until - 1
    for at in (first, last):
        played.queue.at(at * unit_s, look, at)
    played.play()
    return math.log(seen[first] / seen[last]) / (last - first)


def test_momentum_agrees_at_least_twice_as_fast_on_a_ring_of_sixteen():
    ring = families.build("ring", {}).build([f"p{i:02d}" for i in range(16)], 1)
    chi1, chi2 = chi(ring, 0.5)  # one meeting per peer and unit: half a one per edge
    plain = np.mean([decay_rate({"name": "ad-psgd"}, seed=seed) for seed in (0, 1)])
    fast = np.mean([decay_rate({"name": "acid", "chi1": chi1, "chi2": chi2}, seed=seed) for seed in (0, 1)])
    assert plain == pytest.approx(1 / chi1, rel=0.15)
    assert fast > 2 * plain


def test_momentum_is_fitted_to_the_graph_of_the_scenario():
    told = scenario(8, protocol={"name": "pairs", "rate": 2.0}, method={"algorithm": {"name": "acid"}}, topology=RING)
    played = World(told, 1, lambda world: learning_of(world, 1))
    config = played.learning._method.algorithm.config
    assert (config.chi1, config.chi2) == pytest.approx(chi(played.directory.whole, 1.0))


@pytest.mark.parametrize("latency_s", [pytest.param(0.002, marks=pytest.mark.slow), 4.0])
def test_dadao_waits_for_exchanges_that_take_longer_than_its_gradients(latency_s):
    """An exchange takes six latencies, a gradient one second. Without waiting, models end thirty times as far apart."""
    told = scenario(
        8,
        task={"name": "digits-mlp", "hidden": 0},
        protocol={"name": "pairs", "timeout_s": 100.0},
        method={
            "algorithm": {"name": "dadao", "mu": 0.1, "smoothness": 5.0},
            "step": {"name": "sgd", "lr": 0.1, "weight_decay": 0.1},
            "local_steps": 1,
        },
        topology={"family": {"name": "complete"}},
        links={"latency_s": {"name": "constant", "value": latency_s}},
        world={"step_s": {"name": "constant", "value": 1.0}},
        rounds={"total": 40},
    )
    played = World(told, 1, lambda world: learning_of(world, 1))
    played.play()
    assert played.stop_reason == "rounds"
    assert played.learning.consensus(range(8)) < 0.02


def test_noloco_is_one_exchange_at_a_time():
    played = models_world("pairs", {"name": "noloco"}, rounds={"total": 30}, links=QUICK, params={"rate": 2.0})
    assert played.protocol.config.is_exclusive
    played.play()
    before = float(((starts(16) - starts(16).mean(axis=0)) ** 2).sum(axis=1).mean())
    assert played.learning.consensus(range(16)) < 1e-3 * before


def test_relays_count_time_and_pass_models_on():
    played = numbers_world("pairs", 3, topology={"family": {"name": "star"}}, rounds={"total": 80}, links=QUICK)
    played.learning.forget_data(0)
    played.play()
    assert {played.round_of(peer) for peer in range(3)} == {80}
    assert np.abs(played.learning.values - starts(3).mean(axis=0)).max() < 1e-3


def test_optimal_rates_are_those_of_the_whole_graph():
    pytest.importorskip("cvxpy")
    played = numbers_world("pairs", 5, topology={"family": {"name": "star"}}, params={"rates": "optimal", "rate": 2.0})
    assert sum(played.protocol._fit.rates.values()) == pytest.approx(5.0)
    assert len(played.protocol._fit.rates) == 4


@pytest.mark.parametrize(
    ("protocol", "method", "complaint"),
    [
        ("pairs", {"algorithm": {"name": "gossip"}}, "'pairs' does not carry"),
        ("pushes", {"algorithm": {"name": "ad-psgd"}}, "'pushes' does not carry"),
        ("pairs", {"algorithm": {"name": "ad-psgd"}, "gossip_steps": 2}, "method.gossip_steps"),
        ("pairs", {"algorithm": {"name": "ad-psgd"}, "outer": {"name": "diloco"}}, "method.outer: .* makes no use"),
        ("modest", {"mixer": {"name": "median"}}, "method.mixer: .* makes no use"),
    ],
)
def test_what_a_protocol_does_not_carry_is_refused(protocol, method, complaint):
    with pytest.raises(ConfigError, match=complaint):
        check_scenario(scenario(protocol={"name": protocol}, method=method), "test.toml")


@pytest.mark.parametrize("name", algorithms.names())
def test_an_algorithm_of_pairs_or_shares_says_what_it_conserves(name):
    algorithm = example(algorithms, name)
    if {channel.delivery for channel in algorithm.channels} & {Delivery.PAIR, Delivery.MASS}:
        assert type(algorithm).conserved is not Algorithm.conserved


MEAN_TASK = """
from pathlib import Path
import torch

def model():
    return torch.nn.Linear(1, 1, bias=False)

def data(path):
    return torch.utils.data.TensorDataset(torch.ones(2, 1), torch.full((2, 1), float(Path(path).read_text())))

def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean() / 2
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("has_versions", [False, True])
def test_with_versions_dadao_finds_the_optimum_of_the_peers_that_are_left(tmp_path, has_versions):
    (tmp_path / "task.py").write_text(MEAN_TASK)
    values = (0, 0, 4, 4)
    for peer, value in enumerate(values):
        (tmp_path / f"site-{peer}").write_text(str(value))
    told = scenario(
        4,
        task={"name": "file", "file": str(tmp_path / "task.py")},
        data={"path": str(tmp_path / "site-*"), "test": str(tmp_path / "site-0"), "how": "groups"},
        protocol={"name": "pairs"},
        method={"algorithm": {"name": "dadao", "mu": 1.0, "smoothness": 1.0}, "local_steps": 1},
        topology={"family": {"name": "complete"}},
        world={"step_s": {"name": "constant", "value": 1.0}},
        rounds={"total": 130, "versions": has_versions},
        timeline=[{"at_round": 30, "event": {"name": "leave", "who": {"name": "random", "share": 0.25}}}],
    )
    played = World(told, 1, lambda world: learning_of(world, 1))
    played.play()
    left = [values[int(played.learning.cohort.files_of(peer)[0][-1])] for peer in played.online()]
    assert len(left) == 3
    optimum = sum(left) / 3 if has_versions else 2.0
    assert played.learning.models(played.online()).flatten().tolist() == pytest.approx([optimum] * 3, abs=0.1)


@pytest.mark.parametrize("seed", [3, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 4, 5, 6, 7, 8))])
def test_dadao_does_not_diverge_if_an_exchange_takes_over_two_rounds(tmp_path, seed):
    """The constants are those of a table. With overlapping exchanges, models end far beyond all sites' optima."""
    (tmp_path / "task.py").write_text(MEAN_TASK)
    for peer, value in enumerate((0, 1, 4)):
        (tmp_path / f"site-{peer}").write_text(str(value))
    told = scenario(
        3,
        task={"name": "file", "file": str(tmp_path / "task.py")},
        data={"path": str(tmp_path / "site-*"), "test": str(tmp_path / "site-0"), "how": "groups"},
        protocol={"name": "pairs"},
        method={"algorithm": {"name": "dadao", "mu": 0.01, "smoothness": 15.0}, "local_steps": 1},
        links={"latency_s": {"name": "constant", "value": 0.1}},
        world={"step_s": {"name": "constant", "value": 0.25}},
        rounds={"total": 80},
    )
    played = World(told, seed, lambda world: learning_of(world, seed))
    played.play()
    assert all(0 < model < 4 for model in played.learning.models(range(3)).flatten().tolist())
