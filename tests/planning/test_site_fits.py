"""The settings by which every site of a new swarm counts."""

import pytest

from peer.config.swarm_file import example_swarm
from peer.errors import ConfigError
from peer.planning.fitting import draft_settings, fit_settings
from peer.planning.site_fits import with_choice
from topology.registry import ComponentSpec

TASKS = [
    ComponentSpec("digits-mlp"),
    ComponentSpec("file", {"file": "task.py"}),
    ComponentSpec("script"),
    ComponentSpec("table", {"target": "ill"}),
]


def new(recipe="d-psgd", task=TASKS[0]):
    return fit_settings(draft_settings(recipe, task), None)


@pytest.mark.parametrize("task", TASKS, ids=lambda task: task.name)
def test_every_task_counts_rows_bounds_its_steps_and_waits_for_slow_sites(task):
    swarm = new(task=task)
    assert swarm.method.site_weights == "rows"
    assert 0 < (swarm.method.local_steps or swarm.method.step_count.params["most"]) <= 200
    assert (swarm.rounds.quorum, swarm.rounds.max_wait_s) == (1.0, 600.0)
    assert swarm.topology.params["complete_up_to"] == 8


@pytest.mark.parametrize("recipe", ["monna", "eager-diloco"])
def test_methods_for_attackers_or_late_models_do_not_wait(recipe):
    assert new(recipe).rounds.max_wait_s == 0


def test_a_founder_can_choose_equal_weights_or_a_cap():
    assert with_choice(new(), "equal", None).method.site_weights == "equal"
    assert with_choice(new(), None, 0.4).method.max_share == 0.4


def test_an_old_swarm_changes_only_on_request():
    old = example_swarm()
    assert with_choice(old, None, None) == old
    counted = with_choice(old, "rows", None)
    assert (counted.method.site_weights, counted.rounds.quorum) == ("rows", 1.0)


@pytest.mark.parametrize(
    ("recipe", "weights", "max_share", "words"),
    [("d-psgd", "equal", 0.5, "--max-share"), ("monna", "rows", None, "does not trust the sizes")],
)
def test_a_choice_without_effect_is_rejected(recipe, weights, max_share, words):
    with pytest.raises(ConfigError, match=words):
        with_choice(new(recipe), weights, max_share)
