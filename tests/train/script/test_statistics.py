"""Counters and statistics never make an honest model look hostile, and have bounds of their own."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from peer.script.flower.client import ClientModel
from peer.script.flower.steps import ClientTrainer, FlowerClient
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client.requests import Slot, Train
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import AdmitModel
from peer.train.oracles.base import ignore
from tests.train.samples import SWARM, slot_of, values
from topology.registry import ComponentSpec

KINDS = ["app", "client", "script"]
LARGE_SITE = {"1.running_mean": 5e4, "1.running_var": 1e10, "1.num_batches_tracked": 1e5, "1.rows": 1e6}


def trained(folder: Path, kind: str, changes: dict[str, float], mixer: str = "linear") -> tuple[ScriptTrainer, Slot]:
    """Return a trainer and its snapshot, after a round that has set these tensors."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    model[1].rows = nn.Parameter(torch.zeros(()), requires_grad=False)
    arrays = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
    script, new_trainer = Script(model, 10, unfreezes=True), ScriptTrainer
    if kind != "script":
        model = ClientModel(list(arrays.values()))
        named = arrays if kind == "app" else {str(place): one for place, one in enumerate(arrays.values())}
        script = Script(model, 10, is_client=True)
        new_trainer = partial(ClientTrainer, client=FlowerClient(lambda: None, model.bounds(named)))
    config = TrainConfig(
        swarm=SWARM, seed=1, node="a", task=ComponentSpec("script"), folder=folder, mixer=ComponentSpec(mixer)
    )
    trainer = new_trainer(config, script, on_progress=ignore, on_notice=ignore)
    opened = trainer.open()
    trainer.begin(Train(0))
    for name, tensor in zip(arrays, model.state_dict().values(), strict=True):
        if name in changes:
            tensor.fill_(changes[name])
    trainer.count(0.0)
    return trainer, slot_of(opened, trainer.trainer.train(0), 0, author=folder.name.encode(), degree=4)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("own", "other", "reason"),
    [
        ({}, LARGE_SITE, ""),
        ({}, {"1.running_var": 1e30}, "norm_too_large"),
        (LARGE_SITE, {"0.weight": 100}, "norm_too_large"),
        (LARGE_SITE, {"2.bias": 100}, "norm_too_large"),
    ],
)
def test_weights_and_statistics_are_bounded_apart(
    tmp_path: Path, kind: str, own: dict, other: dict, reason: str
) -> None:
    trainer, _ = trained(tmp_path / "a", kind, own)
    _, slot = trained(tmp_path / "b", kind, other)
    assert trainer.trainer.admit(slot.path).reason == trainer.do(AdmitModel(slot.path)).reason == reason


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_robust_rule_drops_the_attacker_and_not_the_large_site(tmp_path: Path, kind: str) -> None:
    trainer, own = trained(tmp_path / "a", kind, {}, "nna")
    expected = values(own.path)
    others = {"b": {}, "c": {}, "d": LARGE_SITE, "e": {"0.weight": 2}}
    mixed = trainer.trainer.mix(0, 1, 4, [trained(tmp_path / name, kind, one)[1] for name, one in others.items()])
    assert [one.got > 0 for one in mixed.weights.values()] == [True, True, True, False]
    assert values(trainer.trainer.snapshot().path) == pytest.approx(expected)
    trainer.close()
