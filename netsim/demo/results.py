"""The output of the demos: the live table, and for the digits the results file, the plot and the summary."""

import platform
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Self

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from netsim.experiments.report.style import own_settings
from netsim.local_swarm import log_events, round_lines
from peer.cli.formatting import bytes_
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.quoting import short_id, without_controls
from peer.release import VERSION
from peer.status.device import Status
from peer.system.atomic import atomic_write
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from matplotlib.axes import Axes


STATE_STYLES = {"training": "cyan", "gathering": "yellow", "mixing": "magenta", "done": "green", "waiting": "dim"}
PLAIN_LINE_S = 5.0
POLL_S = 0.4


def say(console: Console, line: str) -> None:
    """Print a line as it is. It may contain the user's text."""
    console.print(without_controls(line), markup=False, highlight=False, emoji=False, soft_wrap=True)


class Display:
    """A context manager that shows a live table on a terminal, and otherwise a line every `PLAIN_LINE_S`.

    The last table stays on the screen if it `is_kept`.
    """

    def __init__(self, console: Console, *, is_kept: bool = True) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=not is_kept)
        self._began = time.monotonic()
        self._next_line_s = 0.0

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._live.start(refresh=True)
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began

    def show(self, rows: Sequence[tuple[str, Status | None, str]], note: str, line: str) -> None:
        self.draw(live_table(rows, elapsed_s=self.elapsed_s, note=note), line)

    def draw(self, table: Table, line: str) -> None:
        if self._console.is_terminal:
            self._live.update(table, refresh=True)
        elif self.elapsed_s >= self._next_line_s:
            self._next_line_s = self.elapsed_s + PLAIN_LINE_S
            say(self._console, line)

    def finish(self, table: Table) -> None:
        """Set the table that stays on a terminal."""
        self._live.update(table)


def live_table(rows: Sequence[tuple[str, Status | None, str]], *, elapsed_s: float, note: str) -> Table:
    """Return the live table. A row is (peer id, status or None, text to show if there is no status)."""
    table = Table(title=f"{len(rows)} peers, {elapsed_s:.0f} s", caption=note or None, title_justify="left")
    table.add_column("peer")
    table.add_column("state", min_width=10)
    for name in ("round", "local", "mixed", "neighbours", "in", "out", "age"):
        table.add_column(name, justify="right")
    for peer_id, status, absent in rows:
        table.add_row(short_id(peer_id), *(_cells(status) if status is not None else (f"[red]{absent}[/red]",)))
    return table


def _cells(status: Status) -> tuple[str, ...]:
    style = STATE_STYLES.get(status.state, "default")
    state = f"[{style}]{status.state}[/{style}]"
    return (
        state,
        f"{status.round}/{status.total_rounds}" if status.total_rounds else str(status.round),
        percent(status.accuracy_local),
        percent(status.accuracy_mixed),
        f"{status.num_neighbours_linked}/{status.num_neighbours}",
        bytes_(status.bytes_in),
        bytes_(status.bytes_out),
        f"{status.mixed_age_mean_s:.2f} s" if status.mixed_age_mean_s is not None else "",
    )


def percent(accuracy: float | None) -> str:
    """Format an accuracy in percent."""
    return "" if accuracy is None else f"{100 * accuracy:.1f} %"


TOLERANCE = 0.02
"""Every peer should end within 2 points of the model trained on all data in one place."""


class RoundLine(msgspec.Struct, frozen=True):
    """One round of one peer, as its daemon logged it. `timestamp` is UTC, ISO 8601.

    With the protocol `pairs`, `num_mixed` counts exchanges.
    """

    round: int
    timestamp: str
    loss: float | None
    accuracy_local: float | None
    accuracy_mixed: float
    num_mixed: int
    duration_s: float
    disagreement: float | None = None
    num_expected: int | None = None


class PeerResult(msgspec.Struct, frozen=True):
    """One peer at the end. Accuracies are 0..1; `alone` is the same model trained on this peer's share only."""

    peer: str
    accuracy: float
    alone: float
    bytes_in: int  # since the daemon's last start
    bytes_out: int
    num_starts: int
    rounds: tuple[RoundLine, ...]


class Results(msgspec.Struct, frozen=True, kw_only=True):
    """The whole run. `seconds` is from the start of the first daemon to the last peer's last round."""

    swarm: SwarmFile
    seed: int
    seconds: float
    centralised: float
    peers: tuple[PeerResult, ...]  # the honest ones
    attack: ComponentSpec | None = None
    num_attackers: int = 0
    killed_peer: str = ""
    killed_at_round: int | None = None
    restarted_at_round: int | None = None
    version: str = VERSION
    python: str = platform.python_version()

    @property
    def all_are_close(self) -> bool:
        """Whether every peer is within `TOLERANCE` of the centralised model."""
        return all(peer.accuracy >= self.centralised - TOLERANCE for peer in self.peers)

    @property
    def all_gained(self) -> bool:
        """Whether every peer is better than a model trained on its share alone."""
        return all(peer.accuracy > peer.alone for peer in self.peers)


