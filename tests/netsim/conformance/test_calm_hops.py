"""Calm rounds give the mixes, instants and models of the daemon's cores, or end the run so that the cores repeat it."""

import random

import pytest

from netsim.experiments.campaign import load_scenario, run_specs
from netsim.results.run_folder import read_run
from netsim.virtual.exchanges.calm_hops import NotCalmError
from netsim.virtual.protocols import build_fast_protocol, build_protocol
from netsim.virtual.run import learning_of, run_scenario
from netsim.virtual.world import World
from tests.doubles.ledger import Ledger
from tests.netsim.virtual.worlds import event, scenario

SOME = {"name": "random", "share": 0.2}
EVENTS = [
    {"name": "crash", "who": SOME},
    {"name": "crash", "who": SOME, "for_s": 1.0},
    {"name": "leave", "who": SOME, "for_s": 20.0, "over_s": 3.0},
    {"name": "join", "who": SOME},
    {"name": "freeze", "who": SOME, "for_s": 30.0},
    {"name": "partition", "shares": [0.5, 0.5], "for_s": 8.0},
    {"name": "slow-down", "who": SOME, "factor": 6.0},
    {"name": "link-loss", "share": 0.2, "for_s": 5.0},
    {"name": "data-loss", "who": SOME},
]


class Diary(Ledger):
    """Unequal sites that write down what they mix, and when."""

    def __init__(self, world):
        super().__init__(len(world.names), steps=[5 + peer % 7 for peer in world.everybody()])
        self.queue = world.queue
        self.mixes = [[] for _ in world.names]

    def mix(self, peer, round, degree, heard, *, last, catching_up):
        slots = [(slot.author, *slot[2:]) for slot in heard]
        self.mixes[peer].append((f"{self.queue.now:.6f}", round, degree, slots, last, catching_up))


def lognormal(median, sigma=0.5):
    return {"name": "lognormal", "median": median, "sigma": sigma}


def in_hops(count=13, **tables):
    tables["rounds"] = {"total": 12, "max_wait_s": 60.0, "leaves": True, **tables.get("rounds", {})}
    tables["links"] = {"latency_s": lognormal(0.05), **tables.get("links", {})}
    tables["world"] = {"spread": 0.3, **tables.get("world", {})}
    return scenario(count, recipe="hops", topology={"family": {"name": "hops"}}, **tables)


def drawn(seed):
    pick = random.Random(seed).choice
    lines = pick([{}, {}, {"up_bytes_s": lognormal(1e6)}, {"down_bytes_s": lognormal(2e5, 1.0)}])
    starts = [{"at_s": 1.0}, {"at_s": 15.0}, {"at_round": 2}, {"at_round": 7}]
    return in_hops(
        pick([9, 11, 16, 19, 35]),
        links={"latency_s": lognormal(pick([0.005, 0.05]), pick([0.0, 0.5, 1.2])), **lines},
        world={"spread": pick([0.0, 0.3, 0.8]), "step_s": lognormal(pick([0.001, 0.1]), pick([0.0, 0.7]))},
        rounds={
            "total": 16,
            "max_wait_s": pick([0.0, 60.0, 60.0]),
            "leaves": pick([False, True]),
            "interval_s": 0.0 if seed % 2 else 1.5,
        },
        timeline=[{**pick(starts), "event": pick(EVENTS)} for _ in range(pick([0, 1, 1, 2]))],
    )


def played(one, make_exchange, make_learning=Diary):
    world = World(one, 1, make_learning, make_exchange=make_exchange)
    world.play()
    return world


def calm_share(one):
    """Check a run against the cores, and return the share of its sums that were calm."""
    calm, cores = played(one, build_fast_protocol), played(one, build_protocol)
    assert calm.learning.mixes == cores.learning.mixes
    assert calm.tally.arrived.tolist() == cores.tally.arrived.tolist()
    assert sum(calm.wire.bytes_out) == pytest.approx(sum(cores.wire.bytes_out), rel=0.01)  # repeated requests
    assert calm.all_counters()["models_admitted"] == cores.all_counters()["models_admitted"]
    return calm.protocol.num_calm_sums / cores.all_counters()["models_admitted"]


def test_all_rounds_but_the_first_two_are_calm_without_faults():
    assert calm_share(in_hops()) == 10 / 12


def test_the_settings_of_swarm_new_have_calm_rounds():
    spec, *_ = run_specs(load_scenario("six-methods"), {"variant": ["default"], "stop.time_s": [20.0]}, "six-methods")
    calm, cores = played(spec.scenario, build_fast_protocol), played(spec.scenario, build_protocol)
    assert calm.learning.mixes == cores.learning.mixes
    assert calm.protocol.num_calm_sums > 0.7 * cores.all_counters()["models_admitted"]


def test_rounds_are_calm_before_and_after_a_restart():
    assert 0.6 < calm_share(in_hops(19, rounds={"total": 30}, timeline=[event(35.0, **EVENTS[1])])) < 0.9


@pytest.mark.slow
def test_a_slow_peer_of_a_large_swarm_waits_for_free_downloads_and_uploads():
    one = in_hops(250, rounds={"total": 3}, world={"spread": 0.6}, links={"up_bytes_s": lognormal(1e6, 0.1)})
    assert calm_share(one) == 1 / 3


@pytest.mark.parametrize("seeds", [(0, 1, 2, 3, 219), pytest.param(range(300), marks=pytest.mark.slow)])
def test_random_worlds_are_those_of_the_cores(seeds):
    shares = []
    for seed in seeds:
        try:
            shares.append(calm_share(drawn(seed)))
        except NotCalmError:
            shares.append(0.0)
    assert sum(shares) / len(shares) > 0.2


def test_the_models_have_the_same_bits():
    method = {"step": {"name": "adam"}, "squares_every": 2, "squares_packed": True, "max_growth": 2.0}
    one = in_hops(method=method, data={"how": "dirichlet"}, rounds={"total": 6})
    calm, cores = (played(one, make, lambda w: learning_of(w, 1)) for make in (build_fast_protocol, build_protocol))
    assert calm.protocol.num_calm_sums
    assert calm.learning.digest(range(13)) == cores.learning.digest(range(13))


def test_the_cores_repeat_a_run_in_which_a_calm_round_misses_its_deadline(tmp_path):
    rounds = {"total": 20, "max_wait_s": 0.0}
    one = in_hops(9, rounds=rounds, method={"local_steps": 1}, world={"step_s": lognormal(0.005, 3.0)})
    with pytest.raises(NotCalmError, match="timeout"):
        played(one, build_fast_protocol, lambda world: learning_of(world, 1))
    cores = played(one, build_protocol, lambda world: learning_of(world, 1))
    record = run_scenario(one, 1, tmp_path / "run")
    assert record.counters["messages_sent"] == cores.wire.num_messages
    assert read_run(tmp_path / "run").totals[-1].at_s == cores.queue.now
