"""A task with its own loss trains, whatever its model takes and returns."""

from pathlib import Path

import pytest
import torch

from tests.train.samples import slot_of
from tests.train.team import opened, team

NET = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, {arguments}):
        return {result}

def model():
    return Net()

def data(path):
    return list(zip(*pairs(200)))
"""
ENTROPY = "nn.functional.cross_entropy"

KINDS = {
    "dictionary": ("x", "{'out': self.layer(x)}", f"{ENTROPY}(model(batch[0])['out'], batch[1])", ""),
    "tuple": ("x", "self.layer(x), x", f"{ENTROPY}(model(batch[0])[0], batch[1])", ""),
    "two inputs": ("x, scale", "self.layer(x) * scale", f"{ENTROPY}(model(batch[0], 2), batch[1])", ""),
    "returns its loss": ("x, y", f"{ENTROPY}(self.layer(x), y)", "model(*batch)", ""),
    "detector": (
        "images, targets=None",
        f"{{'class': {ENTROPY}(self.layer(torch.stack(images)), torch.stack([one['y'] for one in targets]))}}"
        " if self.training else [{} for _ in images]",
        "sum(model(*batch).values())",
        "[x for x, _ in samples], [{'y': y} for _, y in samples]",
    ),
    "gradient in the loss": (
        "x",
        "self.layer(x)",
        "(torch.autograd.grad(model(x := batch.requires_grad_()).sum(), x, create_graph=True)[0] - 1).square().mean()",
        "torch.stack([x for x, _ in samples])",
    ),
    "graph": (
        "nodes, links",
        "self.layer(links @ nodes)",
        f"{ENTROPY}(model(batch['nodes'], batch['links']), batch['y'])",
        "dict(size=len(samples), nodes=torch.stack([x for x, _ in samples]).repeat(3, 1),"
        " links=torch.eye(3 * len(samples)), y=torch.stack([y for _, y in samples]).repeat(3), weights=torch.ones(2))",
    ),
}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("kind", KINDS)
def test_a_task_with_its_own_loss_is_trained_and_measured(tmp_path: Path, kind: str) -> None:
    arguments, result, loss, batch = KINDS[kind]
    source = NET.format(arguments=arguments, result=result) + f"\ndef loss(model, batch):\n    return {loss}\n"
    source += f"\ndef collate(samples):\n    return {batch}\n" if batch else ""
    trainer, neighbour = opened(team(tmp_path / "a", source)), opened(team(tmp_path / "b", source, node="peer-1"))
    first = trainer.snapshot().accuracy
    for number in range(3):  # the second model of a neighbour has its labels checked
        trainer.train(number)
        slot = slot_of(neighbour._opened(resumed=False), neighbour.train(number), number)
        mixed = trainer.mix(number, number + 1, 1, [slot])
    assert mixed.own_accuracy.metric == "exp(-loss)"
    assert first < mixed.accuracy <= 1


def test_a_model_with_scores_keeps_its_accuracy(tmp_path: Path) -> None:
    source = NET.format(arguments="x", result="self.layer(x)")
    source += f"\ndef loss(model, batch):\n    return {ENTROPY}(model(batch[0]), batch[1])\n"
    assert opened(team(tmp_path, source)).train(0).own_accuracy.metric == "accuracy"


def test_float64_data_reach_a_float64_model_unrounded(tmp_path: Path) -> None:
    source = """
    def model():
        return nn.Linear(1, 1).double()

    def data(path):
        return [torch.tensor([1 + 2**-40], dtype=torch.float64)] * 20

    def loss(model, batch):
        return model((batch - 1) * 2**40).sub(3).square().mean()
    """
    trainer = opened(team(tmp_path, source, local_steps=30))
    before = trainer.learner.x.clone()
    assert trainer.train(0).accuracy == pytest.approx(1, abs=1e-3)
    assert not torch.isclose(trainer.learner.x[0], before[0]), "the weight has a gradient only if the input is not 0"
