"""Plain tables, and numbers with their units."""

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from peer.quoting import escape_unprintable

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn
    from rich.table import Table


UNKNOWN = "-"
MIN_WIDTH = 160  # of `print_wide`


def plain_table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], *, right: Collection[str] = (), uncut: Collection[str] = ()
) -> Table:
    """Return a table without borders. Columns in `right` are right-aligned, and those in `uncut` never wrap."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in headings:
        table.add_column(
            Text(escape_unprintable(heading)),
            justify="right" if heading in right else "left",
            no_wrap=heading in uncut,
            overflow="ignore" if heading in uncut else "fold",
        )
    for row in rows:
        table.add_row(*(Text(escape_unprintable(cell)) for cell in row))
    return table


def print_wide(table: Table, *, footer: str = "") -> None:
    """Print a table at full width. A narrow terminal then wraps the lines, and no part of an id is lost."""
    from rich.console import Console
    from rich.text import Text

    console = Console()
    console.width = max(console.width, MIN_WIDTH)
    console.print(table)
    if footer:
        console.print(Text(footer, style="dim"))


def progress_display(*columns: ProgressColumn, is_shown: bool) -> Progress:
    """Return a progress display on standard error that disappears when it ends."""
    from rich.console import Console
    from rich.progress import Progress

    return Progress(*columns, console=Console(stderr=True), transient=True, disable=not is_shown)


def share(value: float | None) -> str:
    """Return a weight, 0..1, as a short percentage."""
    if value is None:
        return UNKNOWN
    return f"{100 * value:.0f} %" if value >= 0.0095 or not value else f"{100 * value:.1g} %"


def ratio(value: float | None) -> str:
    """Return 0..1 as a percentage."""
    return UNKNOWN if value is None else f"{100 * value:.1f} %"


def number(value: float | None) -> str:
    """Return a number with three significant digits."""
    return UNKNOWN if value is None else f"{value:.3g}"


def seconds(value: float | None) -> str:
    """Return a duration in its natural unit."""
    if value is None:
        return UNKNOWN
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if value >= 2 * size:
            return f"{value / size:.0f} {unit}"
    return f"{value:.1f} s"


def bytes_(value: int) -> str:
    """Return a number of bytes in its natural unit (powers of 1000)."""
    for unit, size in (("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if value >= size:
            return f"{value / size:.1f} {unit}"
    return f"{value} B"
