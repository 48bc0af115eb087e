"""Writes and changes settings: commented files, single edits in a file, and changes to a running swarm.

The comments in a new file come from the declarations of its settings. In `peer.toml`, defaults are commented out, so
that a later version can improve them. In `swarm.toml` they are spelled out, because all versions must agree on them.
A recipe's settings are commented out, so that editing the line `recipe` changes the method.

Version 0.1.0 rejects a file with settings that it does not know (`NEWER`). At their defaults these are comments in
both files, so that a device can go back to that version.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from peer.config.knobs import Knob, Section, knobs_of, plain, toml_value
from peer.config.peer_file import PeerFile
from peer.config.reading import expected_values, implied_by_recipe, settings_of, unknown_key
from peer.config.swarm_file import SwarmFile
from peer.core.revisions import DatedRevision, Table, in_force, revised, with_settings
from peer.errors import ConfigError
from peer.store.atomic import atomic_write
from topology.errors import text_of

WIDTH = 100

OF_SITES = frozenset(
    {
        "method.site_weights",
        "method.max_share",
        "method.max_stretch",
        "method.evaluate_local_every",
        "rounds.max_wait_s",
    }
)
"""Settings that versions before 0.4.0 do not know."""

NEWER = frozenset(
    {
        "when",
        "privacy",
        "sampler",
        "method.contribution",
        "method.contribution_every",
        "method.first_weights",
        "method.layout",
        "method.step_count",
        *OF_SITES,
        "rounds.patience",
        "rounds.rest_max_s",
    }
)
"""Tables and settings that version 0.1.0 does not know, except those of `peer.toml` that are comments anyway."""

FOR_TESTS = frozenset({"attack"})
"""Tables that only experiments need. A new file has them only if they differ from their defaults."""

IN_PLACE = (
    "topology",
    "method.step",
    "method.mixer",
    "method.weights",
    "method.contribution",
    "method.contribution_every",
    "method.step_count",
    "method.local_epochs",
    "method.local_steps",
    "method.batch_size",
    *sorted(OF_SITES),
    "rounds",
    "limits.norm_cap_factor",
    "limits.max_members",
    "membership.probe_interval_s",
    "membership.probe_timeout_s",
    "membership.indirect_probes",
    "membership.suspicion_mult",
)
"""Settings that can change in a running swarm, including their parts: "method.step" covers "method.step.lr".

