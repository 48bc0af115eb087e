"""`--flower` from the first command to the export, against Flower's own result."""

import json
import shutil
import subprocess
import sys

import numpy as np
import pytest
import safetensors.numpy

from peer.config.template import change_setting
from peer.evaluation.exports import PROVENANCE_FILE
from peer.flower.project import config_text
from peer.status.device import Status
from tests.processes.devices import LISTEN, TICKET, Devices
from tests.train.flower.central import APP, ROUNDS, ROWS, assert_same_files, central_files, central_result

pytestmark = pytest.mark.processes


def start_sites(devices: Devices, sites: dict[str, dict[str, object]], run_config: str) -> None:
    """Start a swarm whose founder is `a`. Each app runs in its device's folder."""
    for name, config in sites.items():
        options = [name, "-y", *LISTEN, "--flower", str(APP), "--node-config", config_text(config)]
        if name == "a":
            made = devices.does(
                "swarm", "new", *options, "--start-members", str(len(sites)), "--run-config", run_config
            )
        else:
            made = devices.does("join", devices.does("swarm", "ticket", "a").stdout.strip(), *options, "--no-run")
        assert "All members get the metrics" in made.stderr
        change_setting(devices.folder / name / "peer.toml", "flower", "working_folder", ".")
        devices.starts(name, "run", name)
        devices.printed(name, "(daemon_started)")


def final_status(devices: Devices, name: str) -> Status:
    devices.until(lambda: (status := devices.status(name)) and status.version and status.version.state == "ready")
    return devices.status(name)


@pytest.mark.slow
def test_sites_that_miss_rounds_stop_early_as_in_flower(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    sites = {"a": {"rows": 10, "round-3": "empty"}, "b": {"rows": 80, "round-1": "error"}}
    expected = central_files("Stopping", list(sites.values()), 6)
    start_sites(devices, sites, "strategy=Stopping rounds=6")
    for name, words in (("a", "missed round 3: it has reported no examples"), ("b", "missed round 1: OSError")):
        status = final_status(devices, name)
        assert (status.round, status.version.current.round, status.version.current.rows) == (4, 4, 90)
        assert any(words in notice.says for notice in status.notices)
        assert_same_files(devices.folder / name, expected)


@pytest.mark.slow
def test_a_site_that_joins_a_finished_app_gets_its_metrics(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    sites = {"a": {"rows": 10}, "b": {"rows": 30, "round-4": "error"}, "c": {"rows": 80}}
    expected = central_files("FedAvg", list(sites.values()))
    start_sites(devices, sites, f"rounds={ROUNDS}")
    for name in sites:
        final_status(devices, name)
        assert_same_files(devices.folder / name, expected)
    start_sites(devices, {"d": {"rows": 20}}, "")
    devices.printed("d", "(learning_done)")
    assert final_status(devices, "d").round == final_status(devices, "a").round == ROUNDS
    np.testing.assert_allclose(np.load(devices.folder / "d" / "metrics.npy"), expected["metrics"], rtol=1e-5)
    last = f"round-{ROUNDS}"
    np.testing.assert_allclose(np.load(devices.folder / "d" / f"{last}.npy"), expected[last], atol=1e-5)


@pytest.mark.slow
def test_an_app_waits_for_its_nodes_and_runs_again(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    sites = {"a": {"rows": 10}, "b": {"rows": 80, "round-2": "slow"}}
    expected = central_files("FedAvg", [{"rows": 10}, {"rows": 80}], 3)
    start_sites(devices, sites, "rounds=12")
    devices.until((devices.folder / "b" / "round-4.npy").exists)
    lost = devices.processes.pop("b")
    lost.kill()
    lost.wait()
    devices.until(lambda: (status := devices.status("a")) and status.wait_reason == "app_nodes")
    devices.starts("b", "run", "b")
    for name in sites:
        assert final_status(devices, name).round == 12
        np.testing.assert_allclose(np.load(devices.folder / name / "round-3.npy"), expected["round-3"], atol=1e-5)
    assert len({(devices.folder / name / "metrics.npy").read_bytes() for name in sites}) == 1
    assert devices.does("export", "a", "-o", "model").returncode == 0
    assert json.loads((devices.folder / "model" / PROVENANCE_FILE).read_text())["round"] == 12

    assert "--from a --run-config rounds=1" in devices.does("swarm", "set", "task.run_config", "rounds=1", "a").stderr
    devices.starts("a2", "swarm", "new", "a2", "--from", "a", "--run-config", "rounds=1", "--run", "-y", *LISTEN)
    devices.printed("a2", TICKET)
    assert devices.does("swarm", "move", "a", "a2").returncode == 0
    devices.printed("b", "(A new swarm replaces)")
    assert devices.does("move", "b", "--to", "b2", "--no-run").returncode == 0
    devices.starts("b2", "run", "b2")
    assert (final_status(devices, "b2").round, final_status(devices, "a2").version.current.rows) == (1, 90)
    assert devices.does("export", "b2", "-o", "next").returncode == 0
    old, new = (safetensors.numpy.load_file(devices.folder / name / "model.safetensors") for name in ("model", "next"))
    assert new["seen"] == old["seen"] + 1


@pytest.mark.slow
def test_an_app_in_its_own_environment_gives_flowers_result(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    expected = central_result("FedAvgM")
    app = shutil.copytree(APP, devices.folder / "app")
    subprocess.run([sys.executable, "-m", "venv", app / ".venv"], check=True)
    assert ".venv/bin/pip install" in devices.does("swarm", "new", "a", "-y", "--flower", "app").stderr
    subprocess.run([app / ".venv/bin/pip", "install", "--quiet", "--no-compile", app], check=True)

    def starts(name: str, rows: int, *words: str) -> None:
        devices.starts(name, *words, name, "-y", *LISTEN, "--flower", "app", "--node-config", f"rows={rows}")

    starts("a", ROWS[0], "swarm", "new", "--run", "--start-members", "3", "--run-config", "strategy=FedAvgM")
    ticket = devices.printed("a", TICKET)
    assert "--flower APP_FOLDER" in devices.does("join", ticket, "b", "-y", *LISTEN).stderr
    monkeypatch.setenv("SEED", "1")  # the founder's initial arrays count
    starts("b", ROWS[1], "join", ticket)
    starts("c", ROWS[2], "join", ticket)
    devices.until(lambda: (status := devices.status("c")) and status.version and status.version.state == "ready")

    assert devices.status("c").version.current.rows == sum(ROWS)
    np.testing.assert_allclose(np.load(devices.folder / f"round-{ROUNDS}.npy"), expected, atol=1e-5)
    assert devices.does("export", "c", "--newest", "-o", "model").returncode == 0
    arrays = safetensors.numpy.load_file(devices.folder / "model" / "model.safetensors")
    assert {name: array.dtype.name for name, array in arrays.items()} == {"line.weight": "float64", "seen": "int64"}
    np.testing.assert_allclose(arrays["line.weight"], expected, atol=1e-5)
