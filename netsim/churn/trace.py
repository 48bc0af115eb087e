"""Churn from a file of sessions: a table, an event trace of the Failure Trace Archive, or a FedScale trace.

Each layout has a reader that returns `Sessions`, and `Trace` assigns these to the peers.
"""

import csv
import io
import pickle
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import count, islice, pairwise
from math import inf, nan
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from netsim.churn.base import Session
from netsim.distributions import uniform_of
from topology.errors import BadParameterError
from topology.nesting import parse_json
from topology.parameters import Parameters
from topology.text import NotTextError, text_of

Unit = Literal["ms", "s", "min", "h", "d"]
Order = Literal["told", "day first", "month first"]

SECONDS: dict[Unit, float] = {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0}

_DATE = re.compile(
    r"(?P<first>\d{1,2})(?P<mark>[/.-])(?P<second>\d{1,2})(?P=mark)(?P<year>\d{4})"
    r"(?:[ T,]+(?P<hour>\d{1,2}):(?P<minute>\d{2})(?::(?P<second_of>\d{2}(?:[.,]\d+)?))?"
    r"(?:\s?(?P<half>[AaPp])\.?[Mm]\.?)?)?"
)

_YEAR_FIRST = re.compile(r"^(\d{4})[/.](\d{2})[/.]")


def seconds_of(text: str, unit: Unit, order: Order) -> float:
    """Parse a number or a date as seconds. Return NaN for other text, and for a date with unknown day-month order.

    Dates count from 1970. A date without a time zone is read as UTC, because only differences matter.
    """
    try:
        return float(text.replace(",", ".")) * SECONDS[unit]
    except ValueError:
        pass
    try:
        if found := _DATE.fullmatch(text):
            return _of_parts(found, order)
        date = datetime.fromisoformat(_YEAR_FIRST.sub(r"\1-\2-", text))
    except ValueError:  # 31 February
        return nan
    return (date if date.tzinfo else date.replace(tzinfo=UTC)).timestamp()


def is_date(text: str) -> bool:
    """Return whether a point in time is written as a date."""
    return bool(re.search(r"\d[/.:-]\d+[/.:-]\d", text))


def inferred_order(texts: Iterable[str]) -> Order:
    """Infer the order of day and month from a day above 12 or from dots as separators. Return "told" if unknown."""
    for text in texts:
        found = _DATE.fullmatch(text)
        if found and (found["mark"] == "." or int(found["first"]) > 12):
            return "day first"
        if found and int(found["second"]) > 12:
            return "month first"
    return "told"


def _of_parts(found: re.Match[str], order: Order) -> float:
    if order == "told":
        return nan
    day, month = (found["first"], found["second"]) if order == "day first" else (found["second"], found["first"])
    hour = int(found["hour"] or 0)
    if found["half"]:
        if not 1 <= hour <= 12:
            return nan
        hour = hour % 12 + 12 * (found["half"] in "Pp")
    date = datetime(int(found["year"]), int(month), int(day), hour, int(found["minute"] or 0), tzinfo=UTC)
    return date.timestamp() + float((found["second_of"] or "0").replace(",", "."))


MAX_BYTES = 256 * 1024**2

EPOCH_S = 1e8
"""A trace that begins later than this (three years) counts from 1970, not from the beginning of the run."""

_FIRST_DAY, _LAST_DAY = 20_000, 80_000  # 1954 and 2119

_SEPARATORS = ",;\t|"
_MAX_ABOVE = 20
"""Most title lines above the heading."""

_DECIMAL_COMMA = re.compile(r"\d*,(\d{1,2}|\d{4,})|(0|\d{4,}),\d+|\d{1,3}(\.\d{3})+,\d+")
_POINTS_BETWEEN = re.compile(r"[1-9]\d{0,2}(\.\d{3})+(,\d*)?")
"""Numbers with dots as thousands separators."""

_ARCHIVE = ("node_id", "event_type", "event_start_time", "event_end_time")
_ARCHIVE_PLACES = (2, 5, 6, 7)
_AVAILABLE = "1"

_FLASH_CONDITIONS = {
    "screen_lock": ("screen_unlock",),
    "battery_charged_on": ("battery_charged_off",),
    "wifi": ("2g", "3g", "4g", "5g", "unknown"),
}
"""The messages that begin a condition for training, and those that end it."""


class SessionRow(NamedTuple):
    """A session and its line in the file."""

    line: int
    start_s: float
    end_s: float


