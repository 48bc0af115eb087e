"""The daemon's side of a trainer that crashes, hangs, prints, forks or lies: real processes."""

import itertools
import math
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from pathlib import Path

import msgspec
import pytest
import trio
from trio.testing import MockClock

from aggregation.features import Feature, Features
from aggregation.sites import Weighting
from peer.config.peer_file import DataSettings
from peer.errors import StoreError, TrainerError, UnfitDataError
from peer.train.client import protocol
from peer.train.client.liveness import ResourceUsage
from peer.train.client.output import KEPT_LINES
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import CheckSnapshot, Mix, Train
from peer.train.client.settings import TrainConfig
from peer.train.task import tasks
from tests.train.forked import fork_trainers
from tests.train.samples import digits, rogue
from tests.waiting import OTHERS_GUARD_S
from tests.wording import mentions
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes
needs_pidfd = pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="waits for a stranger's end: Linux only")


class Watched(ProcessExecutor):
    """Keeps what it logged."""

    def __init__(self, config: TrainConfig, **settings: float) -> None:
        self.lines: list[str] = []
        self.notices: list[tuple[str, str]] = []
        self.said = trio.Event()
        super().__init__(config, on_line=self._line, on_notice=lambda *notice: self.notices.append(notice), **settings)

    def _line(self, line: str) -> None:
        self.lines.append(line)
        self.said.set()
        self.said = trio.Event()

    async def line(self, beginning: str) -> str:
        """Wait until the trainer has printed a line that begins so."""
        while True:
            said = self.said
            for line in self.lines:
                if line.startswith(beginning):
                    return line
            await said.wait()


New = Callable[..., Watched]


@pytest.fixture
async def new(mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[New]:
    """Makes executors, and surely ends their processes. Time can be made to jump, and else runs as it does."""
    fork_trainers(monkeypatch)
    mock_clock.rate = 1.0
    monkeypatch.setattr(
        "peer.train.client.worker_process._REAP_S", math.inf
    )  # a limit can leave a killed process unreaped
    made: list[Watched] = []

    def new(config: TrainConfig, **settings: float) -> Watched:
        made.append(Watched(config, **settings))
        return made[-1]

    yield new
    for executor in made:
        await executor.aclose()


async def long_silence(clock: MockClock) -> None:
    """302 s: the second half says whether the trainer is busy."""
    await trio.testing.wait_all_tasks_blocked()  # the last heartbeat is read
    for _ in range(2):
        clock.jump(151.0)
        await trio.testing.wait_all_tasks_blocked()


async def test_a_deferred_snapshot_is_written_during_the_next_local_steps(new: New, tmp_path: Path) -> None:
    method = {"codec": ComponentSpec("half"), "changes": True, "step_s": 0.1}
    features = Features(changes=Feature(asked=True))
    config = digits(tmp_path / "eager", **method, swarm_features=features)
    eager, lazy = new(config), new(msgspec.structs.replace(config, folder=tmp_path / "lazy", defers_snapshots=True))
    with trio.fail_after(OTHERS_GUARD_S):
        await eager.open()
        expected = await eager.do(Train(0))
        await eager.aclose()
        await lazy.open()
        written = await lazy.do(Train(0))
        assert not list((tmp_path / "lazy").glob("snapshot-*"))
        await lazy.do(Mix(0, 1, 0))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lazy.do, Train(1, Weighting(typical=10**6)))  # the longest round
            await trio.testing.wait_all_tasks_blocked()
            file = await lazy.write_whole(written.deferred)
            assert (file.path.read_bytes(), file.chunks) == (expected.path.read_bytes(), expected.chunks)
            with pytest.raises(StoreError, match="no longer has"):
                await lazy.write_whole(bytes(32))
            assert lazy.state == "busy"
            nursery.cancel_scope.cancel()


async def end_of(pid: int) -> None:
    """Wait until a process that is not our child has ended."""
    try:
        fd = os.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        await trio.lowlevel.wait_readable(fd)
    finally:
        os.close(fd)


CRASHES = {
    "raise": r"trainer train: ValueError: the labels are upside down \(rogue_tasks.py:\d+ in misbehave\)$",
    "exit": r"trainer train: exited with code 3$",
    "sys_exit": r"trainer train: exited with code 1$",
    "SIGKILL": r"trainer train: killed by signal 9 \(SIGKILL; out of memory\?\)$",
    "SIGSEGV": r"trainer train: killed by signal 11 \(SIGSEGV; a fault in native code\)$",
    "memory": r"trainer train: the machine is out of memory; ",
    "cuda": r"trainer train: CUDA error: an illegal memory access was encountered$",
    "close_fds": r"trainer train: ",
    "nonsense": r"trainer train: the trainer's pipe carries ",
}


