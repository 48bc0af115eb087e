"""Half precision cuts no value silently."""

import pytest
import torch
from torch import nn

from peer.planning.plan import SwarmRequest, plan_swarm
from peer.train.client.notices import CUT_VALUES
from tests.train.script.sites import lower_thresholds, new_swarm, play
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


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", CONSTANTS)
def test_an_older_swarm_names_the_tensor_that_it_cuts(tmp_path, name, form):
    for one in played(tmp_path, new_swarm(exact_tensors=False, **FORMS[form]), CONSTANTS[name]):
        (detail,) = cuts(one)
        assert "constants" in detail


def test_small_steps_of_a_normalisation_arrive_or_get_a_notice(tmp_path):
    swarms = {
        "float32": new_swarm(changes=False, codec={"name": "identity"}),
        "new": new_swarm(changes=False),
        "older": new_swarm(changes=False, exact_tensors=False),
    }
    sites = {name: played(tmp_path / name, swarm, rate=1e-4)[0] for name, swarm in swarms.items()}
    steps = {name: one.model.layers[1].weight.detach() - 1 for name, one in sites.items()}
    errors = {name: torch.dist(steps[name], steps["float32"]) / steps["float32"].norm() for name in ("new", "older")}
    assert errors["new"] < 0.05 < 0.5 < errors["older"]
    assert not cuts(sites["new"])
    assert "layers.1.weight" in cuts(sites["older"])[0]


def test_an_older_swarm_with_usual_steps_gets_no_notice(tmp_path):
    assert not cuts(played(tmp_path, new_swarm(changes=False, exact_tensors=False))[0])


def test_a_large_tensor_that_grows_too_far_gets_a_notice_in_a_new_swarm(tmp_path):
    one = site(tmp_path, new_swarm(), model=Prices(torch.ones(50, 100)))
    one.trainer.learner.space.views(one.trainer.learner.state.store["best.iterate"])["constants"].mul_(1e5)
    play([one], new_swarm(), 1)
    assert "constants at 65,504" in cuts(one)[0]


@pytest.mark.parametrize(
    ("task", "settings", "is_exact"),
    [
        ("script", {}, True),
        ("script", {"method.exact_tensors": False}, False),
        ("digits-mlp", {}, False),
        ("digits-mlp", {"method.codec": {"name": "half"}}, True),
    ],
)
def test_swarm_new_writes_the_setting_where_half_precision_may_be_sent(task, settings, is_exact):
    assert plan_swarm(SwarmRequest(task=task, settings=settings), tries=False).swarm.method.exact_tensors == is_exact