class Sessions(NamedTuple):
    """The content of a trace file.

    `rows` has each peer's sessions in order of time, and the peers in order of their first rows. `begin_s` is the start
    of the first session if the file has absolute times. `period_s` has the period of each peer whose sessions repeat.
    """

    rows: dict[str, list[SessionRow]]
    begin_s: float = 0.0
    period_s: Mapping[str, float] = {}


class TraceColumns(NamedTuple):
    """The column names of a table."""

    peer: str
    start: str
    end: str


def peer_key(peer: str) -> str:
    """Return the name of a peer without leading zeros in numbers: 007 is 7."""
    return str(int(peer)) if peer.isascii() and peer.isdecimal() else peer


def content_of(path: Path) -> bytes:
    """Read a file of up to `MAX_BYTES`. Raises `BadParameterError`."""
    try:
        if path.stat().st_size > MAX_BYTES:
            raise BadParameterError(f"{path}: is larger than {MAX_BYTES >> 20} MiB: keep the peers that are needed")
        return path.read_bytes()
    except OSError as error:
        raise BadParameterError(f"{path}: cannot be read: {error.strerror or error}") from None


def read_table(path: Path, columns: TraceColumns, unit: Unit, order: Order) -> Sessions:
    """Read a table with a heading and a session in each row. Raises `BadParameterError` with the line."""
    cells = list(_cells(path, columns))
    if not cells:
        raise BadParameterError(f"{path}: no session in it")
    times = [text for _, _, start, end in cells for text in (start, end)]
    has_commas = any(map(_DECIMAL_COMMA.fullmatch, times))
    clock = _Clock(path, unit, order if order != "told" else inferred_order(times), has_commas)
    found: dict[str, list[SessionRow]] = {}
    for line, peer, start, end in cells:
        where = f"{path}:{line}"
        if not peer:
            raise BadParameterError(f"{where}: the name of the peer is empty")
        start_s, end_s = clock.seconds(where, columns.start, start), clock.seconds(where, columns.end, end)
        if start_s == inf:
            raise BadParameterError(f"{where}: {columns.start} must be finite, got {start!r}")
        if end_s <= start_s:
            raise BadParameterError(f"{where}: {columns.end} must be later than {columns.start} = {start}, got {end}")
        found.setdefault(peer_key(peer), []).append(SessionRow(line, start_s, end_s))
    if unit == "s" and _are_days(found.values()):
        raise BadParameterError(f'{path}: its times look like spreadsheet days: set unit = "d"')
    begin_s = _begin_s(found, has_dates=is_date(times[0]))
    for key, rows in found.items():
        rows.sort(key=lambda row: row[1:])
        for before, row in pairwise(rows):
            if row.start_s < before.end_s:
                raise BadParameterError(
                    f"{path}:{row.line}: peer {key!r} arrives at {row.start_s - begin_s:g} s, but is online until"
                    f" {before.end_s - begin_s:g} s by line {before.line}"
                )
    return Sessions(found, begin_s)


def read_archive(path: Path) -> Sessions:
    """Read the availability events in `event_trace.tab` of the Failure Trace Archive. Raises `BadParameterError`.

    Events that overlap or touch become one session, because a node may have several components.
    """
    found: dict[str, list[SessionRow]] = {}
    places = _ARCHIVE_PLACES
    for number, line in enumerate(_text(path).split("\n"), start=1):
        cells = [cell.strip() for cell in (line.split("\t") if "\t" in line else line.split())]
        names = [cell.lstrip("# ").lower().replace("stop", "end") for cell in cells]
        if all(name in names for name in _ARCHIVE):
            node, kind, start, end = (names.index(name) for name in _ARCHIVE)
            places = (node, kind, start, end)
            continue
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        where = f"{path}:{number}"
        if len(cells) <= max(places):
            raise BadParameterError(f"{where}: expected an event of the Failure Trace Archive, got {line!r:.80}")
        peer, kind_of, begins, ends = (cells[place] for place in places)
        if kind_of != _AVAILABLE:
            continue
        clock = _Clock(path, "s", "told")
        start_s = clock.seconds(where, "event_start_time", begins)
        end_s = inf if ends.upper() == "NULL" else clock.seconds(where, "event_end_time", ends)
        found.setdefault(peer_key(peer), []).append(SessionRow(number, start_s, end_s))
    joined = {key: list(_joined(rows)) for key, rows in found.items()}
    return _measured(path, joined, _begin_s(joined, has_dates=False))


