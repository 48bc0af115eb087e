"""Waiting for real daemons ends as soon as one of them has failed."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from netsim.local_swarm import LocalDaemon
from tests.processes.whole_run import until


def test_until_fails_once_a_daemon_has_ended_with_an_error(tmp_path: Path) -> None:
    daemon = LocalDaemon(0, tmp_path, "peer")
    daemon.log_path.write_text("its last line\n")
    daemon.process = subprocess.Popen([sys.executable, "-S", "-c", "raise SystemExit(3)"])
    with pytest.raises(AssertionError, match=r"exit code 3:\nits last line"):
        until(lambda: False, SimpleNamespace(daemons=[daemon]))  # type: ignore[arg-type]
