"""Writes and changes settings: commented files, single edits in a file, and changes to a running swarm.

The comments in a new file come from the declarations of its settings. In `peer.toml`, defaults are commented out, so
that a later version can improve them. In `swarm.toml` they are spelled out, because all versions must agree on them.
A recipe's settings are commented out, so that editing the line `recipe` changes the method. With an edition,
`[method]` spells out only the differences from it, and the settings that users often edit.

Settings and tables from after the first release (`since`) are comments at their defaults. So they override no other
recipe, and a program can append such a table.
"""

import re
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from peer.config.declarations import Section, Setting, declared_settings, settings_by_path
from peer.config.editions import edition_values
from peer.config.peer_file import PeerFile
from peer.config.reading import expected_values
from peer.config.recipes import implied_by_recipe, recipe_parts
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables, toml_value
from peer.core.routing.proxy import without_password
from peer.system.atomic import atomic_write
from topology.text import text_of

WIDTH = 100
_COMMENTED_PASSWORD = re.compile(r"""(#.*?(?:https?://|proxy\s*=\s*["'](?!https?://))[^:\s]+):\S*@""")


IsUnderstood = Callable[[str, Setting, object], bool]
"""Returns whether the setting at a path would have this value if it were omitted."""

FOR_TESTS = frozenset({"attack"})
"""Tables that only experiments need. A new file has them only if they differ from their defaults."""

OFTEN_EDITED = ("local_epochs", "local_steps", "batch_size")
"""The settings of `[method]` that a file with an edition spells out, even at their defaults."""

PEER_HEAD = "Settings of this device. A setting that is commented out with `#` shows its default."
SWARM_HEAD = (
    "Settings of this swarm. Give every member the same file, because devices with different settings never mix. "
    "Comments and formatting make no difference."
)


def peer_toml(peer: PeerFile) -> str:
    """Return `peer.toml` for `peer`; settings at their default are commented out."""
    return _file(PEER_HEAD, peer, lambda _path, setting, value: bool(value == setting.default))


def swarm_toml(swarm: SwarmFile) -> str:
    """Return `swarm.toml` for `swarm`. The settings that its recipe or its edition implies are commented out."""
    implied = implied_by_recipe(swarm)
    of_recipe = recipe_parts(swarm.recipe) if swarm.recipe else {}
    of_edition = edition_values(as_tables(swarm))

    def is_understood(path: str, setting: Setting, value: object) -> bool:
        if swarm.method.edition and path.startswith("method.") and setting.name not in {*of_recipe, *OFTEN_EDITED}:
            return bool(as_tables(value) == of_edition.get(setting.name, as_tables(setting.default)))
        return path in implied or (value == setting.default and settings_by_path(SwarmFile)[path].is_newer)

    return _file(SWARM_HEAD, swarm, is_understood)


def _file(head: str, settings: Section, is_understood: IsUnderstood) -> str:
    lines = [*_comment(head), ""]
    for name, setting in declared_settings(type(settings)).items():
        value = getattr(settings, name)
        if setting.section is None:
            lines += _setting(setting, value, is_understood(name, setting, value))
    for name, setting in declared_settings(type(settings)).items():
        if setting.section is not None and not (name in FOR_TESTS and getattr(settings, name) == setting.default):
            lines += _table(setting, getattr(settings, name), is_understood)
    return "\n".join(lines).rstrip() + "\n"


def _table(table: Setting, settings: Section, is_understood: IsUnderstood) -> list[str]:
    name = table.name
    lines = [*_comment(table.meaning), ""]
    is_used = not table.is_newer
    for key, setting in declared_settings(type(settings)).items():
        value = getattr(settings, key)
        is_comment = is_understood(f"{name}.{key}", setting, value)
        is_used |= not is_comment
        lines += _setting(setting, value, is_comment)
    return [f"[{name}]" if is_used else f"#[{name}]", *lines]


def _setting(setting: Setting, value: object, is_understood: bool) -> list[str]:
    is_unset = value is None  # TOML has no null, so an example is shown
    mark = "#" if is_unset or is_understood else ""
    return [
        *_comment(explanation(setting)),
        f"{mark}{setting.name} = {toml_value(setting.example if is_unset else value)}",
        "",
    ]


def explanation(setting: Setting) -> str:
    """Return the full explanation of a setting as one paragraph."""
    choice = ", ".join(toml_value(value) for value in expected_values(setting))
    parts = [
        setting.meaning,
        f"One of {choice}." if len(expected_values(setting)) > 1 else "",
        f"Larger: {setting.larger}." if setting.larger else "",
        f"Smaller: {setting.smaller}." if setting.smaller else "",
    ]
    return " ".join(part for part in parts if part)


def _comment(text: str) -> list[str]:
    return [f"# {line}" for line in textwrap.wrap(text, WIDTH - 2, break_on_hyphens=False, break_long_words=False)]


def change_setting(path: Path, table: str, key: str, value: bool | float | str | list[str] | Mapping[str, Any]) -> None:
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


def without_proxy_password(content: bytes) -> bytes:
    """Return `peer.toml` without the password in `net.proxy`, and without those of proxies in comments."""
    import tomlkit

    original = text_of(content)
    document = tomlkit.parse(original)
    net = document.get("net", {})
    if (url := net.get("proxy", "")) != without_password(url):
        net["proxy"] = without_password(url)
    text = _COMMENTED_PASSWORD.sub(r"\1@", tomlkit.dumps(document))
    if text == original:
        return content
    return text.encode()


def _with_default(text: str, table: str, key: str) -> str:
    """Uncomment a setting and its table, so that the new value appears below its explanation."""
    text = text.replace(f"\n#[{table}]\n", f"\n[{table}]\n")
    before, heading, after = text.partition(f"\n[{table}]\n")
    inside, next_heading, rest = after.partition("\n[")
    inside = re.sub(rf"(?m)^#(?={key} = )", "", inside, count=1)
    return before + heading + inside + next_heading + rest
