"""Settings, protocols and tasks describe themselves, so nothing depends on a list of them or on their names."""

from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from aggregation.recipes import RECIPES
from peer.config.changes import can_change
from peer.config.declarations import settings_by_path
from peer.config.protocols import protocols, unused_by_protocol
from peer.config.sites import site_rule
from peer.config.swarm_file import PrivacySettings, RoundSettings, SwarmFile
from peer.errors import ConfigError
from peer.planning.checks import check_components
from peer.planning.fitting import draft_settings, fit_settings
from peer.train.client.settings import TrainConfig, can_reconfigure
from peer.train.task import tasks
from peer.train.trainer.kinds import trainer_kind
from topology.registry import ComponentSpec

TABLE = ComponentSpec("table", {"target": "y", "classes": ["a", "b"], "numbers": ["x"]})
RELEASED = {path: one for path, one in settings_by_path(SwarmFile).items() if one.since <= "0.4.0"}
BY_PROTOCOL = {"rounds": "d-psgd", "modest": "modest", "pairs": "ad-psgd", "pushes": "sgp"}


def names_in(table, paths):
    return " ".join(sorted(path.partition(".")[2] for path in paths if path.startswith(f"{table}.")))


def test_released_settings_that_cannot_change_stay_the_same():
    fixed = [path for path in RELEASED if not can_change(path)]
    assert names_in("method", fixed) == "algorithm codec first_weights gossip_steps layout outer selector"
    assert names_in("rounds", fixed) == ""
    assert names_in("limits", fixed) == "model_max_bytes"
    assert names_in("membership", fixed) == "admission founder inviters"
    assert names_in("privacy", fixed) == "clip delta epsilon noise steps unit"
    assert [path for path in RELEASED if "." not in path and can_change(path)] == ["topology"]


@pytest.mark.parametrize("protocol", BY_PROTOCOL)
def test_a_quorum_gets_a_warning_unless_the_protocol_has_one(protocol):
    swarm = replace(draft_settings(BY_PROTOCOL[protocol], TABLE), rounds=RoundSettings(quorum=0.5, interval_s=2))
    named = [warning.split()[0] for warning in unused_by_protocol(swarm, swarm.protocol)]
    assert named == ([] if protocol == "rounds" else ["rounds.quorum"])


def planned(recipe, task):
    try:
        return fit_settings(draft_settings(recipe, task), None)
    except ConfigError:
        return None


def test_no_recipe_has_a_setting_without_effect():
    swarms = [swarm for recipe in RECIPES if (swarm := planned(recipe, TABLE))]
    assert len(swarms) > 40
    assert [warning for swarm in swarms for warning in unused_by_protocol(swarm, swarm.protocol)] == []


@contextmanager
def registered_again(registry, name):
    registry.register("again")(registry.piece(name))
    try:
        yield "again"
    finally:
        registry.unregister("again")


def is_accepted(swarm):
    try:
        check_components(swarm, Path())
    except ConfigError:
        return False
    return True


def decisions_about(swarm):
    config = TrainConfig(swarm=bytes(32), seed=1, node="a", task=TABLE, protocol=swarm.protocol.name, folder=Path())
    methods = [{}, {"gossip_steps": 2}, {"first_weights": "own"}, {"codec": ComponentSpec("top-k")}]
    variants = [replace(swarm, method=replace(swarm.method, **changes)) for changes in methods]
    variants.append(replace(swarm, sampler=ComponentSpec("graph-matching")))
    variants.append(replace(swarm, task=ComponentSpec("digits-mlp"), privacy=PrivacySettings(noise=1.0)))
    return (
        [is_accepted(variant) for variant in variants],
        site_rule(swarm),
        trainer_kind(config),
        config.features.keeps_best,
        can_reconfigure(config, config),
    )


@pytest.mark.parametrize("protocol", BY_PROTOCOL)
def test_a_protocol_under_another_name_gets_the_same_decisions(protocol):
    swarm = planned(BY_PROTOCOL[protocol], TABLE)
    with registered_again(protocols, protocol) as name:
        renamed = replace(swarm, protocol=ComponentSpec(name, swarm.protocol.params))
        assert is_accepted(renamed)
        assert decisions_about(renamed) == decisions_about(swarm)


def test_the_table_task_under_another_name_gets_the_same_settings():
    with registered_again(tasks, "table") as name:
        for recipe in RECIPES:
            renamed = planned(recipe, ComponentSpec(name, TABLE.params))
            if renamed is not None:  # the model of a task from another package may have wrappers
                renamed = replace(renamed, task=TABLE, method=replace(renamed.method, layout="written"))
            assert renamed == planned(recipe, TABLE)
