"""Every recipe gives the CPU's model on a GPU: two devices in virtual time, of which one is killed and restarts."""

from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import structlog
import torch

from aggregation.recipes import RECIPES
from peer.config.peer_file import DataSettings, TrainSettings
from peer.planning.fitting import draft_settings
from peer.train.trainer.kinds import new_trainer
from tests.node import worlds
from tests.system.gpu.test_tasks import HOSPITAL, table_of
from topology.registry import ComponentSpec

ROUNDS = 3
RESTART = [worlds.Fault(1.5, "kill", device=0, for_s=0.1)]
SOME = ["one-byte-zo", "noloco", "diloco", "prototypes"]
"""These use the GPU in the most different ways. The other cases are slow."""


def plan_of(recipe):
    replace = msgspec.structs.replace
    task, data = ComponentSpec("digits-mlp", {"hidden": 4}), [DataSettings(how="iid", of=20, index=n) for n in range(2)]
    if recipe == "dadao":  # it needs a convex loss
        task, data = table_of(HOSPITAL, ridge=0.01), 2 * [DataSettings(path=HOSPITAL)]
    swarm = draft_settings(recipe, task)
    rounds = replace(swarm.rounds, total=ROUNDS, start_members=2, interval_s=0.0, deadline_s=5.0)
    method = replace(swarm.method, local_steps=min(2, swarm.method.local_steps or 2))
    if recipe == "bristle":
        method = replace(method, selector=ComponentSpec("head", {"layers": ["2"]}))
    return worlds.Plan(1, replace(swarm, rounds=rounds, method=method), [1.0, 1.0], 0.0, RESTART, data)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "recipe", [pytest.param(name, marks=() if name in SOME else pytest.mark.slow) for name in RECIPES]
)
def test_a_recipe(recipe, gpu, monkeypatch):
    models, trainers = {}, {}

    def remembered(config, **hooks):
        trainers[config.node] = new_trainer(config, **hooks)
        trainers[config.node].learner.clock = lambda: 0.0  # for timed step counts
        return trainers[config.node]

    monkeypatch.setattr(
        "peer.train.trainer.parts.slices.time", SimpleNamespace(monotonic=lambda: 0.0)
    )  # one slice a round
    monkeypatch.setattr("tests.doubles.inline_executor.new_trainer", remembered)
    for device in ("cpu", gpu):
        monkeypatch.setattr(worlds, "TrainSettings", partial(TrainSettings, device=device))
        with structlog.testing.capture_logs() as events:
            members = worlds.played(plan_of(recipe))
        assert not [event["error"] for event in events if event["event"] == "trainer_failed"]
        assert {member.learning.progress.opened.device.partition(":")[0] for member in members} == {device}
        assert [member.num_lives for member in members] == [2, 1]
        models[device] = torch.stack([trainers[member.identity.peer_id].learner.x for member in members])
    torch.testing.assert_close(models[gpu], models["cpu"], rtol=0, atol=1e-4)
