"""Some sandboxes hide /proc, which torch needs for its usual conversion to half precision."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.namespaces.conftest import skip_without_lab

pytestmark = pytest.mark.processes

HIDING_PROC = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh")
SWARM = "from tests.system.swarms.test_leaves import *; test_leaves(relayed_members_become_leaves)"


@pytest.mark.slow
def test_a_swarm_sends_half_precision_with_shared_squares_and_momentum():
    skip_without_lab()
    subprocess.run([*HIDING_PROC, sys.executable, "-c", SWARM], cwd=Path(__file__).parents[3], check=True)
