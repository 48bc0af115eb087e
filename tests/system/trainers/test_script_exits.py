"""Real interpreters end in each way, and get the verdict, the files and the exit handlers of plain Python."""

import math
import os
import random
import stat
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

from peer.core.timers import Backoff
from peer.errors import TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.liveness import SilenceTimeout
from peer.train.client.outcome import ScriptOutcome, ScriptStage
from peer.train.client.requests import Mix, Train
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.script_socket import ScriptSocket, connect_to_daemon
from peer.train.client.version_requests import EvaluateModel, WriteModel
from tests.system.trainers.test_script import SCRIPTS, config
from tests.train.samples import values
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes

LAUNCHERS = {
    "python": ["python"],
    "wrapper": ["sh", "-c", 'true | python "$@"', "sh"],  # its standard input is a pipe, as under srun
    "module": ["python", "-m"],
    "pipe": ["sh", "-c", 'python "$@" | cat', "sh"],  # it hides the exit code
    "torchrun": ["torchrun", "--standalone", "--nproc-per-node", "2"],
}
FAILURES = {"code": "exited with code 3|ChildFailedError", "exception": "ValueError: no shard", "SIGTERM": "step 7"}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(SCRIPTS.parents[2]), prepend=os.pathsep)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def device_for(launcher, style, ending):
    script = "tests.train.scripts.endings" if launcher == "module" else str(SCRIPTS / "endings.py")
    command = [*LAUNCHERS[launcher], script, style, ending]
    return aclosing(ScriptExecutor(config(Path("state").absolute()), command))


async def train(device, until=3):
    """Return the last snapshot. A stand-in continues for a script that has ended behind a wrapper."""
    for round in range((await device.open()).round, until):
        try:
            trained = await device.do(Train(round))
        except TrainerError:
            if device.stage is not ScriptStage.JUST_LEFT:
                raise
            await device.open()
            trained = await device.do(Train(round))
        await device.do(Mix(round, round + 1, 0))
    return trained


async def finish(device):
    await device.release()
    await device.over()


