"""Which new swarms get hops, momentum and shared squares, and which edits turn them off."""

import pytest

from peer.config.changes import changed
from peer.config.sites import hops_of, site_rule, squares_every
from peer.planning.fitting import draft_settings
from peer.planning.hop_fits import for_model_size
from topology.registry import ComponentSpec

NEW = draft_settings("hops", ComponentSpec("file"))


def in_effect(swarm):
    rule = site_rule(swarm, swarm.sampler)
    return hops_of(swarm, swarm.topology, swarm.sampler) is not None, rule.momentum if rule else 0, squares_every(swarm)


@pytest.mark.parametrize(
    ("recipe", "task", "expected"),
    [("hops", "file", (True, 0.8, 4)), ("hops", "script", (True, 0, 0)), ("d-psgd", "file", (False, 0, 0))],
)
def test_scripts_and_published_recipes_keep_the_plain_mean(recipe, task, expected):
    assert in_effect(draft_settings(recipe, ComponentSpec(task))) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"method.mixer": {"name": "median"}}, (False, 0, 4)),  # it can change in a running swarm, unlike the messages
        ({"method.codec": {"name": "half"}}, (True, 0.8, 0)),
        ({"method.codec": {"name": "top-k"}}, (False, 0, 0)),
        ({"method.outer": {"name": "diloco"}}, (True, 0, 4)),
        ({"privacy.noise": 1.0}, (False, 0, 0)),
        ({"protocol": {"name": "modest"}}, (False, 0, 0)),
        ({"protocol": {"name": "rounds", "group": True}}, (True, 0.8, 0)),
        ({"protocol": {"name": "rounds", "group": True, "secret": True}}, (False, 0, 0)),
    ],
)
def test_an_edited_file_drops_what_no_longer_fits(change, expected):
    assert in_effect(changed(NEW, change)) == expected


def test_a_larger_model_leaves_the_complete_graph_sooner():
    sizes = (30_000, 500_000, 5_000_000)
    assert [for_model_size(NEW, size).topology.params["complete_up_to"] for size in sizes] == [8, 7, 4]
