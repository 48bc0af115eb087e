"""A stored file that leaves out a setting must keep its meaning, and a swarm its id.

`defaults.json` has the defaults and the ids of all releases up to 0.11.0.
"""

import json
from pathlib import Path

import msgspec
import pytest

from peer.cli.methods import KINDS, scenario_kinds
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile, swarm_id

RELEASED = json.loads(Path(__file__).with_name("defaults.json").read_text())


def defaults_of(struct):
    return {field.encode_name: default_of(field) for field in msgspec.structs.fields(struct)}


def default_of(field):
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    try:
        return json.loads(msgspec.json.encode(value))
    except TypeError:
        return str(value)


def without_additions(today, released):
    """Return `today` with only the keys of `released`, at any depth."""
    if not (isinstance(today, dict) and isinstance(released, dict)):
        return today
    return {key: without_additions(value, released[key]) for key, value in today.items() if key in released}


@pytest.mark.parametrize(("file", "struct"), [("swarm.toml", SwarmFile), ("peer.toml", PeerFile)])
def test_settings_keep_their_defaults(file, struct):
    assert without_additions(defaults_of(struct), RELEASED[file]) == RELEASED[file]


def test_components_keep_their_groups_names_and_defaults():
    today = {
        registry.entry_point_group: {name: defaults_of(registry.config(name)) for name in registry.builtin_names()}
        for registry in (*KINDS, *scenario_kinds())
    }
    assert without_additions(today, RELEASED["components"]) == RELEASED["components"]


def test_a_swarm_of_each_recipe_keeps_its_id(tmp_path):
    path, ids = tmp_path / "swarm.toml", {}
    for recipe in RELEASED["swarm ids by recipe"]:
        path.write_text(f'name = "golden"\ntask = {{ name = "digits-mlp" }}\nrecipe = "{recipe}"\n')
        ids[recipe] = swarm_id(read_swarm_file(path)).hex()
    assert ids == RELEASED["swarm ids by recipe"]
