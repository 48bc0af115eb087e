"""A lone script is stopped and killed at random steps, and trains as if it had been left alone.

It also goes back in its running process, and then trains as after a restart.
"""

import contextlib
import math
import random
from contextlib import aclosing
from functools import partial

import pytest
import trio
from msgspec.structs import asdict, replace

from peer.config.features import features_of
from peer.config.sites import site_rule
from peer.core.run.position import Directions, Position, Restart
from peer.core.timers import Backoff
from peer.errors import TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.script.position import way_back
from peer.train.client.notices import FAILED_AFTER_RETURN, LEFT_AFTER_RETURN
from peer.train.client.requests import Mix, Train
from tests.system.trainers.test_script import SCRIPTS, Device, _fork  # noqa: F401  a fixture
from tests.train.samples import slot_of
from tests.train.script.sites import new_swarm
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes
STEPS, EPOCH = 36, 6

EXACT = [
    *(f"schedulers batches {when}" for when in ("step", "after_step", "epoch", "before_epoch", "milestones")),
    *(f"unfreezing batches {when}" for when in ("before", "after")),
    *(f"{name} {loop}" for name in ("phases", "accumulation") for loop in ("batches", "range")),
    *(f"stateful {loop} 24" for loop in ("batches", "epochs")),
    "stateful batches 40",
    "averages",
    "tensor_rate",
]
REPEATING = [  # these loops repeat an unfinished epoch
    *(f"schedulers epochs {when}" for when in ("step", "milestones")),
    "unfreezing epochs before",
    *(f"schedulers steps {when}" for when in ("step", "before_epoch")),
    "unfreezing steps before",
]
AT_SWARM_STEPS = ["schedulers steps milestones", "schedulers steps after_step", "unfreezing steps after"]


class Run:
    """The starts of one device, and all that its script has printed."""

    def __init__(self, folder, round_steps):
        self.lines, self.notices = [], []
        self._folder, self._round_steps = folder, round_steps

    @contextlib.asynccontextmanager
    async def device(self):
        device = Device(self._folder, "restarts.py", local_steps=self._round_steps)
        try:
            async with aclosing(device):
                yield device
        finally:
            self.lines += device.lines
            self.notices += device.notices

    async def train(self, device, until_step=math.inf):
        round = (await device.open()).round
        while not device.end.has_loop_ended and round * self._round_steps < until_step:
            await device.do(Train(round))
            await device.do(Mix(round, round + 1, 0))
            round += 1
        return round

    async def stop_in_exchange(self, step, monkeypatch):
        async with self.device() as device:
            await device.do(Train(await self.train(device, step - self._round_steps)))

    async def stop_after_round(self, step, monkeypatch):
        async with self.device() as device:
            await self.train(device, step)

    async def stop_in_step(self, step, monkeypatch):
        monkeypatch.setenv("FAULT", f"wait step {step}")
        async with self.device() as device, trio.open_nursery() as nursery:
            nursery.start_soon(self.train, device)
            await until(lambda: "fault" in device.lines or device.end.has_loop_ended, within_s=OTHERS_GUARD_S)
            nursery.cancel_scope.cancel()

    async def kill_in_step(self, step, monkeypatch, place="step"):
        monkeypatch.setenv("FAULT", f"SIGKILL {place} {step}")
        async with self.device() as device:
            with contextlib.suppress(TrainerError):
                await self.train(device)
            assert "fault" in device.lines or device.end.has_loop_ended

    async def kill_after_epoch(self, step, monkeypatch):
        await self.kill_in_step(step, monkeypatch, "end")

    async def finish(self):
        async with self.device() as device:
            await self.train(device)
            await device.release()
            return await device.last_line()

    @property
    def steps(self):
        return {line for line in self.lines if line.startswith("step ")}


