"""`python -m benchmarks.nat_matrix`: connect real daemons behind every pair of NAT kinds, and write a table.

Both daemons of a pair start with only the relay's address. Times are read from their logs, except that of the first
model, which is polled from their status every 50 ms. Bytes are counted by nftables in the Internet namespace,
independently of the daemons.
"""

import datetime
import os
import platform
import shlex
import signal
import statistics
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from benchmarks.page_parts import write_part
from netsim.local_swarm import SwarmError
from netsim.namespaces.daemons import Pair, create_pair, pair_swarm, settle, when
from netsim.namespaces.plan import KINDS, RELAY, LinkPlan, can_be_direct, pairs
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError, MurmurationError

DIRECT = {"direct", "quic"}  # as daemons call them: over TCP, and over QUIC
PATIENCE_S = 20.0  # for a direct path over TCP, once models are exchanged; longer than all tries of hole punching
COUNTED_MODELS = 4  # models each way over which bytes are counted
MAX_RELAYED_SHARE = 0.1  # of the direct bytes: allows for membership traffic with the relay


class PairResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one pair. Times are seconds since the second daemon's network was up; None means never.

    `first_byte_s` is an upper bound. It is `link_s` plus the wait for the first whole model, counted from when both
    were linked and their trainers ready. So loading torch does not count.
    """

    one: str
    other: str
    exchanged: bool = False
    path: str = ""  # in the end: direct, relayed
    transport: str = ""  # of the direct path: tcp, udp (QUIC)
    link_s: float | None = None
    first_path: str = ""  # that the link began with
    first_byte_s: float | None = None
    direct_s: float | None = None
    direct_bytes: int = 0  # between the pair, while COUNTED_MODELS were exchanged each way
    relay_bytes: int = 0  # between the pair and the relay meanwhile
    error: str = ""

    @property
    def is_as_good_as_possible(self) -> bool:
        """Whether models were exchanged, by the direct path where theory allows one."""
        return self.exchanged and (self.path == "direct" or not can_be_direct(self.one, self.other))

    @property
    def avoids_the_relay(self) -> bool:
        """Whether models bypassed the relay once there was a direct path."""
        return self.path != "direct" or self.relay_bytes <= MAX_RELAYED_SHARE * max(1, self.direct_bytes)


def run_pair(one: str, other: str, swarm_file: SwarmFile, link: LinkPlan | None = None) -> PairResult:
    """Run one pair. Its failures are in the result. Raises `LabError` if this machine cannot run a lab."""
    with create_pair(one, other, swarm_file, link) as pair:
        return measure_pair(pair, one, other)


def measure_pair(pair: Pair, one: str, other: str) -> PairResult:
    """Start a pair behind these two kinds of NAT, and measure it. Its failures are in the result."""
    result = PairResult(one=one, other=other)
    try:
        pair.start()
        pair.exchange(1)
        settle(pair, "direct", PATIENCE_S if can_be_direct(one, other) else PATIENCE_S / 2)
        result = _counted(pair, result)
    except SwarmError as error:
        result = msgspec.structs.replace(result, error=" ".join(str(error).split()))
    return _timed(pair, result)


def _counted(pair: Pair, result: PairResult) -> PairResult:
    """Count bytes by path while models are exchanged."""
    is_direct = pair.paths() <= DIRECT
    network = pair.network
    pair.exchange(1)  # transfers that began on the relay end there
    network.forget_flows()
    pair.exchange(COUNTED_MODELS)
    by_transport = {protocol: network.bytes_between("a", "b", protocol) for protocol in ("tcp", "udp")}
    return msgspec.structs.replace(
        result,
        exchanged=True,
        path="direct" if is_direct else "relayed",
        transport=max(by_transport, key=lambda protocol: by_transport[protocol]) if is_direct else "",
        direct_bytes=sum(by_transport.values()),
        relay_bytes=network.bytes_between("a", RELAY) + network.bytes_between("b", RELAY),
    )


def _timed(pair: Pair, result: PairResult) -> PairResult:
    """Add the times from the logs to the result."""
    began = when(pair.b, "daemon_started")
    link = pair.first(("link_up",))
    if began is None or link is None:
        return result
    found = [pair.first(("link_up", "link_replaced", "link_moved"), path=path) for path in sorted(DIRECT)]
    direct = min((event for event in found if event is not None), key=lambda event: event[0], default=None)
    link_s = link[0] - began
    return msgspec.structs.replace(
        result,
        link_s=link_s,
        first_path=link[1]["path"],
        direct_s=direct[0] - began if direct else None,
        first_byte_s=_first_byte_s(pair, link_s, began),
    )


def _first_byte_s(pair: Pair, link_s: float, began: float) -> float | None:
    ready_at = when(pair.b, "trainer_ready")
    if ready_at is None or not pair.received_at:
        return None
    return link_s + max(0.0, min(pair.received_at.values()) - max(began + link_s, ready_at))


TRANSPORTS = {"tcp": "TCP", "udp": "QUIC"}


@dataclass(frozen=True)
class Circumstances:
    """The information that a reader needs to repeat a run."""

    command: str
    date: str
    machine: str


def page_part(results: Sequence[PairResult], about: Circumstances, *, each_pair: bool = True) -> str:
    """Return the results as Markdown. The manual has no row for `each_pair`."""
    lines = [f"`{about.command}`, {about.date}, {about.machine}.", ""]
    lines += _grid(results)
    if each_pair:
        lines += ["", *_rows(results)]
    lines += ["", *summary(results)]
    return "\n".join(lines)


def summary(results: Sequence[PairResult]) -> list[str]:
    """Return the lines of the summary."""
    pairs = sorted({(one.one, one.other) for one in results})
    possible = [one for one in results if can_be_direct(one.one, one.other)]
    num_exchanged = sum(one.exchanged for one in results)
    num_direct = sum(one.path == "direct" for one in possible)
    direct = [one for one in results if one.path == "direct"]
    num_past = sum(one.avoids_the_relay for one in direct)
    return [
        f"- {len(pairs)} pairs, {len(results)} runs: models exchanged in {num_exchanged} of {len(results)}.",
        f"- Direct path in {num_direct} of {len(possible)} runs of pairs for which theory allows one.",
        f"- After the change to the direct path, models went past the relay in {num_past} of {len(direct)} runs.",
        f"- First byte of a model: {_spread(one.first_byte_s for one in results)}.",
        f"- Direct path: {_spread(one.direct_s for one in direct)}.",
    ]


def failures(results: Iterable[PairResult]) -> list[str]:
    """Return a line for each pair that fell short."""
    wrong = []
    for one in results:
        pair = f"{one.one}:{one.other}"
        if one.error:
            wrong.append(f"{pair}: {one.error}")
        elif not one.is_as_good_as_possible:
            wrong.append(f"{pair}: stayed {one.path or 'unconnected'} although it could be direct")
        elif not one.avoids_the_relay:
            wrong.append(f"{pair}: {one.relay_bytes} bytes with the relay beside {one.direct_bytes} direct ones")
    return wrong


def _grid(results: Sequence[PairResult]) -> list[str]:
    """Return the matrix: the path of each pair in the end."""
    seen = [name for name in KINDS if any(name in (one.one, one.other) for one in results)]
    lines = ["| | " + " | ".join(seen) + " |", "|---|" + "---|" * len(seen)]
    for one in seen:
        cells = [_cell([r for r in results if {r.one, r.other} == {one, other}]) for other in seen]
        lines.append(f"| **{one}** | " + " | ".join(cells) + " |")
    return lines


def _cell(runs: Sequence[PairResult]) -> str:
    if not runs:
        return ""
    words = sorted({_path(run) for run in runs})
    if len(words) == 1:
        return words[0]
    return ", ".join(f"{word} {sum(_path(run) == word for run in runs)}/{len(runs)}" for word in words)


def _path(run: PairResult) -> str:
    if not run.exchanged:
        return "**none**"
    return TRANSPORTS.get(run.transport, run.transport) if run.path == "direct" else "relay"


def _rows(results: Sequence[PairResult]) -> list[str]:
    lines = [
        "| pair | path | link up | first byte | direct | bytes direct | bytes with relay |",
        "|---|---|--:|--:|--:|--:|--:|",
    ]
    for pair in dict.fromkeys((one.one, one.other) for one in results):
        runs = [one for one in results if (one.one, one.other) == pair]
        times = [_median(getattr(one, name) for one in runs) for name in ("link_s", "first_byte_s", "direct_s")]
        sizes = [_kilobytes(getattr(one, name) for one in runs) for name in ("direct_bytes", "relay_bytes")]
        lines.append(f"| {pair[0]} : {pair[1]} | {_cell(runs)} | " + " | ".join([*times, *sizes]) + " |")
    return lines


def _median(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{statistics.median(known):.2f} s" if known else "-"


def _kilobytes(values: Iterable[int]) -> str:
    return f"{statistics.median(values) / 1000:.0f} kB"


def _spread(values: Iterable[float | None]) -> str:
    known = sorted(value for value in values if value is not None)
    if not known:
        return "never"
    return f"median {statistics.median(known):.2f} s, worst {known[-1]:.2f} s ({len(known)} runs)"


COMMAND = "python -m benchmarks.nat_matrix"
HIDDEN = 1024  # models of 300 kB: large compared with the daemons' other traffic to the relay


@click.command()
@click.option(
    "--pairs", "chosen", multiple=True, metavar="A:B", help="Only these pairs; all kinds: " + ", ".join(KINDS)
)
@click.option("--repeats", default=1, show_default=True, type=click.IntRange(1, 100), help="Runs of each pair.")
@click.option("--delay-ms", default=0.0, show_default=True, help="One-way delay between every place and the Internet.")
@click.option("--loss", default=0.0, show_default=True, help="Share of packets lost on each of these lines.")
@click.option("--write", type=click.Path(path_type=Path), help="A page to write the table into, between its markers.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object per run instead of tables.")
def matrix(
    chosen: tuple[str, ...], repeats: int, delay_ms: float, loss: float, write: Path | None, as_json: bool
) -> None:
    """Connect every pair of NAT kinds and report the results. Exit code 1 if a pair fell short of the possible."""
    swarm, link = pair_swarm(hidden=HIDDEN), LinkPlan(delay_ms=delay_ms, loss=loss)
    results: list[PairResult] = []
    for one, other in _pairs(chosen):
        for _ in range(repeats):
            result = run_pair(one, other, swarm, link)
            results.append(result)
            click.echo(msgspec.json.encode(result).decode() if as_json else _line(result), err=not as_json)
    about = Circumstances(
        command=shlex.join([COMMAND, *sys.argv[1:]]).replace("'", ""),
        date=datetime.datetime.now(datetime.UTC).date().isoformat(),
        machine=f"{os.cpu_count()} cores, Linux {platform.release().partition('-')[0]}, load {os.getloadavg()[1]:.1f}",
    )
    if write is not None:
        write_part(write, COMMAND, page_part(results, about, each_pair=False))
    elif not as_json:
        click.echo(page_part(results, about))
    wrong = failures(results)
    for line in (*summary(results), *wrong):
        click.echo(line, err=True)
    if wrong:
        raise SystemExit(1)


def _pairs(chosen: tuple[str, ...]) -> list[tuple[str, str]]:
    if not chosen:
        return pairs()
    found = []
    for pair in chosen:
        one, colon, other = pair.partition(":")
        if not colon or one not in KINDS or other not in KINDS:
            raise ConfigError(f"--pairs {pair}: write KIND:KIND; kinds are {', '.join(KINDS)}")
        found.append((one, other))
    return found


def _line(result: PairResult) -> str:
    times = {"link": result.link_s, "first byte": result.first_byte_s, "direct": result.direct_s}
    shown = ", ".join(f"{name} {at:.2f} s" for name, at in times.items() if at is not None)
    return f"{result.one}:{result.other}: {result.error or f'{result.path} {result.transport}'} {shown}"


def _interrupted(_number: int, _frame: object) -> None:
    raise KeyboardInterrupt  # like Ctrl-C, so the namespaces are removed


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _interrupted)
    try:
        matrix(standalone_mode=False)
    except (MurmurationError, click.ClickException) as error:
        raise SystemExit(
            f"error: {error.format_message() if isinstance(error, click.ClickException) else error}"
        ) from None
