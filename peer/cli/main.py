"""The entry point of `murmuration`, and the list of its commands.

A command's module is imported only when the command runs, so `--help` loads neither torch nor libp2p. `netsim` and
other distributions add commands by the entry-point group `murmuration.commands`. For those, `--help` shows the first
line of the module's docstring, without running the module.

An error is one line on standard error. The exit code is 2 for settings and usage, 1 for a failure at run time, and 130
for an interrupt. A traceback means a bug.
"""

import peer.net  # noqa: F401  before a plugin imports libp2p, so that it gets our copy
from peer.errors import DeadlineError

try:
    import ast
    import codecs
    import contextlib
    import difflib
    import importlib.abc
    import importlib.metadata
    import importlib.util
    import io
    import itertools
    import os
    import shlex
    import sys
    import unicodedata
    from collections.abc import Mapping, Sequence
    from typing import Any, NoReturn

    import click

    from peer.cli.lazy_group import LazyGroup
    from peer.errors import PACKAGES, ConfigError, MurmurationError, first_error, not_installed
    from peer.quoting import PlainTerminal, without_controls
    from peer.release import VERSION
except KeyboardInterrupt:  # Ctrl-C before `main` can catch it
    raise SystemExit(130) from None

ENTRY_POINT_GROUP = "murmuration.commands"
EXIT_FAILED, EXIT_CONFIG, EXIT_INTERRUPTED = 1, 2, 130
EXIT_DEADLINE = 124  # as the program `timeout` has it
PLAIN_SIGNS = {
    "\N{MINUS SIGN}": "-",
    "\N{EN DASH}": "-",
    "\N{EM DASH}": "-",
    "\N{RIGHT SINGLE QUOTATION MARK}": "'",
    "←": "<-",
    "→": "->",
    "≤": "<=",
    "≥": ">=",
    "≠": "!=",
    "≈": "~",
    "‖": "||",
    "√": "sqrt",
    "∇": "grad ",
    "∞": "inf",
    "∈": "in",
    "Σ": "sum",
    "⟨": "<",
    "⟩": ">",
    "━": "=",
    "─": "-",
}
"""Replacements on a terminal without UTF-8."""

SECTIONS: Mapping[str, Mapping[str, tuple[str, str]]] = {
    "Set up": {
        "invite": ("peer.cli.swarm.commands:ticket", "Print a ticket that admits other devices."),
        "swarm": ("peer.cli.swarm.commands:swarm", "Manage the members, settings and versions of a swarm."),
        "join": ("peer.cli.swarm.join:join", "Join a swarm with a ticket."),
        "init": ("peer.cli.init:init", "Make the key and the settings files of a device."),
        "id": ("peer.cli.init:id_", "Show the peer id and public key of a device."),
    },
    "Train and watch": {
        "run": ("peer.cli.run:run", "Run the daemon of a device."),
        "job": ("peer.cli.job.group:job", "Run experiments at all sites, and approve and compare them."),
        "stop": ("peer.cli.run:stop_", "Save the model and stop the daemon of a device."),
        "service": ("peer.cli.device.service:service", "Run a device as a service of this machine."),
        "pause": ("peer.cli.run:pause", "Pause training on a device."),
        "resume": ("peer.cli.run:resume", "Resume training after a pause."),
        "continue": ("peer.cli.run:continue_", "Train on without the sites that a run waits for."),
        "open": ("peer.cli.status:open_", "Watch a swarm in the browser."),
        "top": ("peer.cli.status:top", "Watch a swarm in the terminal."),
        "curves": ("peer.cli.curves:curves", "Send live curves to TensorBoard, MLflow or W&B."),
        "status": ("peer.cli.status:status", "Show the status of a device's daemon."),
        "peers": ("peer.cli.status:peers", "List the members of a swarm."),
        "kv": ("peer.cli.kv:kv", "Read and write keys that all members share."),
        "doctor": ("peer.cli.device.doctor:doctor", "Find out what is wrong with a device."),
        "audit": ("peer.cli.model.audit:audit", "Test how much of a device's data others could reconstruct."),
    },
    "Use models and files": {
        "evaluate": ("peer.cli.model.commands:evaluate", "Measure the trained model."),
        "predict": ("peer.cli.model.commands:predict", "Apply the trained model to new data."),
        "export": ("peer.cli.model.export:export", "Write the trained model so that other programs can use it."),
        "models": ("peer.cli.model.store:models", "List the models that a device holds."),
        "fetch": ("peer.cli.model.store:fetch", "Download a file from other peers."),
        "provide": ("peer.cli.model.store:provide", "Offer a file to other peers."),
        "store": ("peer.cli.model.store:store", "Manage the content store."),
    },
    "Keep a device safe": {
        "backup": ("peer.cli.device.backup:backup", "Back up a device's key and settings."),
        "restore": ("peer.cli.device.backup:restore", "Restore a device from a backup."),
        "move": ("peer.cli.device.leave:move", "Follow a swarm that has moved to a new one."),
        "leave": ("peer.cli.device.leave:leave", "Leave a swarm."),
    },
    "Try methods out": {
        "methods": ("peer.cli.methods:methods", "List the published methods and their components."),
    },
}
"""Heading in `--help` -> command -> its place and its summary. Commands from entry points join the last section."""

COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}

MOST_USED = ("swarm new", "invite", "join", "run", "status", "open", "stop", "predict", "export", "report")
"""The first section of `--help`, in the order of use. The other sections leave these out."""

SHOW_NAMES = ("swarm", "invite", "join", "move", "init", "restore", "predict", "export")
"""Commands that print names from data or from other devices, and that need no control codes themselves."""


class MainGroup(LazyGroup):
    """Adds the commands of entry points, the sections of the help, and better errors."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta["words"] = tuple(args)  # an error may repeat them with a correction
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Its errors name the device's folder."""
        try:
            return super().invoke(ctx)
        except MurmurationError as error:
            from peer.cli.terminal import with_folder

            error.args = (with_folder(error, ctx),)
            raise

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *_entry_points()})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in COMMANDS or cmd_name not in (points := _entry_points()):
            return super().get_command(ctx, cmd_name)
        command = _load(points[cmd_name])
        assert isinstance(command, click.Command), f"{cmd_name} is not a click command"
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or suggest a similar name."""
        names = self.list_commands(ctx)
        if args and not args[0].startswith("-") and args[0] not in names:
            close = difflib.get_close_matches(args[0], names, n=1, cutoff=0.5)
            hint = f"did you mean `{close[0]}`?" if close else f"known: {', '.join(names)}"
            raise click.UsageError(f"no such command: {args[0]}; {hint}", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the list of commands without importing them."""
        added = {name: _first_line(point) for name, point in _entry_points().items() if name not in COMMANDS}
        summaries = {name: summary for name, (_, summary) in COMMANDS.items()} | added
        summaries["swarm new"] = "Create a swarm, with this device as its founder."
        width, last = max(map(len, summaries)), list(SECTIONS)[-1]
        sections = {"Most used": [name for name in MOST_USED if name in summaries]}
        for heading, section in SECTIONS.items():
            listed = sorted([*section, *added]) if heading == last else section
            sections[heading] = [name for name in listed if name not in MOST_USED]
        for heading, names in sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summaries[name]) for name in names])


