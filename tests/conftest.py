"""What holds for all tests: patience with slow machines, one thread for torch, and one page for figures."""

import gc
import inspect
import logging
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import hypothesis
import pytest
import structlog

from tests import idle_clock
from tests.quick import changed_files

if TYPE_CHECKING:
    from tests.processes.devices import Devices

pytest_plugins = [
    "tests.leftovers",
    "tests.scheduler",
    "tests.shares",
    "tests.processor_seconds",
    "tests.gpu.plugin",
]

# The same examples in every run, and no limits of time; to look for others: --hypothesis-profile default.
hypothesis.settings.load_profile("ci")

# Tests make thousands of files durable, for each of which a disk takes milliseconds: in memory they cost no waiting.
MEMORY = Path("/dev/shm")
if "TMPDIR" not in os.environ and MEMORY.is_dir() and os.access(MEMORY, os.W_OK):
    stat = os.statvfs(MEMORY)
    if stat.f_bavail * stat.f_frsize > 4e9 and not stat.f_flag & os.ST_NOEXEC:  # containers often have 64 MB there
        os.environ["TMPDIR"] = tempfile.tempdir = str(MEMORY)

# No test may send anything to this machine's proxy.
for variable in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"):
    os.environ.pop(variable, None)

# Who is started in the background by a shell ignores Ctrl-C, and so would every program that tests start and interrupt.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--figures", metavar="PAGE", type=Path, help="write what the experiments measured to this page")


@pytest.hookimpl(tryfirst=True)  # the first mark counts, and pytest-trio gives one to every asynchronous test
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deadlines of tests within one process are counted by `idle_clock`: a slow machine breaks none.

    Changed files run first, because they fail most often. Files that start other processes follow, or the last of
    them would keep one worker busy and the others idle.
    """
    for item in items:
        test = getattr(item, "obj", None)
        test = getattr(getattr(test, "hypothesis", None), "inner_test", test)
        if inspect.iscoroutinefunction(test) and item.get_closest_marker("processes") is None:
            item.add_marker(pytest.mark.trio(run=idle_clock.run))
    long = {item.path for item in items if item.get_closest_marker("processes") is not None}
    changed = {config.rootpath / name for name in changed_files()}
    items.sort(key=lambda item: (item.path not in changed, item.path not in long))


def pytest_collection_finish() -> None:
    """What all tests share stays to the end: the garbage collector need not look through it again and again."""
    gc.freeze()


@pytest.fixture(autouse=True)
def _no_waiting_counter() -> Iterator[None]:
    """A script that a test leaves in its first step keeps a global hook of torch, which later tests must not get."""
    yield
    if layers := sys.modules.get("torch.nn.modules.module"):
        layers._global_forward_pre_hooks.clear()


@pytest.fixture(autouse=True)
def _no_handler_for_children() -> Iterator[None]:
    """A DataLoader with workers leaves a handler of SIGCHLD. A child that ends with `trio.run` then fails a test."""
    yield
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


@pytest.fixture
def forked_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Daemons and other command lines that the test starts are forked, which spares each the imports."""
    from tests.forked_commands import fork_commands  # here: it imports all that they need

    fork_commands(monkeypatch)


@pytest.fixture
def devices(tmp_path: Path) -> Iterator[Devices]:
    """Real devices in a folder of the test. Their processes end with it."""
    from tests.processes.devices import Devices

    devices = Devices(tmp_path)
    yield devices
    devices.kill()


def pytest_runtest_teardown(item: pytest.Item) -> None:
    """A daemon within a test has warnings logged from then on, and pytest would not see those of later tests."""
    logging.captureWarnings(False)


def has_address(host: str) -> bool:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Spinning threads of torch make a busy machine ten times slower. Tests without torch do not import it here.

    A daemon within the tests configures how events are logged: the next test is not to write where that one did.
    """
    if (address := item.get_closest_marker("address")) and not has_address(*address.args):
        pytest.skip(f"this machine lacks the address {address.args[0]}")
    structlog.reset_defaults()
    if public_dht := sys.modules.get("peer.net.public.dht"):
        public_dht.well_known_nodes = tuple  # no test may dial a public node
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)