async def undisturbed_and_disturbed(folder, monkeypatch, case, round_steps, seed):
    """Return both runs, and both last lines."""
    monkeypatch.setenv("CASE", case)
    rng = random.Random(f"{case} {round_steps} {seed}")
    whole, run = Run(folder / "whole", round_steps), Run(folder / "disturbed", round_steps)
    faults = [run.stop_after_round, run.stop_in_exchange, run.stop_in_step, run.kill_in_step, run.kill_after_epoch]
    rng.shuffle(faults)
    steps = sorted(rng.sample(range(1, STEPS - EPOCH), len(faults)))
    with trio.fail_after(OTHERS_GUARD_S):
        expected = await whole.finish()
        for fault, step in zip(faults, steps, strict=True):
            with monkeypatch.context() as patch:
                await fault(step, patch)
        found = await run.finish()
    assert len(whole.steps) == STEPS
    assert run.steps == whole.steps
    assert {topic for topic, _ in run.notices} <= {topic for topic, _ in whole.notices}
    return expected, found


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))]


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", EXACT)
async def test_a_restart_changes_no_step_and_no_weight(tmp_path, monkeypatch, case, seed):
    expected, found = await undisturbed_and_disturbed(tmp_path, monkeypatch, case, EPOCH // 2, seed)
    assert found == expected


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", REPEATING)
async def test_a_repeated_epoch_has_the_same_rates_again(tmp_path, monkeypatch, case, seed):
    expected, found = await undisturbed_and_disturbed(tmp_path, monkeypatch, case, EPOCH // 2, seed)
    assert found.split()[1] == expected.split()[1]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("case", [*AT_SWARM_STEPS, "stateful steps 24"])
async def test_a_loop_of_a_released_script_is_exact_if_its_rounds_are_epochs(tmp_path, monkeypatch, case, seed):
    expected, found = await undisturbed_and_disturbed(tmp_path, monkeypatch, case, EPOCH, seed)
    assert found == expected


@pytest.mark.parametrize("seed", SEEDS)
async def test_lightning_keeps_the_layers_that_it_has_unfrozen(tmp_path, monkeypatch, seed):
    import lightning  # noqa: F401  once, before anything is forked

    expected, found = await undisturbed_and_disturbed(tmp_path, monkeypatch, "with_lightning", EPOCH, seed)
    assert found == expected


class Return:
    """Directs a script to keep a waypoint from the step `lost` on, and to go back from `turn` to `goal`."""

    def __init__(self, device, lost, turn, goal):
        self._device, self._lost, self._turn, self._goal = device, lost, turn, goal
        self._line = None
        self.round = 0

    def __call__(self):
        device = self._device
        if device.steps >= self._turn and self._line is None:  # this is the round's mix
            self._line = replace(device.position, round=self.round + 1, steps=self._goal)
        if self._line is None:
            return Directions(keeps_waypoint=self._lost is not None and device.steps >= self._lost, may_repeat=True)
        way = Restart.FROM_START if device.waypoint is None else Restart.FROM_WAYPOINT
        return Directions(
            self._line, compares=True, restart=Restart.NONE if device.num_returns else way, may_repeat=True
        )


async def gone_back(folder, case, lost, turn, goal, monkeypatch, notices=None):
    """Return the script's steps and its last line, and the number of its starts."""
    monkeypatch.setenv("CASE", case)
    has_ranks = case.startswith(("ddp", "fsdp"))
    async with aclosing(Device(folder, "restarts.py", local_steps=EPOCH // 2)) as device:
        if has_ranks:
            monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
            monkeypatch.setenv("MEETING", f"{folder}-meeting")
            device._command = ("torchrun", str(SCRIPTS / "ranks_in_epochs.py"))
        device.notices = [] if notices is None else notices
        device.directions = way = Return(device, lost, turn, goal)
        supervisor = TrainerSupervisor(device, restart=Backoff(0.01, 0.01), rng=random.Random(0))
        with trio.fail_after(OTHERS_GUARD_S):
            await supervisor.open()
            while not device.end.has_loop_ended:
                await supervisor.retry_until_done(Train(way.round))
                await supervisor.retry_until_done(Mix(way.round, way.round + 1, 0))
                way.round += 1
                assert not supervisor.progress.num_crashes, device.lines[-20:]
            await device.release()
            await device.last_line()
    assert (device.num_returns, supervisor.progress.num_crashes) == (1, 0)
    *steps, last = (line for line in device.lines if line.startswith(("step ", "final")))
    return [*steps, " ".join(last.split()[:3])], device.num_starts  # the meter has no state before its first step


async def check_return(folder, case, lost, turn, goal, monkeypatch, num_words=None):
    found, num_starts = await gone_back(folder / "running", case, lost, turn, goal, monkeypatch)
    monkeypatch.setenv("RESTARTS", "1")
    expected, num_restarts = await gone_back(folder / "restarted", case, lost, turn, goal, monkeypatch)
    del found[turn : turn + (-turn % EPOCH if " epochs" in case else 0)]  # a plain loader finishes its epoch
    assert [line.split()[:num_words] for line in found] == [line.split()[:num_words] for line in expected]
    assert len(expected) > STEPS + 1
    assert (num_starts, num_restarts) == (1, 2)


GOING_BACK = [
    *(f"unfreezing {loop} {when}" for loop in ("batches", "epochs") for when in ("before", "after")),
    *(f"schedulers {loop} {when}" for loop in ("batches", "epochs") for when in ("step", "after_step", "epoch")),
    *(f"accumulation {loop}" for loop in ("batches", "range")),
    "tensor_rate",
    "averages",
    "unkept groups",
]
WAYS = {  # the steps of the waypoint, of the turn and of the goal
    "to a waypoint": (6, 27, 6),
    "to the start": (None, 30, 0),
    "into the epoch that has added a group": (15, 33, 15),
    "beyond the waypoint": (9, 30, 18),
    "beyond the start": (None, 21, 3),
}


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("case", GOING_BACK)
@pytest.mark.parametrize("way", WAYS)
async def test_a_loop_goes_back_in_its_process_as_by_a_restart(tmp_path, monkeypatch, case, way):
    await check_return(tmp_path, case, *WAYS[way], monkeypatch)


async def snapshots_of_pair(folder, lost, turn, goal):
    """Let two sites mix and go back together. Return the hashes of one site's snapshots, and its starts."""
    swarm, hashes = new_swarm(local_steps=EPOCH // 2), []
    rule, settings = site_rule(swarm), {**asdict(swarm.method), "swarm_features": features_of(swarm)}
    devices = [Device(folder / name, "restarts.py", **settings) for name in "ab"]
    supervisors = [TrainerSupervisor(one, restart=Backoff(0.01, 0.01), rng=random.Random(0)) for one in devices]
    for device in devices:
        device.directions = Return(device, lost, turn, goal)
    async with aclosing(devices[0]) as first, aclosing(devices[1]):
        opened, _ = [await one.open() for one in supervisors]
        site = rule.weighting(opened.samples, rule.sizes([opened.samples] * 2), is_complete=True)
        while not first.end.has_loop_ended:
            round = first.directions.round
            written = [await one.retry_until_done(Train(round, site)) for one in supervisors]
            for device, supervisor, other in zip(devices, supervisors, reversed(written), strict=True):
                await supervisor.retry_until_done(Mix(round, round + 1, 1, (slot_of(opened, other, round),), site))
                device.directions.round += 1
            assert first.end.has_loop_ended or (written[0].features.momentum and written[0].features.squares)
            hashes.append(written[0].sha256)
    return hashes, first.num_starts


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("way", WAYS)
async def test_momentum_and_shared_squares_go_back_as_by_a_restart(tmp_path, monkeypatch, way):
    monkeypatch.setenv("CASE", "accumulation batches")
    with trio.fail_after(OTHERS_GUARD_S):
        found, num_starts = await snapshots_of_pair(tmp_path / "running", *WAYS[way])
        monkeypatch.setenv("RESTARTS", "1")
        expected, num_restarts = await snapshots_of_pair(tmp_path / "restarted", *WAYS[way])
    assert (found, num_starts, num_restarts) == (expected, 1, 2)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", ["ddp epochs", "fsdp batches", "fsdp epochs"])
@pytest.mark.parametrize("way", ["to a waypoint", "to the start"])
async def test_all_ranks_go_back_together(tmp_path, monkeypatch, case, way):
    await check_return(tmp_path, case, *WAYS[way], monkeypatch)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("loop", ["batches", "range"])
@pytest.mark.parametrize(
    ("lost", "goal", "num_starts"), [(6, 18, 1), (15, 15, 1), (12, 12, 1), (6, 6, 2), (None, 0, 2)]
)
async def test_only_a_goal_in_an_earlier_phase_needs_a_restart(tmp_path, monkeypatch, loop, lost, goal, num_starts):
    lines, found = await gone_back(tmp_path, f"phases {loop}", lost, 30, goal, monkeypatch)
    assert (lines[30 : 60 - goal], found) == (lines[goal:30], num_starts)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "case",
    [*(f"unkept {one}" for one in ("scheduler", "plateau", "rate", "optimizer")), "leaving", "schedulers steps step"],
)
async def test_any_other_loop_goes_back_by_a_restart(tmp_path, monkeypatch, case):
    lines, num_starts = await gone_back(tmp_path, case, None, 24, 0, monkeypatch)
    assert (lines[24:48], num_starts) == (lines[:24], 2)


@pytest.mark.parametrize(("loop", "num_undone", "num_starts"), [("epochs", 1, 2), ("batches", 0, 1)])
async def test_undone_steps_that_take_too_long_end_with_a_restart(tmp_path, monkeypatch, loop, num_undone, num_starts):
    case, (lost, turn, goal) = f"unfreezing {loop} before", WAYS["to a waypoint"]
    expected, _ = await gone_back(tmp_path / "expected", "unfreezing batches before", lost, turn, goal, monkeypatch)
    monkeypatch.setattr(way_back, "LONGEST_S", -1.0)  # the script is forked
    found, found_starts = await gone_back(tmp_path / "hurried", case, lost, turn, goal, monkeypatch)
    del found[turn : turn + num_undone]
    assert (found, found_starts) == (expected, num_starts)


async def train_on(device, way):
    while not device.end.has_loop_ended:
        await device.do(Train(way.round))
        await device.do(Mix(way.round, way.round + 1, 0))
        way.round += 1


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("fault", ["stop", "SIGKILL"])
@pytest.mark.parametrize(("loop", "place"), [("epochs", "step"), ("epochs", "end"), ("batches", "end")])
@pytest.mark.parametrize(("lost", "goal"), [(6, 6), (None, 0)])
async def test_a_stop_on_the_way_back_changes_no_later_step(tmp_path, monkeypatch, lost, goal, loop, place, fault):
    case, turn = f"unfreezing {loop} before", 27
    expected, _ = await gone_back(tmp_path / "whole", case, lost, turn, goal, monkeypatch)
    new_device = partial(Device, tmp_path / "stopped", "restarts.py", local_steps=EPOCH // 2)
    with trio.fail_after(OTHERS_GUARD_S):
        monkeypatch.setenv("FAULT", f"{fault} {place} {turn}")
        async with aclosing(new_device()) as device:
            device.directions = way = Return(device, lost, turn, goal)
            await device.open()
            if fault == "stop":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(train_on, device, way)
                    await until(lambda: "fault" in device.lines and device.num_returns, within_s=OTHERS_GUARD_S)
                    nursery.cancel_scope.cancel()
            else:
                with pytest.raises(TrainerError, match="signal 9"):
                    await train_on(device, way)
            assert device.is_restarting
        monkeypatch.delenv("FAULT")
        directions = way()
        async with aclosing(new_device()) as device:
            device.directions = lambda: directions
            assert (await device.open()).round == way.round
            resumed = device.steps
            assert resumed in (goal, goal + EPOCH // 2), "the script may finish one round before it reads the stop"
            await train_on(device, way)
            await device.release()
            last = await device.last_line()
    found = [*(line for line in device.lines if line.startswith("step ")), last.strip()]
    first = resumed if loop == "batches" else goal  # a plain loader repeats an unfinished epoch
    assert found[:-1] == expected[first - STEPS - 1 : -1]
    assert found[-1] == expected[-1] or first < resumed


async def test_a_swarm_that_may_go_back_calls_no_state_dict_with_effects_early(tmp_path, monkeypatch):
    monkeypatch.setenv("CASE", "wrapped")
    run = Run(tmp_path / "may repeat", EPOCH)
    with trio.fail_after(OTHERS_GUARD_S):
        expected = await Run(tmp_path / "plain", EPOCH).finish()
        async with run.device() as device:
            device.directions = lambda: Directions(may_repeat=True)
            await run.train(device)
            await device.release()
            assert await device.last_line() == expected


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("way", "num_starts"), [("to a waypoint", 1), ("to the start", 2)])
async def test_such_a_state_dict_needs_a_restart_only_for_the_start(tmp_path, monkeypatch, way, num_starts):
    found = await gone_back(tmp_path / "running", "wrapped", *WAYS[way], monkeypatch)
    monkeypatch.setenv("RESTARTS", "1")
    expected, _ = await gone_back(tmp_path / "restarted", "wrapped", *WAYS[way], monkeypatch)
    assert found == (expected, num_starts)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("limit", "steps", "num_starts"), [("iterator", STEPS, 2), ("counter", 6, 1)])
async def test_no_variable_ends_a_loop_silently_after_it_has_gone_back(tmp_path, monkeypatch, limit, steps, num_starts):
    notices = []
    lines, found = await gone_back(tmp_path, f"limited {limit}", None, 24, 0, monkeypatch, notices)
    assert (int(lines[-1].split()[1]), found) == (steps, num_starts)
    assert (LEFT_AFTER_RETURN in dict(notices)) == (steps < STEPS)
    assert FAILED_AFTER_RETURN not in dict(notices)


async def test_a_failure_after_going_back_names_the_repeated_epochs(tmp_path, monkeypatch):
    notices = []
    monkeypatch.setattr(Device, "last_line", Device.over)
    await gone_back(tmp_path, "listed", None, 24, 0, monkeypatch, notices)
    assert FAILED_AFTER_RETURN in dict(notices)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("loop", ["batches", "epochs"])
async def test_a_kept_loader_gives_the_steps_of_a_restart_after_going_back(tmp_path, monkeypatch, loop, way):
    """Its shuffling differs, because a restart resets the random numbers."""
    await check_return(tmp_path, f"stateful {loop} 24", *WAYS[way], monkeypatch, num_words=2)


def last_lines_device(folder, swarm=None):
    device = Device(folder, "last_lines.py")
    device.directions = lambda: Directions(swarm)
    return aclosing(device)


async def steps_of_this_start(device):
    """Train to the end with a supervisor, and return the steps that have reached the model."""
    supervisor = TrainerSupervisor(device, restart=Backoff(0.01, 0.01), rng=random.Random(0))
    round = (await supervisor.open()).round
    while not device.end.has_loop_ended:
        await supervisor.retry_until_done(Train(round))
        await supervisor.retry_until_done(Mix(round, round + 1, 0))
        round += 1
    await device.release()
    return int((await device.last_line()).split()[1])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("loop", ["range", "steps"])
@pytest.mark.parametrize(
    ("rounds", "swarm", "steps"),
    [
        (1, Position(steps=12.0, follows_rows=False, has_ended=True), 0),
        (1, Position(steps=90.0, follows_rows=False), 0),
        (2, None, 2),
    ],
    ids=["the others have ended", "they have longer loops", "in the second phase"],
)
async def test_no_loop_of_a_returning_script_is_empty(tmp_path, monkeypatch, loop, rounds, swarm, steps):
    monkeypatch.setenv("LOOP", loop)
    with trio.fail_after(OTHERS_GUARD_S):
        async with last_lines_device(tmp_path) as device:
            await device.open()
            await device.rounds(0, rounds)
        async with last_lines_device(tmp_path, swarm) as device:
            assert await steps_of_this_start(device) == steps


@pytest.mark.parametrize("loop", ["range", "steps"])
async def test_only_an_exhausted_range_has_finished_after_a_signal(tmp_path, monkeypatch, loop):
    monkeypatch.setenv("LOOP", loop)
    monkeypatch.setenv("SIGNAL", "11")
    async with last_lines_device(tmp_path) as device:
        await device.open()
        with contextlib.nullcontext() if loop == "range" else pytest.raises(TrainerError, match="SIGUSR1"):
            await device.rounds(0, 3)
        assert device.end.has_loop_ended == (loop == "range")


async def test_a_stop_in_an_exchange_lets_the_script_validate_the_last_mix(tmp_path, monkeypatch):
    monkeypatch.setenv("LOOP", "range")
    async with last_lines_device(tmp_path / "a") as device, last_lines_device(tmp_path / "b") as other:
        opened, _ = await device.open(), await other.open()
        await device.do(Train(0))
        await device.do(Mix(0, 1, 1, (slot_of(opened, await other.do(Train(0)), 0),)))
        await device.do(Train(1))
    shared = dict(line.split()[1:] for line in device.lines if line.startswith("shared"))
    assert shared["10"] == shared["5"] != shared["4"]
