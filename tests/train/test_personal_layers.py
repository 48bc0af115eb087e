"""Layers that a selector excludes are trained by each device, saved, and never sent."""

import msgspec
import pytest
import torch

from peer.planning.plan import SwarmRequest, plan_swarm
from peer.train.client.notices import FROZEN
from peer.train.trainer.rounds import Trainer
from tests.train.sites import accuracies
from tests.train.team import opened, team
from topology.registry import ComponentSpec

RATINGS = """
class Ratings(nn.Module):
    def __init__(self):
        super().__init__()
        self.user, self.item = (nn.Embedding.from_pretrained(torch.zeros(8, 1), freeze=False) for _ in range(2))
        self.unused = nn.Parameter(torch.ones(1))
    def forward(self, ids):
        return self.unused * (self.user(ids[:, 0]) + self.item(ids[:, 1]))
def model(): return Ratings()
def data(path):
    ids = torch.cartesian_prod(torch.arange(8), torch.arange(8))
    return ids, (1 if path.endswith("a") else -1) * (ids[:, 0] - 3.5) + ids[:, 1] / 8
"""
EXCLUDED = {"include": "(user|item).*", "exclude": "user.*"}
PERSONAL = ComponentSpec("regex", {**EXCLUDED, "trains_excluded": True})


@pytest.mark.parametrize("step", [ComponentSpec("adam", {"lr": 0.1}), ComponentSpec("sgd", {"lr": 1.0})], ids=str)
def test_sites_with_opposite_users_both_learn(tmp_path, step):
    configs = [team(tmp_path / name, RATINGS, selector=PERSONAL, step=step, node=name) for name in "ab"]
    *_, last = accuracies(configs, 12)
    assert min(last) > 0.95


def test_a_checkpoint_has_the_layers_of_its_round(tmp_path):
    config = team(tmp_path / "a", RATINGS, selector=PERSONAL)
    first = opened(config)
    for round in range(2):
        first.train(round)
        first.mix(round, round + 1, 0, [])
    assert first.learner.space.width == 8, "only the items are sent"
    assert first.learner.model.unused.item() == 1, "`include` freezes the rest"
    before = first.learner.state.copy()
    saved = first.learner.model.user.weight.detach().clone()
    first.saver.save()
    first.train(2)
    assert before.local["user.weight"].equal(saved)
    resumed = opened(config)
    resumed.train(2)
    assert not torch.equal(resumed.learner.model.user.weight, saved)
    assert resumed.learner.model.user.weight.equal(first.learner.model.user.weight)


def test_without_the_setting_they_stay_frozen_and_are_named(tmp_path):
    notices = []
    config = team(tmp_path, RATINGS, selector=ComponentSpec("regex", EXCLUDED))
    trainer = Trainer(config, on_notice=lambda *notice: notices.append(notice))
    trainer.open()
    trainer.train(0)
    assert not trainer.learner.model.user.weight.any()
    assert "user.weight" in dict(notices)[FROZEN]


@pytest.mark.parametrize(("given", "is_on"), [({}, True), ({"trains_excluded": False}, False)])
def test_a_new_swarm_writes_the_setting(given, is_on):
    request = SwarmRequest(settings={"method.selector": {"name": "regex", "exclude": "2.*", **given}})
    selector = plan_swarm(request, tries=False).swarm.method.selector
    assert msgspec.to_builtins(selector.params)["trains_excluded"] is is_on
