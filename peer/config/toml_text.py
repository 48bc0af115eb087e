"""Writes the values of settings as TOML."""

import copy
import json
from collections.abc import Mapping
from typing import Any

import msgspec

from topology.registry import ComponentSpec


def toml_value(value: object) -> str:
    """Return a value as one line of TOML: text, number, list, inline table, component or path."""
    if isinstance(value, ComponentSpec):
        return toml_value({"name": value.name, **value.params})
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{toml_key(str(key))} = {toml_value(entry)}" for key, entry in value.items()) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml_value(entry) for entry in value) + "]"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    text = json.dumps(str(value), ensure_ascii=False)
    return text.replace("\x7f", "\\u007f")  # TOML forbids a bare DEL, JSON does not


def toml_key(key: str) -> str:
    """Return a key, quoted if TOML requires that."""
    is_bare = key != "" and all(char.isascii() and (char.isalnum() or char in "-_") for char in key)
    return key if is_bare else toml_value(key)


def short_toml(value: object) -> str:
    """Return a value as TOML, shortened for a message."""
    text = toml_value(value)
    return text if len(text) <= 80 else text[:77] + "..."


def as_tables(value: Any) -> Any:
    """Return settings as TOML tables. A component becomes `{ name = ..., parameter = ... }`, and None is omitted."""
    if isinstance(value, ComponentSpec):
        return {"name": value.name, **copy.deepcopy(value.params)}
    if isinstance(value, msgspec.Struct):
        fields = {name: getattr(value, name) for name in value.__struct_fields__}
        return {name: as_tables(field) for name, field in fields.items() if field is not None}
    if isinstance(value, tuple):
        return [as_tables(item) for item in value]
    return value
