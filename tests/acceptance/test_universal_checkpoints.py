"""A run of 16 peers stops after 20 of 40 rounds, and continues from its saved model with 4, 16 or 64 peers.

The paper's claim is that the curve continues as if the run had not stopped. There, all workers have the same model.
Here that holds for the mean of all models. A single peer's model is worse with 64 peers, also without a stop, because
its local steps fit only 22 samples.
"""

import time
from pathlib import Path

import msgspec
import pytest
import safetensors.torch

from netsim.local_swarm import LocalDaemon
from netsim.results.run_folder import read_run
from netsim.scenario.reading import read_scenario
from netsim.virtual.run import run_scenario
from peer.cli.main import exit_code_of
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.config.template import change_setting, swarm_toml
from peer.store.snapshots import committed
from tests.waiting import OTHERS_GUARD_S
from topology.registry import ComponentSpec

SEEDS = range(3)
SGD = '{ name = "sgd", lr = 0.1 }'
SOURCE = "Lian et al. 2024, Universal Checkpointing"


@pytest.fixture(autouse=True)
def _short_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the task's settings seed the batches, and `start` is one of them


def run(folder: Path, peers: int, rounds: int, seed: int = 0, start="", mixer: str = "linear", step: str = SGD):
    file = folder.with_suffix(".toml")
    file.write_text(f"""
        name = "resumed"
        task = {{ name = "digits-mlp", start = "{start and f"{start.name}/model.safetensors"}" }}
        peers = {{ count = {peers} }}
        data = {{ how = "iid" }}
        method = {{ local_steps = 4, batch_size = 16, step = {step}, mixer.name = "{mixer}" }}
        rounds = {{ total = {rounds} }}
        measure = {{ save_model = true, every_rounds = 20 }}
    """)
    run_scenario(read_scenario(file), seed, folder)
    return read_run(folder).totals


def test_another_number_of_peers_and_another_rule_start_from_the_saved_mean(tmp_path):
    before = run(tmp_path / "before", 6, 8)
    after = run(tmp_path / "after", 3, 1, start=tmp_path / "before", mixer="median")
    assert before[-1].accuracy_merged > before[0].accuracy_mean + 0.2
    assert after[0].accuracy_mean == pytest.approx(before[-1].accuracy_merged)


@pytest.mark.parametrize("step", ['{ name = "adam" }', '{ name = "sgd", lr = 0.01, momentum = 0.999, keep = true }'])
def test_a_simulation_continues_the_optimizer(step, tmp_path):
    run(tmp_path / "before", 3, 5, step=step)
    run(tmp_path / "after", 5, 1, start=tmp_path / "before", step=step)
    old, new = (safetensors.torch.load_file(tmp_path / name / "model.safetensors") for name in ("before", "after"))
    if "adam" in step:
        assert (int(old["adam.k/"]), int(new["adam.k/"])) == (20, 24)
    else:  # 4 new gradients are added to 20 old ones
        name = min(name for name in old if "/" in name)
        assert (new[name] - old[name]).norm() < 0.5 * old[name].norm()


@pytest.mark.processes
@pytest.mark.usefixtures("forked_commands")
def test_a_real_daemon_starts_from_the_model_and_the_optimizer_of_a_simulation(tmp_path):
    simulated = run(tmp_path / "before", 4, 10, step='{ name = "adam", lr = 0.01 }')[-1].accuracy_merged
    words = ["swarm", "new", "real", "--start", "before/model.safetensors", "--no-train", "-y"]
    assert exit_code_of([*words, "--listen", "/ip4/127.0.0.1/tcp/0"]) == 0
    (tmp_path / "before" / "model.safetensors").unlink()  # the device has a copy
    change_setting(tmp_path / "real" / "peer.toml", "train", "enabled", True)
    change_setting(tmp_path / "real" / "peer.toml", "reach", "portmap", False)
    swarm = read_swarm_file(tmp_path / "real" / "swarm.toml")
    method = MethodSettings(step=ComponentSpec("adam", {"lr": 1e-9}), local_steps=1)
    swarm = msgspec.structs.replace(swarm, method=method, rounds=RoundSettings(total=1, deadline_s=0.1))
    (tmp_path / "real" / "swarm.toml").write_text(swarm_toml(swarm))
    daemon = LocalDaemon(0, tmp_path / "real", swarm.membership.founder)
    daemon.start()
    try:
        deadline = time.monotonic() + OTHERS_GUARD_S
        while (status := daemon.status()) is None or status.state != "done":
            assert time.monotonic() < deadline, daemon.log_tail(10)
            assert "trainer_failed" not in daemon.log_path.read_text(), daemon.log_tail(10)
            time.sleep(0.1)
    finally:
        daemon.kill()
    assert simulated > 0.7
    assert status.accuracy_local == pytest.approx(simulated, abs=0.003)
    saved = [one for one in committed(tmp_path / "real" / "state" / "snapshots") if one.header.kind == "checkpoint"]
    assert max(int(safetensors.torch.load_file(one.path)["store.adam.k"]) for one in saved) == 41


@pytest.mark.slow
@pytest.mark.parametrize("peers", [4, 16, 64])
def test_the_curve_continues_with_any_number_of_peers(peers, figures, tmp_path):
    of_mean = of_each = 0.0
    for seed in SEEDS:
        run(tmp_path / f"half-{seed}", 16, 20, seed)
        resumed = run(tmp_path / f"resumed-{seed}", peers, 20, seed, tmp_path / f"half-{seed}")[-1]
        old = run(tmp_path / f"old-{seed}", 16, 40, seed)[-1]
        of_mean += (resumed.accuracy_merged - old.accuracy_merged) / len(SEEDS)
        of_each += (resumed.accuracy_mean - old.accuracy_mean) / len(SEEDS)
    claim, known = f"16 peers, continued by {peers}: change in accuracy of", {"seeds": SEEDS, "source": SOURCE}
    figures.check(f"{claim} the mean model", of_mean, low=-0.015, expected=0.0, **known)
    if peers == 64:
        figures.check(f"{claim} single models", of_each, **known)
