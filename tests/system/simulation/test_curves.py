"""The curves of the simulator against `plain_loop.py`, at each round. Both get the same files.

A peer mixes the newest model of each neighbour, even one of a later round. The loop has no clock, so peers here are
equally fast. Different latencies still make them mix at different times.
"""

import numpy as np
import pytest

from netsim.experiments.campaign import load_scenario
from netsim.results.run_folder import read_run
from netsim.scenario.checks import check_scenario
from netsim.scenario.reading import read_scenario, with_settings
from netsim.virtual.run import run_scenario
from tests.netsim.virtual import plain_loop

ROUNDS, STEPS, RATE, TESTS = 10, 3, 0.3, 400
ONE_SAMPLE = 1.01 / TESTS  # float32 and float64 may put one sample on different sides of a boundary
NODES = set(range(8))
EDGES = {(0, 1), (0, 2), (0, 3), (0, 4), (0, 7), (1, 2), (2, 3), (4, 5), (5, 6), (4, 6), (6, 1), (5, 3)}
CLOSED = {(7, 2), (7, 5)}  # with these edges, each node has enough neighbours for a robust rule

TASK = """
import numpy as np, torch

def model():
    net = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.ReLU(), torch.nn.Linear(8, 4))
    torch.nn.utils.vector_to_parameters(torch.tensor({first}), net.parameters())
    return net

def data(path):
    rows = torch.from_numpy(np.load(path))
    return torch.utils.data.TensorDataset(rows[:, :-1].float(), rows[:, -1].long())
"""
SCENARIO = f"""
name = "plain"
task = {{ name = "file", file = "task.py" }}
data = {{ path = "n*.npy", how = "groups", test = "test.npy" }}
topology = {{ family = {{ name = "file", path = "graph.csv" }} }}
method = {{ local_steps = {STEPS}, batch_size = 100, step = {{ name = "sgd", lr = {RATE}, momentum = 0.0 }} }}
rounds = {{ total = {ROUNDS}, quorum = 1.0, interval_s = 10.0, deadline_s = 30.0, max_age_rounds = 1 }}
world = {{ spread = 0.0, detection_s = 0.5 }}
links = {{ silence_s = 0.5, latency_s = {{ name = "lognormal", median = 0.02, sigma = 0.1 }} }}
measure = {{ trained = true }}
"""


def samples(random, centres, labels):
    return centres[labels] + random.randn(len(labels), plain_loop.INPUTS), labels


@pytest.fixture
def both(tmp_path):
    """Return a function that runs the simulator and the loop. Each node has two of the four labels."""
    random = np.random.RandomState(1)
    first, centres = 0.3 * random.randn(plain_loop.WIDTH), random.randn(plain_loop.CLASSES, plain_loop.INPUTS)
    data = [samples(random, centres, (node + random.randint(2, size=20 + node)) % 4) for node in sorted(NODES)]
    test = samples(random, centres, np.arange(TESTS) % 4)
    for name, part in {"test": test, **{f"n{node}": part for node, part in enumerate(data)}}.items():
        np.save(tmp_path / name, np.column_stack(part))
    (tmp_path / "task.py").write_text(TASK.format(first=first.tolist()))
    (tmp_path / "plain.toml").write_text(SCENARIO)

    def run(settings, online=(NODES,) * ROUNDS, edges=EDGES, **loop):
        (tmp_path / "graph.csv").write_text("source,target\n" + "".join(f"n{a},n{b}\n" for a, b in sorted(edges)))
        scenario = with_settings(read_scenario(tmp_path / "plain.toml"), settings)
        check_scenario(scenario, "plain")
        run_scenario(scenario, 1, tmp_path / "run")
        expected = plain_loop.run(first, data, test, edges, online, steps=STEPS, rate=RATE, **loop)
        return read_run(tmp_path / "run"), list(expected)

    return run


def accuracies(run, row):
    return {one["peer"]: one["accuracy"] for one in rows_of(run, row) if not np.isnan(one["accuracy"])}


def rows_of(run, row):
    return [one for one in run.peers().to_pylist() if one["at_s"] == row.at_s]


def assert_equal_at_each_round(run, expected):
    assert [row.round_median for row in run.totals[: ROUNDS + 1]] == list(range(ROUNDS + 1))
    pairs = list(zip(run.totals[1:], expected, strict=False))
    for row, round in pairs + [(run.totals[-1], expected[-1])] * (run.totals[-1].round_max == ROUNDS):
        assert accuracies(run, row) == pytest.approx(round.mixed, abs=ONE_SAMPLE), row.round_median
        assert row.accuracy_mean == pytest.approx(np.mean([*round.mixed.values()]), abs=ONE_SAMPLE)
        assert row.accuracy_merged == pytest.approx(round.merged, abs=ONE_SAMPLE)
        assert row.consensus == pytest.approx(round.consensus, rel=1e-4)
        if run.record.scenario["measure"]["trained"]:
            assert row.accuracy_trained == pytest.approx(np.mean([*round.trained.values()]), abs=ONE_SAMPLE)


