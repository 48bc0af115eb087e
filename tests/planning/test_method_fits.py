"""`swarm new` fits the main methods, and the founder's choices override it."""

import pytest
import torch

from aggregation.steps import registry as steps
from peer.config.features import hops_of
from peer.config.reading import read_swarm_file
from peer.config.template import swarm_toml
from peer.errors import ConfigError
from peer.planning.fitting import draft_settings
from peer.planning.method_fits import METHOD_FITS
from peer.planning.plan import SwarmRequest, choose_task, draft_plan, plan_swarm
from peer.train.client.trial import Trial
from topology.registry import ComponentSpec


def planned(**wishes):
    return plan_swarm(SwarmRequest(**wishes))


def after_trial(step_s, rate, **wishes):
    request = SwarmRequest(**wishes)
    trial = Trial(1000, False, 32, False, False, 100, 100, 400, step_s, "cpu", rate=rate)
    return draft_plan(request, choose_task(request, None)).fitted(trial).swarm


@pytest.mark.parametrize("method", METHOD_FITS)
def test_the_file_keeps_the_fitted_settings_and_the_swarm_still_learns_after_a_year(method, tmp_path):
    swarm = planned(method=method).swarm
    (tmp_path / "swarm.toml").write_text(swarm_toml(swarm))
    assert read_swarm_file(tmp_path / "swarm.toml") == swarm
    first, last = steps.build(swarm.method.step.name, swarm.method.step.params).rate(torch.tensor([0, 10**7]))
    assert last == first


def test_dfedsam_mgs_takes_as_many_gossip_steps_as_the_mean_needs():
    swarm = planned(method="dfedsam-mgs").swarm
    hops = hops_of(swarm)
    assert [swarm.method.gossip_steps * len(hops.plan(range(n), 1, 0).hops) for n in (4, 16, 24)] == [1, 3, 4]


def test_dadao_on_a_network_runs_a2cid2_and_says_so():
    plan = planned(method="DADAO")
    assert plan.swarm == planned(method="a2cid2").swarm
    assert "A²CiD²" in plan.notes[0]


def test_a_pretrained_model_keeps_its_small_rate():
    swarm = draft_settings("modest", ComponentSpec("text", {"train": "all"}))
    assert swarm.method.step == ComponentSpec("adam", {"lr": 5e-5})


def test_the_trial_sets_rate_and_steps_unless_the_founder_has():
    fitted = after_trial(10.0, 0.002, method="vc-average").method
    assert (fitted.step.params["lr"], fitted.local_steps) == (0.002, 4)
    own = {"method.step.lr": 0.3, "method.local_steps": 50, "rounds.quorum": 0.5}
    swarm = after_trial(10.0, 0.002, method="vc-average", settings=own)
    assert (swarm.method.step.params["lr"], swarm.method.local_steps, swarm.rounds.quorum) == (0.3, 50, 0.5)


def test_attackers_fix_f_and_leave_the_gate_off():
    assert planned(method="monna", attackers=2).swarm.method.mixer.params == {"f": 2, "neighbours_per_f": 0}
    assert planned(method="bridge", attackers=2).swarm.method.mixer.params == {"f": 2}


@pytest.mark.parametrize(
    ("wishes", "words"),
    [
        ({"attackers": 1}, "--method monna"),
        ({"settings": {"method.mixer": {"name": "nnna"}}}, "did you mean 'nna'"),
        ({"settings": {"method.local_step": 3}}, "local_steps"),
        ({"settings": {"privacy.epsilon": 3}}, "--set cannot choose"),
    ],
)
def test_a_wrong_choice_is_rejected(wishes, words):
    with pytest.raises(ConfigError, match=words):
        planned(**wishes)
