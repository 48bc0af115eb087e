"""No process of a script survives its end or its owner."""

import subprocess
import sys
from contextlib import aclosing, closing
from pathlib import Path

import psutil
import pytest
import trio

from peer.errors import TrainerError
from peer.system.process_family import ProcessFamily
from peer.train.client.script_executor import ScriptExecutor
from tests.system.trainers.test_script import config
from tests.waiting import until

pytestmark = pytest.mark.processes

ORPHAN = "import os, time; os.setsid(); print(os.getpid(), flush=True); time.sleep(600)"
SCRIPT = f'({sys.executable} -c "{ORPHAN}" &); env -i /bin/sleep 600 & echo $!; echo $$; wait'
"""It prints three pids: an orphan in its own session, a child without the mark, and itself."""

OWNER = """
import os, subprocess, sys
from pathlib import Path
from peer.system.process_family import ProcessFamily

family = ProcessFamily(Path(sys.argv[1]))
print(family._guard.pid, flush=True)
subprocess.run(["sh", "-c", sys.argv[2]], env=os.environ | family.variables)
"""


def is_running(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture
def owner(tmp_path):
    """An owner of the folder "a", its guard, and the processes of its script."""
    with psutil.Popen([sys.executable, "-c", OWNER, tmp_path / "a", SCRIPT], stdout=subprocess.PIPE) as process:
        guard, *script = (psutil.Process(int(process.stdout.readline())) for _ in range(4))
        yield process, guard, script
        for one in filter(is_running, [process, *script]):
            one.kill()


async def test_the_guard_ends_all_processes_when_their_owner_is_killed(owner):
    process, guard, script = owner
    process.kill()
    await until(lambda: not any(map(is_running, [*script, guard])))


async def test_the_next_start_in_that_folder_ends_them_if_the_guard_was_killed_too(owner, tmp_path):
    process, guard, script = owner
    guard.kill()
    process.kill()
    with closing(ProcessFamily(tmp_path / "ab")), closing(ProcessFamily(tmp_path / "b")):
        await trio.sleep(0.1)
        assert all(map(is_running, script)), "these are other folders"
    with closing(ProcessFamily(tmp_path / "a")):
        await until(lambda: not any(map(is_running, script)))


async def test_a_script_that_ends_by_itself_leaves_no_process(tmp_path):
    command = ["sh", "-c", "sleep 600 > /dev/null 2>&1 & echo $! > pid"]
    async with aclosing(ScriptExecutor(config(tmp_path / "a"), command, folder=tmp_path)) as device:
        with pytest.raises(TrainerError):
            await device.open()
        pid = int(Path(tmp_path, "pid").read_text())
        await until(lambda: not any(is_running(one) for one in psutil.process_iter() if one.pid == pid))
