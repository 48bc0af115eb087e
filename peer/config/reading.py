"""Reads settings files (`peer.toml`, `swarm.toml`, scenarios) into strict structs.

Each mistake becomes a `ConfigError` of one line: the path of the setting, the problem, and the expected value. msgspec
finds the problem, and the setting's declaration (`peer.config.knobs`) gives the expected value.
"""

from __future__ import annotations

import copy
import difflib
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from aggregation.algorithms import registry as algorithms
from aggregation.recipes import RECIPES, recipe
from peer.config.components import with_copies
from peer.config.knobs import Knob, Section, knobs_of, shown, toml_key
from peer.config.net_settings import check_addresses
from peer.config.peer_file import PeerFile
from peer.config.protocols import protocol_for
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.errors import ConfigError, UnavailableError
from topology.errors import NotTextError, PieceError, text_of
from topology.nesting import TooDeepError, parse_toml
from topology.registry import Piece

# Expands `recipe = "monna"` in a swarm file or scenario into the components of that published method.
#
#     recipe = "monna"                      all components of the recipe
#     [method]
#     mixer = { f = 1 }                     changes one parameter
#     step = { name = "sgd", lr = 0.1 }     replaces a component
#
# The swarm's id is a hash of the expanded components. So a file with the name and a file with the components describe
# the same swarm. For the same reason, a released recipe must never change (`tests/config/test_recipe.py`).
#
# A recipe may also have `further` settings outside its components. New swarm files spell those out. In scenarios they
# are part of the name, because two versions need not agree on a scenario.

PLAIN = "d-psgd"
"""The recipe of files that name none."""

Places = Mapping[str, str]
"""Path of a further setting in a swarm file -> its path in another kind of file, if that differs."""

IN_SWARM: Places = {}


def with_recipe(given: Mapping[str, Any], *, places: Places | None = None) -> dict[str, Any]:
    """Return parsed TOML with its recipe expanded. Settings in the file override the recipe.

    The recipe's further settings are added only if `places` is given, which is for scenarios and new swarm files.
    Raises `ConfigError` for an unknown recipe, or one whose required parameters are missing.
    """
    name, method = given.get("recipe", ""), given.get("method", {})
    if not name or not isinstance(name, str) or not isinstance(method, Mapping):
        return dict(given)
    try:
        chosen = recipe(name)
        whole = {**method, **{part: _changed(piece, method.get(part)) for part, piece in _parts(name).items()}}
        missing = [path for path in chosen.to_give if not _has(whole, path)]
        if missing:
            raise ConfigError(f"recipe = {name!r} depends on the problem: set method.{', method.'.join(missing)}")
        protocol = _changed(_protocol(chosen.protocol, whole.get("algorithm")), given.get("protocol"))
    except PieceError as error:
        raise ConfigError(f"recipe: {error}") from error
    table = {**given, "method": whole, "protocol": protocol}
    if places is not None:
        for path, value in chosen.further.items():
            _set_unless_given(table, given, places.get(path, path).split("."), value)
    return table


def beside_recipe(table: Mapping[str, Any], *, places: Places | None = None) -> dict[str, Any]:
    """Undo `with_recipe`: remove from expanded tables everything that their recipe implies."""
    name = table.get("recipe") or PLAIN
    table = whole = copy.deepcopy(dict(table))
    if places is not None:
        for path in {path for one in RECIPES.values() for path in one.further}:
            _unset(whole, places.get(path, path).split("."), recipe(name).further.get(path, _default(path)))
    method, parts = table["method"], _parts(name)
    own = {key: value for key, value in method.items() if key not in parts or value != parts[key]}
    left = {**table, "method": own}
    if table["protocol"] == _protocol(recipe(name).protocol, method.get("algorithm")):
        del left["protocol"]
    return left


def implied_by_recipe(swarm: SwarmFile) -> frozenset[str]:
    """Return the paths of the settings that have the recipe's value, such as "method.mixer"."""
    if not swarm.recipe:
        return frozenset()
    method = {key: getattr(swarm.method, key) for key in swarm.method.__struct_fields__}
    table = {
        "recipe": swarm.recipe,
        "method": {key: _plain(value) for key, value in method.items() if value is not None},
        "protocol": _plain(swarm.protocol),
    }
    own = beside_recipe(table)
    implied = {f"method.{key}" for key in set(table["method"]) - set(own["method"])}
    return frozenset(implied | (set(table) - set(own)))


def _parts(name: str) -> dict[str, Any]:
    """Return the recipe's entries for the table `method`."""
    composition = recipe(name).composition
    if composition.mixers:
        raise ConfigError(f"recipe {name!r} mixes its channels by different rules, which a file cannot express yet")
    parts = {key: getattr(composition, key) for key in composition.__struct_fields__ if key != "mixers"}
    return {key: _plain(part) for key, part in parts.items() if part is not None}


