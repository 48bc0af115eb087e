"""Real scripts that miss rounds, are stopped, or get NaN."""

import math
from contextlib import aclosing

import pytest
import trio
from msgspec.structs import replace

from peer.core.run.position import Cadence, Directions, Position
from peer.core.timers import Backoff
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.requests import Train
from tests.system.trainers.test_script import Device, _fork  # noqa: F401  a fixture
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes
LARGER_SITE = Position(3, 24.0, 8.0, pass_steps=8, epoch_steps=8, parts=1, batch_size=4, cadences=(Cadence(1),))


def new_device(folder, script="position.py", swarm=None):
    device = Device(folder, script, local_steps=0, script_fit="automatic", script_rounds="counted")
    device.directions = lambda: Directions(swarm)
    return device


def printed(device):
    return [tuple(map(float, line.split()[1:])) for line in device.lines if line.startswith("step ")]


def places(*epochs):
    return [(step, step // 5, step) for step in range(30) if step // 5 in epochs]


@pytest.mark.parametrize("loop", ["range", "epochs"])
async def test_a_newcomer_sits_out_its_stale_round_and_begins_at_the_swarms_epoch(tmp_path, monkeypatch, loop):
    monkeypatch.setenv("LOOP", loop)
    async with aclosing(new_device(tmp_path, swarm=LARGER_SITE)) as device:
        await device.open()
        done = [*await device.rounds(0, 1), *await device.rounds(3, 7)]
    assert [one.steps for one in done] == [0, 5, 10, 15, 15]
    assert [line[:3] for line in printed(device)] == places(3, 4, 5)
    assert device.position.missed_epochs == 3


@pytest.mark.parametrize(("loop", "starts"), [("range", 2), ("epochs", 1)])
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_a_running_loop_skips_missed_epochs_without_a_failure(tmp_path, monkeypatch, loop, starts, ranks):
    if ranks > 1:
        monkeypatch.undo()  # torchrun cannot be forked
    monkeypatch.setenv("LOOP", loop)
    async with aclosing(new_device(tmp_path)) as device:
        if ranks > 1:
            device._command = (
                "torchrun",
                "--standalone",
                "--local-addr=127.0.0.1",
                "--nproc-per-node=2",
                device._command[1],
            )
        supervisor = TrainerSupervisor(device, restart=Backoff(1.0, 1.0), rng=None)
        await supervisor.open()
        await device.rounds(0, 2)
        device.directions = lambda: Directions(LARGER_SITE)
        await supervisor.retry_until_done(Train(4))
        await device.rounds(4, 7)
    assert sorted(line[:3] for line in printed(device)) == sorted(places(0, 1, 4, 5) * ranks)
    assert (device.num_starts, supervisor.progress.num_crashes, device.end.has_loop_ended) == (starts, 0, True)


@pytest.mark.parametrize("loop", ["range", "epochs"])
async def test_a_loop_that_must_skip_nothing_reaches_the_swarm_in_longer_rounds(tmp_path, monkeypatch, loop):
    monkeypatch.setenv("LOOP", loop)
    async with aclosing(new_device(tmp_path)) as device:
        await device.open()
        done = await device.rounds(0, 1)
        two_epochs_ahead = replace(LARGER_SITE, round=1)
        device.directions = lambda: Directions(two_epochs_ahead, compares=True, makes_up=True)
        done += await device.rounds(1, 2)
        device.directions = Directions
        done += await device.rounds(2, 5)
    assert [one.steps for one in done] == [5, 15, 25, 30, 30]
    assert [line[:3] for line in printed(device)] == places(*range(6))
    assert device.num_starts == 1


@pytest.mark.parametrize("library", ["transformers", pytest.param("lightning", marks=pytest.mark.slow)])
@pytest.mark.parametrize("before", [0, pytest.param(1, marks=pytest.mark.slow)])
async def test_a_callback_skips_missed_epochs(tmp_path, monkeypatch, library, before):
    monkeypatch.setenv("OUT", str(tmp_path / "out"))
    monkeypatch.setenv("SITE", "0")
    async with aclosing(new_device(tmp_path, f"{library}_trainer.py")) as device:
        supervisor = TrainerSupervisor(device, restart=Backoff(1.0, 1.0), rng=None)
        await supervisor.open()
        await device.rounds(0, before)
        device.directions = lambda: Directions(LARGER_SITE)
        await supervisor.retry_until_done(Train(3))
        await device.rounds(3, 5)
        assert (await device.last_line()).split()[1:4] == ["12", str(3 + 3 * before), "12"]


async def test_a_stop_in_a_round_saves_the_whole_state_of_its_start(tmp_path, monkeypatch):
    monkeypatch.setenv("SLOW", "12")
    async with aclosing(new_device(tmp_path)) as device:
        await device.open()
        await device.rounds(0, 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.do, Train(2))
            await until(lambda: len(printed(device)) == 13, within_s=OTHERS_GUARD_S)
            nursery.cancel_scope.cancel()
    monkeypatch.delenv("SLOW")
    async with aclosing(new_device(tmp_path)) as again:
        await again.open()
        await again.rounds(2, 3)
    assert printed(again)[:3] == printed(device)[10:13]


@pytest.mark.parametrize("optimizer", ["Adam", "Adagrad"])
async def test_nan_costs_one_round(tmp_path, monkeypatch, optimizer):
    monkeypatch.setenv("NAN", "7")
    monkeypatch.setenv("OPTIMIZER", optimizer)
    async with aclosing(new_device(tmp_path)) as device:
        await device.open()
        first, failed, _, last = await device.rounds(0, 4)
    assert math.isnan(failed.loss)
    assert last.loss < first.loss
    assert [line[0] for line in printed(device) if math.isnan(sum(line))] == [7, 8, 9]
