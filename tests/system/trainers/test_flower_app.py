"""Flower apps in trainers: Flower's own results, restarts, late sites, and apps that need a server."""

import contextlib
from pathlib import Path

import numpy as np
import pytest
import trio

from aggregation.sites import Weighting
from peer.cli.main import exit_code_of
from peer.store.app_reports import SavedReports
from peer.train.client.app_requests import AdvanceApp
from peer.train.client.requests import Adopt, Mix, Train, WriteSnapshot
from tests.system.trainers.test_script import Device, _fork  # noqa: F401  a fixture
from tests.train.flower.central import APP, ROUNDS, assert_same_files, central_files, central_result
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes
SIZES = (10, 80)


def slow(*case: object) -> object:
    return pytest.param(*case, marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def _no_telemetry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")


def new(folder: Path, strategy: str, rows: int = 10) -> int:
    folder.mkdir(exist_ok=True)
    configs = ["--run-config", f"strategy={strategy}", "--node-config", f"rows={rows}"]
    with contextlib.chdir(folder):
        return exit_code_of(["swarm", "new", "device", "-y", "--flower", str(APP), *configs])


def site(folder: Path, strategy: str, rows: int) -> Device:
    script = folder / "script.py"
    if not script.exists():
        assert new(folder, strategy, rows) == 0
        script.write_text(f"from peer.flower.rounds import main\nmain({str(folder / 'device/peer.toml')!r})")
        (folder / "device" / "state").mkdir(exist_ok=True)
    return Device(folder / "snapshots", str(script))


async def final_weight(device: Device, folder: Path) -> np.ndarray:
    await device.do(Train(ROUNDS))
    await device.aclose()
    return np.load(folder / f"round-{ROUNDS}.npy")


@pytest.mark.parametrize(
    ("variant", "strategy"),
    [
        ("legacy", "FedAvgM"),
        *(slow("", name) for name in ("FedAvg", "FedProx", "FedAvgM", "Logging")),
        *(slow("legacy", name) for name in ("FedAvg", "FedProx")),
        slow("workflow", "FedAvg"),
        slow("no-evaluation", "FedAvg"),
    ],
)
async def test_unequal_sites_get_flowers_result_though_one_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variant: str, strategy: str
) -> None:
    monkeypatch.setenv("VARIANT", variant)
    expected = central_result(strategy, SIZES)
    devices = {rows: site(tmp_path / str(rows), strategy, rows) for rows in SIZES}
    with trio.fail_after(OTHERS_GUARD_S):
        opened = {rows: await device.open() for rows, device in devices.items()}
        for round in range(ROUNDS):
            if round == 2:
                await devices[80].aclose()
                devices[80] = site(tmp_path / "80", strategy, 80)
                await devices[80].open()
            slots = [slot_of(opened[rows], await device.do(Train(round)), round) for rows, device in devices.items()]
            for (rows, device), other in zip(devices.items(), reversed(slots), strict=True):
                await device.do(Mix(round, round + 1, 1, (other,), Weighting(rows=rows, cap=1000)))
        for rows, device in devices.items():
            np.testing.assert_allclose(await final_weight(device, tmp_path / str(rows)), expected, atol=1e-5)


@pytest.mark.parametrize("variant", ["legacy", slow("workflow")])
async def test_an_older_strategy_gets_the_metrics_of_each_site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variant: str
) -> None:
    monkeypatch.setenv("VARIANT", variant)
    expected = central_files("Counting", [{"rows": rows} for rows in SIZES])
    devices = {rows: site(tmp_path / str(rows), "Counting", rows) for rows in SIZES}
    with trio.fail_after(OTHERS_GUARD_S):
        opened = {rows: await device.open() for rows, device in devices.items()}
        for round in range(ROUNDS):
            slots = [slot_of(opened[rows], await device.do(Train(round)), round) for rows, device in devices.items()]
            for (rows, device), other in zip(devices.items(), reversed(slots), strict=True):
                await device.do(Mix(round, round + 1, 1, (other,), Weighting(rows=rows, cap=1000)))
            while (states := [await device.do(AdvanceApp()) for device in devices.values()])[0].turn:
                reports = {"a": states[0].report, "b": states[1].report, "c": "[1, 2]"}
                for rows in SIZES:
                    SavedReports(tmp_path / str(rows) / "device" / "state").write(states[0].turn, reports)
        for rows, device in devices.items():
            await device.aclose()
            assert_same_files(tmp_path / str(rows), expected)


@pytest.mark.parametrize(("rows", "is_old"), [(4, False), slow(10, True)])
async def test_tiny_sites_and_older_swarms_keep_their_metrics(tmp_path: Path, rows: int, is_old: bool) -> None:
    device = site(tmp_path, "FedAvg", rows)
    if is_old:
        settings = tmp_path / "device" / "swarm.toml"
        settings.write_text(settings.read_text().replace("shares_metrics = true,", ""))
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        await device.rounds(0, 1)
        state = await device.do(AdvanceApp())
        await device.aclose()
    assert (state.turn is None, state.report) == (is_old, "")


@pytest.mark.slow
async def test_an_app_that_starts_late_and_is_finished_early_saves_the_swarms_model(tmp_path: Path) -> None:
    early, late = (site(tmp_path / str(rows), "FedAvg", rows) for rows in SIZES)
    with trio.fail_after(OTHERS_GUARD_S):
        await early.open()
        await early.rounds(0, 2)
        await late.open()
        await late.do(Adopt((await early.do(WriteSnapshot())).path, 2))
        (trained,) = await late.rounds(2, 3)
        *weight, seen = values(trained.path).tolist()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(late.over)
            await until(lambda: any("Final results" in line for line in late.lines), within_s=OTHERS_GUARD_S)
            nursery.cancel_scope.cancel()
        for device in (early, late):
            await device.aclose()
    assert (trained.steps, seen) == (1, 3)
    np.testing.assert_allclose(np.load(tmp_path / "80" / f"round-{ROUNDS}.npy"), weight)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("variant", "strategy", "words"),
    [
        ("", "FedAdam", "strategy FedAdam needs a server"),
        ("", "Unweighted", "strategy Unweighted does not send the weighted mean"),
        ("clipping", "FedAvg", "mod fixedclipping_mod"),
        ("workflow", "secure", "workflow SecAggPlusWorkflow"),
        slow("legacy", "FedMedian", "strategy FedMedian needs a server"),
        slow("", "Choosy", "strategy Choosy chooses nodes"),
        slow("", "loop", "loop of its own"),
        slow("", "Misspelt", "(sites/server.py, line"),
    ],
)
def test_an_app_that_cannot_run_is_rejected_by_name(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture,
    variant: str,
    strategy: str,
    words: str,
) -> None:
    monkeypatch.setenv("VARIANT", variant)
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "off, but not as the app demands")
    assert new(tmp_path, strategy) == 2
    assert words in capsys.readouterr().err
    assert not (tmp_path / "device").exists()
