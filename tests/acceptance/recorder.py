"""The figures of experiments, and their tables, which are the same on every run.

*Expected* is the result of an independent simulation, written from the papers' formulas, and no figure from a paper.
*Accepted* is the range in which a test passes. A row without a range is a measurement. ″ repeats a row's setting.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

from benchmarks.page_parts import read_part, write_part
from docs.tools.reference import table_head, table_row

COMMAND = "make slow"
TESTS = Path(__file__).parent


@dataclass(frozen=True, order=True)
class Row:
    """One figure."""

    experiment: str
    claim: str
    expected: str
    accepted: str
    measured: str
    seeds: str
    source: str
    column: str = ""
    """The figure's name among those of one `check_each`."""


@dataclass
class Figures:
    """Records figures of one experiment and checks them. A fixture of the same name gives it to a test."""

    experiment: str
    rows: list[Row] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def check(
        self,
        claim: str,
        measured: float,
        *,
        low: float = -float("inf"),
        high: float = float("inf"),
        expected: float | str = "",
        seeds: Iterable[int] = (0,),
        source: str = "",
        not_reproduced: str = "",
    ) -> None:
        """Record a figure; the test fails at its end if any lies outside of low..high.

        `not_reproduced` is the cause of a known miss, which benchmarks/README.md lists. The test then fails
        if the figure is inside the range, so that the list stays true.
        """
        assert (low, high) != (0, 1), f"{claim}: every share is between 0 and 1; leave the range out"
        measured = float(measured)
        title = f"{claim} (**not reproduced**; {not_reproduced})" if not_reproduced else claim
        self._record(title, measured, (low, high), expected, seeds, source)
        if not_reproduced:
            if low <= measured <= high or math.isnan(measured):
                self.failures.append(f"{claim}: {measured:.4g} is no longer the known miss of {_range(low, high)}")
        elif not low <= measured <= high:
            self.failures.append(f"{claim}: {measured:.4g}, accepted {_range(low, high)}, expected {_short(expected)}")

    def check_each(
        self,
        claim: str,
        measured: Mapping[str, float],
        accepted: Mapping[str, tuple[float, float]],
        *,
        expected: Mapping[str, float],
        seeds: Iterable[int] = (0,),
        source: str = "",
    ) -> None:
        """Record figures that belong together as one row, and check each of them: a line of a published table."""
        seeds = tuple(seeds)
        for name, value in measured.items():
            low, high = accepted[name]
            self._record(claim, float(value), (low, high), expected.get(name, ""), seeds, source, name)
            if not low <= value <= high:
                self.failures.append(f"{claim}, {name}: {value:.4g}, accepted {_range(low, high)}")

    def _record(
        self,
        claim: str,
        measured: float,
        accepted: tuple[float, float],
        expected: float | str,
        seeds: Iterable[int],
        source: str,
        column: str = "",
    ) -> None:
        texts = _short(expected), _range(*accepted), _text(measured), ", ".join(map(str, seeds))
        self.rows.append(Row(self.experiment, claim, *texts, source, column))


def write(page: Path, rows: Iterable[Row]) -> None:
    """Write a section for each experiment, sorted by name. Its rows keep the order in which they were recorded.

    Sections of experiments that were not run stay, as long as there is such a test.
    """
    texts = {name: text for name, text in sections(page).items() if (TESTS / f"test_{name}.py").exists()}
    for name, own in groupby(sorted(rows, key=lambda row: row.experiment), key=lambda row: row.experiment):
        texts[name] = "\n".join(_section(list(own)))
    write_part(page, COMMAND, "\n\n".join(f"### {name}\n\n{text}" for name, text in sorted(texts.items())))


def sections(page: Path) -> dict[str, str]:
    """Return the text of each experiment on the page."""
    if not page.exists():
        return {}
    parts = re.split(r"^### (.+)$", read_part(page, COMMAND), flags=re.MULTILINE)
    return dict(zip(parts[1::2], map(str.strip, parts[2::2]), strict=True))


def _section(rows: Sequence[Row]) -> Iterator[str]:
    """Yield a line with seeds and sources, and the tables. A row names its seeds only if they are not the usual."""
    ((seeds, _),) = Counter(row.seeds for row in rows).most_common(1)
    sources = list(dict.fromkeys(row.source for row in rows if row.source))
    marks = {source: f"[{number}]" for number, source in enumerate(sources, 1) if len(sources) > 1}
    listed = (f"{marks.get(source, 'Source:')} {source.strip('[].')}." for source in sources)
    yield " ".join([f"{_seeds(seeds).capitalize()}.", *listed])

    def title(row: Row, claim: str) -> str:
        other_seeds = f"({_seeds(row.seeds)})" if row.seeds != seeds else ""
        return " ".join(filter(None, (claim, other_seeds, marks.get(row.source))))

    if single := [row for row in rows if not row.column]:
        names = [name for name in ("expected", "accepted", "measured") if any(getattr(row, name) for row in single)]
        yield from ("", *table_head("claim", *names))
        for row, claim in zip(single, _without_repeats(row.claim for row in single), strict=True):
            yield table_row(title(row, claim), *(getattr(row, name) for name in names))
    several = (row for row in rows if row.column)
    lines = [list(line) for _, line in groupby(several, key=lambda row: (row.claim, row.seeds))]
    for columns, table in groupby(lines, key=lambda line: [row.column for row in line]):
        yield from ("", *table_head("measured (expected)", *columns))
        for line in table:
            cells = (f"{row.measured} ({row.expected})" for row in line)
            yield table_row(title(line[0], line[0].claim), *cells)


def _without_repeats(claims: Iterable[str]) -> Iterator[str]:
    """Yield the claims, with `″` for a setting (the text before the last colon) that the previous claim has too."""
    previous = ""
    for claim in claims:
        setting, _, figure = claim.rpartition(": ")
        yield f"″ {figure}" if setting and setting == previous else claim
        previous = setting


def _seeds(seeds: str) -> str:
    return f"seeds {seeds}" if "," in seeds else f"seed {seeds}"


def _text(value: float) -> str:
    return f"{value:.3f}" if 0.01 <= abs(value) < 1000 or value == 0 else f"{value:.1e}"


def _short(value: float | str) -> str:
    """Return a number as `_text` rounds it, without trailing zeros."""
    return value if isinstance(value, str) else f"{float(_text(value)):g}"


def _range(low: float, high: float) -> str:
    if low == -float("inf"):
        return "" if high == float("inf") else f"≤ {_short(high)}"
    return f"≥ {_short(low)}" if high == float("inf") else f"{_short(low)} … {_short(high)}"
