"""Several files of tests at once, in processes that are forked after all tests were collected.

With `--workers N`, each file gets a new process, so no file depends on those before it. pytest-xdist would start a new
Python for each, which imports everything and collects ten thousand tests again.
"""

import gc
import importlib
import os
import signal
import sys
from collections import deque
from itertools import groupby, zip_longest
from multiprocessing import connection, get_context

import pytest
from _pytest.runner import runtestprotocol

from netsim.experiments.cores import usable_cores
from peer.system.platforms import die_with_parent

# A process with threads cannot be forked safely, and importing pyarrow would start one. pytest loads this file first.
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"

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
        help="run N files of tests at once; 0: two for each core, as much of their time is spent waiting, 8 at most",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Start the processes, and report here what they say."""
    config = session.config
    if config.option.workers is None or config.option.collectonly or session.testsfailed:
        return None
    config._tmp_path_factory.getbasetemp()  # one folder for all; pytest removes it at the end
    config.pluginmanager.getplugin("terminalreporter").showfspath = False  # it would write a name before each dot
    for name in IMPORTED_LATE:
        if name.partition(".")[0] in sys.modules:
            importlib.import_module(name)
    _run_files(session, config.option.workers or min(8, 2 * usable_cores()))
    return True


def _run_files(session: pytest.Session, num_workers: int) -> None:
    files = deque(list(items) for _, items in groupby(session.items, key=lambda item: item.path))
    workers: list[Worker] = []
    try:
        while files or workers:
            while files and len(workers) < num_workers:
                workers.append(Worker(files.popleft()))
            worker = connection.wait(workers)[0]
            for report in worker.next_reports():
                session.config.hook.pytest_runtest_logreport(report=report)
            if worker.has_crashed or not worker.items:
                worker.close()
                workers.remove(worker)
                if worker.items:
                    files.appendleft(worker.items)
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
            if session.shouldstop:
                raise session.Interrupted(session.shouldstop)
    finally:
        for worker in workers:
            worker.interrupt()
        for worker in workers:
            worker.close()


class Worker:
    """A process that runs the tests of one file."""

    def __init__(self, items: Items) -> None:
        self.items = items  # those without a report so far
        self.has_crashed = False
        self._pipe, theirs = FORK.Pipe(duplex=False)
        self._process = FORK.Process(target=_work, args=(items, theirs))
        self._process.start()
        theirs.close()

    def fileno(self) -> int:
        return self._pipe.fileno()

    def next_reports(self) -> list[pytest.TestReport]:
        """Return the reports of the next test, or a failure if that test ended the process."""
        item = self.items.pop(0)
        try:
            return self._pipe.recv()
        except EOFError:
            self.has_crashed = True
            self._process.join(CLEAN_UP_S)
            text = f"The process of this test ended with exit code {self._process.exitcode}."
            return [pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")]

    def interrupt(self) -> None:
        """Send Ctrl-C, so that the fixtures end their processes too."""
        if self.items and self._process.is_alive():
            os.kill(self._process.pid, signal.SIGINT)

    def close(self) -> None:
        self._process.join(CLEAN_UP_S)
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _work(items: Items, pipe: connection.Connection) -> None:
    gc.freeze()  # a collection would copy the parent's memory
    os.setpgrp()  # Ctrl-C reaches the program alone, which tells its workers
    die_with_parent()
    config = items[0].config
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()  # it writes to files that all processes have in common
    capture.start_global_capturing()
    capture.suspend_global_capture()
    config.pluginmanager.register(_Sender(pipe))
    try:
        for item, next_item in zip_longest(items, items[1:]):  # after the last one, all fixtures end
            config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        items[0].session._setupstate.teardown_exact(None)


class _Sender:
    def __init__(self, pipe: connection.Connection) -> None:
        self._pipe = pipe

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        """Run the test as pytest does, and send its reports in place of printing them."""
        self._pipe.send(runtestprotocol(item, log=False, nextitem=nextitem))
        return True