async def test_data_that_only_a_person_can_correct_are_named(new: New, tmp_path: Path) -> None:
    table = tmp_path / "a.csv"
    table.write_text("age,ill\nold,yes\n")
    task = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["age"]})
    config = msgspec.structs.replace(digits(tmp_path), task=task, data=DataSettings(path=table))
    with (
        trio.fail_after(OTHERS_GUARD_S),
        pytest.raises(UnfitDataError, match=r"^\S*a\.csv.*'old' is not a number") as caught,
    ):
        await new(config).open()
    assert caught.value.files == (table,)


@pytest.mark.parametrize("how", CRASHES)
async def test_each_way_to_die_has_its_line(new: New, tmp_path: Path, how: str) -> None:
    executor = new(rogue(tmp_path, how))
    await executor.open()
    pid = executor.pid
    assert pid is not None
    assert executor.state == "ready"
    with trio.fail_after(OTHERS_GUARD_S), pytest.raises(TrainerError, match=CRASHES[how]) as caught:
        await executor.do(Train(0))
    assert executor.last_error == str(caught.value)
    assert (executor.state, executor.pid, executor.resident_bytes()) == ("stopped", None, None)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)  # ended and reaped


async def test_after_a_crash_open_starts_the_next_one(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "say"))
    with trio.fail_after(OTHERS_GUARD_S):
        first = await executor.open()
        for number in (0, 1):
            await executor.do(Train(number))
            await executor.do(Mix(number, number + 1, 0))
        trained = await executor.do(Train(2))  # only this answer promises that the checkpoint of round 2 is on disk
        os.kill(executor.pid, signal.SIGKILL)
        with pytest.raises(TrainerError):
            await executor.do(Mix(2, 3, 0))
        with pytest.raises(TrainerError, match="killed by signal 9"):
            await executor.do(CheckSnapshot(tmp_path, None))  # type: ignore[arg-type]  # nobody is there to look at it
        again = await executor.open()
        assert (again.round, again.resumed, again.space) == (2, True, first.space)
        repeated = await executor.do(Train(2))
        assert (repeated.steps, repeated.sha256) == (6, trained.sha256)
    assert executor.num_starts == 2


@pytest.fixture
def only_jumps(new: New, mock_clock: MockClock) -> None:
    """Stop the clock, so that a slow machine adds no silence."""
    mock_clock.rate = 0.0


@pytest.mark.usefixtures("only_jumps")
async def test_a_hang_is_killed_with_all_that_it_started(new: New, tmp_path: Path, mock_clock: MockClock) -> None:
    executor = new(rogue(tmp_path, "hang_with_child"), hang_timeout_s=300.0)
    await executor.open()
    async with trio.open_nursery() as nursery:

        async def jump_when_it_hangs() -> None:
            child = int((await executor.line("rogue: child ")).split()[-1])
            await long_silence(mock_clock)
            if hasattr(os, "pidfd_open"):
                await end_of(child)

        nursery.start_soon(jump_when_it_hangs)
        with pytest.raises(TrainerError, match=r"no sign of life.* 302 s.*training"):
            await executor.do(Train(0))
    assert executor.state == "stopped"


@pytest.mark.usefixtures("only_jumps")
async def test_a_hang_while_loading_is_killed_too(new: New, tmp_path: Path, mock_clock: MockClock) -> None:
    executor = new(rogue(tmp_path, "hang", place="data"), hang_timeout_s=1.0, start_timeout_s=300.0)
    async with trio.open_nursery() as nursery:

        async def jump_when_it_hangs() -> None:
            await executor.line("rogue: hanging")
            await long_silence(mock_clock)

        nursery.start_soon(jump_when_it_hangs)
        with pytest.raises(TrainerError, match=r"trainer open: .* 302 s"):
            await executor.open()


