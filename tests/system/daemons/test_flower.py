"""Flower's real `NumPyClient` in a swarm, against Flower's own FedAvg. Each site is set up with one command."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from tests.manual import ROOT
from tests.processes.devices import LISTEN, Devices

pytestmark = pytest.mark.processes

CLIENT = ROOT / "examples" / "flower" / "client.py"
SITES = {name: ROOT / "examples" / "heart" / f"{name}.csv" for name in ("cleveland", "budapest", "zurich")}
ROUNDS = 10  # as in the example


def central_fedavg() -> np.ndarray:
    from flwr.server.strategy.aggregate import aggregate

    clients = list(map(runpy.run_path(str(CLIENT))["Hospital"], SITES.values()))
    arrays = clients[0].get_parameters({})
    for server_round in range(1, ROUNDS + 1):
        fitted = [client.fit([one.copy() for one in arrays], {"server_round": server_round}) for client in clients]
        arrays = aggregate([(parameters, examples) for parameters, examples, _ in fitted])
    return np.concatenate([array.ravel() for array in arrays])


def test_three_clients_compute_fedavg_though_one_starts_late(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    pytest.importorskip("flwr")

    def starts(name: str, *words: str) -> None:
        devices.starts(name, *words, name, "-y", *LISTEN, "--", sys.executable, str(CLIENT), str(SITES[name]))

    def printed(name: str, pattern: str) -> str:
        devices.until(lambda: re.search(pattern, devices.log(name)))
        return re.search(pattern, devices.log(name))[1]

    starts("cleveland", "swarm", "new", "--run", "--start-members", "3")
    ticket = printed("cleveland", r"murmuration join (\S+) ")
    starts("budapest", "join", ticket)
    devices.until(lambda: (status := devices.status("budapest")) and status.waiting_for == "members: 2 of 3")
    starts("zurich", "join", ticket)

    expected = central_fedavg()
    for name in SITES:
        found = printed(name, r"coefficients ([-\d.e ]+)").split()
        np.testing.assert_allclose(list(map(float, found)), expected, atol=1e-5)
    for name in SITES:
        assert devices.does("stop", name).returncode == 0
        assert devices.processes.pop(name).wait() == 0
    exported = devices.does("export", "zurich", "-o", "weights.safetensors")
    assert exported.returncode == 0, exported.stderr
    arrays = safetensors.numpy.load_file(devices.folder / "weights.safetensors")
    assert {name: array.shape for name, array in arrays.items()} == {"array_000": (1, 3), "array_001": (1,)}
    np.testing.assert_allclose(np.append(arrays["array_000"], arrays["array_001"]), expected, atol=1e-5)
