"""Programs that were written for a released version work with this one.

`surface-VERSION.json` lists what that version had. Nothing of it may be gone or changed.
"""

import json
from pathlib import Path

import pytest

from tests.released.surface import surface


@pytest.fixture(scope="module", params=["0.1.0", "0.4.0"])
def released(request):
    return json.loads(Path(__file__).with_name(f"surface-{request.param}.json").read_text())


@pytest.fixture(scope="module")
def today(released, tmp_path_factory):
    return json.loads(json.dumps(surface(released, tmp_path_factory.mktemp("surface"))))


def changes(old, new, path=""):
    """Yield what a program that relies on `old` does not find in `new`."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key in new:
                yield from changes(value, new[key], f"{path}/{key}")
            else:
                yield f"{path}/{key} is gone"
    elif old != new:
        yield f"{path} was {old}, is {new}"


def lists_changes(old, new):
    """The same for lists that may only grow: fields of answers, and parameters if the new ones are optional."""
    for name, entry in old.items():
        if isinstance(entry, dict):
            yield from lists_changes(entry, new.get(name, {}))
        elif new.get(name, [])[: len(entry)] != entry or any(
            not more.endswith("?") for more in new[name][len(entry) :]
        ):
            yield f"{name} took {entry}, takes {new.get(name)}"


@pytest.mark.parametrize("part", ["commands", "peer.toml", "pieces", "swarm ids by recipe", "swarm.toml", "wire"])
def test_nothing_that_programs_rely_on_is_gone(released, today, part):
    assert list(changes(released[part], today[part])) == []


def test_answers_keep_their_fields(released, today):
    gone = {name: set(fields) - set(today["answers"][name]) for name, fields in released["answers"].items()}
    assert not any(gone.values()), gone
    assert set(released["scripts"]) <= set(today["scripts"])


def test_functions_take_what_they_took(released, today):
    assert list(lists_changes(released["python"], today["python"])) == []


def test_a_change_is_noticed():
    old = {"run": {"--rate": "value"}, "stop": {}}
    assert list(changes(old, {"run": {"--rate": "flag"}})) == ["/run/--rate was value, is flag", "/stop is gone"]
    assert list(lists_changes({"f": ["a"]}, {"f": ["a", "b?"]})) == []
    assert list(lists_changes({"f": ["a"]}, {"f": ["a", "b"]})) == ["f took ['a'], takes ['a', 'b']"]