def _plain(part: Piece | int) -> Any:
    return {"name": part.name, **part.params} if isinstance(part, Piece) else part


def _changed(theirs: Any, own: object) -> Any:
    """Apply the file's entry `own` to the recipe's component. With a name it replaces it, otherwise it updates it."""
    if own is None:
        return theirs
    return {**theirs, **own} if isinstance(own, Mapping) and isinstance(theirs, Mapping) and "name" not in own else own


def _default(path: str) -> Any:
    """Return the default of a setting, or None for a parameter of a component."""
    section, _, name = path.rpartition(".")
    sections: dict[str, type[Section]] = {"": SwarmFile, "method": MethodSettings, "rounds": RoundSettings}
    fields = msgspec.structs.fields(sections[section]) if section in sections else ()
    return next((_plain(field.default) for field in fields if field.name == name), None)


def _set_unless_given(table: dict[str, Any], given: Mapping[str, Any], steps: list[str], value: Any) -> None:
    """Set the value at a path, unless the file sets it or replaces the component that contains it."""
    *parents, last = steps
    for step in parents:
        table[step] = table = dict(table.get(step, {}))
        inner = given.get(step, {})
        if not isinstance(inner, Mapping) or (step != parents[0] and "name" in inner):
            return
        given = inner
    if last not in given:
        table[last] = copy.deepcopy(value)


def _unset(table: dict[str, Any], steps: list[str], value: Any) -> None:
    """Remove the value at a path if it equals `value`."""
    *parents, last = steps
    for step in parents:
        table = table.get(step, {})
    if last in table and table[last] == value:
        del table[last]


def _has(method: Mapping[str, Any], path: str) -> bool:
    part, _, parameter = path.partition(".")
    piece = method[part]
    return not isinstance(piece, Mapping) or parameter in piece


def _protocol(own: Piece | None, algorithm: object) -> dict[str, Any]:
    """Return the recipe's protocol `own`, or else the protocol that can carry the algorithm's messages."""
    if own is None and isinstance(algorithm, Mapping) and algorithms.is_builtin(str(algorithm.get("name"))):
        own = protocol_for(Piece(algorithm["name"], {key: algorithm[key] for key in algorithm if key != "name"}))
    protocol: dict[str, Any] = _plain(own or Piece("rounds"))
    return protocol


MAX_FILE_BYTES = 1024**2
INIT = "`murmuration init` makes one"

_AT = re.compile(r"(?P<text>.*) - at `\$(?P<path>.*)`", re.DOTALL)
_STEP = re.compile(r"(?P<name>[A-Za-z_]\w*)(?:\[(?P<place>\d+)\])?")

S = TypeVar("S", bound=Section)


def read_peer_file(path: Path) -> PeerFile:
    """Read `peer.toml`, and make its paths absolute. Raises `ConfigError`."""
    peer = read_settings(path, PeerFile, advice="name a device's folder, or make one with `murmuration swarm new`")
    check_addresses(f"{path}: swarm.bootstrap", peer.swarm.bootstrap)
    check_addresses(f"{path}: reach.relays", peer.reach.relays)
    return _with_paths_from(path.absolute().parent, peer)


def read_swarm_file(path: Path) -> SwarmFile:
    """Read `swarm.toml`. Raises `ConfigError`. Components are checked separately, by `peer.config.checks`."""
    return read_settings(path, SwarmFile, advice=INIT)


def read_settings(path: Path, whole: type[S], *, advice: str) -> S:
    """Read a file as `whole`. Raises `ConfigError`, which includes `advice` if the file is missing."""
    return settings_of(read_toml(path, advice=advice), whole, str(path))


def read_toml(path: Path, *, advice: str) -> dict[str, Any]:
    """Parse a TOML file. Raises as `read_settings` does."""
    return _parse(path, read_text(path, advice=advice))


def settings_of(given: Mapping[str, Any], whole: type[S], name: str, *, places: Places | None = None) -> S:
    """Convert parsed TOML to `whole`. Raises `ConfigError` that begins with `name`. For `places`, see `with_recipe`."""
    try:
        if "recipe" in knobs_of(whole):
            given = with_copies(with_recipe(given, places=places))
        return msgspec.convert(_checked_table(given, whole, "", whole), whole, dec_hook=_path_of)
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None
    except msgspec.ValidationError as error:
        raise ConfigError(f"{name}: {explain(error, given, whole)}") from None


