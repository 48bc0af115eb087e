"""Flower's real `NumPyClient` in a swarm, against Flower's own FedAvg."""

import runpy
import sys

import numpy as np
import pytest
import safetensors.numpy

from tests.manual import ROOT
from tests.processes.devices import LISTEN, TICKET, Devices

pytestmark = pytest.mark.processes

CLIENT = ROOT / "examples" / "flower" / "client.py"
SITES = {name: ROOT / "examples" / "heart" / f"{name}.csv" for name in ("cleveland", "budapest", "zurich")}
ROUNDS = 10  # as in the example


@pytest.fixture(autouse=True)
def _no_telemetry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")


def central_fedavg() -> np.ndarray:
    from flwr.server.strategy.aggregate import aggregate

    clients = list(map(runpy.run_path(str(CLIENT))["Hospital"], SITES.values()))
    arrays = clients[0].get_parameters({})
    for server_round in range(1, ROUNDS + 1):
        fitted = [client.fit([one.copy() for one in arrays], {"server_round": server_round}) for client in clients]
        arrays = aggregate([(parameters, examples) for parameters, examples, _ in fitted])
    return np.concatenate([array.ravel() for array in arrays])


def check_result(devices: Devices, expected: np.ndarray) -> None:
    for name in SITES:
        found = devices.printed(name, r"coefficients ([-\d.e ]+)").split()
        np.testing.assert_allclose(list(map(float, found)), expected, atol=1e-5)
    devices.until(lambda: devices.status("zurich").version.state == "ready")
    for name in SITES:
        daemon = devices.processes.pop(name)
        assert "Stopped" in devices.does("stop", name).stdout
        assert daemon.wait() == 0
    for words, file in (
        (("-o", "weights"), "weights/model.safetensors"),
        (("--newest", "-o", "newest.safetensors"), "newest.safetensors"),
    ):
        exported = devices.does("export", "zurich", *words)
        assert exported.returncode == 0, exported.stderr
        arrays = safetensors.numpy.load_file(devices.folder / file)
        assert {name: array.shape for name, array in arrays.items()} == {"array_000": (1, 3), "array_001": (1,)}
        np.testing.assert_allclose(np.append(arrays["array_000"], arrays["array_001"]), expected, atol=1e-5)


def waits_for_the_third(devices: Devices) -> None:
    devices.until(lambda: (status := devices.status("budapest")) and status.waiting_for == "members: 2 of 3")


@pytest.mark.usefixtures("forked_commands")
def test_three_clients_compute_fedavg_though_one_starts_late(devices: Devices) -> None:
    expected = central_fedavg()  # first, so that the forked scripts need not import Flower

    def starts(name: str) -> None:
        script = devices.folder / f"{name}.py"  # a forked script gets no arguments
        words = [str(CLIENT), str(SITES[name])]
        script.write_text(f"import runpy, sys\nsys.argv = {words}\nrunpy.run_path(sys.argv[0], run_name='__main__')\n")
        devices.starts(name, "run", name, "--", sys.executable, str(script))

    assert not devices.does("swarm", "new", "cleveland", "-y", "--task=script", "--start-members=3", *LISTEN).returncode
    starts("cleveland")
    devices.until(lambda: devices.status("cleveland"))
    ticket = devices.does("invite", "cleveland", "--uses", "2").stdout.strip()
    assert not devices.does("join", ticket, "budapest", "-y", *LISTEN).returncode
    starts("budapest")
    waits_for_the_third(devices)
    assert not devices.does("join", ticket, "zurich", "-y", *LISTEN).returncode
    starts("zurich")
    check_result(devices, expected)


@pytest.mark.slow
def test_each_site_needs_one_command(devices: Devices) -> None:
    def starts(name: str, *words: str) -> None:
        devices.starts(name, *words, name, "-y", *LISTEN, "--", sys.executable, str(CLIENT), str(SITES[name]))

    starts("cleveland", "swarm", "new", "--run", "--start-members", "3")
    ticket = devices.printed("cleveland", TICKET)
    starts("budapest", "join", ticket)
    waits_for_the_third(devices)
    starts("zurich", "join", ticket)
    check_result(devices, central_fedavg())
