"""Gives a plot the colours of the report, on a light and on a dark screen.

A plot is drawn once, in black on white. Its neutral colours then become CSS variables, which the SVG file defines for
both screens. The darkest blue gets lighter too. Other colours stay, so a colour scale means the same on both.
"""

import re

from netsim.experiments.report.style import FAINT, GRID, INK, PALETTE

VARIABLES = {"#ffffff": "sheet", "#000000": "ink", INK: "ink", FAINT: "soft", GRID: "line", PALETTE[0].lower(): "blue"}
STYLE = """<style>
svg { --sheet: #fbfcfd; --ink: #16232e; --soft: #566775; --line: #d3dce2; --blue: #0072b2; fill: var(--ink) }
@media screen and (prefers-color-scheme: dark) {
  svg { --sheet: #16212a; --ink: #e6edf2; --soft: #9db0bf; --line: #2a3946; --blue: #2f9be0 }
}
</style>"""
_NEUTRAL = re.compile(f"(fill|stroke): ({'|'.join(VARIABLES)})")


def in_page_colours(svg: bytes) -> bytes:
    """Return matplotlib's SVG with the page's colours for background, text, axes and grid."""
    text = _NEUTRAL.sub(lambda found: f"{found[1]}: var(--{VARIABLES[found[2]]})", svg.decode())
    return text.replace("</svg>", f"{STYLE}</svg>").encode()