def read_fedscale(path: Path) -> Sessions:
    """Read FedScale's `client_behave_trace`, as a pickle or as JSON. Raises `BadParameterError`.

    Each client has times of becoming active and inactive, which repeat after its `finish_time`.
    """
    content = content_of(path)
    try:
        clients = (
            parse_json(text_of(content)) if content.lstrip()[:1] == b"{" else _DataUnpickler(io.BytesIO(content)).load()
        )
        rows = {
            peer_key(str(client)): list(
                _joined(
                    SessionRow(0, float(a), float(b)) for a, b in zip(days["active"], days["inactive"], strict=False)
                )
            )
            for client, days in clients.items()
        }
        periods = {peer_key(str(client)): float(days["finish_time"]) for client, days in clients.items()}
    except (pickle.UnpicklingError, EOFError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise BadParameterError(
            f"{path}: is not a FedScale trace, which has active, inactive and finish_time for each client: {error}"
        ) from None
    ends = {key: max(periods[key], of_client[-1].end_s) for key, of_client in rows.items() if of_client}
    return _measured(path, rows, 0.0)._replace(period_s=ends)


def read_flash(path: Path) -> Sessions:
    """Read FLASH's `state_traces.json`. A phone is online while it is locked, charges and has WiFi."""
    try:
        phones = parse_json(_text(path))
        rows = {peer_key(key): list(_joined(_ready_times(phone["messages"]))) for key, phone in phones.items()}
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise BadParameterError(f"{path}: is not a FLASH trace, which has messages for each phone: {error}") from None
    return _measured(path, rows, _begin_s(rows, has_dates=True))


def _ready_times(messages: str) -> Iterator[SessionRow]:
    lines = (line.strip().partition("\t") for line in messages.split("\n"))
    events = [(seconds_of(date.strip(), "s", "told"), state.strip().lower()) for date, _, state in lines]
    met: set[str] = set()
    for (at_s, state), (next_s, _) in pairwise(event for event in events if event[0] >= 0):
        met = {one for one in _FLASH_CONDITIONS if one in (state, *met) and state not in _FLASH_CONDITIONS[one]}
        if len(met) == len(_FLASH_CONDITIONS):
            yield SessionRow(0, at_s, next_s)


class _DataUnpickler(pickle.Unpickler):
    """Reads pickles of numbers, strings, lists and dictionaries only, so a pickle cannot run code."""

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"it holds a {module}.{name}")


class _Clock(NamedTuple):
    """The time format of one file. `has_commas`: it uses decimal commas, so 3.600 means 3600."""

    path: Path
    unit: Unit
    order: Order
    has_commas: bool = False

    def seconds(self, where: str, column: str, text: str) -> float:
        """Parse a point in time. Raises `BadParameterError` with advice."""
        if re.fullmatch(r"[1-9]\d{0,2},\d{3}", text):
            whole, decimal = text.replace(",", ""), text.replace(",", ".")
            raise BadParameterError(f"{where}: is {text} {whole} or {decimal}? Write {whole} or {decimal}0")
        is_grouped = self.has_commas and _POINTS_BETWEEN.fullmatch(text)
        value = seconds_of(text.replace(".", "") if is_grouped else text, self.unit, self.order)
        if value >= 0:
            if self.unit == "s" and 1e11 < value < inf:
                raise BadParameterError(f'{where}: {column} = {text} looks like milliseconds: set unit = "ms"')
            return value
        if self.order == "told" and is_date(text) and seconds_of(text, self.unit, "day first") >= 0:
            raise BadParameterError(f'{where}: is {text} day or month first? Set order = "day first" or "month first"')
        if not text:
            raise BadParameterError(f"{where}: {column} is empty; a session that goes on ends at inf")
        raise BadParameterError(
            f"{where}: {column} must be seconds, 0 or more, got {text!r}; or a date such as 2024-01-31 08:00"
        )


def _text(path: Path) -> str:
    try:
        return unicodedata.normalize("NFC", text_of(content_of(path)))
    except NotTextError as error:
        raise BadParameterError(f"{path}{error}") from None


def _cells(path: Path, columns: TraceColumns) -> Iterator[tuple[int, str, str, str]]:
    text = _text(path)
    separator = _separator(text, columns)
    lines = csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True)
    places: list[int] | None = None
    try:
        for cells in lines:
            if not any(cell.strip() for cell in cells):
                continue
            if places is None:
                if _is_title(cells, columns, separator, text):
                    continue
                places = _places(path, lines.line_num, cells, columns)
                continue
            if len(cells) <= max(places):
                raise BadParameterError(
                    f"{path}:{lines.line_num}: expected {', '.join(columns)}, got {separator.join(cells)!r}"
                )
            peer, start, end = (cells[place].strip() for place in places)
            yield lines.line_num, peer, start, end
    except csv.Error as error:
        raise BadParameterError(f"{path}: not a CSV file: {error}") from None


