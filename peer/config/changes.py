"""Which settings of a running swarm may change, and the swarm file that results from changes."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from peer.config.declarations import Change, Section, Setting, declared_settings, settings_by_path
from peer.config.reading import settings_of, unknown_key
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables
from peer.core.admission.revisions import DatedRevision, Table, in_force, revised, with_settings
from peer.errors import ConfigError


def setting_at(path: str) -> Setting | None:
    """Return the setting of `swarm.toml` that a path belongs to: that of "method.step" for "method.step.lr"."""
    settings = settings_by_path(SwarmFile)
    return next((setting for name, setting in settings.items() if f"{path}.".startswith(f"{name}.")), None)


def change_of(path: str) -> Change:
    """Return how the setting at this path can change."""
    setting = setting_at(path)
    return "never" if setting is None else setting.change


def can_change(path: str) -> bool:
    """Return whether the setting at this path can change in a running swarm."""
    change = change_of(path)
    if change == "parameters only":  # another component would not find its state in checkpoints
        return path not in settings_by_path(SwarmFile) and not path.endswith(".name")
    return change != "never"


def effective_settings(genesis: SwarmFile, revisions: Iterable[DatedRevision], round: int) -> SwarmFile:
    """Return the settings for `round`: the original file `genesis` with the changes in force. The id is unaffected."""
    active = in_force(revisions, round)
    if not active:
        return genesis
    usable = (one for one in active if all(map(can_change, one.revision.set)))
    return _swarm_of(revised(_table_of(genesis), usable, partial(_is_usable, genesis)), "")


def needs_new_file(genesis: SwarmFile, swarm: SwarmFile) -> bool:
    """Return whether `swarm` names a graph file that `genesis` did not, so that members do not have it."""
    return swarm.topology.name == "file" and swarm.topology != genesis.topology


def changed(swarm: SwarmFile, changes: Mapping[str, Any]) -> SwarmFile:
    """Return the swarm file with new values at these paths. Raises `ConfigError` for an invalid path or value."""
    table = _table_of(swarm)
    for path in changes:
        _check_path(path, table)
    return _swarm_of(with_settings(table, changes), "the new settings")


def differing(one: SwarmFile, other: SwarmFile) -> dict[str, tuple[Any, Any]]:
    """Return path -> both values for each setting that differs. None means not set; a component is one value."""
    first = flat_settings(one)
    second = flat_settings(other)
    paths = dict.fromkeys([*first, *second])
    return {path: (first.get(path), second.get(path)) for path in paths if first.get(path) != second.get(path)}


def flat_settings(swarm: SwarmFile) -> dict[str, Any]:
    """Return all settings by their paths. A component is one value."""
    table = _table_of(swarm)
    sections = {name for name, setting in declared_settings(SwarmFile).items() if setting.section is not None}
    found: dict[str, Any] = {}
    for key, value in table.items():
        found |= {f"{key}.{name}": entry for name, entry in value.items()} if key in sections else {key: value}
    return found


def _check_path(path: str, table: Table) -> None:
    """Raise `ConfigError` if `path` is not a setting. Parameters of components are checked with the component."""
    section: type[Section] = SwarmFile
    prefix = ""
    for name in path.split("."):
        setting = declared_settings(section).get(name)
        if setting is None:
            if name != "name" and (meant := _meant_by(name, table)):
                raise ConfigError(f"{path} is not a setting; did you mean {meant}?")
            raise ConfigError(unknown_key(name, prefix, section, SwarmFile))
        if setting.section is None:
            return
        section, prefix = setting.section, f"{prefix}{name}."
    raise ConfigError(f"{path} is a table of settings; name one of them: {', '.join(declared_settings(section))}")


def _meant_by(name: str, table: Table) -> str | None:
    """Return the full path of a component's parameter `name`, such as "method.step.lr" for "lr"."""
    for key, value in table.items():
        if isinstance(value, dict) and name in value and "name" in value:
            return f"{key}.{name}"
        if isinstance(value, dict) and "name" not in value and (within := _meant_by(name, value)):
            return f"{key}.{within}"
    return None


def _table_of(swarm: SwarmFile) -> dict[str, Any]:
    table: dict[str, Any] = as_tables(swarm)
    table.pop("recipe", None)  # its components are already expanded
    return table


def _swarm_of(table: Table, name: str) -> SwarmFile:
    return settings_of(table, SwarmFile, name)


def _is_usable(genesis: SwarmFile, table: Table) -> bool:
    try:
        return not needs_new_file(genesis, _swarm_of(table, ""))
    except ConfigError:
        return False
