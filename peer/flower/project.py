"""The `pyproject.toml` of a Flower app, and configs in the syntax of Flower's command line."""

import re
import sys
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from peer.config.peer_file import FlowerConfig, FlowerSettings
from peer.config.reading import read_toml
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import toml_value
from peer.errors import ConfigError

BUNDLED_TYPES = (".py", ".toml", ".md", ".yaml", ".yml", ".json", ".jsonl")  # Flower bundles no others
_PAIR = re.compile(r"""([^\s=]+)=("(?:[^"\\]|\\.)*"|'[^']*'|\S*)""")


class FlowerProject(NamedTuple):
    """An app's folder, the references to its ServerApp and ClientApp, and its default run config."""

    folder: Path
    server: str
    client: str
    config: FlowerConfig
    included: tuple[str, ...] = ()  # the patterns of `fab-include`
    excluded: tuple[str, ...] = ()  # those of `fab-exclude`

    def includes(self, name: str) -> bool:
        """Return whether the app asks for the file with this path in its bundle."""
        return name.endswith(BUNDLED_TYPES) and _matches(name, self.included) and not _matches(name, self.excluded)

    def run_config(self, overrides: FlowerConfig) -> FlowerConfig:
        """Return the run config with other values. Raises `ConfigError` for an unknown key, as Flower does."""
        if unknown := [key for key in overrides if key not in self.config]:
            raise ConfigError(f"--run-config: the app has no key {unknown[0]!r}; it has {', '.join(self.config)}")
        return self.config | overrides

    def node_keys(self) -> list[str]:
        """Return the keys that the ClientApp's file seems to read from its node config."""
        path = self.folder.joinpath(*self.client.partition(":")[0].split(".")).with_suffix(".py")
        source = path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
        return list(dict.fromkeys(re.findall(r"""node_config\[["']([\w.-]+)["']\]""", source)))


def read_project(settings: FlowerSettings) -> FlowerProject:
    """Read the app of a device. Raises `ConfigError`."""
    assert settings.app is not None
    path = settings.app / "pyproject.toml"
    match read_toml(path, advice="name the folder of a Flower app"):
        case {"tool": {"flwr": {"app": {"components": {"serverapp": str(server), "clientapp": str(client)}} as app}}}:
            patterns = (_patterns_in(app, key, path) for key in ("fab-include", "fab-exclude"))
            return FlowerProject(settings.app, server, client, _flattened(app.get("config", {}), str(path)), *patterns)
    raise ConfigError(f"{path}: not a Flower app; [tool.flwr.app.components] must name serverapp and clientapp")


def _patterns_in(app: Mapping[str, Any], key: str, path: Path) -> tuple[str, ...]:
    patterns = app.get(key, [])
    if not (isinstance(patterns, list) and all(isinstance(pattern, str) for pattern in patterns)):
        raise ConfigError(f'{path}: {key} must be a list of patterns, such as ["**/*.json"]')
    return tuple(patterns)


def _matches(name: str, patterns: Sequence[str]) -> bool:
    """The patterns have the syntax of `.gitignore`, so the last matching one decides."""
    path = PurePosixPath(name)
    for pattern in reversed(patterns):
        text = pattern.removeprefix("!").rstrip("/")
        places = [*([] if pattern.endswith("/") else [path]), *path.parents[:-1]]
        if any(place.full_match(text.lstrip("/") if "/" in text else f"**/{text}") for place in places):
            return not pattern.startswith("!")
    return False


def trainer_command(settings: FlowerSettings, peer_file: Path) -> tuple[str, ...]:
    """Return the script that trains with a device's app. Raises `ConfigError` if the app is missing.

    It names no file, because a script whose file changes in an upgrade would run again.
    """
    read_project(settings)
    code = "import sys; from peer.flower.rounds import main; main(sys.argv[1])"
    return (sys.executable, "-P", "-c", code, str(peer_file.resolve()))


def python_of(settings: FlowerSettings) -> Path:
    """Return the interpreter that runs the app: the chosen one, that of the app's `.venv`, or ours."""
    assert settings.app is not None
    own = settings.app / ".venv" / "bin" / "python"
    return settings.python or (own if own.exists() else Path(sys.executable))


def parse_config(texts: Iterable[str], option: str) -> FlowerConfig:
    """Read texts such as "lr=0.1 name='a b'", or TOML files. Other values than numbers and truth values are text."""
    config: FlowerConfig = {}
    for text in texts:
        if text.endswith(".toml") and "=" not in text:
            config |= _flattened(read_toml(Path(text), advice=f"give {option} a file or KEY=VALUE"), text)
        else:
            config |= _pairs_in(text, option)
    return config


def config_text(config: FlowerConfig) -> str:
    """Return the text for `parse_config`. A swarm file has this text, because its tables turn 1.0 into 1."""
    return " ".join(f"{key}={toml_value(value)}" for key, value in config.items())


def run_config_of(swarm: SwarmFile) -> FlowerConfig:
    """Return the run config that all members use."""
    return _pairs_in(str(swarm.task.params.get("run_config", "")), "task.run_config")


def _pairs_in(text: str, source: str) -> FlowerConfig:
    if rest := _PAIR.sub("", text).split():
        raise ConfigError(f"{source}: {rest[0]!r} is not KEY=VALUE; put a value with spaces into quotes")
    return {key: _value_of(value) for key, value in _PAIR.findall(text)}


def _value_of(text: str) -> bool | int | float | str:
    try:
        value = tomllib.loads(f"value = {text.lower() if text in ('True', 'False') else text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
    return value if isinstance(value, int | float | str) else text


def _flattened(table: Mapping[str, Any], source: str, prefix: str = "") -> FlowerConfig:
    config: FlowerConfig = {}
    for key, value in table.items():
        if isinstance(value, dict):
            config |= _flattened(value, source, f"{prefix}{key}.")
        elif isinstance(value, int | float | str):
            config[prefix + key] = value
        else:
            raise ConfigError(f"{source}: {prefix}{key} must be a number, a text or a truth value")
    return config
