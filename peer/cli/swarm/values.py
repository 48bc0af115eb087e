"""Reads the values of settings, as `swarm set` and `swarm new --set` get them."""

from collections.abc import Iterable
from typing import Any

import click

from peer.config.declarations import declared_settings
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from topology.nesting import TooDeepError, parse_toml


def settings_in(texts: Iterable[str]) -> dict[str, Any]:
    """Parse the options `--set KEY=VALUE`. Raises `click.UsageError`."""
    settings = {}
    for text in texts:
        key, is_pair, value = map(str.strip, text.partition("="))
        if not is_pair:
            raise click.UsageError(f"--set {text}: write KEY=VALUE, such as method.step.lr=0.02")
        settings[key] = value_in(value, key)
    return settings


def value_in(text: str, key: str) -> Any:
    """Parse a value as TOML. A bare word is a text, or the name of a component."""
    try:
        value = parse_toml(f"value = {text}")["value"]
    except TooDeepError as error:
        raise ConfigError(f"{key}: the value {error}") from None
    except ValueError:
        value = text
    section, _, name = key.rpartition(".")
    table = declared_settings(SwarmFile).get(section) if section else None
    declared = (
        declared_settings(table.section)
        if table is not None and table.section is not None
        else declared_settings(SwarmFile)
    )
    is_component = name in declared and declared[name].is_component and (not section or table is not None)
    return {"name": value} if is_component and isinstance(value, str) else value
