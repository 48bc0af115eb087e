"""Parts that many commands share: common options, Ctrl-C, passphrases, and consent to run a swarm's code."""

import contextlib
import difflib
import itertools
import os
import re
import shlex
import signal
import sys
import termios
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from peer.advice import advising
from peer.cli.advice import for_device
from peer.config.components import run_command
from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file, read_swarm_file
from peer.control.client import NoDaemonError
from peer.errors import ConfigError, MurmurationError
from peer.quoting import escape_unprintable
from peer.system.platforms import stop_signals

if TYPE_CHECKING:
    import trio


PEER_FILE = "peer.toml"
MAX_ENTRIES = 1000  # of a folder that is searched for devices
EXIT_INTERRUPTED = 130
SAVING = "Saving. Press Ctrl-C again to quit without saving."

_OF_SITES = re.compile(
    r"run|stop|pause|resume|join|invite|backup|leave|move|service .*"
    r"|swarm (?:ticket|withdraw|allow|(?:un)?ban|(?:pro|de)mote|set|undo|move)"
)
"""The commands that would change a job's key, members or settings, or run or pause it apart from its site."""

folder_argument = click.argument("folder", metavar="[DIR]", default=Path(), type=click.Path(path_type=Path))
json_option = click.option("--json", "as_json", is_flag=True, help="One JSON object, for programs.")
trust_option = click.option(
    "--trust", default="", metavar="HASH", help="Let the swarm's Python file run here if its SHA-256 begins with HASH."
)


def peer_file_in(folder: Path) -> PeerFile:
    """Read the settings of the device in `folder`. Raises `ConfigError`."""
    ctx = click.get_current_context(silent=True)
    meta = ctx.meta if ctx is not None else {}
    try:
        peer = read_peer_file(folder / PEER_FILE)
    except ConfigError as error:
        if not _is_device(folder) and (advice := _other_folder(folder, meta.get("words", ()))):
            raise type(error)(advice) from None
        raise
    if peer.jobs.site is not None and ctx is not None and _OF_SITES.fullmatch(ctx.command_path.partition(" ")[2]):
        site = shlex.quote(str(site_of(folder)))
        raise ConfigError(
            escape_unprintable(
                f"{folder} is a job, and this command is for its site, {site}. "
                f"To end only the job: murmuration job cancel {folder.resolve().name} {site}"
            )
        )
    if peer.jobs.site is not None and ctx is not None and ctx.params.get("folder") == folder:
        ctx.with_resource(advising(is_job=True))
    meta.setdefault("devices", {})[folder] = peer
    return peer


def site_of(job_folder: Path) -> Path:
    """Return the folder of a job's site, as the user would type it."""
    return Path(os.path.normpath(job_folder / ".." / ".."))


def _is_device(folder: Path) -> bool:
    return os.path.lexists(folder / PEER_FILE)


def _devices_in(folder: Path) -> list[Path]:
    try:
        return sorted(filter(_is_device, itertools.islice(folder.iterdir(), MAX_ENTRIES)))
    except OSError:
        return []


def _other_folder(folder: Path, words: Sequence[str]) -> str:
    """Return the command line `words` with a nearby device in place of `folder`, as advice. Empty if there is none."""
    end = words.index("--") if "--" in words else len(words)
    start = next((at for at in range(end - 1, 0, -1) if Path(words[at]) == folder), end)
    if os.path.isdir(folder):  # noqa: PTH112  raises no error
        wrong = f"No device in {'this folder' if folder == Path() else folder}"
        found = _devices_in(folder) or list(filter(_is_device, [folder / ".."]))
    else:
        wrong, beside = f"{folder}: no such folder", {one.name: one for one in _devices_in(folder.parent)}
        found = [beside[name] for name in difflib.get_close_matches(folder.name, beside, n=1)]
        if _is_device(folder.parent) and folder.parent.resolve().name == folder.name:  # one folder too low
            found = [folder.parent]
    if not found or not words:
        return ""
    others = f" Other devices: {', '.join(map(str, found[1:6]))}." if found[1:] else ""
    command = shlex.join(("murmuration", *words[:start], str(found[0]), *words[min(start + 1, end) :]))
    return escape_unprintable(f"{wrong}.{others} Name the device: {command}")


def name_of(folder: Path) -> str:
    """Return the name of a device's folder, for a sentence."""
    return escape_unprintable(str(folder) if folder.name not in ("", "..") else folder.resolve().name)


