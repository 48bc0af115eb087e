"""The command `kv`: keys that all members share."""

import contextlib
import math
from pathlib import Path
from typing import Any

import click
import msgspec

from peer.cli.terminal import echo_json, folder_argument, peer_file_in
from peer.control.calls import KV_GET, KV_LIST, KV_SET, KV_WATCH, KeyRequest, KeyRow, SetRequest
from peer.control.client import NoAnswerError
from peer.quoting import escape_unprintable

SOON_S = 3.0  # the user is warned if a write is sent later than this

_json_option = click.option("--json", "as_json", is_flag=True, help="JSON with author and time, for programs.")
_key_argument = click.argument("key", metavar="KEY")


@click.group()
def kv() -> None:
    """Read and write keys that all members of the swarm share. Any member may write any key. The last write wins."""


@kv.command()
@_key_argument
@folder_argument
@_json_option
def get(key: str, folder: Path, as_json: bool) -> None:
    """Show the value of KEY, as JSON."""
    row = KV_GET.send(peer_file_in(folder), KeyRequest(key=key))
    echo_json(row if as_json else row.value)


@kv.command("set", context_settings={"ignore_unknown_options": True})  # -1 is a value
@_key_argument
@click.argument("value", metavar="VALUE")
@folder_argument
@click.option("--text", is_flag=True, help="Store VALUE as plain text, not JSON.")
def set_(key: str, value: str, folder: Path, text: bool) -> None:
    """Store VALUE (JSON) under KEY. Returns when it is on this device's disk; the other members get it soon after."""
    found = value if text else _json_in(value)
    if found is None:
        raise click.UsageError(f"null is not a value; `murmuration kv delete {key}` deletes the key")
    _write(folder, SetRequest(key=key, value=found))


@kv.command()
@_key_argument
@folder_argument
def delete(key: str, folder: Path) -> None:
    """Delete KEY, also if another member wrote it."""
    KV_GET.send(peer_file_in(folder), KeyRequest(key=key))  # fails for an unknown key
    _write(folder, SetRequest(key=key))


@kv.command("list")
@folder_argument
@click.option("--under", default="", metavar="START", help="Only keys that begin with START.")
@_json_option
def list_keys(folder: Path, under: str, as_json: bool) -> None:
    """List all keys with their values."""
    found = KV_LIST.send(peer_file_in(folder), KeyRequest(key=under))
    if as_json:
        echo_json(found)
        return
    for row in found.keys:
        _show(row)
    if found.num_left_out:
        click.echo(f"and {found.num_left_out} more; --under shows a part", err=True)


@kv.command()
@_key_argument
@folder_argument
@_json_option
def watch(key: str, folder: Path, as_json: bool) -> None:
    """Show KEY now and after each change, until Ctrl-C. A KEY that ends with `/` means all keys that begin with it."""
    peer = peer_file_in(folder)
    lines = KV_WATCH.lines(peer, KeyRequest(key="" if key == "/" else key))
    with contextlib.suppress(KeyboardInterrupt), contextlib.closing(lines):
        for row in (KV_WATCH.decode(line) for line in lines if b'"key"' in line):  # other lines are keep-alives
            if row.key != key and not key.endswith("/"):
                continue
            if as_json:
                echo_json(row)
            else:
                _show(row)
        raise NoAnswerError(f"the daemon at {peer.control.socket} has ended")


def _write(folder: Path, request: SetRequest) -> None:
    """Write a value, and warn if other members will not see it soon."""
    row = KV_SET.send(peer_file_in(folder), request)
    if row.stands_for_s:
        click.echo(
            f"saved, but the value of {row.author} stays in force for another {math.ceil(row.stands_for_s / 60)} min, "
            "because that device's clock was ahead. Correct its clock and start it, or write again later",
            err=True,
        )
    elif row.told_in_s >= SOON_S:
        click.echo(
            f"saved; the other members will have it in about {math.ceil(row.told_in_s)} s, because this device writes "
            "a lot at once",
            err=True,
        )


def _show(row: KeyRow) -> None:
    value = "deleted" if row.value is None else escape_unprintable(msgspec.json.encode(row.value).decode())
    click.echo(f"{escape_unprintable(row.key)}  {value}")


def _json_in(value: str) -> Any:
    try:
        return msgspec.json.decode(value)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise click.UsageError(f"VALUE is not JSON ({error}); put a text in JSON quotes, or use --text") from None
