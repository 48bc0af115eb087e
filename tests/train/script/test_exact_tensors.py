"""Half precision cuts no value silently."""

import pytest
import torch
from torch import nn

from peer.planning.plan import SwarmRequest, plan_swarm
from peer.train.client.notices import CUT_VALUES
from tests.train.script.sites import lower_thresholds, new_swarm, play, stored_swarm
from tests.train.script.test_fitted import site


class Prices(nn.Module):
    def __init__(self, constants, width=100):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.Sequential(nn.Linear(20, width), nn.LayerNorm(width), nn.Linear(width, 2))
        self.constants = nn.Parameter(constants.clone(), requires_grad=False)

    def forward(self, x):
        return self.layers(x)


CONSTANTS = {
    "large": torch.tensor([207_000.0, 115_001.5]),
    "tiny": torch.tensor([1e-9, 3e-12]),
    "table": torch.linspace(1, 400_000, 5000).view(50, 100),
}
FORMS = {"changes": {}, "whole": {"changes": False}}


@pytest.fixture(autouse=True)
def all_models_are_large(monkeypatch):
    lower_thresholds(monkeypatch, changes_from=100, half_from=100)


def played(folder, swarm, constants=(1.0,), rate=0.01, width=100):
    sites = [site(folder, swarm, rows, count=8, model=Prices(torch.as_tensor(constants), width)) for rows in (20, 29)]
    for one in sites:
        one.optimizer.param_groups[0]["lr"] = rate
    play(sites, swarm)
    return sites


def cuts(one):
    return [detail for event, detail in one.notices if event == CUT_VALUES]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", CONSTANTS)
def test_constants_survive_in_a_new_swarm(tmp_path, name, form):
    sites = played(tmp_path, new_swarm(**FORMS[form]), CONSTANTS[name])
    for one in sites:
        assert one.trainer.learner.config.codec.name == "half"
        assert torch.equal(one.model.constants, CONSTANTS[name])
        assert not cuts(one)


@pytest.mark.parametrize("width", [100, 10], ids=["some are rounded", "all are exact"])
def test_members_that_send_changes_end_with_the_same_bits(tmp_path, width):
    first, second = played(tmp_path, new_swarm(), width=width)
    assert first.opened.base
    assert torch.equal(first.trainer.learner.x, second.trainer.learner.x)


@pytest.mark.parametrize("form", FORMS)
def test_an_older_swarm_keeps_its_layout_and_names_the_large_tensor_that_it_cuts(tmp_path, form):
    for one in played(tmp_path, stored_swarm(exact_tensors=False, **FORMS[form]), CONSTANTS["table"]):
        assert "huge" not in {segment.kind for segment in one.trainer.learner.space.segments}
        (detail,) = cuts(one)
        assert "constants" in detail


def test_small_steps_of_a_normalisation_arrive_in_each_swarm(tmp_path):
    swarms = {
        "float32": new_swarm(changes=False, codec={"name": "identity"}),
        "new": new_swarm(changes=False),
        "older": stored_swarm(changes=False, exact_tensors=False),
    }
    sites = {name: played(tmp_path / name, swarm, rate=1e-4)[0] for name, swarm in swarms.items()}
    steps = {name: one.model.layers[1].weight.detach() - 1 for name, one in sites.items()}
    for name in ("new", "older"):
        assert torch.dist(steps[name], steps["float32"]) < 0.05 * steps["float32"].norm()
        assert not cuts(sites[name])


@pytest.mark.parametrize(
    ("task", "settings", "is_exact"),
    [
        ("script", {}, True),
        ("digits-mlp", {}, False),
        ("digits-mlp", {"method.codec": {"name": "half"}}, True),
    ],
)
def test_swarm_new_writes_the_setting_where_half_precision_may_be_sent(task, settings, is_exact):
    assert plan_swarm(SwarmRequest(task=task, settings=settings), tries=False).swarm.method.exact_tensors == is_exact
