"""`join` starts the trainer's process before the daemon, and hands it over."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from peer.train.client.prewarming import WORKER
from tests.cli.clinic import FOUND, LISTEN, SHA256, write_clinic
from tests.processes.devices import Devices

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.usefixtures("forked_commands")]
HEART = Path(__file__).parents[3] / "examples" / "heart"
UNFORKED = [sys.executable, "-c", "from peer.cli.main import main; main()"]


@pytest.mark.parametrize("has_team_code", [False, True])
def test_the_trial_becomes_the_trainer_unless_team_code_ran(devices: Devices, has_team_code: bool) -> None:
    write_clinic(devices.folder)
    table = ("swarm", "new", "clinic", "--data", str(HEART / "cleveland.csv"), "--yes", *LISTEN)
    assert devices.does(*(FOUND if has_team_code else table), "--no-train").returncode == 0
    devices.starts("clinic", "run", "clinic")
    devices.until(lambda: devices.status("clinic"))
    ticket = devices.does("swarm", "ticket", "clinic").stdout.strip()
    own = ("--data", "other.csv", "--trust", SHA256) if has_team_code else ("--data", str(HEART / "budapest.csv"))
    with (devices.folder / "bob.log").open("ab") as log:
        command = [*UNFORKED, "join", ticket, "bob", *own, *LISTEN]
        join = subprocess.Popen(
            command, cwd=devices.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    devices.processes["bob"] = join
    children = psutil.Process(join.pid).children
    devices.until(children)
    first = min(children(), key=psutil.Process.create_time)
    devices.until(lambda: "trainer_ready" in devices.log("bob"))
    (trainer,) = children()
    assert (trainer == first) is not has_team_code
    assert len(trainer.cmdline()) == 1 + len(WORKER) + 2, "only a spare has two arguments"
    assert "trainer_failed" not in devices.log("bob")
    join.terminate()
    assert join.wait() == 0
    assert not trainer.is_running()
