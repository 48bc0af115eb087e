"""The axes of a figure that compares pools, and the look of each pool's curve."""

from collections.abc import Iterator, Sequence
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

from netsim.experiments.report.curves import Pool, curves_and_panels
from netsim.experiments.report.factors import MAX_PANELS
from netsim.experiments.report.style import (
    DASHES,
    GREY,
    HEIGHT_IN,
    INK,
    PALETTE,
    blank_figure,
    inches,
    labels,
    legend_below,
    letters,
    points,
    style_axes,
    wrapped,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_CURVES = 6  # in one panel, besides the baselines; more bands would hide each other
PANEL_LETTERS = 18  # the least width of a panel
LINE_LETTERS = 76  # the width of a figure on the page


class Look(NamedTuple):
    """The place of a curve in the legend, and its style. A curve has the same look in all panels and figures."""

    place: int
    colour: str
    dashes: Any


def looks_of(pools: Sequence[Pool]) -> list[Look]:
    """Return the look of each pool. Baselines are grey, and differ in the length of their dashes."""
    places = [pool.rank[0] if pool.panel else place for place, pool in enumerate(pools)]
    of_baselines = sorted({place for place, pool in zip(places, pools, strict=True) if pool.is_baseline})
    of_others = sorted(set(places).difference(of_baselines))
    looks = {place: Look(place, GREY, (0, (1 + 6 * number, 2))) for number, place in enumerate(of_baselines)}
    for number, place in enumerate(of_others):
        looks[place] = Look(place, PALETTE[number % len(PALETTE)], DASHES[number % len(DASHES)])
    return [looks[place] for place in places]


def colours_of(pools: Sequence[Pool]) -> list[str]:
    """Return the colour of each pool."""
    return [look.colour for look in looks_of(pools)]


class _Panel(NamedTuple):
    title: str
    pools: list[int]
    is_legend: bool = False  # the title names its only curve, apart from the baselines


def _arranged(pools: Sequence[Pool], max_curves: int) -> list[_Panel]:
    """Return the panels of the pools' factors, or one for all, or small ones that each repeat the baselines."""
    if pools[0].panel:
        titles = enumerate(curves_and_panels(pools)[1])
        return [_Panel(title, [n for n, pool in enumerate(pools) if pool.rank[1] == rank]) for rank, title in titles]
    baselines = [number for number, pool in enumerate(pools) if pool.is_baseline]
    others = [number for number, pool in enumerate(pools) if not pool.is_baseline]
    if len(others) <= max_curves or pools[0].has_one_panel:
        return [_Panel("", list(range(len(pools))))]
    if len(others) <= MAX_PANELS:
        return [_Panel(pools[number].label, [number, *baselines], is_legend=True) for number in others]
    shares = batched(others, -(-len(others) // MAX_PANELS), strict=False)
    return [_Panel("", [*some, *baselines]) for some in shares]


class Panels:
    """A figure with axes for the pools. All axes have the same scales.

    More than `max_curves` get small panels. `above_in` leaves room for `above`, a part of the grid above all axes.
    """

    def __init__(
        self, pools: Sequence[Pool], title: str, *, max_curves: int = MAX_CURVES, above_in: float = 0.0
    ) -> None:
        self._pools = pools
        self._looks = looks_of(pools)
        self._panels = _arranged(pools, max_curves)
        self.curves = curves_and_panels(pools)[0]
        self._handles: dict[int, Any] = {}
        count = len(self._panels)
        rows = -(-count // max(1, letters(LINE_LETTERS) // PANEL_LETTERS))
        self._columns = -(-count // rows)
        first_row_in = 2.3 if above_in else HEIGHT_IN if count == 1 else 2.7
        height_in = inches(first_row_in + 1.6 * (rows - 1))
        self.figure = blank_figure(title, above_in + height_in)
        whole = self.figure.add_gridspec(2, 1, height_ratios=(above_in, height_in)) if above_in else None
        self.above = None if whole is None else whole[0]
        below = whole[1].subgridspec(rows, self._columns) if whole else self.figure.add_gridspec(rows, self._columns)
        grid = below.subplots(sharex=True, sharey=True, squeeze=False).ravel()
        self.axes: list[Axes] = list(grid[:count])
        for place in range(count, len(grid)):
            grid[place].remove()
            grid[place - self._columns].tick_params(labelbottom=True)
        self._style()

    def _style(self) -> None:
        for axes, panel in zip(self.axes, self._panels, strict=True):
            style_axes(axes)
            if panel.title:
                text = wrapped(panel.title, letters(LINE_LETTERS) // self._columns)
                axes.set_title(text, fontsize=points(8.5), color=INK, pad=4)
        if len(self.axes) > 1:
            self.axes[0].locator_params(axis="x", nbins=max(4, letters(10) // self._columns))

    def __iter__(self) -> Iterator[tuple[Pool, Axes, Look]]:
        """Yield each curve. A curve that is alone in its panel needs no dashes."""
        for axes, panel in zip(self.axes, self._panels, strict=True):
            for number in panel.pools:
                pool, look = self._pools[number], self._looks[number]
                yield pool, axes, look._replace(dashes="-") if panel.is_legend and not pool.is_baseline else look

    def name(self, pool: Pool, look: Look, handle: Any) -> None:
        """Show a curve in the legend, unless the title of its panel names it."""
        if pool.is_baseline or not self._panels[0].is_legend:
            self._handles[look.place] = handle

    def finish(self, x_label: str, y_label: str, further: Sequence[tuple[Any, str]] = ()) -> None:
        """Add the labels of the axes and the legend. `further` has more handles with their names."""
        places = [place for place in sorted(self._handles) if self.curves[place]]
        entries = [(self._handles[place], wrapped(self.curves[place], letters(LINE_LETTERS) - 8)) for place in places]
        entries += further
        if len(self.axes) == 1:
            labels(self.axes[0], x_label, y_label)
            x_label = ""
        elif self.above is None:
            self.figure.supylabel(y_label, fontsize=points(9), color=INK, y=0.58)
        else:
            for axes in self.axes[:: self._columns]:
                labels(axes, "", y_label)
        legend_below(self.figure, [handle for handle, _ in entries], [name for _, name in entries], x_label=x_label)
