"""Worker processes: when they are forked, and what they import."""

import os
import subprocess
import sys

import pytest

from netsim.experiments.workers import ONE_THREAD

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks")]

INHERITS = """
import sys, threading
import netsim.experiments.sim_command
from netsim.experiments.workers import local_workers

def inherits():
    with local_workers(1) as workers:
        return workers.submit(eval, "hasattr(__import__('sys'), 'mark')").result()

sys.mark = True
print(inherits())
threading.Thread(target=threading.Event().wait, daemon=True).start()
print(inherits())
"""

IMPORTS = """
import sys
from netsim.experiments.workers import import_simulator

import_simulator()
print([name for name in ("trio", "pycrdt", "libp2p", "sklearn", "pandas") if name in sys.modules])
"""


CALLER = """
import os, sys
from netsim.experiments.workers import ONE_THREAD, local_workers

with local_workers(2, is_command=False) as workers:
    print(workers.submit(os.getenv, "OMP_NUM_THREADS").result())
print([name for name in ONE_THREAD if name in os.environ], "torch" in sys.modules)
"""


def output_of(script: str) -> list[str]:
    environment = {name: value for name, value in os.environ.items() if name not in ONE_THREAD}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_command_forks_its_workers_unless_it_has_threads():
    assert output_of(INHERITS) == ["True", "False"]


def test_only_the_workers_of_a_program_get_one_thread():
    assert output_of(CALLER) == ["1", "[] False"]


@pytest.mark.slow
def test_the_simulator_loads_no_library_of_the_daemon():
    assert output_of(IMPORTS) == ["[]"]
