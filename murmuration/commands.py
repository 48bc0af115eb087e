"""Runs commands of the command line for `Device`, each in its own process.

A notebook has an event loop, signal handlers and logs of its own, which the commands would disturb.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from typing import IO, Any

import click
import msgspec

from murmuration.options import Folder
from peer.cli.daemon_process import PROGRAM
from peer.cli.main import EXIT_CONFIG, EXIT_DEADLINE
from peer.config.toml_text import toml_value
from peer.errors import ConfigError, MurmurationError
from peer.flower.project import config_text

ERROR = "murmuration: "  # begins the last lines of a command that fails
ERRORS: Mapping[int, type[Exception]] = {EXIT_CONFIG: ConfigError, EXIT_DEADLINE: TimeoutError}
ENCODING = {"PYTHONIOENCODING": "utf-8"}
NEXT_STEPS = ("Next:", "  murmuration run ", "  murmuration invite ", "  murmuration job ")  # only for terminals


def run_command(
    *words: str, given: str = "", is_shown: bool = True, result: IO[bytes] | None = None, cwd: Folder | None = None
) -> str:
    """Run a command with the input `given`, print its lines as they come, and return them. Raises its error.

    If `result` is a file, it gets the standard output, and the lines are those of standard error.
    """
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    if result is not None:
        pipes |= {"stdout": result, "stderr": subprocess.PIPE}
    lines = []
    with subprocess.Popen([*PROGRAM, *words], cwd=cwd, env=os.environ | ENCODING, encoding="utf-8", **pipes) as process:  # noqa: S603  # our program
        output = process.stdout or process.stderr
        assert process.stdin is not None
        assert output is not None
        try:
            with process.stdin:
                process.stdin.write(given)
            for line in output:
                lines.append(line)
                is_shown = is_shown and not line.startswith(ERROR)
                if is_shown and line.strip() and not line.startswith(NEXT_STEPS):
                    sys.stdout.write(line)
        except BaseException:
            process.terminate()  # an interrupted cell must not wait for the command
            raise
    if process.returncode:
        raise error_of(process.returncode, "".join(lines))
    return "".join(lines)


def json_of[T](kind: type[T], *words: str, cwd: Folder | None = None) -> T:
    """Run a command whose `words` have `--json`, and return its result."""
    with tempfile.TemporaryFile() as result:
        run_command(*words, result=result, cwd=cwd)
        result.seek(0)
        return msgspec.json.decode(result.read(), type=kind)


def error_of(exit_code: int, output: str) -> Exception:
    """Return the exception for a command that has ended with `exit_code` and `output`."""
    found = re.search(rf"^{ERROR}(.*)", output, re.MULTILINE | re.DOTALL)
    if found is None:
        return MurmurationError(f"the process ended with code {exit_code}\n{output[-2000:]}".strip())
    return ERRORS.get(exit_code, MurmurationError)(found[1].strip())


def options_for(command: click.Command, keywords: Mapping[str, Any], *, reserved: Iterable[str] = ()) -> list[str]:
    """Return keywords as options of `command`: `start_members=3` becomes `--start-members=3`.

    Other keywords become `--param` if the command has that option. Raises `TypeError` otherwise.
    """
    known = {name: option for option in command.params if isinstance(option, click.Option) for name in option.opts}
    words: list[str] = []
    for keyword, value in keywords.items():
        name = f"--{keyword.rstrip('_').replace('_', '-')}"  # `from_` is --from
        if name in reserved or (name not in known and "--param" not in known):
            raise TypeError(f"unexpected keyword argument {keyword!r}")
        if value is None:
            continue
        if name not in known:
            words += _parameters({keyword: value})
        elif name == "--param" and isinstance(value, Mapping):
            words += _parameters(value)
        elif name == "--set" and isinstance(value, Mapping):
            words += [f"--set={key}={toml_value(one)}" for key, one in _converted(dict(value)).items()]
        elif name in ("--node-config", "--run-config") and isinstance(value, Mapping):
            words.append(f"{name}={config_text(_converted(dict(value)))}")
        else:
            words += _option(name, known[name], value)
    return words


def toml_list(values: Iterable[object]) -> str:
    """Return values as a list in TOML. Raises `TypeError` for a single text."""
    if isinstance(values, str):
        raise TypeError(f"expected a list of values, not the text {values!r}")
    return toml_value(_converted(list(values)))


def _converted(values: object) -> Any:
    """Return nested values with only the types of JSON."""
    return json.loads(json.dumps(values, default=_plain))


def _parameters(values: Mapping[str, Any]) -> list[str]:
    return [f"--param={name}={json.dumps(value, default=_plain)}" for name, value in values.items()]


def _plain(value: Any) -> Any:
    """Convert paths, and the arrays and numbers of NumPy and pandas."""
    return value.tolist() if hasattr(value, "tolist") else os.fspath(value)


def _option(name: str, option: click.Option, value: Any) -> Iterator[str]:
    if option.is_flag:
        if not isinstance(value, bool):
            raise TypeError(f"{name} is True or False, not {value!r}")
        yield from [name] if value else option.secondary_opts
    elif option.multiple and isinstance(value, Mapping):
        yield from (f"{name}={key}={'' if one is None else one}" for key, one in value.items())
    elif option.multiple and isinstance(value, list | tuple):
        yield from (f"{name}={one}" for one in value)
    else:
        yield f"{name}={value}"
