"""Which new swarms get hops, momentum and shared squares, and which edits turn them off."""

import pytest
from msgspec.structs import replace

from peer.config.changes import changed
from peer.config.features import features_of, pace_of
from peer.planning.choices import with_own_settings
from peer.planning.fitting import draft_settings, fit_settings
from peer.planning.hop_fits import for_model_size, with_fewer_bytes
from peer.train.client.trial import Trial
from topology.registry import ComponentSpec

NEW = draft_settings("hops", ComponentSpec("file"))


def in_effect(swarm):
    features = features_of(swarm)
    return bool(features.hops), features.momentum.value, features.squares_every


@pytest.mark.parametrize(
    ("recipe", "task", "expected"),
    [("hops", "file", (True, 0.8, 4)), ("hops", "script", (True, 0.8, 4)), ("d-psgd", "file", (False, 0, 0))],
)
def test_only_published_recipes_keep_the_plain_mean(recipe, task, expected):
    assert in_effect(draft_settings(recipe, ComponentSpec(task))) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"method.mixer": {"name": "median"}}, (False, 0, 4)),  # it can change in a running swarm, unlike the messages
        ({"method.codec": {"name": "half"}}, (True, 0.8, 4)),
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


@pytest.mark.parametrize(
    ("name", "params", "expected"),
    [
        ("images", {"classes": ["a", "b"]}, (True, 0.7, 4)),
        ("text", {"classes": ["a", "b"], "train": "lora"}, (True, 0.7, 4)),
        ("language", {"train": "all"}, (True, 0.7, 4)),
        ("language", {}, (True, 0, 0)),
    ],
)
def test_fine_tuning_has_momentum_and_squares_except_for_adapters_of_a_language_model(name, params, expected):
    assert in_effect(draft_settings("hops", ComponentSpec(name, params))) == expected


def test_a_larger_model_leaves_the_complete_graph_sooner():
    sizes = (30_000, 500_000, 5_000_000)
    assert [for_model_size(NEW, size).topology.params["complete_up_to"] for size in sizes] == [8, 7, 4]


TRIAL = Trial(1000, False, 32, False, False, 250_000, 250_000, 1_000_000, 0.01, "cpu", largest_weight=1.0)


LARGE = {"trained": 25_000_000, "model_bytes": 100_000_000}


@pytest.mark.parametrize(
    ("change", "found", "sent"),
    [
        ({}, {}, "changes"),
        ({"method.step.lr": 1e-5}, {}, "changes"),
        ({}, LARGE | {"largest_weight": 20.0}, "changes"),
        ({"rounds.quorum": 0.5}, {}, "half"),
        ({"method.mixer": {"name": "median"}}, {}, "half"),
        ({"rounds.quorum": 0.5, "method.step.lr": 1e-5}, {}, "float32"),
        ({}, {"model_bytes": 30_000}, "float32"),
        ({}, {"largest_weight": 1000.0}, "float32"),
        ({"protocol": {"name": "rounds", "group": True}}, {}, "float32"),
        ({"protocol": {"name": "rounds", "group": True, "secret": True}}, {}, "float32"),
        ({"privacy.noise": 1.0}, {}, "float32"),
    ],
)
def test_models_are_rounded_only_if_they_are_large_and_their_steps_survive_it(change, found, sent):
    method = with_fewer_bytes(replace(changed(NEW, change), recipe="hops"), replace(TRIAL, **found)).method
    half = ComponentSpec("half")
    assert (method.codec, method.changes) == {"changes": (half, True), "half": (half, False), "float32": (None, False)}[
        sent
    ]


@pytest.mark.parametrize(
    ("name", "params", "found", "sends_changes"),
    [
        ("text", {}, {}, False),
        ("images", {"train": "lora"}, {}, False),
        ("text", {"train": "lora"}, {"trained": 999_999}, False),
        ("text", {"train": "lora"}, {"trained": 1_000_000}, True),
        ("text", {"train": "all"}, {}, True),
        ("images", {}, {}, True),
    ],
)
def test_small_adapters_are_sent_whole(name, params, found, sends_changes):
    swarm = draft_settings("hops", ComponentSpec(name, {"classes": ["a", "b"], **params}))
    method = with_fewer_bytes(swarm, replace(TRIAL, **found)).method
    assert (method.codec, method.changes) == (ComponentSpec("half"), sends_changes)


def test_a_large_model_has_the_method_of_a_small_one_in_groups_of_two():
    small, large = (fit_settings(NEW, replace(TRIAL, **found)) for found in ({}, LARGE))
    assert in_effect(large) == in_effect(small) == (True, 0.8, 4)
    assert large.method.mean_rounds == small.method.mean_rounds
    assert (small.topology.params, large.topology.params) == ({"complete_up_to": 8}, {"complete_up_to": 3, "group": 2})


@pytest.mark.parametrize(
    "chosen", [{"method.local_steps": 7}, {"method.local_epochs": 2}, {"method.step_count.most": 9}]
)
def test_steps_that_the_founder_has_chosen_do_not_follow_the_speeds(chosen):
    assert NEW.method.max_growth == 2
    assert with_own_settings(NEW, chosen).method.max_growth == 0


def test_speeds_stay_on_the_device_with_older_scripts_and_under_noise():
    script = changed(draft_settings("hops", ComponentSpec("script")), {"method.max_growth": 0.0})
    noisy = changed(NEW, {"privacy.noise": 1.0})
    assert [pace_of(one) is None for one in (NEW, script, noisy)] == [False, True, True]


@pytest.mark.parametrize(
    ("writes_text", "parameters", "momentum"), [(True, 2000, 0), (True, 1000, 0.8), (False, 2000, 0.8)]
)
def test_a_file_with_adapters_of_a_language_model_gets_no_momentum(writes_text, parameters, momentum):
    trial = replace(TRIAL, writes_text=writes_text, parameters=parameters, trained=1000)
    assert fit_settings(NEW, trial).method.round_momentum == momentum
