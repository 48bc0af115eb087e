"""Quotes users' text, so that it stays text in messages, terminals and Markdown."""

import html
import io
import re
from collections.abc import Sequence
from typing import TextIO

MAX_EXCERPT = 60  # characters

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def excerpt(text: object) -> str:
    """Return the start of a cell or name in quotes, with unprintable characters escaped."""
    whole = str(text)
    return repr(whole) if len(whole) <= MAX_EXCERPT else f"{whole[:MAX_EXCERPT]!r}…"


def without_controls(text: str) -> str:
    r"""Escape the characters that control a terminal or reorder its text (`\x1b`). Line feeds and tabs stay."""
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


class PlainTerminal(io.TextIOBase):
    """Writes to the terminal `stream`, and escapes control characters.

    It has no file number, so `input` writes its prompt here too.
    """

    encoding = "utf-8"  # `stream` does the real encoding; without this, click would write to `buffer`

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.buffer = stream.buffer  # for JSON

    def write(self, text: str) -> int:
        self.stream.write(without_controls(text))
        return len(text)

    def flush(self) -> None:
        self.stream.flush()

    def isatty(self) -> bool:
        return True


def in_markdown(text: str) -> str:
    """Return `text` on one line, so that it is shown as it is in a paragraph, heading or table cell."""
    line = without_controls(re.sub(r"\s*[\r\n]\s*", " ", text.strip()))
    return html.escape(re.sub(r"([\\`*_\[\]|~$])", r"\\\1", line), quote=False)


def short_id(peer: str) -> str:
    """Return the end of a peer id, which is enough to identify a member. All ids have the same beginning."""
    return peer[-8:]


def listed(names: Sequence[str], most: int = 5) -> str:
    """Return the first names, and the number of the others."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more} more" if more > 0 else "")


def capitalised(text: str) -> str:
    """Return `text` with a capital first letter, and the rest unchanged."""
    return text[:1].upper() + text[1:]


def escape_unprintable(text: str) -> str:
    r"""Escape the unprintable characters of `text` (`\x1b`), so that a remote's text cannot control a terminal."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)
