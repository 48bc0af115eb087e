"""`murmuration.flower` as a trainer: rounds, figures, different starts and wrong results of a client."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import trio

import murmuration
from peer.errors import TrainerError
from peer.identity import peer_id_of
from peer.train.client.notices import MISSED
from peer.train.client.requests import Adopt, Mix, Train, WriteSnapshot
from tests.system.trainers.test_script import Device, _fork  # noqa: F401  a fixture
from tests.train.samples import slot_of, values
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes
AUTHORS = (b"a", b"b")


def site(folder: Path, monkeypatch: pytest.MonkeyPatch, place: int, start: int = 0) -> Device:
    monkeypatch.setenv("SEED", str(place + 1))
    monkeypatch.setenv("START", str(start))
    return Device(folder / str(place), "flower_network.py", node=peer_id_of(AUTHORS[place] * 32))


async def test_a_round_is_one_fit_and_a_late_site_starts_in_the_swarms_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with trio.fail_after(OTHERS_GUARD_S):
        early = site(tmp_path, monkeypatch, 0)
        opened = await early.open()
        assert (opened.samples, opened.metric, opened.own_accuracy.sums.terms) == (10, "accuracy", (15.0, 20))
        assert [trained.loss for trained in await early.rounds(0, 2)] == [0.5, 0.5]
        late = site(tmp_path, monkeypatch, 1)
        await late.open()
        await late.do(Adopt((await early.do(WriteSnapshot())).path, 2))
        for device in (early, late):
            await device.rounds(2, 4)
            assert await device.last_line() == "final 3"
            await device.aclose()
    assert early.lines[:-1] == ["fit 1 10", "fit 2 20", "fit 3 30"]
    assert late.lines[:-1] == ["fit 1 10", "fit 3 30"]


async def test_a_site_that_joins_after_the_last_round_gets_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with trio.fail_after(OTHERS_GUARD_S):
        early = site(tmp_path, monkeypatch, 0)
        await early.open()
        await early.rounds(0, 3)
        late = site(tmp_path, monkeypatch, 1)
        await late.open()
        await late.do(Adopt((await early.do(WriteSnapshot())).path, 3))
        await late.rounds(3, 4)
        assert await late.last_line() == "final 3"
        for device in (early, late):
            await device.aclose()


@pytest.mark.parametrize("starts", [(0, 0), (1, 2)])
async def test_only_different_random_starts_are_not_averaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, starts: tuple[int, int]
) -> None:
    devices, slots, trained = [], [], []
    with trio.fail_after(OTHERS_GUARD_S):
        for place, start in enumerate(starts):
            devices.append(site(tmp_path, monkeypatch, place, start))
            opened = await devices[-1].open()
            slots.append(slot_of(opened, await devices[-1].do(Train(0)), 0, author=AUTHORS[place]))
            trained.append(values(slots[-1].path))
        for device, other in zip(devices, reversed(slots), strict=True):
            await device.do(Mix(0, 1, 1, (other,)))
        lowest = min((0, 1), key=lambda place: peer_id_of(AUTHORS[place] * 32))
        is_same = starts[0] == starts[1]
        for device in devices:
            mixed = values((await device.do(WriteSnapshot())).path)
            np.testing.assert_allclose(mixed, np.mean(trained, axis=0) if is_same else trained[lowest], atol=1e-6)
            await until(lambda device=device: is_same or device.notices, within_s=OTHERS_GUARD_S)
            assert [event for event, _ in device.notices] == ([] if is_same else ["start_chosen"])
            await device.aclose()


async def test_a_failed_fit_costs_one_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAILS", "2")
    with trio.fail_after(OTHERS_GUARD_S):
        device = site(tmp_path, monkeypatch, 0)
        await device.open()
        assert [trained.samples for trained in await device.rounds(0, 3)] == [10, 0, 10]
        await device.aclose()
    assert [(event, "missed round 2:" in detail) for event, detail in device.notices] == [(MISSED, True)]


def client(initial: object, fitted: object) -> object:
    return SimpleNamespace(get_parameters=lambda _: initial, fit=lambda *_: fitted, evaluate=lambda *_: (0.0, 0, {}))


ONE = [np.zeros(2)]


@pytest.mark.filterwarnings("ignore:training alone")
@pytest.mark.parametrize(
    ("given", "words"),
    [
        (object(), "get_parameters, fit and evaluate"),
        (client([], None), "get_parameters must give a list"),
        (client([np.array(["tree"])], None), "only real numbers"),
        (client(ONE, ONE), "fit must return"),
        (client(ONE, (ONE, 0, {})), "0 examples"),
        (client(ONE, ([np.zeros(1)], 5, {})), "shapes"),  # NumPy would broadcast it
        (client(ONE, ([np.array([0, np.nan])], 5, {})), "NaN"),
    ],
)
def test_a_wrong_result_is_an_error(given: object, words: str) -> None:
    with pytest.raises(TrainerError, match=words):
        murmuration.flower(given)


def test_without_a_daemon_the_client_trains_alone() -> None:
    wrapped = SimpleNamespace(numpy_client=client(ONE, ([np.ones(2)], 5, {})))
    with pytest.warns(UserWarning, match="training alone"):
        assert murmuration.flower(wrapped)[0].tolist() == [1, 1]
