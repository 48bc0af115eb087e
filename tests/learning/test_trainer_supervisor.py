"""The trainer's supervisor: pauses, restarts, turns, and the progress that it reports."""

import itertools
import random
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio
from trio.testing import MockClock

from peer.core.timers import Backoff
from peer.errors import StoreError, TrainerError, UnfitDataError
from peer.learning import trainer_supervisor
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.status.waiting import Wait, Waiting
from peer.train.client.requests import SavedCheckpoint, Train, TrainerAck, TrainerOpened
from peer.train.failures import summary_of
from tests.node.harness import ScriptedExecutor
from tests.waiting import until


def supervisor_of(executor: ScriptedExecutor) -> TrainerSupervisor:
    return TrainerSupervisor(executor, restart=Backoff(1.0, 8.0), rng=random.Random(1))


class SlowStart(ScriptedExecutor):
    """Its trainer takes ten seconds to load."""

    async def open(self) -> TrainerOpened:
        opened = await super().open()
        await trio.sleep(10.0)
        return opened


async def test_a_pause_ends_a_trainer_that_is_just_starting_again(tmp_path: Path, autojump_clock: MockClock) -> None:
    executor = SlowStart(tmp_path, fail={"train": [TrainerError("killed")]})
    supervisor = supervisor_of(executor)
    await supervisor.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.attempt, lambda: executor.do(Train(0)))
        await trio.sleep(5.0)
        assert executor.calls == ["open", "train", "open"]
        nursery.start_soon(supervisor.suspend, trio.sleep_forever)
        await trio.sleep(1.0)
        assert executor.calls[-1] == "aclose", "it goes on loading"
        assert supervisor.progress.num_breaks == 0, "there was none to end"
        nursery.cancel_scope.cancel()


class Saving(ScriptedExecutor):
    """Its trainer saves when it ends, ten seconds before the next one begins."""

    async def open(self) -> TrainerOpened:
        opened = await super().open()
        if "aclose" not in self.calls:
            return opened
        return msgspec.structs.replace(opened, resumed=True, saved=SavedCheckpoint(7, age_s=10.0))


async def test_what_was_saved_for_a_pause_is_told_with_its_age(tmp_path: Path, autojump_clock: MockClock) -> None:
    supervisor = supervisor_of(Saving(tmp_path))
    await supervisor.open()
    supervisor.note_saved(SavedCheckpoint(3, age_s=2.0))
    assert (supervisor.progress.saved_round, supervisor.progress.saved_at) == (3, trio.current_time() - 2.0)
    assert await supervisor.suspend(partial(trio.sleep, 10.0))
    assert (supervisor.progress.saved_round, supervisor.progress.saved_at) == (7, trio.current_time() - 10.0)


class Asked(ScriptedExecutor):
    """Its trainer saves when it is asked to."""

    async def save(self) -> TrainerAck:
        self._enter("save")
        return TrainerAck()


async def test_only_an_open_trainer_is_asked_to_save(tmp_path: Path, autojump_clock: MockClock) -> None:
    supervisor = supervisor_of(executor := Asked(tmp_path))
    await supervisor.save()
    assert executor.calls == []
    await supervisor.open()
    await supervisor.save()
    assert executor.calls == ["open", "save"]


async def test_a_disk_that_has_room_again_is_no_error_any_more(tmp_path: Path, autojump_clock: MockClock) -> None:
    executor = ScriptedExecutor(tmp_path, fail={"train": [StoreError("the disk is full")]})
    supervisor = supervisor_of(executor)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.retry_until_done, lambda: executor.do(Train(0)))
        await trio.sleep(0.1)
        assert supervisor.progress.save_error == "the disk is full"
    assert supervisor.progress.save_error == ""


@pytest.mark.parametrize("call", ["open", "train"])
async def test_data_that_do_not_fit_are_read_again_when_they_change(
    call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainer_supervisor, "LOOK_S", 0.001)
    data = tmp_path / "data"
    data.mkdir()
    (data / "a.csv").write_text("age\nold\n")
    executor = ScriptedExecutor(tmp_path, train_s=0.0, fail={call: [UnfitDataError("'old' is no number", (data,))]})
    supervisor = supervisor_of(executor)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.attempt, Train(0))
        await until(lambda: supervisor.progress.wait == Waiting(Wait.CORRECTION, "'old' is no number"))
        assert (executor.calls[-1], supervisor.progress.num_crashes) == (call, 1)
        (data / "a.csv").write_text("age\n70\n")
    assert executor.calls[-2:] == ["open", "train"]
    assert (supervisor.progress.num_crashes, supervisor.progress.waiting_for) == (1, "")


async def test_a_trainer_that_keeps_lacking_memory_waits_and_names_the_remedy(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    shortage = summary_of(RuntimeError("CUDA out of memory."))
    executor = ScriptedExecutor(tmp_path, fail={"train": [shortage] * 2})
    supervisor = supervisor_of(executor)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.retry_until_done, Train(0))
        await trio.sleep(3000)
        assert executor.calls.count("train") == 2
        assert "train.device" in supervisor.progress.waiting_for
    assert executor.calls.count("train") == 3


def test_every_kind_of_change_is_seen(tmp_path: Path) -> None:
    places = (tmp_path / "a.csv", tmp_path / "b*", tmp_path / "folder")
    (tmp_path / "folder").mkdir()
    seen = [trainer_supervisor.stamps_of(places)]
    for change in (
        lambda: (tmp_path / "a.csv").write_text("1"),
        lambda: (tmp_path / "a.csv").write_text("12"),
        lambda: (tmp_path / "b[1].csv").write_text("1"),
        lambda: (tmp_path / "folder" / "c.csv").write_text("1"),
        lambda: (tmp_path / "a.csv").unlink(),
    ):
        change()
        seen.append(trainer_supervisor.stamps_of(places))
    assert all(before != after for before, after in itertools.pairwise(seen))


@pytest.mark.parametrize(("makes_way", "waits_s"), [(True, 0.0), (False, 9.0)])
async def test_only_work_that_makes_way_is_cut_short(makes_way, waits_s, tmp_path, autojump_clock):
    executor, hurried = ScriptedExecutor(tmp_path), trio.Event()
    executor.hurry = hurried.set
    supervisor = supervisor_of(executor)

    async def long_work():
        with trio.move_on_after(10.0):
            await hurried.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(supervisor.call, long_work, makes_way=makes_way))
        await trio.sleep(1.0)
        await supervisor.call(trio.lowlevel.checkpoint)
        assert trio.current_time() == 1.0 + waits_s
