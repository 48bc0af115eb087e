"""`--flower` from the first command to the export, against Flower's own result."""

from __future__ import annotations

import shutil
import subprocess
import sys

import numpy as np
import pytest
import safetensors.numpy

from tests.processes.devices import LISTEN, TICKET, Devices
from tests.train.flower.central import APP, ROUNDS, ROWS, central_result

pytestmark = [pytest.mark.processes, pytest.mark.slow]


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
