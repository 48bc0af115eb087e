"""Runs a training script in a thread of the test's process, with the real session, so that virtual time works.

The thread runs only while the event loop waits for it, so the order of events follows from the seed.
"""

import contextlib
import math
import os
import threading
import traceback
from collections import deque
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import trio

from peer.advice import VARIABLE, advising, reader_variables
from peer.errors import NO_CAUSE
from peer.script import answering, leader, session, stand_in
from peer.script.observer import interpreter
from peer.script.process import ScriptProcess
from peer.script.script import Script
from peer.script.state import LoopState
from peer.train.client import protocol
from peer.train.client.liveness import ResourceUsage
from peer.train.client.script_executor import ScriptExecutor
from peer.train.trainer.worker import DaemonChannel, _serve

_local = threading.local()


class _Ended(BaseException):
    """Ends the thread, as `os._exit` or SIGKILL ends a process."""


class PlannedError(Exception):
    """A script fails with this as a real one would. Any other error fails the test."""


class _Channel(DaemonChannel):
    def __init__(self, process):
        self._process, self._waiting = process, deque()
        self._next_progress_at, self._stage = 0.0, ""
        self._in_command = self._is_hurried = False
        self._polling, self._role = threading.Lock(), None

    def _read(self):
        while not self._process.inbox:
            self._process.pause(None)
        self._poll()
        return True

    def _poll(self):
        while self._process.inbox:
            self._take(self._process.inbox.popleft())

    def _start(self, work):
        work()

    def _pause(self, most_s):
        self._process.pause(most_s)

    def progress(self, stage, done=0, total=0):
        self._next_progress_at = 0.0  # the limit on heartbeats follows the real clock
        super().progress(stage, done, total)

    def send(self, report):
        self._process.outbox.append(protocol.decode_report(protocol.encode_frame(report)[4:]))


class _Session(leader.LeaderSession):
    def _new_watch(self):
        """Searches of the heap would find the other scripts."""


def _leave():
    raise _Ended


@contextlib.contextmanager
def scripts_in_threads():
    """Replace all that a session needs from its process."""
    with (
        patch.object(answering, "DaemonChannel", _Channel),
        patch.multiple(
            interpreter,
            SignalWatch=lambda: SimpleNamespace(take=str),
            after_last_line=lambda handler: _local.handlers.append(handler),
            at_exit=lambda handler: None,
            interrupt_when=lambda *_, outside: None,
            flush_files=lambda: None,
            has_other_threads=lambda: False,
            end_without_unwinding=_leave,
        ),
        patch.object(session, "end_without_unwinding", _leave),
    ):
        yield


