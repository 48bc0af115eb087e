"""The commands that watch a running daemon: `status`, `peers`, `top` and `open`."""

import contextlib
import getpass
import html
import os
import select
import shlex
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.advice import for_device
from peer.cli.formatting import UNKNOWN, bytes_, number, plain_table, print_wide, seconds, share
from peer.cli.job_folders import record_of_resting_job, show_resting_job
from peer.cli.status_view import piped_view, short_view, status_of, swarm_view_of, view
from peer.cli.terminal import (
    command_for,
    folder_argument,
    is_foreground,
    json_option,
    name_of,
    peer_file_in,
    single_keys,
)
from peer.control.calls import PAGE, PEERS, STATUS, VIEW
from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import escape_unprintable, short_id
from peer.status.members import PeerRow
from peer.system.atomic import atomic_write

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.table import Table

    from peer.status.view import View

WATCH_INTERVAL_S = 1.0
TOP_INTERVAL_S = 2.0
PLACE = ("peer", "name", "state", "since", "path")  # headings
WEIGHTS = ("samples", "expected", "weight")  # headings
MAX_TOP_ROWS = 30
REDIRECT = "open.html"
STDIN = 0


@click.command()
@folder_argument
@json_option
@click.option(
    "--all", "shows_all", is_flag=True, help="Also show network, trainer, checkpoint and addresses, as in a pipe."
)
@click.option("--watch", is_flag=True, help="Refresh every second until q or Ctrl-C.")
def status(folder: Path, as_json: bool, shows_all: bool, watch: bool) -> None:
    """Show the progress, the neighbours and the problems of the device in DIR (default: here)."""
    peer = peer_file_in(folder)
    if (record := record_of_resting_job(folder, peer)) is not None:
        show_resting_job(record, folder, peer, as_json=as_json)
        return
    if as_json:
        click.echo(STATUS.send_raw(peer))
        with contextlib.suppress(KeyboardInterrupt):
            while watch:
                time.sleep(WATCH_INTERVAL_S)
                click.echo(STATUS.send_raw(peer))
        return
    from rich.console import Console

    console = Console()

    def current() -> RenderableType:
        found, swarm = status_of(peer), swarm_view_of(peer)
        if shows_all:
            return view(found, swarm, folder)
        chosen_view = short_view if console.is_terminal else piped_view
        return chosen_view(found, swarm, folder, console.width)

    if watch:
        _watch(console, current, WATCH_INTERVAL_S)
    else:
        console.print(current(), crop=False, soft_wrap=not shows_all)  # do not cut addresses and commands


def _watch(console: Console, current: Callable[[], RenderableType], interval_s: float) -> None:
    """Show `current()` again and again, until q or Ctrl-C."""
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    has_keys = console.is_terminal and is_foreground(STDIN)
    footer = [Text("\nq quits. The device keeps running.", style="dim")] if has_keys else []
    keys = single_keys(STDIN) if has_keys else contextlib.nullcontext()
    with contextlib.suppress(KeyboardInterrupt), keys, Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(Group(current(), *footer), refresh=True)
            if not has_keys:
                time.sleep(interval_s)
            elif select.select([STDIN], [], [], interval_s)[0]:
                typed = os.read(STDIN, 1024)
                if not typed or b"q" in typed.lower():
                    return


@click.command()
@folder_argument
@json_option
def peers(folder: Path, as_json: bool) -> None:
    """List the members of the swarm and their latest figures, as seen by the device in DIR (default: here).

    A member's figure is measured on the common test set. Without one, it is measured on that member's held-out samples.
    Members publish their figures about once a minute. The table has newer rounds, and hides outdated figures.

    "rating" is the median score that a member's models get from its neighbours. A neighbour gives 1 to the best
    models that it receives, and 0 to the worst. The column shows "-" unless the swarm sets method.contribution.

    "expected" is the weight that a member's models should have had in this device's recent mixes, and "weight" is the
    one that they got. Both show "-" for members that are not neighbours.

    "change" is how far a member's recent models have moved in a round, as a multiple of the usual change. Above 5, its
    device or data is probably broken.
    """
    peer = peer_file_in(folder)
    answer = PEERS.send_raw(peer)
    if as_json:
        click.echo(answer)
        return
    found, now = PEERS.decode(answer), time.time()
    figures = ("round", found.metric, "loss", "rating", *WEIGHTS)
    headings: tuple[str, ...] = (*PLACE, *figures, "can", "address")
    swarm = swarm_view_of(peer)
    newest = {} if swarm is None else {row.peer: row for row in swarm.members}
    rows = [_peer_cells(newest.get(row.peer, row), found.metric, now) for row in found.peers]
    if any(row.change is not None for row in found.peers):
        place = len(PLACE) + len(figures)
        changes = ["change", *(UNKNOWN if row.change is None else f"{row.change:.1f}" for row in found.peers)]
        lines = zip((headings, *rows), changes, strict=True)
        headings, *rows = [(*cells[:place], change, *cells[place:]) for cells, change in lines]
    if all(row.accuracy is None for row in found.peers):
        place = len(PLACE) + 1
        headings, *rows = [(*cells[:place], *cells[place + 1 :]) for cells in (headings, *rows)]
    table = plain_table(headings, rows, right=("since", "change", *figures), uncut=("peer",))
    counts = Counter(row.state for row in found.peers if row.state != "here")
    total = ", ".join(f"{count} {state}" for state, count in counts.items()) or "no other member yet"
    print_wide(table, footer=f"this device, and {total}")