def curve(log_path: Path) -> tuple[RoundLine, ...]:
    """Return the rounds in a daemon's log. With MoDeST, these are the rounds that it trained in."""
    trained = (
        {**line, "accuracy_local": line["accuracy"], "accuracy_mixed": line["accuracy"], "num_mixed": 1}
        for line in log_events(log_path, ("trained",))
    )
    return tuple(msgspec.convert(line, RoundLine) for line in (*round_lines(log_path), *trained))


def write_results(results: Results, path: Path) -> None:
    """Write everything as JSON, with the swarm's id."""
    document = msgspec.to_builtins(results) | {"swarm_id": swarm_id(results.swarm).hex()}
    atomic_write(path, msgspec.json.format(msgspec.json.encode(document)) + b"\n")


@own_settings()
def plot_curves(results: Results, path: Path) -> None:
    """Plot the accuracy of every peer over rounds, local and mixed, beside the baselines, as PNG."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 5), layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.add_subplot()
    for place, peer in enumerate(results.peers):
        colour = f"C{place % 10}"
        rounds = [line.round for line in peer.rounds]
        mixed = [100 * line.accuracy_mixed for line in peer.rounds]
        local = {line.round: 100 * line.accuracy_local for line in peer.rounds if line.accuracy_local is not None}
        axes.plot(rounds, mixed, color=colour, linewidth=1.8, label=short_id(peer.peer))
        axes.plot(list(local), list(local.values()), color=colour, linewidth=0.7, alpha=0.5)
        axes.axhline(100 * peer.alone, color=colour, linewidth=0.7, linestyle=":", alpha=0.8)
    axes.axhline(100 * results.centralised, color="black", linestyle="--", label="all data in one place")
    _mark_kill(results, axes)
    axes.set(xlabel="round", ylabel="accuracy on the test set, %")
    axes.set_ylim(top=101)
    meets = traits_of(results.swarm.protocol.name).weighs_neighbours
    lines = "Thick: after mixing. Thin: after the local steps." if meets else "After the local steps of each round."
    hostile = "" if results.attack is None else f" {results.num_attackers} others send {results.attack.name}."
    method = results.swarm.recipe or "plain averaging"
    axes.set_title(f"{method}. {lines} Dotted: alone on the local share.{hostile}", fontsize=9)
    figure.legend(fontsize=8, loc="outside right upper")
    axes.grid(alpha=0.3)
    figure.savefig(path, dpi=120)


def _mark_kill(results: Results, axes: Axes) -> None:
    for round, word in ((results.killed_at_round, "killed"), (results.restarted_at_round, "started again")):
        if round is not None:
            axes.axvline(round, color="red", linewidth=0.8)
            text = f" {short_id(results.killed_peer)} {word}"
            axes.annotate(text, (round, 0.02), xycoords=("data", "axes fraction"), fontsize=8, color="red", rotation=90)


def summary(results: Results, out: Path) -> RenderableType:
    """Return the summary that the demo prints at the end."""
    killed = (
        f"* killed in round {results.killed_at_round}, started again; bytes since then" if results.killed_peer else None
    )
    table = Table(title="Accuracy on the test set", title_justify="left", caption=killed, caption_justify="left")
    for name in ("peer", "in the swarm", "alone", "all data", "gap", "in", "out"):
        table.add_column(name, justify="left" if name == "peer" else "right")
    for peer in results.peers:
        behind = results.centralised - peer.accuracy
        colour = "green" if behind <= TOLERANCE else "red"
        table.add_row(
            short_id(peer.peer) + ("*" if peer.num_starts > 1 else ""),
            f"[{colour}]{percent(peer.accuracy)}[/{colour}]",
            percent(peer.alone),
            percent(results.centralised),
            f"{-100 * behind:+.1f}",
            bytes_(peer.bytes_in),
            bytes_(peer.bytes_out),
        )
    return Group(table, Text(_verdict(results)), Text(f"Results: {out / 'results.json'}   Plot: {out / 'curves.png'}"))


def _verdict(results: Results) -> str:
    worst = max(results.centralised - peer.accuracy for peer in results.peers)
    gains = [peer.accuracy - peer.alone for peer in results.peers]
    traffic = sum(peer.bytes_out for peer in results.peers)
    who = "honest peer" if results.attack is not None else "peer"
    verdict = f"Every {who} is" if results.all_are_close else f"NOT every {who} is"
    if results.attack is not None:
        verdict = f"With {results.num_attackers} that sent {results.attack.name}: {verdict[0].lower()}{verdict[1:]}"
    return (
        f"{verdict} within {100 * TOLERANCE:.0f} points of the model trained on all data (farthest: "
        f"{-100 * worst:+.1f}); the swarm gave them {100 * min(gains):.1f} to {100 * max(gains):.1f} points over their "
        f"own data alone. {results.seconds:.1f} s, {bytes_(traffic)} sent in all."
    )
