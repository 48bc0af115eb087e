"""Small charts as inline SVG, in the colours of the page. A device needs no plotting library for its report."""

import math
from collections.abc import Sequence
from html import escape
from typing import NamedTuple

WIDTH, HEIGHT = 460, 290
LEFT, RIGHT, TOP, BOTTOM = 58, 14, 26, 42  # margins
LANE, BAR = 28, 8  # the heights of a member's row below the learning curve, and of its bars
MAX_NAME = 56  # characters that fit above the bars
MAX_SHORT_NAME, NAMES, VALUES = 20, 140, 56  # beside scores: characters, and the widths of both columns
NUM_TICKS = 5
ALL, LOCAL, FAINT = "var(--all)", "var(--soft)", "var(--line)"

XY = tuple[float, float]


def ticks(low: float, high: float) -> list[float]:
    """Return round numbers between `low` and `high`."""
    rough = (high - low) / NUM_TICKS
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough * 0.999)
    return [number * step for number in range(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)]


def span(values: Sequence[float]) -> XY:
    """Return a range that contains `values` with a margin."""
    low = min(values, default=0.0)
    high = max(values, default=1.0)
    margin = 0.06 * (high - low) or 0.05 * abs(high) or 1.0
    return low - margin, high + margin


class SvgChart:
    """Axes to draw on. `num_lanes` rows below them share the horizontal axis."""

    def __init__(self, x_range: XY, y_range: XY, x_label: str, y_label: str, *, num_lanes: int = 0) -> None:
        self._x_range = x_range
        self._y_range = y_range
        self._height = HEIGHT + LANE * num_lanes
        self._label = f"{y_label} by {x_label}"
        self._parts: list[str] = []
        for value in ticks(*y_range):
            self.line([(x_range[0], value), (x_range[1], value)], FAINT, width=1)
            self._text(LEFT - 6, self._y(value) + 4, f"{value:.6g}", "end")
        for value in ticks(*x_range):
            self._text(self._x(value), HEIGHT - BOTTOM + 16, f"{value:.6g}", "middle")
        self._text((LEFT + WIDTH - RIGHT) / 2, HEIGHT - 8, x_label, "middle")
        self._text(0, 12, y_label, "start")

    def line(self, points: Sequence[XY], colour: str, *, width: float = 2, is_dashed: bool = False) -> None:
        places = " ".join(f"{self._x(x):.1f},{self._y(y):.1f}" for x, y in points)
        dashes = ' stroke-dasharray="4 4"' if is_dashed else ""
        self._parts.append(
            f'<polyline points="{places}" fill="none" stroke="{colour}" stroke-width="{width}"{dashes}/>'
        )

    def dot(self, x: float, y: float, interval: XY | None = None) -> None:
        """Draw a point of all sites, with a vertical line for its interval."""
        if interval is not None:
            self.line([(x, interval[0]), (x, interval[1])], ALL, width=1)
        self._parts.append(f'<circle cx="{self._x(x):.1f}" cy="{self._y(y):.1f}" r="3.5" fill="{ALL}"/>')

    def shade(self, low: float, high: float) -> None:
        """Shade a span of the horizontal axis."""
        width = max(2.0, self._x(high) - self._x(low))
        place = f'x="{self._x(low):.1f}" y="{TOP}" width="{width:.1f}" height="{HEIGHT - BOTTOM - TOP}"'
        self._parts.append(f'<rect {place} fill="{LOCAL}" opacity="0.18"/>')

    def mark(self, x: float, text: str) -> None:
        """Draw a labelled vertical line."""
        self.line([(x, self._y_range[0]), (x, self._y_range[1])], "var(--ink)", width=1, is_dashed=True)
        self._text(self._x(x), TOP - 5, text, "end")

    def lane(self, number: int, name: str, spans: Sequence[XY]) -> None:
        """Draw a row below the axes, with bars below its name."""
        top = HEIGHT + LANE * number
        for low, high in spans:
            width = max(2.0, self._x(high) - self._x(low))
            place = f'x="{self._x(low):.1f}" y="{top + 15}" width="{width:.1f}" height="{BAR}"'
            self._parts.append(f'<rect {place} rx="3" fill="{ALL}" opacity="0.55"/>')
        self._text(LEFT, top + 11, _shortened(name, MAX_NAME), "start", colour="var(--ink)")

    def svg(self) -> str:
        return _svg(self._parts, self._height, self._label)

    def figure(self, caption: str) -> str:
        return f"<figure>{self.svg()}<figcaption>{escape(caption)}</figcaption></figure>"

    def _x(self, value: float) -> float:
        low, high = self._x_range
        return LEFT + (value - low) / (high - low) * (WIDTH - LEFT - RIGHT)

    def _y(self, value: float) -> float:
        low, high = self._y_range
        return HEIGHT - BOTTOM - (value - low) / (high - low) * (HEIGHT - BOTTOM - TOP)

    def _text(self, x: float, y: float, text: str, anchor: str, colour: str = LOCAL) -> None:
        self._parts.append(_text(x, y, text, anchor, colour))


class Score(NamedTuple):
    """A named value. `text` is the value in words."""

    name: str
    value: float
    text: str
    interval: XY | None
    colour: str
    sites: Sequence[tuple[float, bool]] = ()  # the value of each site, and whether that is external


def score_rows(scores: Sequence[Score], label: str) -> str:
    """Return a picture with a row for each score, on one horizontal axis."""
    ends = [end for score in scores for end in (score.value, *(score.interval or ()))]
    low, high = span([*ends, *(value for score in scores for value, _ in score.sites)])
    bottom = TOP + LANE * len(scores)

    def x_of(value: float) -> float:
        return NAMES + (value - low) / (high - low) * (WIDTH - NAMES - VALUES)

    parts = [_text(0, 12, label, "start")]
    for value in ticks(low, high):
        parts.append(f'<path d="M{x_of(value):.1f} {TOP}V{bottom}" stroke="{FAINT}"/>')
        parts.append(_text(x_of(value), bottom + 16, f"{value:.6g}", "middle"))
    for number, score in enumerate(scores):
        y = TOP + LANE * (number + 0.5)
        left, right = map(x_of, score.interval or (score.value, score.value))
        parts += [
            _text(NAMES - 8, y + 4, _shortened(score.name, MAX_SHORT_NAME), "end", "var(--ink)"),
            f'<path d="M{left:.1f} {y}H{right:.1f}" stroke="{score.colour}" stroke-width="2"/>',
            f'<circle cx="{x_of(score.value):.1f}" cy="{y}" r="5" fill="{score.colour}"/>',
            _text(WIDTH, y + 4, score.text, "end", "var(--ink)"),
            *(_site_mark(x_of(value), y, score.colour, is_external=is_external) for value, is_external in score.sites),
        ]
    return _svg(parts, bottom + BOTTOM, f"{label} of each job")


def _site_mark(x: float, y: float, colour: str, *, is_external: bool) -> str:
    if is_external:
        return f'<circle cx="{x:.1f}" cy="{y}" r="3.5" fill="none" stroke="{colour}" stroke-width="1.5"/>'
    return f'<path d="M{x:.1f} {y - 7}V{y + 7}" stroke="{colour}" stroke-width="1.5"/>'


def _shortened(name: str, length: int) -> str:
    return name if len(name) <= length else f"{name[: length - 1]}…"


def _text(x: float, y: float, text: str, anchor: str, colour: str = LOCAL) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}">{escape(text)}</text>'


def _svg(parts: Sequence[str], height: int, label: str) -> str:
    box = f'viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{escape(label)}" font-size="12"'
    return f"<svg {box}>{''.join(parts)}</svg>"
