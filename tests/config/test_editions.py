"""An edition shortens a file, and never hides a written value."""

import tomllib

import pytest

from netsim.scenario.reading import scenario_of, with_settings
from peer.config.changes import changed, differing, effective_settings
from peer.config.editions import EDITIONS, NEWEST, Edition, changes_for_edition, edition_of, edition_values
from peer.config.reading import settings_of
from peer.config.swarm_file import MethodSettings, SwarmFile, canonical, read_canonical, swarm_id
from peer.config.template import swarm_toml
from peer.config.toml_text import as_tables
from peer.errors import ConfigError, UnknownSettingError
from peer.identity import Identity
from peer.planning.choices import with_own_settings
from peer.planning.plan import SwarmRequest, plan_swarm
from tests.admission.house import swarm_set

FEATURES = {"max_growth": 2.0, "squares_every": 4, "changes": True, "script_momentum": 0.8}
FIRST_EDITION = {
    "selector": {"name": "trained"},
    "layout": "canonical",
    "site_weights": "rows",
    "squares_packed": True,
    "exact_tensors": True,
    "mean_of_two": True,
    "script_fit": "automatic",
    "script_rounds": "counted",
    "script_squares": "all",
    "limits_momentum": True,
    "limits_growth": True,
    "pairs_from": 2_250_000,
    "held_squares_every": 16,
    "half_start": True,
    "evaluate_local_every": 4,
}


def file_with(**method):
    return {"name": "lab", "task": {"name": "script"}, "method": method}


def read(table):
    return settings_of(table, SwarmFile, "swarm.toml")


def new_swarm(**options):
    request = SwarmRequest(task="script", **options)
    return plan_swarm(request).founded_by(Identity(bytes(32)).peer_id, request).swarm


def test_a_released_edition_never_changes():
    assert edition_values(file_with(edition=1, **FEATURES)) == FIRST_EDITION
    assert not edition_values(file_with(edition=1, **FEATURES) | {"task": {"name": "table"}})


def test_each_edition_keeps_the_facts_of_its_stored_data():
    found = {number: {name for name, on in vars(one).items() if on is True} for number, one in EDITIONS.items()}
    first = {"separates_buffers", "splits_equal_rows"}
    assert found == {0: set(), 1: first, 2: first | {"mixes_frozen_statistics"}}


def test_a_file_without_the_key_gets_nothing():
    swarm = read(file_with(**FEATURES))
    assert swarm.method == MethodSettings(**FEATURES)
    assert edition_of(swarm.method) == Edition()
    assert b"edition" not in canonical(swarm)


@pytest.mark.parametrize(
    "recipe", ["hops", "d-psgd", "modest", "dfedsam-mgs", "monna", "vc-average", "streaming-diloco"]
)
def test_the_files_of_founder_and_member_have_at_most_ten_lines(recipe):
    founder = new_swarm(method=recipe)
    for swarm in (founder, read_canonical(canonical(founder))):
        table = tomllib.loads(swarm_toml(swarm))
        assert len(table["method"]) <= 10
        assert table["method"]["edition"] == NEWEST
        assert "local_steps" in table["method"]
        assert read(table) == swarm


@pytest.mark.parametrize("name", FIRST_EDITION)
def test_a_written_default_reaches_all_members(name):
    usual = read(file_with(edition=1, **FEATURES))
    swarm = read(file_with(edition=1, **FEATURES, **{name: as_tables(MethodSettings())[name]}))
    assert list(differing(usual, swarm)) == [f"method.{name}"]
    assert swarm_id(swarm) != swarm_id(usual)
    assert read(tomllib.loads(swarm_toml(read_canonical(canonical(swarm))))) == swarm
    assert changed(swarm, {"rounds.total": 9}).method == swarm.method


def test_a_later_edition_needs_an_update():
    with pytest.raises(UnknownSettingError, match=r"method\.edition"):
        read(file_with(edition=NEWEST + 1))


@pytest.mark.parametrize("value", ["1", [1], {}, True, 1.0])
def test_an_edition_is_a_whole_number(value):
    with pytest.raises(ConfigError, match=r"method\.edition"):
        read(file_with(edition=value))


@pytest.mark.parametrize(
    ("name", "value"),
    [("max_growth", 4), ("batch_size", 32), ("local_steps", 9), ("round_momentum", 0), ("script_rounds", "assumed")],
)
async def test_swarm_set_resolves_as_swarm_new_does(name, value):
    swarm, path = new_swarm(), f"method.{name}"
    revised = effective_settings(swarm, [await swarm_set(swarm, path, value)], 0)
    assert revised.method == with_own_settings(swarm, {path: value}).method != swarm.method


def test_a_move_to_an_edition_keeps_chosen_values():
    old = read(file_with(**FEATURES, pairs_from=7))
    assert changed(old, changes_for_edition(as_tables(old), 1)) == read(file_with(edition=1, **FEATURES, pairs_from=7))


def test_a_scenario_takes_the_key_in_its_file_and_as_an_option():
    def scenario(**method):
        return scenario_of(
            {
                "name": "test",
                "task": {"name": "digits-mlp"},
                "rounds": {"total": 1},
                "method": {"squares_every": 4, **method},
            },
            "test",
        )

    expected = MethodSettings(edition=1, squares_every=4, squares_packed=True, script_squares="all")
    assert with_settings(scenario(edition=1, mean_of_two=False), {"rounds.total": 2}).method == expected
    assert with_settings(scenario(), {"method.mean_of_two": False, "method.edition": 1}).method == expected
