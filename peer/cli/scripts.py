"""Commands that end with the command line of a training script: `-- python train.py`."""

import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from peer.errors import ConfigError
from peer.quoting import escape_unprintable


class WithScript(click.Command):
    """A command that may end with `--` and another command line, which it gets as the parameter `script`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args and self.is_script(args) else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["script"] = tuple(args[end + 1 :])
        return rest

    def is_script(self, args: list[str]) -> bool:  # noqa: ARG002  subclasses look at them
        """Return whether the words after `--` are a script's command line."""
        return True

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND ...]"]


class ArgumentsWithScript(WithScript):
    """A command with arguments. `--` may also just end its options, as in `emulate -- -file.toml`."""

    def is_script(self, args: list[str]) -> bool:
        lenient = click.Context(self, allow_extra_args=True, resilient_parsing=True)
        extra = click.Command.parse_args(self, lenient, list(args))
        return bool(extra) or self.has_taken_program(lenient.params)

    def has_taken_program(self, params: Mapping[str, Any]) -> bool:  # noqa: ARG002  subclasses look at them
        """Return whether an argument has got the only word of a script's command line."""
        return False


class SetupWithScript(ArgumentsWithScript):
    """A command that creates a device."""

    def has_taken_program(self, params: Mapping[str, Any]) -> bool:
        return Path(params["folder"] or ".").is_file()


def with_program_found(script: Sequence[str]) -> Sequence[str]:
    """Return a script's command line so that it works with any PATH. Raises `ConfigError` if its program is missing."""
    if not script or shutil.which(script[0], path=Path(sys.executable).parent):  # the daemon looks there first
        return script
    if (program := shutil.which(script[0])) is None:
        raise ConfigError(f"{script[0]!r} is not a program; write the whole command, such as: -- python train.py")
    return (str(Path(program).absolute()), *script[1:])


def plain_line(line: str) -> str:
    """Return a line of a script's output as text that cannot control a terminal."""
    from rich.text import Text

    last = line.rpartition("\r")[2]  # the last state of a progress bar
    return escape_unprintable(Text.from_ansi(last).plain.expandtabs())
