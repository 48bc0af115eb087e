"""Each kind of loop measures a version, after its training or without any."""

import shutil

import pytest
import trio

from peer.config.peer_file import TrainSettings
from peer.train.client.version_requests import MeasureVersion, RestoreModel, WriteModel
from tests.system.trainers.test_script import Device, _fork  # noqa: F401  a fixture
from tests.train.samples import values
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("MEETING", str(tmp_path / "meeting"))
    monkeypatch.setenv("OUT", str(tmp_path / "out"))


@pytest.fixture
def site_in():
    """The report of a failed test shows the scripts' output."""
    sites = []

    def new_site(folder, **train):
        sites.append(Device(folder, "measured.py", local_steps=1, has_versions=True, train=TrainSettings(**train)))
        return sites[-1]

    yield new_site
    print(*(line for site in sites for line in site.lines), sep="\n")  # noqa: T201


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("loop", ["plain", "ranks", "range", "transformers", "lightning"])
async def test_a_measuring_site_gets_the_figures_of_a_training_one(tmp_path, monkeypatch, site_in, loop):
    monkeypatch.setenv("LOOP", loop)
    trains, measures = site_in(tmp_path / "trains"), site_in(tmp_path / "measures", measure_only=True)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await trains.open()
        await trains.rounds(0, 2)
        version = shutil.copy((await trains.do(WriteModel())).path, tmp_path / "version")
        await trains.rounds(2, 5)
        assert "test" not in trains.lines
        found = await trains.do(MeasureVersion(version))
        await trains.last_line()
        await trains.aclose()

        monkeypatch.setenv("MEETING", str(tmp_path / "second-meeting"))
        assert (await measures.open()).only_measures
        await measures.do(RestoreModel(version, 2))
        assert await measures.do(MeasureVersion(version)) == found
        last_line = await measures.last_line()
        await measures.aclose()
    error = float(((values(version) - 2.0) ** 2).mean())
    assert error < 3.9
    assert (opened.has_metrics, opened.metric) == (True, "val_loss")
    assert dict(found.validation) == pytest.approx({"val_loss": error, "twice": 2 * error})
    assert dict(found.test) == pytest.approx({"error": error})
    assert float(last_line.split()[1]) == pytest.approx(error, abs=1e-4)


async def test_a_script_with_one_number_is_not_asked_for_further_metrics(tmp_path, monkeypatch, site_in):
    monkeypatch.setenv("LOOP", "range")
    monkeypatch.setenv("PLAIN", "1")
    device = site_in(tmp_path)
    with trio.fail_after(OTHERS_GUARD_S):
        opened = await device.open()
        await device.aclose()
    assert not opened.has_metrics
    assert device.lines == ["evaluate"]
