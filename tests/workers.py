"""Several files of tests at once, in processes that are forked after all tests were collected.

With `--workers N`, N processes take one file after the other. pytest-xdist would start a new Python for each of them,
which imports everything and collects ten thousand tests again.
"""

from __future__ import annotations

import importlib
import os
import signal
import sys
from itertools import groupby, zip_longest
from multiprocessing import connection, get_context
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from netsim.experiments.cores import usable_cores
from netsim.local_swarm import die_with_parent

FORK = get_context("fork")
CLEAN_UP_S = 60.0
Items = list[pytest.Item]

IMPORTED_LATE = ("numpy.random", "torch._dynamo")
"""What numpy and torch import when something is first used, in seconds: that would be in each process."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--workers",
        metavar="N",
        type=int,
        default=1,
        help="run N files of tests at once; 0: two for each core, as much of their time is spent waiting, 8 at most",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Start the processes, and report here what they say."""
    config = session.config
    num_workers = config.option.workers or min(8, 2 * usable_cores())
    if num_workers == 1 or config.option.collectonly or session.testsfailed:
        return None
    config._tmp_path_factory.getbasetemp()  # one folder for all; pytest removes it at the end
    config.pluginmanager.getplugin("terminalreporter").showfspath = False  # it would write a name before each dot
    for name in IMPORTED_LATE:
        if name.partition(".")[0] in sys.modules:
            importlib.import_module(name)
    files = [list(items) for _, items in groupby(session.items, key=lambda item: item.path)]
    num_taken = FORK.Value("L")
    workers = [Worker(files, num_taken, config) for _ in range(min(num_workers, len(files)))]
    try:
        while workers and not (session.shouldfail or session.shouldstop):
            for pipe in connection.wait([worker.pipe for worker in workers]):
                worker = next(worker for worker in workers if worker.pipe is pipe)
                for report in worker.reports():
                    config.hook.pytest_runtest_logreport(report=report)
                if worker.has_ended:
                    workers.remove(worker)
                    if worker.was_ended:  # another one takes its place, and the rest of its file
                        workers.append(Worker(files, num_taken, config, begins_with=worker.items))
                if session.shouldfail or session.shouldstop:
                    break  # another worker may have failed meanwhile
    finally:
        for worker in workers:
            worker.interrupt()
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    if session.shouldstop:
        raise session.Interrupted(session.shouldstop)
    return True


class Worker:
    """A process that runs the tests of `files`, of which `num_taken` are taken, by this one or others."""

    def __init__(self, files: list[Items], num_taken: Any, config: pytest.Config, begins_with: Items = ()) -> None:
        self.items = list(begins_with)  # of the present file, whose reports are still to come
        self.has_ended = False
        self.was_ended = False  # by a test
        self.pipe, theirs = FORK.Pipe(duplex=False)
        self._files = files
        self._process = FORK.Process(target=_work, args=(self.items, files, num_taken, config, theirs))
        self._process.start()
        theirs.close()

    def reports(self) -> list[pytest.TestReport]:
        """Return what there is to report now: of a test, a failure when it ended the process, or nothing."""
        try:
            said = self.pipe.recv()
        except EOFError:
            self.has_ended = self.was_ended = True
            self._process.join()
            if not self.items:
                raise RuntimeError(f"a worker ended with exit code {self._process.exitcode}") from None
            item = self.items.pop(0)
            text = f"The process of this test ended with exit code {self._process.exitcode}."
            return [pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")]
        if said is None:
            self.has_ended = True
            return []
        if isinstance(said, int):
            self.items = list(self._files[said])
            return []
        self.items.pop(0)
        return said

    def interrupt(self) -> None:
        """End the process as Ctrl-C does: what its tests have started ends, too."""
        if self._process.pid is not None and self._process.is_alive():
            os.kill(self._process.pid, signal.SIGINT)
        self._process.join(CLEAN_UP_S)
        self._process.kill()


def _work(items: Items, files: list[Items], num_taken: Any, config: pytest.Config, pipe: connection.Connection) -> None:
    os.setpgrp()  # Ctrl-C reaches the program alone, which tells its workers
    die_with_parent()
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()  # it writes to files that all processes have in common
    capture.start_global_capturing()
    capture.suspend_global_capture()
    config.pluginmanager.register(_Sender(pipe))
    try:
        while True:
            for item, next_item in zip_longest(items, items[1:]):
                config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
            with num_taken.get_lock():
                number, num_taken.value = num_taken.value, num_taken.value + 1
            if number >= len(files):
                pipe.send(None)
                return
            items = files[number]
            pipe.send(number)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        files[0][0].session._setupstate.teardown_exact(None)


class _Sender:
    def __init__(self, pipe: connection.Connection) -> None:
        self._pipe = pipe

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        """Run the test as pytest does, and send its reports in place of printing them."""
        self._pipe.send(runtestprotocol(item, log=False, nextitem=nextitem))
        return True