@click.group(
    cls=MainGroup, known=COMMANDS, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.version_option(VERSION, message="murmuration %(version)s")
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Train a model on many devices without a central server."""
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())
    elif ctx.invoked_subcommand in SHOW_NAMES and sys.stdout.isatty():
        ctx.with_resource(contextlib.redirect_stdout(PlainTerminal(sys.stdout)))


def main(args: list[str] | None = None) -> NoReturn:
    """Run the command line and exit."""
    codecs.register_error("plain", plain_characters)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(errors="plain")
    sys.exit(exit_code_of(args))


def plain_characters(error: UnicodeError) -> tuple[str, int]:
    """Replace a character that the terminal's encoding lacks: by a plain sign, a Greek letter's name, or an escape."""
    assert isinstance(error, UnicodeEncodeError), "only output uses this handler"
    char = error.object[error.start]
    name = unicodedata.name(char, "").split()
    greek = name[-1].lower().replace("lamda", "lambda") if name[:1] == ["GREEK"] and len(name) == 4 else ""
    unaccented = unicodedata.normalize("NFKD", char).encode("ascii", "ignore").decode()
    plain = PLAIN_SIGNS.get(char) or (greek.title() if char.isupper() else greek) or unaccented
    return plain or char.encode("ascii", "backslashreplace").decode(), error.start + 1


def exit_code_of(args: list[str] | None = None) -> int:
    """Run the command line and return its exit code. An error is printed as one line."""
    try:
        code = cli.main(args, prog_name="murmuration", standalone_mode=False)
        return code if isinstance(code, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return EXIT_CONFIG
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx else "murmuration"
        words = error.ctx.meta.get("words", ()) if error.ctx else ()
        return _complain(_unquoted(words) or f"{error.format_message()} (see `{path} --help`)", EXIT_CONFIG)
    except click.ClickException as error:
        return _complain(error.format_message(), error.exit_code)
    except click.Abort, KeyboardInterrupt:
        return _complain("interrupted", EXIT_INTERRUPTED)
    except MurmurationError as error:
        return _complain(str(error), _exit_code(error))
    except ModuleNotFoundError as error:
        module = (error.name or "").partition(".")[0]
        if module not in PACKAGES:
            raise
        return _complain(not_installed([module]), EXIT_CONFIG)
    except BaseException as error:
        if _is_interrupt(error):
            return _complain("interrupted", EXIT_INTERRUPTED)
        ours, others = error.split(MurmurationError) if isinstance(error, BaseExceptionGroup) else (None, error)
        if ours is None or others is not None:
            raise
        first = first_error(ours)
        return _complain(str(first), _exit_code(first))


def _is_interrupt(error: BaseException | None) -> bool:
    """Return whether Ctrl-C caused `error`. Imports and trio's nurseries wrap it in other errors."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_interrupt, error.exceptions))
    return error is not None and (isinstance(error, KeyboardInterrupt) or _is_interrupt(error.__cause__))


def _unquoted(words: Sequence[str]) -> str:
    """Return advice if several words of a command line together name a file or folder, otherwise ""."""
    for start, end in itertools.combinations(range(1, len(words) + 1), 2):
        name = " ".join(words[start:end])
        if end - start > 1 and os.path.exists(name):  # noqa: PTH110  takes names of any length
            command = shlex.join(("murmuration", *words[:start], name, *words[end:]))
            return f"A name with spaces needs quotes: {command}"
    return ""


def _exit_code(error: BaseException) -> int:
    if isinstance(error, DeadlineError):
        return EXIT_DEADLINE
    return EXIT_CONFIG if isinstance(error, ConfigError) else EXIT_FAILED


def _complain(message: str, exit_code: int) -> int:
    click.echo(f"murmuration: {without_controls(message)}", err=True)
    return exit_code


def _entry_points() -> dict[str, importlib.metadata.EntryPoint]:
    return {point.name: point for point in importlib.metadata.entry_points(group=ENTRY_POINT_GROUP)}


def _load(point: importlib.metadata.EntryPoint) -> object:
    try:
        return point.load()
    except (ImportError, AttributeError) as error:
        raise click.ClickException(f"`{point.name}` cannot be loaded from {point.value}: {error}") from error


def _first_line(point: importlib.metadata.EntryPoint) -> str:
    """Return the first line of the docstring of an entry point's module, without running the module."""
    try:
        spec = importlib.util.find_spec(point.module)
        if spec is None:
            raise ModuleNotFoundError(point.module)
        loader = spec.loader
        source = loader.get_source(point.module) if isinstance(loader, importlib.abc.InspectLoader) else None
        doc = ast.get_docstring(ast.parse(source or "")) or ""
    except ImportError, SyntaxError, AttributeError, ValueError:  # a broken package of others must not break --help
        return f"({point.value} cannot be found)"
    return doc.partition("\n")[0]


if __name__ == "__main__":
    main()
