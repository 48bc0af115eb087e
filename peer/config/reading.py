"""Reads settings files (`peer.toml`, `swarm.toml`, scenarios) into strict structs.

Each mistake becomes a `ConfigError` of one line: the path of the setting, the problem, and the expected value. msgspec
finds the problem, and the setting's declaration (`peer.config.declarations`) gives the expected value.
"""

import difflib
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

from peer.config.components import with_copies
from peer.config.declarations import Section, Setting, declared_settings
from peer.config.editions import with_edition
from peer.config.net_settings import check_addresses
from peer.config.peer_file import PeerFile
from peer.config.recipes import Places, with_recipe
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import short_toml, toml_key
from peer.errors import ConfigError, UnavailableError, UnknownSettingError
from topology.nesting import TooDeepError, parse_toml
from topology.text import NotTextError, text_of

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


MAX_FILE_BYTES = 1024**2
INIT = "`murmuration init` makes one"

_AT = re.compile(r"(?P<text>.*) - at `\$(?P<path>.*)`", re.DOTALL)
_STEP = re.compile(r"(?P<name>[A-Za-z_]\w*)(?:\[(?P<place>\d+)\])?")


def read_peer_file(path: Path) -> PeerFile:
    """Read `peer.toml`, and make its paths absolute. Raises `ConfigError`."""
    peer = read_settings(path, PeerFile, advice="name a device's folder, or make one with `murmuration swarm new`")
    check_addresses(f"{path}: swarm.bootstrap", peer.swarm.bootstrap)
    check_addresses(f"{path}: reach.relays", peer.reach.relays)
    return _with_paths_from(path.absolute().parent, peer)


def read_swarm_file(path: Path) -> SwarmFile:
    """Read `swarm.toml`. Raises `ConfigError`. Components are checked separately, by `peer.planning.checks`."""
    return read_settings(path, SwarmFile, advice=INIT)


def read_settings[S: Section](path: Path, whole: type[S], *, advice: str) -> S:
    """Read a file as `whole`. Raises `ConfigError`, which includes `advice` if the file is missing."""
    return settings_of(read_toml(path, advice=advice), whole, str(path))


def read_toml(path: Path, *, advice: str) -> dict[str, Any]:
    """Parse a TOML file. Raises as `read_settings` does."""
    return _parse(path, read_text(path, advice=advice))


def settings_of[S: Section](given: Mapping[str, Any], whole: type[S], name: str, *, places: Places | None = None) -> S:
    """Convert parsed TOML to `whole`. Raises `ConfigError` that begins with `name`. For `places`, see `with_recipe`."""
    try:
        if "recipe" in declared_settings(whole):
            given = with_copies(with_edition(with_recipe(given, places=places)))
        return msgspec.convert(_checked_table(given, whole, "", whole), whole, dec_hook=_path_of)
    except ConfigError as error:
        raise type(error)(f"{name}: {error}") from None
    except msgspec.ValidationError as error:
        kind = UnknownSettingError if str(error).startswith("Invalid enum value") else ConfigError
        raise kind(f"{name}: {explain(error, given, whole)}") from None


def unknown_key(key: str, path: str, section: type[Section], whole: type[Section]) -> str:
    """Return the message for a key that `section` lacks. `section` is at `path` in a file of type `whole`."""
    full = f"{path}{toml_key(key)}"
    elsewhere = [place for place, setting in _all_settings(whole) if setting.name == key]
    if elsewhere:
        table, _, _ = elsewhere[0].rpartition(".")
        where = f"under [{table}]" if table else "at the top of the file, before the first [table]"
        return f"{full} is not a setting; {key} belongs {where}"
    known = declared_settings(section)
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
        setting = declared_settings(section)[step["name"]]
        value = value[step["name"]]
        inner = setting.section
        if step["place"] is not None and setting.item_section is not None:
            inner, value = setting.item_section, value[int(step["place"])]
        if inner is None:
            return wrong_value(path, _item(value, path), setting)
        section = inner
    if not isinstance(value, Mapping):
        name, item, _ = path.partition("[")
        table = f"[[{name}]]" if item else f"[{path}]"
        return f"{path} is a table of settings; write {table} on a line of its own and its settings below"
    return _explain_table(text, f"{path}." if path else "", section)


def wrong_value(path: str, value: object, setting: Setting) -> str:
    """Return the message for a value of the wrong type, unit or range."""
    return f"{path} = {short_toml(value)}: write {expectation(setting)}"