class ThreadProcess:
    """Has the methods of `WorkerProcess`. `main(process)` is the script, which calls `join` and `pause`."""

    pid, is_lost, cause = os.getpid(), False, NO_CAUSE

    def __init__(self, main, output, on_report):
        self.inbox, self.outbox = deque(), deque()
        self.progress = self.returncode = None
        self._output, self._on_report = output, on_report
        self._answer, self._last_id, self._pause_s, self._error = None, 0, 0.0, None
        self._is_killed, self._beside = False, {}
        self.cpu_s = 0.0  # a script that computes raises this
        self._script_turn, self._loop_turn = threading.Semaphore(0), threading.Semaphore(0)
        self._sent, self._reported = trio.Event(), trio.Event()
        reader = advising(is_job=bool(reader_variables()[VARIABLE]))  # a process gets it from its environment
        self._thread = threading.Thread(target=reader(self._run), args=(main,))
        self._thread.start()
        trio.lowlevel.spawn_system_task(self._drive)

    def join(self, model, samples, evaluate=None, keep=(), private=None, **stated):
        site = ScriptProcess(model, LoopState(keep, model=model, private=private))
        script = Script(model, samples, evaluate, has_parts=bool(keep), **stated)
        return _Session(script.with_private(private), site, self)

    def pause(self, duration_s):
        """Let virtual time pass in the script, or with None wait for a command."""
        if not self._is_killed:
            self._pause_s = duration_s
            self._loop_turn.release()
            self._script_turn.acquire()
        if self._is_killed:
            raise _Ended

    def print(self, line):
        self.outbox.append(line)

    def _run(self, main):
        self._script_turn.acquire()
        _local.handlers = []
        failure = None
        try:
            with contextlib.suppress(_Ended):
                try:
                    with contextlib.suppress(SystemExit):
                        main(self)
                except PlannedError as error:
                    failure = error
                    self._output.kept.extend(traceback.format_exc().splitlines())
                for handler in _local.handlers:
                    handler(int(failure is not None), failure)
        except Exception as error:
            self._error = error
        self.returncode = -9 if self._is_killed else int(failure is not None)
        self._loop_turn.release()

    def _resume(self):
        self._script_turn.release()
        self._loop_turn.acquire()
        if self.returncode is not None:
            self._thread.join()
        if self._error is not None:
            raise self._error
        while self.outbox:
            report = self.outbox.popleft()
            if isinstance(report, str):
                self._output.feed(f"{report}\n".encode(), trio.current_time())
            elif isinstance(report, protocol.WorkerNotice):
                self._output.notice(report.event, report.detail)
            elif isinstance(report, protocol.ScriptNews):
                self._on_report(report)
            elif getattr(report, "id", None) in self._beside:
                self._beside[report.id] = report
            elif isinstance(report, protocol.CommandFailed):
                raise RuntimeError(f"{report.message}\n{report.traceback}")
            elif isinstance(report, protocol.CommandDone):
                self._answer = report
        self.progress = protocol.CommandProgress("training")
        self._reported.set()
        self._reported = trio.Event()

    async def _drive(self):
        try:
            while self.returncode is None:
                self._resume()
                if self._pause_s is not None:
                    await trio.sleep(self._pause_s)
                elif not self.inbox and self.returncode is None:
                    self._sent = trio.Event()
                    await self._sent.wait()
        finally:
            self.kill()

    def kill(self):
        if self.returncode is None:
            self._is_killed = True
            self._resume()
            self._sent.set()

    def next_id(self):
        self._last_id += 1
        return self._last_id

    def resident_bytes(self):
        return None

    def usage(self):
        return ResourceUsage(self.cpu_s, 0)

    def send(self, command):
        self.inbox.append(protocol.decode_command(protocol.encode_frame(command)[4:]))
        self._sent.set()

    async def call(self, command, patience):
        await trio.lowlevel.checkpoint()
        self.send(command)
        while self._answer is None or self._answer.id != command.id:
            if self.returncode is not None:
                return "has exited"
            await self._reported.wait()
        return self._answer

    async def call_beside(self, command):
        self._beside[command.id] = ""
        self.send(command)
        while not self._beside[command.id] and self.returncode is None:
            await self._reported.wait()
        return self._beside[command.id] or "has exited"

    async def until_exit(self, patience=None):
        with trio.move_on_after(patience.most_s if patience else math.inf):
            while self.returncode is None:
                await self._reported.wait()

    listen = until_exit

    async def end(self):
        self.kill()


class ThreadScript(ScriptExecutor):
    """The daemon's executor for the script `main`."""

    def __init__(self, config, main, **options):
        super().__init__(config, ["python", __file__], **options)
        self._new_process = partial(ThreadProcess, main)
        self.over_at = None  # when the daemon has first found the model final

    async def over(self):
        self.over_at = self.over_at or trio.current_time()
        await super().over()

    async def _start(self):
        async def start_script(output, script, owner, folders, on_report, environment, working_folder):
            return self._new_process(output, on_report)

        async def start(output, worker):
            return ThreadProcess(lambda process: _serve(_Channel(process), stand_in.new_trainer), output, None)

        with patch.multiple("peer.train.client.script_executor.WorkerProcess", start_script=start_script, start=start):
            return await super()._start()