def unknown_key(key: str, path: str, section: type[Section], whole: type[Section]) -> str:
    """Return the message for a key that `section` lacks. `section` is at `path` in a file of type `whole`."""
    full = f"{path}{toml_key(key)}"
    elsewhere = [place for place, knob in _all_knobs(whole) if knob.name == key]
    if elsewhere:
        table, _, _ = elsewhere[0].rpartition(".")
        where = f"under [{table}]" if table else "at the top of the file, before the first [table]"
        return f"{full} is not a setting; {key} belongs {where}"
    known = knobs_of(section)
    close = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    if not close:
        return f"{full} is not a setting; known here: {', '.join(known)}"
    unit = known[close[0]].unit_word
    in_unit = f" (in {unit})" if unit else ""
    return f"{full} is not a setting; did you mean {path}{close[0]}{in_unit}?"


def explain(error: msgspec.ValidationError, given: Mapping[str, Any], whole: type[Section]) -> str:
    """Turn msgspec's error about `given` into our message."""
    located = _AT.fullmatch(str(error))
    text, path = (located["text"], located["path"].lstrip(".")) if located else (str(error), "")
    section: type[Section] = whole
    value: Any = given
    for step in _STEP.finditer(path):
        knob = knobs_of(section)[step["name"]]
        value = value[step["name"]]
        inner = knob.section
        if step["place"] is not None and knob.item_section is not None:
            inner, value = knob.item_section, value[int(step["place"])]
        if inner is None:
            return wrong_value(path, _item(value, path), knob)
        section = inner
    if not isinstance(value, Mapping):
        name, item, _ = path.partition("[")
        table = f"[[{name}]]" if item else f"[{path}]"
        return f"{path} is a table of settings; write {table} on a line of its own and its settings below"
    return _explain_table(text, f"{path}." if path else "", section)


def wrong_value(path: str, value: object, knob: Knob) -> str:
    """Return the message for a value of the wrong type, unit or range."""
    return f"{path} = {shown(value)}: write {expectation(knob)}"


def missing(path: str, knob: Knob) -> str:
    """Return the message for a required setting that is missing."""
    return f"{path} is missing; write {expectation(knob)}"


def expectation(knob: Knob) -> str:
    """Describe the valid values of a setting, with an example."""
    values = expected_values(knob)
    if values:
        return ("one of " if len(values) > 1 else "") + ", ".join(shown(value) for value in values)
    example = knob.example if knob.example is not None else knob.default
    such_as = "" if example in (None, (), "", msgspec.NODEFAULT) else f", e.g. {shown(example)}"
    has_form = isinstance(knob.kind, inspect.VarTupleType) or getattr(knob.kind, "pattern", None)
    return f"{_kind(knob)}{bounds(knob.kind)}{such_as}" + (f" ({_first_clause(knob.meaning)})" if has_form else "")


def expected_values(knob: Knob) -> tuple[Any, ...]:
    """Return the choices of a setting, or nothing if it is not a choice."""
    return tuple(sorted(knob.kind.values)) if isinstance(knob.kind, inspect.LiteralType) else ()


def bounds(kind: inspect.Type) -> str:
    """Describe the bounds of a number or the maximum length of a text; "" if there are none."""
    if isinstance(kind, inspect.IntType | inspect.FloatType):
        low = "" if kind.ge is None else f" from {_number(kind.ge)}"
        low += "" if kind.gt is None else f" above {_number(kind.gt)}"
        return low + ("" if kind.le is None else f" to {_number(kind.le)}")
    if isinstance(kind, inspect.StrType) and kind.max_length is not None:
        return f" of at most {kind.max_length} characters"
    return ""


def _explain_table(text: str, prefix: str, section: type[Section]) -> str:
    known = knobs_of(section)
    if absent := re.fullmatch(r"Object missing required field `(\w+)`", text):
        return missing(f"{prefix}{absent[1]}", known[absent[1]])
    name, colon, rest = text.partition(": ")
    if colon and name in known:  # a rule over several settings, which names the first of them
        return f"{prefix}{name}: {rest}"
    return f"{prefix or 'the file'}: {text}"


def _kind(knob: Knob) -> str:
    words = {
        inspect.FloatType: "a number",
        inspect.IntType: "a whole number",
        inspect.BoolType: "true or false",
        inspect.StrType: "text in quotes",
        inspect.CustomType: "a path in quotes",
        inspect.VarTupleType: "a list",
        inspect.DictType: "a table",
        inspect.StructType: "a table with a name",
    }
    unit = f" of {knob.unit_word}" if knob.unit else ""
    return words[type(knob.kind)] + unit


def _item(value: Any, path: str) -> Any:
    """Return the item of the list `value` that `path` ends with (`listen[1]`), else the value itself."""
    index = re.search(r"\[(\d+)\]$", path)
    return value[int(index[1])] if index else value