def _separator(text: str, columns: TraceColumns) -> str:
    """Return the separator of the heading's cells, or a comma if there is no heading."""
    head = list(islice(io.StringIO(text), _MAX_ABOVE))
    return next((mark for mark in _SEPARATORS if any(_is_heading(line.split(mark), columns) for line in head)), ",")


def _is_heading(cells: Iterable[str], columns: TraceColumns) -> bool:
    return {_key(name) for name in columns} <= {_key(cell.strip().strip('"')) for cell in cells}


def _key(name: str) -> str:
    """Normalise a column name: `Start S` becomes `start_s`."""
    return "_".join(name.lower().replace("_", " ").split())


def _is_title(cells: Sequence[str], columns: TraceColumns, separator: str, text: str) -> bool:
    """Return whether a line is a title: it has fewer cells than a session, and a heading follows."""
    if _is_heading(cells, columns) or sum(1 for cell in cells if cell.strip()) >= len(columns):
        return False
    return any(_is_heading(line.split(separator), columns) for line in islice(io.StringIO(text), _MAX_ABOVE))


def _places(path: Path, line: int, heading: Sequence[str], columns: TraceColumns) -> list[int]:
    names = [_key(name) for name in heading]
    if missing := [column for column in columns if names.count(_key(column)) != 1]:
        raise BadParameterError(
            f"{path}:{line}: expected the heading {','.join(columns)}, got {','.join(heading)!r}: {missing[0]!r} occurs"
            f" {names.count(_key(missing[0]))} times; set peer, start and end if they are called otherwise"
        )
    return [names.index(_key(column)) for column in columns]


def _are_days(rows: Iterable[Sequence[SessionRow]]) -> bool:
    """Return whether times look like spreadsheet days: all fall in 1954 to 2119, and no session lasts 60 units."""
    return all(
        row.start_s >= _FIRST_DAY and row.end_s <= _LAST_DAY and row.end_s - row.start_s < 60.0
        for of_peer in rows
        for row in of_peer
    )


def _begin_s(rows: Mapping[str, Sequence[SessionRow]], *, has_dates: bool) -> float:
    """Return when the first session begins if times count from 1970, else 0."""
    first_s = min((row.start_s for of_peer in rows.values() for row in of_peer), default=0.0)
    return first_s if has_dates or first_s >= EPOCH_S else 0.0


def _joined(rows: Iterable[SessionRow]) -> Iterator[SessionRow]:
    """Yield sessions in order of time. Join those that touch, and drop empty ones."""
    last: SessionRow | None = None
    for row in sorted(rows, key=lambda row: row[1:]):
        if row.end_s <= row.start_s:
            continue
        if last is not None and row.start_s <= last.end_s:
            last = last._replace(end_s=max(last.end_s, row.end_s))
            continue
        if last is not None:
            yield last
        last = row
    if last is not None:
        yield last


def _measured(path: Path, rows: dict[str, list[SessionRow]], begin_s: float) -> Sessions:
    if not any(rows.values()):
        raise BadParameterError(f"{path}: no session in it")
    return Sessions(rows, begin_s)