@pytest.mark.usefixtures("only_jumps")
async def test_who_is_busy_may_be_silent_for_long_but_not_for_ever(
    new: New, tmp_path: Path, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor = new(rogue(tmp_path, "hang"), hang_timeout_s=300.0)
    await executor.open()
    seconds = itertools.count()
    monkeypatch.setattr(
        "peer.train.client.worker_process.usage_of", lambda *_: ResourceUsage(4.0 * next(seconds), moved_bytes=0)
    )
    for least_s in (3000, 30_000):  # its successor gets more time: the step may have been an honest one
        async with trio.open_nursery() as nursery:

            async def pass_time() -> None:
                await executor.line("rogue: hanging")
                while executor.state == "busy":
                    await long_silence(mock_clock)

            nursery.start_soon(pass_time)
            before = trio.current_time()
            with pytest.raises(TrainerError, match=r"\d+ s.*busy.*training"):
                await executor.do(Train(0))
            assert least_s < trio.current_time() - before < 1.2 * least_s
        executor.lines.clear()
        await executor.open()
    silent = "no sign of life for 302 s, but it is busy (it was training): it may go on"
    assert executor.notices[0] == ("trainer_silent", silent)


@pytest.mark.usefixtures("only_jumps")
async def test_a_stopped_process_is_a_hang(new: New, tmp_path: Path, mock_clock: MockClock) -> None:
    executor = new(digits(tmp_path), hang_timeout_s=300.0)
    await executor.open()
    assert executor.pid is not None
    os.kill(executor.pid, signal.SIGSTOP)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(long_silence, mock_clock)
        with pytest.raises(TrainerError, match="no sign of life"):
            await executor.do(Train(0))


async def test_printing_a_lot_neither_blocks_nor_floods(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "print"))
    with trio.fail_after(OTHERS_GUARD_S):
        await executor.open()
        await executor.do(Train(0))
        await executor.aclose()
    assert executor.lines[0] == "rogue: hello from the plug-in"
    assert len(executor.lines) < 1000
    assert executor.output.num_dropped > 10_000
    assert max(map(len, executor.output.kept)) == 2000
    assert len(executor.output.kept) == KEPT_LINES


async def test_the_last_words_are_kept_and_the_traceback_is_reported(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "raise", place="data"))
    with pytest.raises(TrainerError, match="upside down"):
        await executor.open()
    assert executor.lines == ["rogue: hello from the plug-in"]
    ((event, detail),) = executor.notices
    assert event == "trainer_traceback"
    assert "in train_data" in detail
    assert "second line" in detail


async def test_ctrl_c_is_the_daemons_business(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "interrupt"))
    await executor.open()
    assert (await executor.do(Train(0))).steps == 2


async def test_divergence_is_undone_and_said(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "nan", after=2))
    await executor.open()
    first = await executor.do(Train(0))
    await executor.do(Mix(0, 1, 0))
    second = await executor.do(Train(1))
    assert second.sha256 == first.sha256, "what is published is finite: the model before the round"
    assert second.steps == first.steps
    assert second.loss != second.loss
    assert [event for event, _ in executor.notices] == ["training_diverged"]


async def test_a_cancelled_call_is_forgotten_at_the_next_sign_of_life(new: New, tmp_path: Path) -> None:
    config = msgspec.structs.replace(rogue(tmp_path, "say"), local_steps=50_000, checkpoint_every_rounds=100)
    executor = new(config)
    opened = await executor.open()
    with trio.fail_after(OTHERS_GUARD_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(executor.do, Train(0))
            await executor.line("rogue: a step")
            nursery.cancel_scope.cancel()
        await executor.aclose()  # graceful: it saves where the round began, long before 50,000 steps are done
        again = await new(config).open()
    assert (again.round, again.steps, again.accuracy) == (0, 0, opened.accuracy)


@pytest.mark.usefixtures("only_jumps")
async def test_a_trainer_that_does_not_end_in_time_is_killed(new: New, tmp_path: Path, mock_clock: MockClock) -> None:
    executor = new(rogue(tmp_path, "hang"), close_timeout_s=300.0)
    await executor.open()
    with trio.move_on_after(60) as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(executor.do, Train(0))
            await executor.line("rogue: hanging")
            nursery.cancel_scope.cancel()
    assert not scope.cancelled_caught
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.aclose)
        await long_silence(mock_clock)
    assert executor.state == "stopped"
    unsaved = "no sign of life for 302 s (it was training); the next start resumes from the previous checkpoint"
    assert executor.notices == [("stopped_unsaved", unsaved)]


@pytest.mark.parametrize(
    "work", [ResourceUsage(0.0, 0, waits_for_disk=True), None], ids=["a slow disk", "a long first step"]
)
async def test_closing_waits_as_long_as_there_is_work_and_says_so(
    new: New, tmp_path: Path, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch, work: ResourceUsage | None
) -> None:
    seconds = itertools.count()
    monkeypatch.setattr(
        "peer.train.client.worker_process.usage_of",
        lambda *_: work or ResourceUsage(1000.0 * next(seconds), moved_bytes=0),
    )
    gate = tmp_path / "gate"
    config = msgspec.structs.replace(rogue(tmp_path / "state", f"wait for {gate}", after=0), local_steps=1)
    executor = new(config, close_timeout_s=10.0)
    await executor.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.do, Train(0))
        await executor.line("rogue: waiting")
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.aclose)
        for _ in range(100):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(10.0)
        assert executor.state != "stopped", "after a quarter of an hour"
        gate.touch()
    assert {event for event, _ in executor.notices} == {"stop_waits_for_the_trainer"}
    assert mentions(executor.notices[0][1], "busy … training … Ctrl-C again")


