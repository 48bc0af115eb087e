"""Daemons take the mean of all their final models; one of them is killed in the middle of that, and comes back."""

import hashlib
from itertools import combinations
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import safetensors.numpy

from netsim.local_swarm import LocalDaemon, LocalSwarm, log_events
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import is_done, until, until_done
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def result(daemon: LocalDaemon) -> str:
    """Return the hash of the newest snapshot that a daemon has written."""
    return hashlib.sha256(max(daemon.folder.rglob("snapshot-*.safetensors")).read_bytes()).hexdigest()


def is_merging(daemon: LocalDaemon) -> bool:
    status = daemon.status()
    return status is not None and "last exchange" in status.waiting_for


def test_all_end_with_the_same_model_though_one_is_killed_meanwhile(tmp_path: Path) -> None:
    file = SwarmFile(
        name="last",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        topology=ComponentSpec("ring"),
        protocol=ComponentSpec("rounds", {"schedule": {"name": "every", "rounds": 4}, "group": True}),
        method=MethodSettings(step=ComponentSpec("sgd", {"lr": 0.1, "momentum": 0.9})),
        rounds=RoundSettings(total=6, start_members=5, deadline_s=15.0),
    )
    with LocalSwarm(tmp_path / "peers", file, 5, data=DataSettings()) as swarm:
        swarm.start()
        told = swarm.daemons[1:]  # where to find the first one, which after so short a life would find nobody
        until(lambda: any(map(is_merging, told)), swarm)
        victim = next(daemon for daemon in told if is_merging(daemon))
        victim.kill()
        others = [daemon for daemon in swarm.daemons if daemon is not victim]
        until_done(others, swarm)
        assert len(set(map(result, others))) == 1
        victim.start()
        until(lambda: is_done(victim), swarm)
        assert result(victim) == result(others[0])
        settled = [
            line["num_models"] for daemon in others for line in log_events(daemon.log_path, ["last_exchange_settled"])
        ]
        assert len(settled) == 4
        assert set(settled) <= {4, 5}


def models_of(daemon: LocalDaemon) -> list[npt.NDArray[np.float32]]:
    """Return the model as the daemon trained it alone, and what it has now."""
    files = sorted(daemon.folder.rglob("checkpoint-*.safetensors"))[-2:]
    return [safetensors.numpy.load_file(file)["store.x"][0] for file in files]


def has_given(daemon: LocalDaemon) -> bool:
    return bool(list(log_events(daemon.log_path, ["last_exchange_model_given"])))


def test_nobody_has_the_model_of_another_one_though_one_is_killed_meanwhile(tmp_path: Path) -> None:
    file = SwarmFile(
        name="secret",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        protocol=ComponentSpec("rounds", {"group": True, "secret": True}),
        method=MethodSettings(step=ComponentSpec("sgd", {"lr": 0.1, "momentum": 0.9})),
        rounds=RoundSettings(total=3, start_members=4, deadline_s=5.0),
    )
    with LocalSwarm(tmp_path / "peers", file, 4, data=DataSettings()) as swarm:
        swarm.start()
        until(lambda: any(map(has_given, swarm.daemons)), swarm)
        *others, victim = swarm.daemons
        victim.kill()
        victim.start()  # on a busy machine another one may have come late, and two of four cannot merge
        until_done(swarm.daemons, swarm)
        assert len(set(map(result, swarm.daemons))) == 1
    [num_models] = {
        line["num_models"] for daemon in others for line in log_events(daemon.log_path, ["last_exchange_settled"])
    }
    alone, merged = zip(*map(models_of, swarm.daemons), strict=True)
    means = [np.mean(given, axis=0, dtype=np.float64) for given in combinations(alone, num_models)]
    assert min(np.abs(merged[0] - mean).max() for mean in means) < 1e-7
    for daemon in swarm.daemons:
        for content in (daemon.folder / "state" / "content").rglob("*"):
            assert not content.is_file() or not any(model.tobytes()[:64] in content.read_bytes() for model in alone)
