"""Real interpreters end in each way, and get the verdict, the files and the exit handlers of plain Python."""

import math
import stat
import sys
from contextlib import aclosing
from pathlib import Path
from subprocess import PIPE

import psutil
import pytest
import trio

from peer.errors import TrainerError
from peer.train.client.outcome import ScriptOutcome
from peer.train.client.requests import Mix, Train
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.script_socket import SOCKET_VARIABLE, ScriptSocket, connect_to_daemon
from peer.train.client.version_requests import EvaluateModel, WriteModel
from tests.system.trainers.test_script import SCRIPTS, config
from tests.train.samples import values
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = pytest.mark.processes

LAUNCHERS = {
    "python": ["python"],
    "wrapper": ["sh", "-c", 'true | python "$@"', "sh"],  # its standard input is a pipe, as under srun
    "pipe": ["sh", "-c", 'python "$@" | cat', "sh"],  # it hides the exit code
    "torchrun": ["torchrun", "--standalone", "--nproc-per-node", "2"],
}
FAILURES = {"code": "exited with code 3|ChildFailedError", "exception": "ValueError: no shard", "SIGTERM": "step 7"}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def device_for(launcher, style, ending, edition=2):
    command = [*LAUNCHERS[launcher], str(SCRIPTS / "endings.py"), style, ending]
    return aclosing(ScriptExecutor(config(Path("state").absolute(), edition=edition), command))


async def train(device, until=3):
    """Return the last snapshot. A stand-in continues for a script that has ended behind a wrapper."""
    for round in range((await device.open()).round, until):
        try:
            trained = await device.do(Train(round))
        except TrainerError:
            if not device.has_left:
                raise
            await device.open()
            trained = await device.do(Train(round))
        await device.do(Mix(round, round + 1, 0))
    return trained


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
            assert math.isnan(trained.accuracy) == (style == "bare" and launcher != "python")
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
        assert device.outcome.has_finished


@pytest.mark.slow
async def test_a_wrapper_ends_after_the_last_lines_if_no_version_comes(monkeypatch):
    monkeypatch.setattr("peer.train.client.script_executor.VERSION_WAIT_S", 0.0)
    async with device_for("wrapper", "with", "return", edition=1) as device:
        await train(device)
        await device.over()
        with pytest.raises(TrainerError):
            await device.do(WriteModel())
        assert device.outcome.has_finished
        assert device.has_left
        await device.open()
        figures = (await device.do(EvaluateModel((await device.do(WriteModel())).path))).figures
        assert (figures.script_flaw, device.num_starts, device.has_left) == ("unjudged", 1, False)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["SIGTERM", "return"], ids=["signal", "stop"])
async def test_an_older_swarm_resumes_an_interrupted_loop_and_keeps_the_process(ending):
    async with device_for("python", "bare", ending, edition=0) as device:
        await train(device, until=1)
        if ending == "SIGTERM":
            with pytest.raises(TrainerError, match="SIGTERM has interrupted"):
                await device.do(Train(1))
        await device.aclose()
        before, _ = written()
        await train(device)
        assert device.outcome.has_finished
        assert not device.is_release_due(has_judged=True)
        assert (await device.do(Train(3))).accuracy > 6
    assert written() == ([*before, *range(5, 12)], 2)


def test_the_socket_is_private_and_knows_the_processes_of_a_batch_queue(tmp_path):
    listening = ScriptSocket(tmp_path)
    assert stat.S_IMODE(listening.path.parent.stat().st_mode) == 0o700
    command, environment = [sys.executable, "-uc", "print(); input()"], {SOCKET_VARIABLE: str(listening.path)}
    with psutil.Popen(command, env=environment, stdin=PIPE, stdout=PIPE) as task:
        task.stdout.readline()
        assert [one.pid for one in listening.processes()] == [task.pid]
        task.communicate(b"\n")
    listening.close()
    with pytest.raises(TrainerError, match="daemon's machine"):
        connect_to_daemon(str(listening.path))


async def test_a_warning_signal_does_not_fail_the_last_lines():
    warning = "signal.signal(signal.SIGUSR1, lambda *_: None)\nsignal.raise_signal(signal.SIGUSR1)"
    Path("train.py").write_text((SCRIPTS / "endings.py").read_text() + warning)
    command = ["python", "train.py", "with", "return"]
    async with aclosing(ScriptExecutor(config(Path("state").absolute(), edition=2), command)) as device:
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
    async with aclosing(ScriptExecutor(config(Path("state").absolute(), edition=1), ["python", "train.py"])) as device:
        await train(device)
        assert device.outcome == ScriptOutcome(has_finished=True)


@pytest.mark.slow
@pytest.mark.parametrize(("edition", "errors"), [(1, ["Key", "Name", ""]), (2, ["Key", ""])])
async def test_last_lines_that_read_a_variable_of_the_loop_get_an_encore(monkeypatch, edition, errors):
    Path("train.py").write_text(SHORT_LOOP + "swarm.finish()\nprint(step, os.environ['RESULTS'])")
    for start, error in enumerate(errors):
        settings = config(Path("state").absolute(), edition=edition)
        async with aclosing(ScriptExecutor(settings, ["python", "train.py"])) as device:
            await train(device, until=3 + start)
            if device.is_release_due(has_judged=True):
                await device.release()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(device.over)
                await until(lambda: device.outcome != ScriptOutcome(), within_s=OTHERS_GUARD_S)
                nursery.cancel_scope.cancel()
            assert device.outcome.failure.partition("Error")[0] == error
        monkeypatch.setenv("RESULTS", "here")
