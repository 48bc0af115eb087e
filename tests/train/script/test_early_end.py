"""Two scripts with classes of their own give a model for both sites, whichever loop ends first."""

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from aggregation.sites import SiteRule
from peer.core.messages import Manifest
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client.requests import CheckSnapshot, Slot, Train
from peer.train.client.settings import TrainConfig
from peer.train.oracles.base import ignore
from tests.train.samples import SWARM
from topology.registry import ComponentSpec


def rows_of(classes, count):
    labels = torch.tensor(classes).repeat(count // len(classes))
    return 3 * torch.eye(8)[labels] + torch.randn(len(labels), 8), labels


class Site:
    def __init__(self, folder, classes, rows, steps, sizes):
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
        self.inputs, self.labels = rows_of(classes, rows)
        self.steps_left = steps
        self.author = bytes(classes) * 16
        rule = SiteRule("mix")
        self.weighting = rule.weighting(rows, rule.sizes(sizes), is_complete=True)
        config = TrainConfig(swarm=SWARM, seed=1, node="a", task=ComponentSpec("script"), folder=folder, batch_size=32)
        self.trainer = ScriptTrainer(config, Script(self.model, rows), on_progress=ignore, on_notice=ignore)

    def step(self):
        batch = torch.randint(len(self.labels), [32])
        loss = nn.functional.cross_entropy(self.model(self.inputs[batch]), self.labels[batch])
        parameters = list(self.model.parameters())
        for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            parameter.data -= 0.1 * gradient
        self.steps_left -= 1
        if not self.steps_left:
            self.trainer.end_loop()
        return self.trainer.count(loss)

    def train(self, round):
        is_done = not self.trainer.begin(Train(round, self.weighting))
        while not is_done:
            is_done = self.step()
        sent = self.trainer.trainer.train(round, self.weighting)
        manifest = Manifest(
            swarm=SWARM, space=SWARM, author=self.author, seq=round, round=round, steps=sent.steps,
            samples=len(self.labels), degree=1, size_bytes=sent.size_bytes, sha256=sent.sha256, codec="", produced_ms=0,
        )  # fmt: skip
        return Slot(sent.path, manifest, 0)


def play(sites):
    """Mix until three rounds after the last step. Return the model of the first site after each round."""
    models, quiet = [], 0
    while quiet < 3:
        round = len(models)
        quiet += not any(site.steps_left for site in sites)
        slots = [site.train(round) for site in sites]
        for site, slot in zip(sites, reversed(slots), strict=True):
            site.trainer.trainer.mix(round, round + 1, 1, [slot], site.weighting)
        models.append(sites[0].trainer.learner.x.clone())
    return models


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("rows", "steps"),
    [((960, 192), (600, 120)), ((960, 192), (600, 600)), ((640, 640), (1000, 200))],
    ids=["same epochs", "same steps", "one is shorter"],
)
def test_final_model_knows_the_classes_of_both_sites(tmp_path, rows, steps):
    sites = [Site(tmp_path / str(i), [2 * i, 2 * i + 1], rows[i], steps[i], rows) for i in range(2)]
    play(sites)
    sites[0].trainer.show()
    for classes in ([0, 1], [2, 3]):
        inputs, labels = rows_of(classes, 1000)
        assert (sites[0].model(inputs).argmax(1) == labels).float().mean() > 0.8


def test_a_pull_that_no_site_has_balanced_is_taken_back(tmp_path):
    sites = [Site(tmp_path / str(i), [2 * i, 2 * i + 1], 640, steps, (640, 640)) for i, steps in enumerate((160, 40))]
    *_, last_trained, pulled, _, final = play(sites)
    assert (final - last_trained).norm() < 0.01 * (pulled - last_trained).norm()


def test_the_pull_follows_the_learning_rate_of_the_others(tmp_path):
    def pull_at(last_rate):
        folder = tmp_path / str(last_rate)
        sites = [Site(folder / str(i), [2 * i, 2 * i + 1], 640, steps, (640, 640)) for i, steps in enumerate((160, 40))]
        ended = sites[1]
        for round, rate in enumerate([0.1] * 4 + [last_rate]):
            ended.weighting = replace(ended.weighting, others_rate=rate)
            before = ended.trainer.learner.x.clone()
            slots = [site.train(round) for site in sites]
            pull = ended.trainer.learner.x - before
            for site, slot in zip(sites, reversed(slots), strict=True):
                site.trainer.trainer.mix(round, round + 1, 1, [slot], site.weighting)
        return float(pull.norm())

    assert pull_at(0.025) / pull_at(0.1) == pytest.approx(0.25, rel=1e-3)


@pytest.mark.parametrize(
    ("sizes", "num_rejected"), [((4, 2), 0), ((30, 9, 3, 1.5, 1), 4), ((30, 4, 4), 2)], ids=["sound", "heals", "stays"]
)
def test_a_diverged_model_is_rejected_while_it_still_shrinks(tmp_path, sizes, num_rejected):
    judge, sender = (Site(tmp_path / str(i), [2 * i, 2 * i + 1], 640, 0, (640, 640)) for i in range(2))
    sender.trainer.end_loop()
    for round, size in enumerate(sizes):
        sender.trainer.learner.x.copy_(size * judge.trainer.learner.x)
        slot = sender.train(round)
        assert bool(judge.trainer.do(CheckSnapshot(slot.path, slot.manifest)).reason) == (round < num_rejected)