def missing(path: str, setting: Setting) -> str:
    """Return the message for a required setting that is missing."""
    return f"{path} is missing; write {expectation(setting)}"


def expectation(setting: Setting) -> str:
    """Describe the valid values of a setting, with an example."""
    values = expected_values(setting)
    if values:
        return ("one of " if len(values) > 1 else "") + ", ".join(short_toml(value) for value in values)
    example = setting.example if setting.example is not None else setting.default
    such_as = "" if example in (None, (), "", msgspec.NODEFAULT) else f", e.g. {short_toml(example)}"
    has_form = isinstance(setting.kind, inspect.VarTupleType) or getattr(setting.kind, "pattern", None)
    return f"{_kind(setting)}{bounds(setting.kind)}{such_as}" + (
        f" ({_first_clause(setting.meaning)})" if has_form else ""
    )


def expected_values(setting: Setting) -> tuple[Any, ...]:
    """Return the choices of a setting, or nothing if it is not a choice."""
    return tuple(sorted(setting.kind.values)) if isinstance(setting.kind, inspect.LiteralType) else ()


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
    known = declared_settings(section)
    if absent := re.fullmatch(r"Object missing required field `(\w+)`", text):
        return missing(f"{prefix}{absent[1]}", known[absent[1]])
    name, colon, rest = text.partition(": ")
    if colon and name in known:  # a rule over several settings, which names the first of them
        return f"{prefix}{name}: {rest}"
    return f"{prefix or 'the file'}: {text}"


def _kind(setting: Setting) -> str:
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
    unit = f" of {setting.unit_word}" if setting.unit else ""
    return words[type(setting.kind)] + unit


def _item(value: Any, path: str) -> Any:
    """Return the item of the list `value` that `path` ends with (`listen[1]`), else the value itself."""
    index = re.search(r"\[(\d+)\]$", path)
    return value[int(index[1])] if index else value


def _first_clause(meaning: str) -> str:
    return re.split(r"[;.] ", meaning, maxsplit=1)[0].rstrip(".")


def _number(bound: float) -> str:
    return str(int(bound)) if float(bound).is_integer() else f"{bound:g}"


def _all_settings(section: type[Section], prefix: str = "") -> Iterator[tuple[str, Setting]]:
    for setting in declared_settings(section).values():
        inner = setting.section or setting.item_section
        if inner is None:
            yield f"{prefix}{setting.name}", setting
        else:
            yield from _all_settings(inner, f"{prefix}{setting.name}.")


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
    known = declared_settings(section)
    checked: dict[str, Any] = {}
    for key, value in given.items():
        setting = known.get(key)
        if setting is None:
            raise UnknownSettingError(unknown_key(key, prefix, section, whole))
        if setting.is_component:
            checked[key] = _checked_component(value, f"{prefix}{key}", setting)
        elif setting.section is not None and isinstance(value, Mapping):
            checked[key] = _checked_table(value, setting.section, f"{prefix}{key}.", whole)
        elif setting.item_section is not None and isinstance(value, list):
            checked[key] = [
                _checked_table(item, setting.item_section, f"{prefix}{key}[{place}].", whole)
                if isinstance(item, Mapping)
                else item
                for place, item in enumerate(value)
            ]
        else:
            checked[key] = value
    return checked


def _checked_component(value: object, path: str, setting: Setting) -> dict[str, Any]:
    if isinstance(value, str):
        raise ConfigError(f'{path} = "{value}": write {path} = {{ name = "{value}" }}')
    if not isinstance(value, Mapping):
        raise ConfigError(wrong_value(path, value, setting))
    if not isinstance(value.get("name"), str):
        raise ConfigError(missing(f"{path}.name", setting))
    return {"name": value["name"], "params": {key: entry for key, entry in value.items() if key != "name"}}


def _path_of(wanted: type, value: object) -> Path:
    if wanted is not Path or not isinstance(value, str) or not value or "\0" in value:
        raise TypeError("not a path")
    return Path(value)


def _with_paths_from[S: Section](folder: Path, section: S) -> S:
    changed: dict[str, Any] = {}
    for name in section.__struct_fields__:
        value = getattr(section, name)
        if isinstance(value, Path):
            changed[name] = folder / value.expanduser()
        elif isinstance(value, Section):
            changed[name] = _with_paths_from(folder, value)
    return msgspec.structs.replace(section, **changed)