def command_for(command: str, folder: Path) -> str:
    """Return the command line of `command` for the device in `folder`, quoted for a shell."""
    return escape_unprintable(f"murmuration {command} {shlex.quote(str(folder))}")


def start_command(folder: Path, peer: PeerFile) -> str:
    """Return the command line that starts the device in `folder`, even if its swarm file is invalid."""
    try:
        return escape_unprintable(run_command(folder, peer, read_swarm_file(peer.swarm.file)))
    except ConfigError:
        return command_for("run", folder)


def with_commands(text: str, folder: Path, peer: PeerFile) -> str:
    """Complete the commands in `text` for this device. Parts below the command line do not know the typed folder."""
    bare = "`murmuration run`"
    text = for_device(text, folder)
    return text.replace(bare, f"`{start_command(folder, peer)}`") if bare in text else text


def with_folder(error: MurmurationError, ctx: click.Context) -> str:
    """Return the message of a command's error, with the folder of the device that the command has read."""
    devices: dict[Path, PeerFile] = ctx.meta.get("devices", {})
    for folder, peer in devices.items():
        if len(devices) == 1 or _is_not_running(error, peer):
            return message_for(error, folder, peer)
    return str(error)


def message_for(error: MurmurationError, folder: Path, peer: PeerFile) -> str:
    """Return the message of an error about the device in `folder`, with commands that work as printed."""
    if _is_not_running(error, peer) and peer.jobs.site is not None:
        show = command_for(f"job show {folder.resolve().name}", site_of(folder))
        return f"The job {name_of(folder)} does not run now. Its state: {show}"
    if _is_not_running(error, peer):
        return f"{name_of(folder)} is not running. Start it: {start_command(folder, peer)}"
    return with_commands(str(error), folder, peer)


def _is_not_running(error: MurmurationError, peer: PeerFile) -> bool:
    return type(error) is NoDaemonError and error.socket == peer.control.socket


def echo_json(value: object) -> None:
    """Print a value as one line of JSON."""
    click.echo(msgspec.json.encode(value))


def is_terminal() -> bool:
    """Return whether a user can answer questions."""
    return sys.stdin.isatty()


def is_foreground(descriptor: int) -> bool:
    """Return whether `descriptor` is this process's terminal, and the process is not a background job."""
    try:
        return os.tcgetpgrp(descriptor) == os.getpgrp()
    except OSError:
        return False


@contextlib.contextmanager
def single_keys(descriptor: int) -> Iterator[None]:
    """Let a terminal pass on each key at once and without echo, because an echo would displace a live view."""
    if not is_foreground(descriptor):
        yield
        return
    before, mode = termios.tcgetattr(descriptor), termios.tcgetattr(descriptor)
    mode[3] &= ~(termios.ECHO | termios.ICANON)  # the local flags
    mode[6][termios.VMIN], mode[6][termios.VTIME] = 1, 0
    termios.tcsetattr(descriptor, termios.TCSANOW, mode)
    try:
        yield
    finally:
        if is_foreground(descriptor):
            termios.tcflush(descriptor, termios.TCIFLUSH)  # the shell must not run keys that were typed unseen
            termios.tcsetattr(descriptor, termios.TCSANOW, before)


async def until_interrupted(serve: Callable[[], Awaitable[None]], on_stop: Callable[[], None] = lambda: None) -> None:
    """Run `serve`. The first SIGINT or SIGTERM calls `on_stop` and cancels it. A second one exits with code 130.

    SIGHUP acts as a first signal, except under nohup. It never counts as a second one, because a closed terminal sends
    several.

    The signal receiver is outside the cancelled scope, so that it sees the second signal while `serve` still saves.
    """
    import trio

    serving = trio.CancelScope()
    with trio.open_signal_receiver(*stop_signals()) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_watch, signals, serving, on_stop)
            with serving:
                await serve()
            nursery.cancel_scope.cancel()


async def _watch(signals: AsyncIterable[int], serving: trio.CancelScope, on_stop: Callable[[], None]) -> None:
    import structlog

    interrupts = 0
    async for number in signals:
        interrupts += number != signal.SIGHUP
        if interrupts > 1:
            os._exit(EXIT_INTERRUPTED)  # without any clean-up
        if serving.cancel_called:
            continue
        structlog.get_logger().info("stopping", signal=signal.Signals(number).name, hint=SAVING)
        on_stop()
        serving.cancel()
