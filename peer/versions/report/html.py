"""The frame and the tables of a self-contained HTML report."""

import re
from collections.abc import Iterable, Sequence
from html import escape, unescape

from peer.release import VERSION

STYLE = """
:root { --paper: #eef2f4; --sheet: #fbfcfd; --ink: #16232e; --soft: #566775; --line: #d3dce2; --all: #0a716d; }
@media screen and (prefers-color-scheme: dark) {
  :root { --paper: #0f171e; --sheet: #16212a; --ink: #e6edf2; --soft: #9db0bf; --line: #2a3946; --all: #55c7ba; }
}
* { box-sizing: border-box; }
html { color-scheme: light dark; }
body { margin: 0 auto; padding: 20px clamp(12px, 3vw, 28px) 36px; max-width: 1400px; background: var(--paper);
  color: var(--ink); font: 15px/1.5 system-ui, -apple-system, "Segoe UI", Roboto, "Liberation Sans", Arial, sans-serif;
  font-variant-numeric: tabular-nums; }
h1 { font-size: 16px; margin: 0; overflow-wrap: anywhere; }
h2 { font-size: 20px; font-weight: 650; margin: 36px 0 12px; }
p { margin: 8px 0 16px; max-width: 90ch; color: var(--soft); }
.conclusion { margin-top: 20px; max-width: 62ch; color: var(--ink); font-size: clamp(20px, 2.4vw, 30px);
  line-height: 1.2; font-weight: 700; letter-spacing: -.015em; text-wrap: balance; overflow-wrap: anywhere; }
.conclusion em { color: var(--all); font-style: normal; white-space: nowrap; }
figure, pre, .tile, .wide { background: var(--sheet); border-radius: 14px; padding: 16px 20px; }
pre, code { font: 13px/1.6 ui-monospace, "SF Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace; }
pre { white-space: pre-wrap; overflow-wrap: anywhere; }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(150px, 1fr)); gap: 16px; margin: 16px 0; }
.tile b { display: block; color: var(--all); font-size: 26px; line-height: 1.25; letter-spacing: -.01em; }
.tile span { display: block; }
.tile span, figcaption, footer { color: var(--soft); font-size: 13px; line-height: 1.4; }
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 460px), 1fr)); gap: 16px; }
figure .plots { column-gap: 48px; }
.plots.lead { display: flex; flex-wrap: wrap; }
.lead figure { flex: 2 1 400px; }
.lead figure:first-child { flex: 3 1 420px; }
.lead figure:first-child:nth-last-child(3) { flex-basis: 100%; }
.lead figure:first-child:nth-last-child(3) img { display: block; max-width: 640px; margin: auto; }
figure { margin: 0; break-inside: avoid; }
figure img { width: 100%; height: auto; max-height: 560px; object-fit: contain; display: block; margin-bottom: 6px; }
figure svg { width: 100%; height: auto; display: block; margin-bottom: 6px; }
.wide { container-type: inline-size; }
table { border-collapse: collapse; width: 100%; font-size: 14px; }
th { color: var(--soft); text-align: left; font-weight: 400; vertical-align: bottom; }
th, td { padding: 6px 14px 6px 0; vertical-align: top; }
thead + tbody td, tr + tr td { border-top: 1px solid var(--line); }
td.n, th.n { text-align: right; }
td.n { white-space: nowrap; }
td { overflow-wrap: break-word; }
td code { overflow-wrap: anywhere; }
.key { display: inline-block; width: .8em; height: .8em; border-radius: 3px; margin-right: .5em;
  outline: 1px solid var(--soft); }
.facts td:first-child { color: var(--soft); width: min(36cqw, 15em); }
.facts td:last-child { overflow-wrap: anywhere; }
summary { cursor: pointer; color: var(--soft); }
footer { margin-top: 36px; }
@media print { body { padding: 0; font-size: 11pt; max-width: none; } .plots { grid-template-columns: 1fr 1fr; }
  h2 { break-after: avoid; } }
"""
"""The look of a device's page, `peer/control/page.html`."""