def listed(*nodes):
    return {"name": "listed", "peers": [f"peer-{node:04d}" for node in nodes]}


BACKENDS = pytest.mark.parametrize("backend", ["auto", "torch"])


@pytest.mark.quick_cases(2)
@BACKENDS
@pytest.mark.parametrize("settings", [{}, {"measure.trained": False}, {"topology.upkeep": "overlay"}], ids=str)
def test_d_psgd(both, backend, settings):
    run, expected = both({"world.backend": backend, **settings})
    assert_equal_at_each_round(run, expected)
    assert any(row.round_min < row.round_median for row in run.totals), "the peers are not in step"


@BACKENDS
def test_a_disaster_that_leaves_one_peer_alone_and_far_behind(both, backend):
    timeline = [{"at_s": 38.0, "event": {"name": "crash", "who": {"name": "hubs", "count": 1}}}]
    run, expected = both({"world.backend": backend, "timeline": timeline}, [NODES] * 4 + [NODES - {0}] * 6)
    assert_equal_at_each_round(run, expected)
    assert run.totals[ROUNDS].round_min < ROUNDS - 2


def test_an_attack_on_the_mean(both):
    attack = {"attack": {"name": "sign-flip", "factor": 1.0, "of": "own"}, "who": listed(3)}
    assert_equal_at_each_round(*both({"attack": attack}, attacker=3))


def test_an_attack_on_a_robust_rule(both):
    attack = {"attack": {"name": "sign-flip", "factor": 1.0, "of": "own"}, "who": listed(3)}
    settings = {"attack": attack, "method.mixer": {"name": "nna", "f": 1}}
    assert_equal_at_each_round(*both(settings, edges=EDGES | CLOSED, attacker=3, mix=plain_loop.nearest))


@BACKENDS
def test_churn(both, backend, tmp_path):
    sessions = {node: [(0, 999)] for node in NODES} | {2: [(0, 18), (52, 999)], 5: [(0, 38), (85, 999)], 7: [(0, 68)]}
    rows = [f"n{node},{start},{end}\n" for node, own in sessions.items() for start, end in own]
    (tmp_path / "trace.csv").write_text("peer,start_s,end_s\n" + "".join(rows))
    online = [{n for n in NODES if any(a <= 10 * round < b for a, b in sessions[n])} for round in range(ROUNDS)]
    churn = {"name": "trace", "file": str(tmp_path / "trace.csv")}
    settings = {"world.backend": backend, "churn": churn, "rounds.total": ROUNDS + 1}  # late peers mix final models
    assert_equal_at_each_round(*both(settings, online))


@BACKENDS
def test_by_time_each_peer_counts_with_its_newest_mixed_model(both, backend):
    settings = {"world.backend": backend, "rounds.interval_s": 0.0, "measure.every_s": 0.07, "stop.time_s": 2.15}
    run, expected = both(settings)
    assert run.record.outcome.reason == "time"
    peers = [one for one in run.peers().to_pylist() if one["round"]]
    assert len(peers) > 50
    for one in peers:
        assert one["accuracy"] == pytest.approx(expected[one["round"] - 1].mixed[one["peer"]], abs=ONE_SAMPLE)


def test_the_last_line_covers_peers_that_end_in_the_same_instant(both):
    latency = {"name": "constant", "value": 0.0}
    run, expected = both({"links.latency_s": latency})
    assert_equal_at_each_round(run, expected)
    assert (len(run.totals), run.totals[-1].round_min, run.totals[-1].node_rounds) == (ROUNDS + 1, ROUNDS, 8 * ROUNDS)


@pytest.mark.parametrize("name", ["a2cid2", "push-sum"])
def test_without_common_rounds_models_are_measured_after_their_exchanges(name, tmp_path):
    settings = {"peers.count": 8, "data.alpha": 0.05, "rounds.total": 6, "measure": {"trained": True}}
    run_scenario(with_settings(load_scenario(name), settings), 1, tmp_path / "run")
    rows = read_run(tmp_path / "run").totals
    assert [row.round_median for row in rows] == list(range(7))
    assert sum(row.accuracy_mean - row.accuracy_trained for row in rows[1:-1]) > 0.01  # 0 without mixing
