"""Scenarios from a swarm.toml, and `murmuration sim DEVICE`."""

import numpy as np
import pytest

from benchmarks.hospitals import HEART, created
from netsim.experiments.own_swarm import OwnSwarm
from peer.cli.terminal import peer_file_in
from peer.errors import ConfigError
from peer.store.record import write_record
from peer.versions.ledger import LEDGER_FILE, Ledger, Partner, Partners

TASK = """
import numpy as np, torch

def model():
    return torch.nn.Linear(30, 2)

def data(path):
    rows = torch.from_numpy(np.load(path))
    return torch.utils.data.TensorDataset(rows[:, :-1].float(), rows[:, -1].long())
"""
SWARM = """
name = "noise"
task = { name = "file", file = "task.py" }
method.step = { name = "sgd", lr = 1.0 }
rounds.version_patience = 5
"""


@pytest.fixture(scope="module")
def device(tmp_path_factory):
    """A stopped device that has trained with three sites."""
    folder = tmp_path_factory.mktemp("swarm") / "cleveland"
    created(["--param", "hidden=[8]"], folder)
    state = peer_file_in(folder).store.folder
    state.mkdir(exist_ok=True)
    sites = {"a": Partner("zurich@one", 70), "b": Partner("lab@one", 300), "c": Partner("lab@two", 20)}
    write_record(state / LEDGER_FILE, Ledger(partners=Partners((), sites)))
    return folder


def test_a_device_gives_its_members_sizes_and_the_failure(study, device):
    text = OwnSwarm(device, [f"lab@two={HEART / 'budapest.csv'}"]).scenario(["zurich@one"], 1)
    run = study.run(text, {"variant": "without zurich", "seeds": [1], "rounds.total": 3})
    peers = [(peer.node, peer.files) for peer in run.record.peers]
    assert peers == [("zurich", ["cleveland.csv"]), ("lab@one", ["cleveland.csv"]), ("lab@two", ["budapest.csv"])]
    assert [peer.samples for peer in run.record.peers[:2]] == [70, 300]
    assert run.record.alive_after == [1, 2]
    assert "zurich, lab@one are drawn" in run.record.scenario["about"]
    assert run.record.scenario["method"]["site_weights"] == "rows"


def test_an_unknown_member_gets_the_list_of_members(device):
    with pytest.raises(ConfigError, match="lab@one, lab@two, zurich"):
        OwnSwarm(device, []).scenario(["bern"], 1)


def test_a_swarm_that_overfits_stops_and_merges_its_best_models(study):
    random = np.random.RandomState(1)
    for site in "abc":
        np.save(study.folder / site, np.column_stack([random.randn(20, 30), random.randint(2, size=20)]))
    study.write("task.py", TASK)
    study.write("swarm.toml", SWARM)
    run = study.run('swarm = "swarm.toml"\ndata = { path = "*.npy", holdout = 0.5 }')
    assert [peer.node for peer in run.record.peers] == ["a", "b", "c"]
    assert (run.record.outcome.reason, run.record.last_round) == ("version", 6)
    assert run.totals[-1].accuracy_min == run.totals[-1].accuracy_merged == run.totals[1].accuracy_merged


@pytest.mark.slow
def test_the_quick_starts_swarm_beats_the_sites_alone_after_a_hub_loss(study):
    created(["--test", str(HEART / "test.csv"), "--start-members", "4"], study.folder / "cleveland")
    text = f'swarm = "cleveland/swarm.toml"\ndata.path = "{HEART}/[bclz]*.csv"\nmeasure.every_rounds = 50\n'
    text += 'timeline = [{ at_round = 5, event = { name = "hub-loss", share = 0.25 } }]\n[variants.swarm]'
    swarm, alone = (study.run(text, {"variant": name}) for name in ("swarm", "alone"))
    assert (swarm.record.outcome.reason, swarm.totals[-1].num_alive) == ("version", 3)
    assert swarm.totals[-1].accuracy_merged > alone.totals[-1].accuracy_mean + 0.05
