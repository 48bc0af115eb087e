"""Parses users' TOML and JSON, and rejects deep nesting, which would exhaust the stack of the parser or its callers."""

import json
import re
import tomllib
from typing import Any

MAX_DEPTH = 100

_LONG_KEY = re.compile(rf"\.(?:[^.\n=,]{{1,200}}+\.){{{MAX_DEPTH}}}")  # tomllib needs quadratic time for it


class TooDeepError(ValueError):
    """Lists or tables are nested more than `MAX_DEPTH` levels deep."""

    def __init__(self, message: str = f"is nested more than {MAX_DEPTH} levels deep, which is the limit") -> None:
        super().__init__(message)


def parse_toml(text: str) -> dict[str, Any]:
    """Return the table in `text`. Raises `TooDeepError`, `tomllib.TOMLDecodeError` or another `ValueError`."""
    if _LONG_KEY.search(text):
        raise TooDeepError
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise TooDeepError from None
    check_depth(table)
    return table


def parse_json(text: str) -> Any:
    """Return the value in `text`. Raises `TooDeepError`, `json.JSONDecodeError` or another `ValueError`."""
    try:
        value = json.loads(text)
    except RecursionError:
        raise TooDeepError from None
    check_depth(value)
    return value


def check_depth(value: object) -> None:
    """Raise `TooDeepError` if lists and dictionaries are nested too deeply in `value`."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        groups = [one.values() if isinstance(one, dict) else one for one in level if isinstance(one, dict | list)]
        if not groups:
            return
        level = [part for group in groups for part in group if type(part) in (dict, list)]
    raise TooDeepError
