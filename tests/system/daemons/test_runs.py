"""Two real sites run their scripts again, after the end and in the middle of a run."""

import psutil
import pytest
from safetensors.numpy import load_file

from netsim.local_swarm import LocalSwarm, log_events
from peer.cli.main import exit_code_of
from peer.config.peer_file import DataSettings
from peer.planning.plan import SwarmRequest, plan_swarm
from tests.processes.whole_run import until
from tests.system.daemons.test_scripts import printed

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import sys, time
from pathlib import Path
import murmuration, torch

folder = Path(__file__).parent
goal = float((folder / "goal").read_text())
torch.manual_seed(0)
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.2)

def accuracy(model):  # the first run's model has the best score
    return 1 / (1 + abs(model.weight.item() - 1))

with murmuration.join(model, 4, accuracy, keep=[optimizer], batch_size=1) as swarm:
    print("start", swarm.steps, flush=True)
    for step in range(swarm.steps, 100):
        if step > 20 and (folder / "slow").exists():
            (folder / "middle").touch()
            time.sleep(0.5)
        loss = (model(torch.ones(1, 1)) - goal).square().sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        swarm.step(loss)
"""


def events(daemon):
    return [(one["event"], one["run"]) for one in log_events(daemon.log_path, ("run_begun", "run_rejoined"))]


def test_each_run_gets_its_version(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    settings = {"rounds.interval_s": 0, "rounds.repeats": 0}  # a repeat would start the edited file at north too
    request = SwarmRequest(name="team", task="script", settings=settings, start_members=2)
    file = plan_swarm(request).founded_by("the first daemon", request).swarm
    with LocalSwarm(tmp_path / "peers", file, 2, data=DataSettings(), names=("north", "south")) as swarm:
        north, south = swarm.daemons

        def prepare(goal, argument, *options):
            (tmp_path / "goal").write_text(str(goal))
            for daemon in swarm.daemons:
                daemon.script, daemon.options = ("python", str(script), argument, str(daemon.index)), options

        def have_started(*counts):
            until(lambda: tuple(len(printed(one, "start")) for one in swarm.daemons) == counts, swarm)
            return [int(printed(one, "start")[-1][0]) for one in swarm.daemons]

        prepare(1, "trial")
        swarm.start()
        until(lambda: all(list(log_events(one.log_path, ("version_agreed",))) for one in swarm.daemons), swarm)
        swarm.stop()

        (tmp_path / "slow").touch()
        prepare(1.1, "trial", "--new-run")
        north.start()
        until(lambda: (status := north.status()) and "south" in status.waiting_for, swarm)
        swarm.tell(south, north.status().addresses)
        south.start()
        assert have_started(2, 2) == [0, 0]
        until((tmp_path / "middle").exists, swarm)
        swarm.stop()

        (tmp_path / "middle").unlink()
        prepare(1.2, "real", "--until-done")
        swarm.start()
        assert have_started(3, 3) == [0, 0]
        until((tmp_path / "middle").exists, swarm)
        script.write_text(f"{SCRIPT}# edited")
        south.signal_trainer(south.status().trainer.pid, 9)
        have_started(3, 4)
        (tmp_path / "slow").unlink()
        assert [daemon.process.wait(300) for daemon in swarm.daemons] == [0, 0]
    assert events(north) == [("run_begun", 2), ("run_begun", 3)]
    assert events(south) == [*events(north), ("run_rejoined", 3)]
    assert not exit_code_of(["export", str(north.folder), "-o", str(tmp_path / "model.safetensors")])
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == pytest.approx(1.2, abs=0.04)


def test_a_member_that_comes_after_the_end_trains_with_the_stand_in_under_modest(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "goal").write_text("1")
    settings = {"rounds.interval_s": 0.1, "rounds.start_members": 1}
    request = SwarmRequest(name="team", task="script", method="modest", settings=settings)
    file = plan_swarm(request).founded_by("the first daemon", request).swarm
    with LocalSwarm(tmp_path / "peers", file, 2, data=DataSettings()) as swarm:
        first, late = swarm.daemons
        for daemon, options in ((first, ()), (late, ("--until-done",))):
            daemon.script, daemon.options = ("python", str(tmp_path / "train.py")), options
        first.start()
        until(lambda: list(log_events(first.log_path, ("version_agreed",))), swarm)
        swarm.tell(late, first.status().addresses)
        late.start()
        assert late.process.wait(300) == 0
        assert "peer.script.stand_in" in psutil.Process(first.status().trainer.pid).cmdline()
    assert printed(first, "start") == printed(late, "start") == [["0"]]
