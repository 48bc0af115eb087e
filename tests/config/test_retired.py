"""Each stored swarm trains by today's rules, and its members learn which ones have changed."""

import pytest
from structlog.testing import capture_logs

from peer.admission.settings import log_changed_rules
from peer.config.changes import differing, effective_settings
from peer.config.reading import settings_of
from peer.config.retired import OF_EDITION_1, OF_EDITION_2, as_run_today
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.release import PREVIOUS
from peer.state.member_report import CAPABILITIES
from tests.admission.house import FOUNDER, swarm_set

SCRIPT, FLOWER_APP, DIGITS = {"name": "script"}, {"name": "script", "flower": "app"}, {"name": "digits-mlp"}
FEATURES = {"squares_every": 4, "changes": True, "script_momentum": 0.8, "script_fit": "automatic"}


def stored(task, **method):
    return settings_of({"name": "lab", "task": task, "method": method}, SwarmFile, "swarm.toml")


def new_swarm(task, **options):
    request = SwarmRequest(task=task, **options)
    return plan_swarm(request, tries=False).founded_by(FOUNDER.peer_id, request).swarm


@pytest.mark.parametrize(
    ("swarm", "of_editions", "settings"),
    [
        (stored(SCRIPT, edition=2, **FEATURES), (), ""),
        (stored(SCRIPT, edition=1, **FEATURES), (OF_EDITION_2,), ""),
        (
            stored(SCRIPT, squares_packed=True, **FEATURES),
            (OF_EDITION_1, OF_EDITION_2),
            "script_squares limits_momentum half_start",
        ),
        (stored(FLOWER_APP), (), ""),
        (stored(DIGITS), (), ""),
        (stored(DIGITS, squares_every=4), (), "squares_packed"),
        (stored(DIGITS, codec={"name": "half"}), (), ""),
    ],
)
def test_only_a_changed_rule_rejects_the_previous_release(swarm, of_editions, settings):
    today = as_run_today(swarm)
    assert list(differing(swarm, today.settings)) == [f"method.{name}" for name in settings.split()]
    assert today.changed_rules[: len(of_editions)] == of_editions
    assert len(today.changed_rules) == len(of_editions) + len(settings.split())
    assert (today.oldest_release == PREVIOUS) == (not today.changed_rules)


@pytest.mark.parametrize("task", ["script", "digits-mlp"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"method": "monna"},
        {"method": "d-psgd", "settings": {"method.squares_every": 2, "method.codec": {"name": "half"}}},
    ],
)
def test_the_previous_release_can_join_a_new_swarm(task, options):
    assert as_run_today(new_swarm(task, **options)).oldest_release == PREVIOUS


def test_a_new_swarm_cannot_choose_an_earlier_rule():
    with pytest.raises(ConfigError, match=r"method\.limits_momentum: leave it out"):
        new_swarm("script", settings={"method.limits_momentum": False})


def test_only_the_first_start_logs_the_changed_rules(tmp_path):
    with capture_logs() as logs:
        for rules in ((), (OF_EDITION_2,), (OF_EDITION_2,)):
            log_changed_rules(tmp_path, rules)
    assert [(line["event"], line["rules"]) for line in logs] == [("rules_changed", OF_EDITION_2)]


def test_members_publish_the_capabilities_that_the_previous_release_reads():
    assert {"can:settings", "can:limit", "can:sites", "can:0.6.0", "can:keep", "can:0.10.0"} <= set(CAPABILITIES)


async def test_swarm_set_turns_off_the_replaced_choices_without_an_edition_too():
    published = await swarm_set(new_swarm("script", settings={"method.edition": 0}), "method.max_growth", 4)
    assert published.revision.set == {"method.max_growth": 4, "method.limits_growth": False}


async def test_a_component_with_another_name_keeps_the_parameters_that_it_has_too():
    swarm = new_swarm("digits-mlp", settings={"method.step": {"name": "adam", "lr": 0.02, "beta2": 0.9}})
    step = effective_settings(swarm, [await swarm_set(swarm, "method.step.name", "sgd")], 0).method.step
    assert (step.name, step.params) == ("sgd", {"lr": 0.02})