Devices can work together while they briefly disagree on these. All other settings determine messages or admission.
"""

PARAMETERS_IN_PLACE = ("method.outer",)
"""Components that can change only their parameters. Another outer optimizer would not find its state in checkpoints."""

IsUnderstood = Callable[[str, Knob, object], bool]
"""Returns whether the setting at a path would have this value if it were omitted."""

PEER_HEAD = "Settings of this device. A setting that is commented out with `#` shows its default."
SWARM_HEAD = (
    "Settings of this swarm. Give every member the same file, because devices with different settings never mix. "
    "Comments and formatting make no difference."
)


def peer_toml(peer: PeerFile) -> str:
    """Return `peer.toml` for `peer`; settings at their default are commented out."""
    return _file(PEER_HEAD, peer, lambda _path, knob, value: bool(value == knob.default))


def swarm_toml(swarm: SwarmFile) -> str:
    """Return `swarm.toml` for `swarm`. Only the settings that its recipe implies are commented out."""
    implied = implied_by_recipe(swarm)

    def is_understood(path: str, knob: Knob, value: object) -> bool:
        return path in implied or (value == knob.default and not NEWER.isdisjoint({path, path.partition(".")[0]}))

    return _file(SWARM_HEAD, swarm, is_understood)


def _file(head: str, settings: Section, is_understood: IsUnderstood) -> str:
    lines = [*_comment(head), ""]
    for name, knob in knobs_of(type(settings)).items():
        value = getattr(settings, name)
        if knob.section is None:
            lines += _setting(knob, value, is_understood(name, knob, value))
    for name, knob in knobs_of(type(settings)).items():
        if knob.section is not None and not (name in FOR_TESTS and getattr(settings, name) == knob.default):
            lines += _table(name, knob.section, getattr(settings, name), is_understood)
    return "\n".join(lines).rstrip() + "\n"


def _table(name: str, section: type[Section], settings: Section, is_understood: IsUnderstood) -> list[str]:
    lines, is_used = [*_comment((section.__doc__ or "").strip()), ""], name not in NEWER
    for key, knob in knobs_of(section).items():
        value = getattr(settings, key)
        is_comment = is_understood(f"{name}.{key}", knob, value)
        is_used |= not is_comment
        lines += _setting(knob, value, is_comment)
    return [f"[{name}]" if is_used else f"#[{name}]", *lines]


def _setting(knob: Knob, value: object, is_understood: bool) -> list[str]:
    is_unset = value is None  # TOML has no null, so an example is shown
    mark = "#" if is_unset or is_understood else ""
    return [*_comment(explanation(knob)), f"{mark}{knob.name} = {toml_value(knob.example if is_unset else value)}", ""]


def explanation(knob: Knob) -> str:
    """Return the full explanation of a setting as one paragraph."""
    choice = ", ".join(toml_value(value) for value in expected_values(knob))
    parts = [
        knob.meaning,
        f"One of {choice}." if len(expected_values(knob)) > 1 else "",
        f"Larger: {knob.larger}." if knob.larger else "",
        f"Smaller: {knob.smaller}." if knob.smaller else "",
    ]
    return " ".join(part for part in parts if part)


def _comment(text: str) -> list[str]:
    return [f"# {line}" for line in textwrap.wrap(text, WIDTH - 2, break_on_hyphens=False, break_long_words=False)]


def change_setting(path: Path, table: str, key: str, value: bool | int | str | list[str] | Mapping[str, Any]) -> None:
    """Set one key in the TOML file `path`. Comments, formatting and symbolic links are kept. Raises `StoreError`."""
    import tomlkit

    path = path.resolve()
    text = text_of(path.read_bytes())
    if key not in tomlkit.parse(text).get(table, {}):
        text = _with_default(text, table, key)
    document = tomlkit.parse(text)
    document.setdefault(table, tomlkit.table())[key] = tomlkit.parse(f"_ = {toml_value(value)}")["_"]
    mode = path.stat().st_mode & 0o777
    atomic_write(path, tomlkit.dumps(document).encode())
    path.chmod(mode)


def _with_default(text: str, table: str, key: str) -> str:
    """Uncomment a setting and its table, so that the new value appears below its explanation."""
    text = text.replace(f"\n#[{table}]\n", f"\n[{table}]\n")
    before, heading, after = text.partition(f"\n[{table}]\n")
    inside, next_heading, rest = after.partition("\n[")
    inside = re.sub(rf"(?m)^#(?={key} = )", "", inside, count=1)
    return before + heading + inside + next_heading + rest


def can_change(path: str) -> bool:
    """Return whether the setting at this path can change in a running swarm."""
    within = any(path.startswith(f"{piece}.") for piece in PARAMETERS_IN_PLACE) and not path.endswith(".name")
    return within or any(path == setting or path.startswith(f"{setting}.") for setting in IN_PLACE)


def effective(genesis: SwarmFile, revisions: Iterable[DatedRevision], round: int) -> SwarmFile:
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
    first, second = _flat(_table_of(one)), _flat(_table_of(other))
    paths = dict.fromkeys([*first, *second])
    return {path: (first.get(path), second.get(path)) for path in paths if first.get(path) != second.get(path)}


def _flat(table: Table) -> dict[str, Any]:
    sections = {name for name, knob in knobs_of(SwarmFile).items() if knob.section is not None}
    found: dict[str, Any] = {}
    for key, value in table.items():
        found |= {f"{key}.{name}": entry for name, entry in value.items()} if key in sections else {key: value}
    return found


def _check_path(path: str, table: Table) -> None:
    """Raise `ConfigError` if `path` is not a setting. Parameters of components are checked with the component."""
    section: type[Section] = SwarmFile
    prefix = ""
    for name in path.split("."):
        knob = knobs_of(section).get(name)
        if knob is None:
            if name != "name" and (meant := _meant_by(name, table)):
                raise ConfigError(f"{path} is not a setting; did you mean {meant}?")
            raise ConfigError(unknown_key(name, prefix, section, SwarmFile))
        if knob.section is None:
            return
        section, prefix = knob.section, f"{prefix}{name}."
    raise ConfigError(f"{path} is a table of settings; name one of them: {', '.join(knobs_of(section))}")


def _meant_by(name: str, table: Table) -> str | None:
    """Return the full path of a component's parameter `name`, such as "method.step.lr" for "lr"."""
    for key, value in table.items():
        if isinstance(value, dict) and name in value and "name" in value:
            return f"{key}.{name}"
        if isinstance(value, dict) and "name" not in value and (within := _meant_by(name, value)):
            return f"{key}.{within}"
    return None


def _table_of(swarm: SwarmFile) -> dict[str, Any]:
    table: dict[str, Any] = plain(swarm)
    table.pop("recipe", None)  # its components are already expanded
    return table


def _swarm_of(table: Table, name: str) -> SwarmFile:
    return settings_of(table, SwarmFile, name)


def _is_usable(genesis: SwarmFile, table: Table) -> bool:
    try:
        return not needs_new_file(genesis, _swarm_of(table, ""))
    except ConfigError:
        return False
