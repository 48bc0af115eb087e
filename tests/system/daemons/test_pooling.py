"""Real scripts pool values, and keep them in backups and exports."""

import json
import math
from contextlib import aclosing, closing

import pytest
import trio
from msgspec.structs import replace

from netsim.local_swarm import LocalSwarm, log_events
from peer.cli.device.backup import backup_files
from peer.cli.main import exit_code_of
from peer.config.peer_file import DataSettings
from peer.config.reading import read_peer_file
from peer.core.pooling.results import combined
from peer.errors import TrainerError
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.pooling.server import serve_calls
from peer.train.client.outcome import ScriptStage
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.script_socket import ScriptSocket
from tests.processes.whole_run import until
from tests.system.daemons.test_scripts import printed
from tests.system.trainers.test_script import config

pytestmark = pytest.mark.processes

SCRIPT = """
import os, sys
import murmuration, torch

rows = torch.tensor([float(word) for word in sys.argv[1:]])
first = murmuration.all_gather("first", rows[0])
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    rows = rows[int(os.environ["RANK"]) :: 2]
mean, std = murmuration.pooled_mean_std("inputs", rows)
classes = murmuration.pooled_categories("classes", rows.long())
sys.stdout.write(f"pooled {sum(first):g} {mean:g} {std:g} {sum(classes)}\\n")
model = torch.nn.Linear(1, 1)
if "RANK" in os.environ:
    model = torch.nn.parallel.DistributedDataParallel(model)
with murmuration.join(model, 2, batch_size=2) as swarm:
    swarm.step(1.0)
"""
TORCHRUN = ("torchrun", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2")


@pytest.mark.slow
@pytest.mark.parametrize("launcher", [("python",), TORCHRUN])
def test_all_sites_and_ranks_get_one_result(tmp_path, launcher):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    request = SwarmRequest(name="team", task="script", settings={"rounds.interval_s": 0}, start_members=2)
    file = plan_swarm(request).founded_by("the first daemon", request).swarm
    with LocalSwarm(tmp_path / "peers", file, 2, data=DataSettings()) as swarm:
        north, south = swarm.daemons
        north.script, south.script = ("python", str(script), "1", "7"), (*launcher, str(script), "9", "15")
        swarm.start()
        until(lambda: all(list(log_events(one.log_path, ("version_agreed",))) for one in swarm.daemons), swarm)
    lines = printed(north, "pooled") + printed(south, "pooled")
    assert lines == [["10", "8", "5", "32"]] * (3 if launcher == TORCHRUN else 2)
    assert len(list(log_events(south.log_path, ("pooled_value_offered",)))) == 3
    assert not exit_code_of(["export", str(south.folder), "-o", str(tmp_path / "model")])
    exported = json.loads((tmp_path / "model" / "pooled.json").read_bytes())
    assert exported == {"inputs": {"mean": 8, "std": 5}, "classes": {"categories": [1, 7, 9, 15]}}
    settings = south.folder / "peer.toml"
    assert "state/pooled" in backup_files(read_peer_file(settings), settings, swarm.swarm, with_model=False)


LOGS_OUT = """
import shutil, sys
import murmuration, torch

for name in ("before", "between"):
    shutil.rmtree(sys.argv[1], ignore_errors=True)
    murmuration.all_gather(name, 1)
shutil.rmtree(sys.argv[1], ignore_errors=True)
murmuration.join(torch.nn.Linear(1, 1), 2, batch_size=2).step(1.0)
"""


async def test_a_logout_removes_no_socket(tmp_path):
    async def echo(request):
        return combined(request.call.function, [request.value])

    memory, orphan = tmp_path / "memory", tmp_path / "script-sockets" / "of a killed daemon"
    memory.mkdir()
    orphan.mkdir(parents=True)
    settings = replace(config(tmp_path / "snapshots"), memory=memory)
    async with aclosing(ScriptExecutor(settings, ["python", "-c", LOGS_OUT, str(memory)])) as script:
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_calls, script, echo)
            await script.open()
            nursery.cancel_scope.cancel()
        assert script.stage > ScriptStage.STARTING
    assert not any(orphan.parent.iterdir())


def test_a_socket_takes_the_first_folder_that_works(tmp_path):
    (tmp_path / "file").touch()
    with closing(ScriptSocket(tmp_path / "file", tmp_path / "folder")) as listening:
        assert listening.path.is_relative_to(tmp_path / "folder")


async def test_the_wait_for_other_sites_is_no_hang(tmp_path, autojump_clock, monkeypatch):
    # Virtual time would skip the wait for the killed process.
    monkeypatch.setattr("peer.train.client.worker_process._REAP_S", math.inf)
    script = ScriptExecutor(config(tmp_path), ["sleep", "600"], hang_timeout_s=60, start_timeout_s=60)
    async with aclosing(script):
        with script.waiting(), trio.move_on_after(600) as wait:
            await script.open()
        assert wait.cancelled_caught
        with pytest.raises(TrainerError, match="no sign of life"):
            await script.open()
