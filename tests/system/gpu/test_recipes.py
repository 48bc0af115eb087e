"""Every recipe gives the CPU's model on a GPU: whole devices in virtual time, with and without a restart."""

from functools import partial

import msgspec
import pytest
import structlog
import torch

from aggregation.recipes import RECIPES
from peer.config.fitting import drafted
from peer.config.peer_file import DataSettings, TrainSettings
from peer.train.trainers import new_trainer
from tests.node import worlds
from topology.registry import Piece

ROUNDS = 3
RESTART = [worlds.Fault(1.5, "kill", device=0, for_s=0.1)]
SOME = ["one-byte-zo", "noloco", "diloco", "dfedsam", "adloco", "des-loc"]
"""These use the GPU in the most different ways. The other cases are slow."""


def cases():
    for recipe in sorted(RECIPES):
        yield pytest.param(recipe, RESTART, id=f"{recipe}-restart", marks=() if recipe in SOME else pytest.mark.slow)
        yield pytest.param(recipe, [], id=recipe, marks=pytest.mark.slow)


def plan_of(recipe, faults):
    swarm = drafted(recipe, Piece("digits-mlp", {"hidden": 4}))
    rounds = msgspec.structs.replace(swarm.rounds, total=ROUNDS, start_members=3, interval_s=0.0, deadline_s=5.0)
    method = msgspec.structs.replace(swarm.method, local_steps=min(2, swarm.method.local_steps or 2))
    swarm = msgspec.structs.replace(swarm, rounds=rounds, method=method)
    return worlds.Plan(1, swarm, [1.0] * 3, 0.0, faults, [DataSettings(how="iid", of=20, index=n) for n in range(3)])


@pytest.mark.parametrize(("recipe", "faults"), list(cases()))
def test_a_recipe(recipe, faults, gpu, monkeypatch):
    models, trainers = {}, {}

    def remembered(config, **hooks):
        trainers[config.node] = new_trainer(config, **hooks)
        return trainers[config.node]

    monkeypatch.setattr("peer.train.trainers.new_trainer", remembered)
    for device in ("cpu", gpu):
        monkeypatch.setattr(worlds, "TrainSettings", partial(TrainSettings, device=device))
        with structlog.testing.capture_logs() as events:
            members = worlds.played(plan_of(recipe, faults))
        assert not [event["error"] for event in events if event["event"] == "trainer_failed"]
        assert {member.learning.progress.opened.device.partition(":")[0] for member in members} == {device}
        assert members[0].num_lives == 1 + len(faults)
        models[device] = torch.stack([trainers[member.identity.peer_id]._x for member in members])
    torch.testing.assert_close(models[gpu], models["cpu"], rtol=0, atol=1e-4)