CARDS = """
@container (width < {width}px) {{
  .w{width} thead {{ display: none; }}
  .w{width}, .w{width} tbody {{ display: block; }}
  .w{width} tr {{ display: flex; flex-wrap: wrap; gap: 4px 24px; padding: 8px 0; }}
  .w{width} tr + tr {{ border-top: 1px solid var(--line); }}
  .w{width} tbody tr td {{ padding: 0; border: 0; text-align: left; white-space: normal; overflow-wrap: anywhere; }}
  .w{width} td:first-child {{ flex-basis: 100%; font-weight: 600; }}
  .w{width} td:empty {{ display: none; }}
  .w{width} td::before {{ content: attr(data-head); display: block; color: var(--soft); font-size: 12px; }}
}}"""
"""A table that needs more than the width of its place shows each row as a card."""
WIDTHS_PX = (*range(200, 1400, 100), 9999)
LETTER_PX, GAP_PX = 9, 14
MIN_TEXT = 16  # letters in a line of a column that wraps


def document(title: str, body: str) -> str:
    """Return the whole page. `body` must be HTML already."""
    cards = "".join(CARDS.format(width=width) for width in WIDTHS_PX if f'<table class="w{width}">' in body)
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{escape(title)}</title>\n<style>{STYLE}{cards}</style>\n</head>\n<body>\n{body}\n"
        f"<footer>Written by murmuration {escape(VERSION)}.</footer>\n</body>\n</html>\n"
    )


def tiles(entries: Iterable[tuple[str, str]]) -> str:
    """Return tiles for the headline figures, given as (value, label)."""
    shown = (f'<div class="tile"><b>{escape(value)}</b><span>{escape(name)}</span></div>' for value, name in entries)
    return f'<div class="tiles">{"".join(shown)}</div>'


def facts_table(facts: Iterable[tuple[str, str]]) -> str:
    """Return a table of names and values."""
    rows = (f"<tr><td>{escape(name)}</td><td>{escape(value)}</td></tr>" for name, value in facts)
    return f'<div class="wide"><table class="facts">{"".join(rows)}</table></div>'


def table(head: Sequence[str], rows: Iterable[Sequence[str]], numeric: Sequence[int] = ()) -> str:
    """Return a table. The cells must be HTML already."""
    body = list(rows)
    kinds = ["n" if place in numeric else "" for place in range(len(head))]
    titles = "".join(f'<th class="{kind}">{title}</th>' for kind, title in zip(kinds, head, strict=True))
    begins = [f'<td class="{kind}" data-head="{escape(_text(one))}">' for kind, one in zip(kinds, head, strict=True)]
    lines = ("".join(f"{begin}{cell}</td>" for begin, cell in zip(begins, row, strict=True)) for row in body)
    inner = "".join(f"<tr>{line}</tr>" for line in lines)
    top = f"<thead><tr>{titles}</tr></thead>" if any(head) else ""
    needed_px = sum(_least_px(title, cells, kind) for kind, title, *cells in zip(kinds, head, *body, strict=True))
    width = next((one for one in WIDTHS_PX if one >= needed_px), WIDTHS_PX[-1])
    return f'<div class="wide"><table class="w{width}">{top}<tbody>{inner}</tbody></table></div>'


def _least_px(title: str, cells: Sequence[str], kind: str) -> float:
    """Return the width that a column needs. Numbers stay on one line, and text breaks between its words."""
    texts = [_text(cell) for cell in cells]
    words = _text(title).split() + (texts if kind else [word for text in texts for word in text.split()])
    letters = max([0, *map(_letters, words), *(min(MIN_TEXT, _letters(text)) for text in texts)])
    return LETTER_PX * letters + GAP_PX


def _letters(text: str) -> float:
    """Return the length of a text, in which spaces and points count half."""
    return len(text) - sum(map(text.count, " .,")) / 2


def _text(html: str) -> str:
    return unescape(re.sub(r"<[^>]*>", " ", html)).strip()