class Trace:
    """Sessions from a file: an availability trace, the log of a real swarm, or a plan made by hand.

        peer,start_s,end_s        [start_s, end_s) one session of `peer`, in seconds from the beginning of the run

    The heading is required. Columns may be in any order, separated by tabs, semicolons or commas. Other columns are
    ignored. Sessions of one peer may touch (a restart) but not overlap. `end_s` may be inf. If times are dates or
    seconds since 1970, the run begins with the first session. A file has up to 256 MiB and is read once, in O(rows log
    rows).
    Source: availability traces as in [Kondo, Javadi, Iosup & Epema 2010, The Failure Trace Archive] and [Lai et al.
    2022, FedScale]; the form of the table is ours.
    """

    class Config(Parameters, frozen=True):
        """The trace file, its layout, and how peers are assigned to it."""

        file: str
        """Path of the file, relative to the scenario."""
        assign: Literal["named", "round-robin", "shuffled"] = "named"
        """How peers are assigned to those of the trace. named: by name, by number (from 0), or by the name of the node
        in the graph file; a peer without a row is never online. round-robin: peer i follows number i mod m of the m in
        the trace, in order of their first rows; surplus ones are unused. shuffled: the same, in an order drawn from the
        seed."""
        layout: Literal["table", "failure-trace-archive", "fedscale", "flash"] = "table"
        """Format of the file. table: a session in each row. failure-trace-archive: an event_trace.tab (Overnet,
        Folding@home, SETI@home, PlanetLab and others). fedscale: a client_behave_trace, as pickle or JSON, which
        repeats after its end. flash: a state_traces.json."""
        peer: Annotated[str, msgspec.Meta(min_length=1)] = "peer"
        """Table column with peer names."""
        start: Annotated[str, msgspec.Meta(min_length=1)] = "start_s"
        """Table column with start times."""
        end: Annotated[str, msgspec.Meta(min_length=1)] = "end_s"
        """Table column with end times."""
        unit: Unit = "s"
        """Unit of the times in a table."""
        order: Order = "told"
        """How a table's 01/02/2024 is read. `told`: a day above 12 decides for the whole file, and a file without one
        is rejected."""
        begin: str = ""
        """Start of the run in the file's time: a date or a number, in quotes. Empty: 0, or the first session if times
        are dates or count from 1970."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._sessions = _read(config)
        self._rows = self._sessions.rows
        self._begin_s = _trace_begin_s(config, self._sessions)
        self._orders: dict[int, list[str]] = {}

    @property
    def peers(self) -> frozenset[str]:
        """The peers in the file, with names normalised by `peer_key`."""
        return frozenset(self._rows)

    def presence(self, peer: str, index: int, *, seed: int, until_s: float) -> Iterator[Session]:
        for start_s, end_s in self._sessions_of(self._followed(peer, index, seed)):
            if start_s - self._begin_s >= until_s:
                return
            if end_s > self._begin_s:
                yield max(0.0, start_s - self._begin_s), end_s - self._begin_s

    def _sessions_of(self, key: str) -> Iterator[Session]:
        rows, period_s = self._rows.get(key, []), self._sessions.period_s.get(key, inf)
        if period_s == inf:
            yield from ((row.start_s, row.end_s) for row in rows)
            return
        wraps = rows[0].start_s == 0 and rows[-1].end_s == period_s  # from the end of a period into the next one
        if wraps and len(rows) == 1:
            yield 0.0, inf
            return
        for period in count():
            for place, row in enumerate(rows):
                end_s = rows[0].end_s + period_s if wraps and place == len(rows) - 1 else row.end_s
                if not (wraps and place == 0 and period):
                    yield row.start_s + period * period_s, end_s + period * period_s

    def require(self, peers: Sequence[str]) -> None:
        """Raise `BadParameterError` if the trace names an unknown peer, or names one peer in two ways."""
        if self.config.assign != "named":
            return
        numbers = {peer_key(peer): index for index, peer in enumerate(peers)}
        followed: dict[int, str] = {}
        for key, rows in self._rows.items():
            index = numbers.get(key, int(key) if key.isdecimal() else len(peers))
            where = f"{self.config.file}:{rows[0].line}" if rows and rows[0].line else self.config.file
            if index >= len(peers):
                raise BadParameterError(
                    f"{where}: peer {key!r} is none of the {len(peers)} peers, by name or number; with"
                    ' assign = "round-robin" the names in the trace do not matter'
                )
            if index in followed:
                raise BadParameterError(f"{where}: peers {followed[index]!r} and {key!r} are the same; call it one way")
            followed[index] = key

    def _followed(self, peer: str, index: int, seed: int) -> str:
        """Return the name in the trace that a peer follows."""
        if self.config.assign == "named":
            return peer_key(peer) if self._rows.get(peer_key(peer)) else str(index)
        order = self._order(seed)
        return order[index % len(order)]

    def _order(self, seed: int) -> list[str]:
        if self.config.assign == "round-robin":
            seed = 0  # one order for all
        if seed not in self._orders:
            order = list(self._rows)
            if self.config.assign == "shuffled":
                order.sort(key=lambda key: uniform_of(seed, "trace", key))
            self._orders = {seed: order}
        return self._orders[seed]


def _read(config: Trace.Config) -> Sessions:
    path = Path(config.file)
    if config.layout == "failure-trace-archive":
        return read_archive(path)
    if config.layout == "fedscale":
        return read_fedscale(path)
    if config.layout == "flash":
        return read_flash(path)
    return read_table(path, TraceColumns(config.peer, config.start, config.end), config.unit, config.order)


def _trace_begin_s(config: Trace.Config, sessions: Sessions) -> float:
    """Return when the run begins, in the seconds of the file. Raises `BadParameterError`."""
    if not config.begin:
        return sessions.begin_s
    begin_s = seconds_of(config.begin, config.unit, config.order)
    if not 0 <= begin_s < inf:
        raise BadParameterError(f"begin: {config.begin!r} is neither a date such as 2024-01-31 08:00 nor a number")
    if not sessions.period_s and not any(row.end_s > begin_s for rows in sessions.rows.values() for row in rows):
        raise BadParameterError(f"begin: {config.file} ends before {config.begin}")
    return begin_s