def _peer_cells(row: PeerRow, metric: str, now: float) -> tuple[str, ...]:
    abilities = [word for word, can in (("trains", row.trains), ("relays", row.relays)) if can]
    abilities += [word for word in row.capabilities if not word.startswith("can:")]  # those are for programs
    return (
        short_id(row.peer),
        row.name or UNKNOWN,
        row.state,
        seconds(max(0.0, now - row.since_s)),
        row.path or UNKNOWN,
        UNKNOWN if row.round is None else str(row.round),
        format_metric(metric, row.accuracy),
        number(row.loss),
        UNKNOWN if row.worth is None else f"{row.worth:.2f}",
        *_weight_cells(row),
        ", ".join(abilities) or UNKNOWN,
        row.address.removesuffix(f"/p2p/{row.peer}") or UNKNOWN,
    )


def _weight_cells(row: PeerRow) -> tuple[str, ...]:
    return UNKNOWN if row.samples is None else f"{row.samples:,}", share(row.weight_due), share(row.weight_got)


@click.command()
@folder_argument
def top(folder: Path) -> None:
    """Watch the swarm of the device in DIR (default: here) in the terminal, until q or Ctrl-C."""
    from rich.console import Console

    peer, console = peer_file_in(folder), Console()
    if console.is_terminal:
        _watch(console, lambda: screen(VIEW.send(peer), folder), TOP_INTERVAL_S)
    else:
        console.print(screen(VIEW.send(peer), folder))  # a pipe gets one screen


def screen(view: View, folder: Path = Path()) -> RenderableType:
    """Return the screen of `top`: headline, problems, members and daily totals."""
    from rich.console import Group
    from rich.text import Text

    total = f" of {view.total_rounds:,}" if view.total_rounds else ""
    name = "" if view.metric == ACCURACY else f"{view.metric} "
    at = (
        f" at {escape_unprintable(name)}{format_metric(view.metric, view.accuracy)}"
        if view.accuracy is not None
        else ""
    )
    place = f"round {view.round:,}{total}" if view.jobs is None else f"all jobs: {command_for('job list', folder)}"
    head = Text.assemble((escape_unprintable(view.swarm), "dim"), "  ", (view.headline + at, "bold"), f"  {place}")
    texts = (f"{finding.topic}: {finding.says} {for_device(finding.do, folder)}".strip() for finding in view.cares)
    problems = [Text.assemble(("! ", "bold yellow"), escape_unprintable(text)) for text in texts]
    members = _members(view)
    if more := view.num_members - members.row_count:
        members.add_row(Text(f"and {more} more", style="dim"))
    return Group(
        head, Text(escape_unprintable(view.explains), style="dim"), *problems, Text(), members, Text(), Text(_day(view))
    )


def _members(view: View) -> Table:
    headings = (
        "device",
        "state",
        "path",
        *(("round", view.metric, *WEIGHTS) if view.jobs is None else ()),
    )
    rows = (
        (
            row.name or short_id(row.peer),
            row.state,
            row.path or UNKNOWN,
            UNKNOWN if row.round is None else f"{row.round:,}",
            format_metric(view.metric, row.accuracy),
            *_weight_cells(row),
        )[: len(headings)]
        for row in view.members[:MAX_TOP_ROWS]
    )
    return plain_table(headings, rows, right=headings[3:])


def _day(view: View) -> str:
    if view.day is None:
        return ""
    parts = [f"{bytes_(view.day.received_bytes)} received", f"{bytes_(view.day.sent_bytes)} sent"]
    if view.day.written_bytes is not None:
        parts.append(f"{bytes_(view.day.written_bytes)} written")
    parts.append(f"{seconds(view.day.computed_s)} of processor time")
    saved = "" if view.saved_round is None else f"; round {view.saved_round:,} saved {seconds(view.saved_age_s)} ago"
    return f"today: {', '.join(parts)}{saved}"


@click.command(name="open")
@folder_argument
@click.option("--no-open", "only_print", is_flag=True, help="Only print the address.")
def open_(folder: Path, only_print: bool) -> None:
    """Watch the swarm of the device in DIR (default: here) in the browser. Each address works for one browser."""
    import webbrowser

    peer = peer_file_in(folder)
    url = PAGE.send(peer).url
    click.echo(url)
    if only_print:
        return
    if not has_desktop() or not webbrowser.open(_redirect(url, peer.store.folder / REDIRECT)):
        port = url.partition("/#")[0].rpartition(":")[2]
        click.echo(
            f"No browser can show {name_of(folder)} on this machine. On a computer with a browser, type:\n"
            f"  ssh -L {port}:127.0.0.1:{port} {_ssh_target()}\n"
            f"Then open the address above there. Without a browser: {command_for('top', folder)}",
            err=True,
        )


def _ssh_target() -> str:
    """Return this user and machine as arguments for ssh. In an ssh session, use the address of that session."""
    connection = os.environ.get("SSH_CONNECTION", "").split()
    host, port = connection[2:] if len(connection) == 4 else (socket.gethostname(), "22")
    with contextlib.suppress(KeyError, OSError):  # a container's user may have no name
        host = f"{getpass.getuser()}@{host}"
    return shlex.join([host] if port == "22" else ["-p", port, host])


def _redirect(url: str, file: Path) -> str:
    """Write a private file that redirects to `url`, and return its address.

    `url` contains a secret token, and every user of this machine can read the browser's command line.
    """
    atomic_write(file, f'<meta http-equiv="refresh" content="0; url={html.escape(url)}">\n'.encode())
    return file.absolute().as_uri()


def has_desktop() -> bool:
    """Return whether a browser can open a window. Without a desktop, Python would start a text browser."""
    return sys.platform == "darwin" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))