def _first_clause(meaning: str) -> str:
    return re.split(r"[;.] ", meaning, maxsplit=1)[0].rstrip(".")


def _number(bound: float) -> str:
    return str(int(bound)) if float(bound).is_integer() else f"{bound:g}"


def _all_knobs(section: type[Section], prefix: str = "") -> Iterator[tuple[str, Knob]]:
    for knob in knobs_of(section).values():
        inner = knob.section or knob.item_section
        if inner is None:
            yield f"{prefix}{knob.name}", knob
        else:
            yield from _all_knobs(inner, f"{prefix}{knob.name}.")


def read_text(path: Path, *, advice: str) -> str:
    """Return the text of a settings file. Raises as `read_settings` does."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        if not path.parent.is_dir():
            raise UnavailableError(f"{path.parent}: no such folder") from None
        is_mounted = any(path.parent.iterdir())  # an empty folder may be a mount point whose disk is missing
        raise (ConfigError if is_mounted else UnavailableError)(f"{path}: no such file; {advice}") from None
    except OSError as error:
        raise UnavailableError(f"{path}: cannot be read: {error.strerror}") from None
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: larger than {MAX_FILE_BYTES} bytes; that is not a settings file")
    try:
        return text_of(content)
    except NotTextError as error:
        raise ConfigError(f"{path}{error}") from None


def _parse(path: Path, text: str) -> dict[str, Any]:
    try:
        return parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        what, _, where = str(error).partition(" (at ")
        line = re.match(r"line (\d+)", where)
        number = line[1] if line else str(text.count("\n") + 1)
        raise ConfigError(
            f"{path}:{number}: not valid TOML: {what[:1].lower()}{what[1:]}{_lookalike(text, int(number))}"
        ) from None
    except TooDeepError as error:
        raise ConfigError(f"{path}: {error}") from None
    except ValueError:  # Python's limit for the digits of an integer
        raise ConfigError(f"{path}: not valid TOML: a number has too many digits") from None


def _lookalike(text: str, number: int) -> str:
    """Return a hint if the line has a typographic quote or space, as web pages and word processors insert them."""
    line = text.split("\n")[number - 1]
    if found := re.search(r"[\u201c-\u201f\u2018-\u201b\u00ab\u00bb]", line):
        return f'; {found[0]} is not a TOML quote: write "'
    if re.search(r"[^\S\n\t ]", line):
        return "; it has a space character that TOML does not accept: retype the line"
    return ""


def _checked_table(
    given: Mapping[str, Any], section: type[Section], prefix: str, whole: type[Section]
) -> dict[str, Any]:
    """Return the table with each component as `{name, params}`. Raises `ConfigError` for an unknown key."""
    known = knobs_of(section)
    checked: dict[str, Any] = {}
    for key, value in given.items():
        knob = known.get(key)
        if knob is None:
            raise ConfigError(unknown_key(key, prefix, section, whole))
        if knob.is_piece:
            checked[key] = _checked_piece(value, f"{prefix}{key}", knob)
        elif knob.section is not None and isinstance(value, Mapping):
            checked[key] = _checked_table(value, knob.section, f"{prefix}{key}.", whole)
        elif knob.item_section is not None and isinstance(value, list):
            checked[key] = [
                _checked_table(item, knob.item_section, f"{prefix}{key}[{place}].", whole)
                if isinstance(item, Mapping)
                else item
                for place, item in enumerate(value)
            ]
        else:
            checked[key] = value
    return checked


def _checked_piece(value: object, path: str, knob: Knob) -> dict[str, Any]:
    if isinstance(value, str):
        raise ConfigError(f'{path} = "{value}": write {path} = {{ name = "{value}" }}')
    if not isinstance(value, Mapping):
        raise ConfigError(wrong_value(path, value, knob))
    if not isinstance(value.get("name"), str):
        raise ConfigError(missing(f"{path}.name", knob))
    return {"name": value["name"], "params": {key: entry for key, entry in value.items() if key != "name"}}


def _path_of(wanted: type, value: object) -> Path:
    if wanted is not Path or not isinstance(value, str) or not value or "\0" in value:
        raise TypeError("not a path")
    return Path(value)


def _with_paths_from(folder: Path, section: S) -> S:
    changed: dict[str, Any] = {}
    for name in section.__struct_fields__:
        value = getattr(section, name)
        if isinstance(value, Path):
            changed[name] = folder / value.expanduser()
        elif isinstance(value, Section):
            changed[name] = _with_paths_from(folder, value)
    return msgspec.structs.replace(section, **changed)