def written():
    """Return the steps in the script's buffered log, and the runs of its exit handler."""
    steps = Path("steps-0").read_text()
    return list(map(int, steps.split())), len(Path("handler-0").read_text().split())


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    ("launcher", "style"),
    [
        ("python", "with"),
        ("wrapper", "bare"),
        ("python", "bare"),
        pytest.param("module", "bare", marks=pytest.mark.slow),
        pytest.param("wrapper", "with", marks=pytest.mark.slow),
        pytest.param("torchrun", "with", marks=pytest.mark.slow),
        pytest.param("torchrun", "bare", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("ending", ["return", *FAILURES])
async def test_each_ending_gets_its_verdict(launcher, style, ending):
    async with device_for(launcher, style, ending) as device:
        if ending == "return":
            trained = await train(device)
            assert (trained.steps, values(trained.path)[-1].round().item()) == (12, 12)
            assert math.isnan(trained.accuracy) == (style == "bare" and launcher == "torchrun")
            await device.release()
            await device.over()
            if math.isnan(trained.accuracy):
                await device.aclose()  # the stand-in
        else:
            with pytest.raises(TrainerError, match=FAILURES[ending]):
                await train(device)
        assert (device.pid, device.num_starts) == (None, 1)
        assert device.outcome == ScriptOutcome(has_finished=ending == "return")
    assert bool(list(Path("state/script").glob("*.end"))) == (ending == "return")
    assert written() == (list(range(12 if ending == "return" else 7)), 1)


async def test_an_exception_fails_a_script_whose_wrapper_hides_the_code():
    async with device_for("pipe", "bare", "exception") as device:
        with pytest.raises(TrainerError, match="no shard"):
            await train(device)
        assert not device.outcome.has_finished


@pytest.mark.slow
async def test_a_loop_in_another_thread_outlasts_the_last_line():
    async with device_for("python", "thread", "return") as device:
        assert (await train(device)).steps == 12
        await finish(device)
        assert device.outcome.has_finished


@pytest.mark.slow
async def test_a_wrapper_ends_after_the_last_lines_if_no_version_comes():
    async with device_for("wrapper", "with", "return") as device:
        await train(device)
        await device.over()
        with pytest.raises(TrainerError):
            await device.do(WriteModel())
        assert device.outcome.has_finished
        assert device.stage is ScriptStage.JUST_LEFT
        await device.open()
        figures = (await device.do(EvaluateModel((await device.do(WriteModel())).path))).figures
        assert (figures.script_flaw, device.num_starts, device.stage) == ("unjudged", 1, ScriptStage.ENDED)


def test_the_socket_is_private(tmp_path):
    listening = ScriptSocket(tmp_path)
    assert stat.S_IMODE(listening.path.parent.stat().st_mode) == 0o700
    listening.close()
    with pytest.raises(TrainerError, match="daemon's machine"):
        connect_to_daemon(str(listening.path))


async def test_a_warning_signal_does_not_fail_the_last_lines():
    warning = "signal.signal(signal.SIGUSR1, lambda *_: None)\nsignal.raise_signal(signal.SIGUSR1)"
    Path("train.py").write_text((SCRIPTS / "endings.py").read_text() + warning)
    command = ["python", "train.py", "with", "return"]
    async with aclosing(ScriptExecutor(config(Path("state").absolute()), command)) as device:
        await train(device)
        await device.release()
        await device.over()
        assert device.outcome == ScriptOutcome(has_finished=True)


SHORT_LOOP = """
import os, signal, torch, murmuration
signal.signal(signal.SIGUSR1, lambda *_: None)
swarm = murmuration.join(torch.nn.Linear(2, 1), samples=160)
for step in swarm.range(7):
    swarm.step(1.0)
"""


@pytest.mark.slow
async def test_a_warning_signal_after_an_exhausted_loop_needs_no_with():
    Path("train.py").write_text(SHORT_LOOP + "signal.raise_signal(signal.SIGUSR1)")
    async with aclosing(ScriptExecutor(config(Path("state").absolute()), ["python", "train.py"])) as device:
        await train(device)
        await finish(device)
        assert device.outcome == ScriptOutcome(has_finished=True)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("last_line", "failures", "loops"),
    [
        ("open('results/loss', 'w')", ["FileNotFoundError", "FileNotFoundError", ""], 1),
        ("open('results/loss', 'w'), step", ["FileNotFoundError", "FileNotFoundError", ""], 2),
        ("open('results/loss', 'w'), 1 / len(steps)", ["FileNotFoundError", "FileNotFoundError", ""], 2),
        ("open('results/loss', 'w'), 1 / 0", ["FileNotFoundError", "FileNotFoundError", "Zero"], 2),
        ("open('results/loss', 'w'), steps or exit(3)", ["FileNotFoundError", "FileNotFoundError", "code 3", ""], 2),
    ],
)
async def test_an_ended_loop_runs_again_only_if_its_last_lines_need_that(last_line, failures, loops):
    loop = SHORT_LOOP.replace("for step", "steps = []\nfor step") + "    steps.append(step)\n"
    Path("train.py").write_text(f"{loop}steps and print(file=open('loops', 'a'))\nswarm.finish()\n{last_line}")
    for start, failure in enumerate(failures):
        if start == 2:
            Path("results").mkdir()
        settings = config(Path("state").absolute())
        async with aclosing(ScriptExecutor(settings, ["python", "train.py"])) as device:
            await train(device, until=3 + start)
            owner = TrainerSupervisor(device, restart=Backoff(1.0, 1.0), rng=random.Random(1)).run
            async with trio.open_nursery() as nursery:
                nursery.start_soon(owner.run)
                await owner.note_judged()
                nursery.cancel_scope.cancel()
            assert failure in device.outcome.failure
            assert device.outcome.has_finished == (not failure)
    assert len(Path("loops").read_text()) == loops


@pytest.mark.slow
async def test_an_ended_loop_without_with_does_not_run_again_for_a_missing_folder():
    loop = SHORT_LOOP.replace("range(7)", "range(10)") + "    print(step, file=open('steps', 'a'))\n"
    Path("train.py").write_text(loop + "open('results/loss', 'w')")
    async with aclosing(ScriptExecutor(config(Path("state").absolute()), ["python", "train.py"])) as device:
        for _ in range(3):
            with pytest.raises(TrainerError, match="FileNotFoundError"):
                await train(device)
        Path("results").mkdir()
        assert (await train(device)).steps == 10
    assert Path("steps").read_text().split() == list("0123456789")


JUDGED = """
import sys, torch, murmuration

def main(_=None):
    model = torch.nn.Linear(2, 1)
    swarm = murmuration.join(model, samples=160, evaluate=lambda model: 0.5)
    for step in {loop}:
        swarm.step(1.0)

if __name__ == "__main__":
    {call}
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("loop", "call", "after", "has_finished"),
    [
        ("swarm.range(7)", "main()", "exit 3", False),
        ("range(7)", "main()", "", True),
        ("range(swarm.steps, 7)", "sys.exit(main())", "", True),
        ("swarm.range(7)", "sys.exit(main() or 3)", "", False),
        ("range(7)", "torch.multiprocessing.spawn(main)", "", True),
    ],
)
async def test_a_script_judges_behind_a_wrapper_whose_code_decides(loop, call, after, has_finished):
    Path("train.py").write_text(JUDGED.format(loop=loop, call=call))
    command = ["sh", "-c", f"python train.py\n{after}"]
    async with aclosing(ScriptExecutor(config(Path("state").absolute()), command)) as device:
        assert (await train(device)).accuracy == 0.5
        assert device.position.has_ended
        assert device.outcome == ScriptOutcome()
        await finish(device)
        assert (device.outcome.has_finished, "code 3" in device.outcome.failure) == (has_finished, not has_finished)
    assert bool(list(Path("state/script").glob("*.end"))) == has_finished


@pytest.mark.slow
async def test_an_exit_handler_waits_for_the_version_only_for_a_while():
    limit = "import peer.script.leader\npeer.script.leader.EXIT_WAIT_S = 1.0"
    Path("train.py").write_text(limit + JUDGED.format(loop="range(7)", call="main()"))
    async with aclosing(ScriptExecutor(config(Path("state").absolute()), ["env", "python", "train.py"])) as device:
        await train(device, until=2)
        await device.over()
        with pytest.raises(TrainerError):
            await device.do(WriteModel())
        assert (device.outcome.has_finished, device.stage) == (True, ScriptStage.JUST_LEFT)
        assert (await train(device, until=4)).steps == 7


WAITING = """
import os, time, torch, murmuration
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
try:
    swarm = murmuration.join(model, samples=160, keep=[optimizer])
    for step in swarm.range(20):
        print("rate", step, optimizer.param_groups[0]["lr"])
        swarm.step(1.0)
        if step == {step}:
            optimizer.param_groups[0]["lr"] /= 2
            print("waits")
            {wait}
finally:
    print("finally")
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("place", "step", "rate"), [("between rounds", 4, 0.5), ("in a round", 4, 0.5), ("later", 6, 1.0)]
)
@pytest.mark.parametrize("wait", ["time.sleep(600)", "os.system('sleep 600')"])
async def test_a_stop_unwinds_a_script_that_waits_after_its_step(place, step, rate, wait):
    Path("train.py").write_text(WAITING.format(step=step, wait=wait))
    lines, settings = [], config(Path("state").absolute())
    device = ScriptExecutor(settings, ["python", "train.py"], close_timeout_s=2.0, on_line=lines.append)
    device._patience.to_end = lambda silence_s: SilenceTimeout(silence_s)  # the slow start must not lengthen the wait
    async with aclosing(device), trio.open_nursery() as nursery:
        await train(device, until=1)
        if place != "between rounds":
            nursery.start_soon(device.do, Train(1))
            await until(lambda: "waits" in lines, within_s=OTHERS_GUARD_S)
            nursery.cancel_scope.cancel()
    assert "waits" in lines[-3:]
    assert lines[-1] == "finally"
    lines.clear()
    async with aclosing(device), trio.open_nursery() as nursery:
        assert (await device.open()).steps == 5
        nursery.start_soon(device.do, Train(1))
        await until(lambda: lines, within_s=OTHERS_GUARD_S)
        nursery.cancel_scope.cancel()
    assert lines[0] == f"rate 5 {rate}"
