"""A team's code starts worker processes: a task's Python file, and scripts with and without a guard for `__main__`."""

import os
import subprocess
import sys
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

from peer.errors import ConfigError
from peer.train.client.requests import Mix, Train
from peer.train.client.script_executor import ScriptExecutor
from peer.train.failures import GUARD
from tests.system.trainers.test_script import SCRIPTS, config
from tests.waiting import OTHERS_GUARD_S
from tests.wording import mentions

pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(SCRIPTS.parents[2]), prepend=os.pathsep)


TASK = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from sizes.factors import scaled

def read(number):
    return scaled(number) + 1

def in_pool(method, function=read):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.map(function, [3])[0]

def nested(method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        return pool.submit(in_pool, method).result()
"""


def printed_by(lines, task=TASK):
    """Run `lines` in a new Python, which has run `task` as the module `task`."""
    Path("code/sizes").mkdir(parents=True)
    Path("code/sizes/factors.py").write_text("def scaled(number):\n    return 2 * number\n")
    Path("code/task.py").write_text(task)
    start = "from pathlib import Path\nfrom peer.train.team.running import run_user_file\n"
    program = f"{start}task = run_user_file(Path('code/task.py'), '')\n{lines}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=OTHERS_GUARD_S)
    return done.stdout + done.stderr


@pytest.mark.parametrize("method", [None, "spawn"])
def test_workers_and_their_workers_run_the_hashed_bytes(method):
    change = "for file in Path('code').rglob('*.py'): file.write_text('raise SystemExit')\n"
    calls = f"print(task.in_pool({method!r}), task.in_pool({method!r}, task.scaled), task.nested({method!r}))"
    assert printed_by(change + calls) == "7 6 7\n"


def test_a_pool_at_the_top_level_gets_an_error_if_its_workers_need_the_file():
    printed = printed_by("", TASK + "print(in_pool(None, scaled), in_pool('fork'), flush=True)\nin_pool(None)")
    assert mentions(printed, "6 7 … task.py: its top level starts worker processes … inside a function")


@pytest.mark.parametrize("method", ["forkserver", "fork"])
def test_the_simulators_forks_may_start_workers(method):
    lines = "from netsim.virtual.cohorts import sequential\nsequential.MIN_S = 0\n"
    assert printed_by(f"{lines}print(*sequential.Forks(2).each(lambda _: task.in_pool({method!r}), 3))") == "7 7 7\n"


def test_the_simulator_does_not_fork_an_open_pool():
    lines = """
from netsim.virtual.cohorts import sequential
sequential.MIN_S = 0
with task.ProcessPoolExecutor(1) as pool:
    print(*sequential.Forks(2).each(lambda number: pool.submit(task.read, number).result(), 3))
"""
    assert printed_by(lines) == "1 3 5\n"


def test_a_worker_ends_with_its_killed_trainer():
    lines = """
import os
from peer.train.team.workers import end_workers_with_this_process
end_workers_with_this_process()
pool = task.ProcessPoolExecutor(1)
print(pool.submit(os.getpid).result(), flush=True)
os._exit(0)
"""
    assert printed_by(lines).split()[0].isdecimal(), "the output ends only when the worker has ended"


HEAD = """
import multiprocessing, torch, murmuration
from torch.utils.data import DataLoader

def pool(method):
    with multiprocessing.get_context(method).Pool(1) as workers:
        workers.map(abs, [1])

def loader(method):
    list(DataLoader(range(1), num_workers=1, multiprocessing_context=method))

def join():
    return murmuration.join(torch.nn.Linear(1, 1), 8)

def loop(swarm, steps=100):
    for _ in range(steps):
        swarm.step(1.0)

def main():
    loop(join())
"""
PRIVATE = """
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
given = {"epsilon": 3} if __name__ == "__main__" else {}  # a worker does not get the swarm's
murmuration.make_private(model, optimizer, DataLoader(range(64), 8), epochs=1, max_grad_norm=1, **given)
"""
LAUNCHERS = {
    "file": ["python", "train.py"],
    "module": ["python", "-m", "train"],
    "shell": ["sh", "-c", "python train.py"],
}


def device_for(launcher, text, lines):
    Path("train.py").write_text(HEAD + text)
    return aclosing(ScriptExecutor(config(Path("state").absolute()), LAUNCHERS[launcher], on_line=lines.append))


async def two_rounds(device):
    with trio.fail_after(OTHERS_GUARD_S):
        await device.open()
        for round in range(2):
            await device.do(Train(round))
            await device.do(Mix(round, round + 1, 0))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("launcher", "text"),
    [
        ("module", "pool(None); main()"),
        ("file", "swarm = join(); loop(swarm, 7); print('after', __name__); loader(None); loop(swarm)"),
        ("file", "loader(None); main()"),
        ("file", "pool('spawn'); main()"),
        ("module", "swarm = join(); loader(None); loop(swarm)"),
        ("shell", "swarm = join(); pool('spawn'); loop(swarm)"),
        ("shell", "loader('spawn'); main()"),
        ("module", f"{PRIVATE}pool(None); main()"),
    ],
)
async def test_a_script_without_a_guard_gets_an_error_that_no_restart_follows(launcher, text):
    lines = []
    async with device_for(launcher, text, lines) as device:
        with pytest.raises(ConfigError, match=GUARD):
            await two_rounds(device)
    assert not [line for line in lines if "training alone" in line or line == "after __mp_main__"]


async def test_workers_in_the_last_lines_fail_these_lines():
    async with device_for("file", "with join() as swarm: loop(swarm)\npool('spawn')", []) as device:
        await two_rounds(device)
        with trio.fail_after(OTHERS_GUARD_S):
            await device.release()
            await device.over()
        assert GUARD in device.outcome.failure


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "text",
    [
        f"swarm = join()\n{GUARD} loader(None); loop(swarm)",
        f"{GUARD} pool(None); main()",
        f"{GUARD} (worker := multiprocessing.Process(target=main)).start(); worker.join()",
    ],
)
async def test_a_guard_around_the_loop_is_enough(text):
    lines = []
    async with device_for("file", text, lines) as device:
        await two_rounds(device)
    assert not [line for line in lines if "training alone" in line]