async def test_closing_waits_for_the_end_of_a_long_step(
    new: New, tmp_path: Path, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As long as steps were known to take; then it saves what was there."""
    seconds = itertools.count()
    monkeypatch.setattr(
        "peer.train.client.worker_process.usage_of", lambda *_: ResourceUsage(1000.0 * next(seconds), moved_bytes=0)
    )
    gate = tmp_path / "gate"
    task = rogue(tmp_path / "state", f"wait for {gate}", after=0)
    config = msgspec.structs.replace(task, local_steps=1, checkpoint_every_rounds=100)
    executor = new(config, close_timeout_s=10.0)
    await executor.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.do, Train(0))
        await executor.line("rogue: waiting")
        mock_clock.jump(60.0)
        gate.touch()
    await executor.do(Mix(0, 1, 0))
    executor.lines.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.do, Train(1))
        await executor.line("rogue: waiting")
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.aclose)
        for _ in range(10):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(10.0)
        gate.touch()
    assert (await new(config).open()).round == 1


async def test_closing_while_it_starts_does_not_wait(new: New, tmp_path: Path) -> None:
    executor = new(rogue(tmp_path, "hang", place="data"), close_timeout_s=1e6)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.open)
        await executor.line("rogue: hanging")
        nursery.cancel_scope.cancel()
    await executor.aclose()
    assert executor.state == "stopped"


async def test_closing_under_cancellation_still_ends_the_process(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path))
    await executor.open()
    pid = executor.pid
    assert pid is not None
    with trio.CancelScope() as scope:
        scope.cancel()
        await executor.aclose()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_a_python_that_cannot_be_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/absent/python")
    executor = ProcessExecutor(digits(tmp_path))
    with pytest.raises(TrainerError, match="cannot start the trainer process"):
        await executor.open()
    assert executor.state == "stopped"


async def test_it_tells_where_it_is_and_files_in_the_working_directory_are_not_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch.py").write_text("raise SystemExit('not the torch you are looking for')")
    (tmp_path / "peer").mkdir()
    monkeypatch.chdir(tmp_path)
    executor = ProcessExecutor(digits(tmp_path / "state"))
    assert (executor.state, executor.pid, executor.progress) == ("stopped", None, None)
    async with aclosing(executor):
        assert (await executor.open()).round == 0
        assert isinstance(executor.progress, protocol.CommandProgress)
        if sys.platform == "linux":
            resident = executor.resident_bytes()
            assert resident is not None
            assert 50e6 < resident < 1e9


DAEMON = """
import sys
from pathlib import Path
import trio
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Train
from tests.train.samples import rogue

async def main():
    executor = ProcessExecutor(rogue(Path(sys.argv[1]), "hang_with_child"), on_line=print)
    await executor.open()
    print("trainer", executor.pid)
    await executor.do(Train(0))

trio.run(main)
"""


@needs_pidfd
async def test_kill_9_of_the_daemon_leaves_no_orphan(tmp_path: Path) -> None:
    daemon = await trio.lowlevel.open_process(
        [sys.executable, "-u", "-c", DAEMON, str(tmp_path)], stdout=subprocess.PIPE, cwd=Path(__file__).parents[3]
    )
    assert daemon.stdout is not None
    said = b""
    with trio.fail_after(OTHERS_GUARD_S):
        try:
            while b"child" not in said or not said.endswith(b"\n"):
                said += await daemon.stdout.receive_some()
        finally:
            daemon.kill()
        words = said.split()
        trainer, child = int(words[words.index(b"trainer") + 1]), int(words[words.index(b"child") + 1])
        await end_of(trainer)
        await end_of(child)
        await daemon.wait()
        await daemon.stdout.aclose()


async def test_the_daemons_side_imports_no_torch() -> None:
    code = (
        "import sys, peer.train.client.process, peer.train.client.settings, peer.train.task as t\n"
        "t.tasks.check('digits-mlp', {})\n"
        "assert t.tasks.names(); print([m for m in ('torch', 'numpy', 'sklearn', 'safetensors') if m in sys.modules])"
    )
    done = await trio.run_process([sys.executable, "-c", code], capture_stdout=True)
    assert done.stdout == b"[]\n"


def test_digits_are_read_without_importing_scikit_learn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "sklearn", raising=False)
    assert len(tasks.build("digits-mlp", {}).test_data().targets) == 497
    assert "sklearn" not in sys.modules


async def test_a_wrong_parameter_names_itself(new: New, tmp_path: Path) -> None:
    executor = new(digits(tmp_path, task=ComponentSpec("digits-mlp", {"hidden": -1})))
    with pytest.raises(TrainerError, match=r"trainer open: task 'digits-mlp': parameter 'hidden'"):
        await executor.open()
    assert executor.notices == []
