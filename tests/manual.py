"""The users' pages, in reading order, and the commands that they show."""

import re
import shlex
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent
USER_PAGES = (
    "README.md",
    "docs/guides/table.md",
    "docs/training/tasks.md",
    "docs/training/swarms.md",
    "docs/training/operations.md",
    "docs/training/network.md",
    "docs/training/security.md",
    "docs/training/data-protection.md",
    "docs/training/containers.md",
    "docs/start/how-it-works.md",
    "docs/research/simulation.md",
)


class Line(NamedTuple):
    """A command in a page's shell block. `text` includes its comment."""

    words: list[str]
    text: str


def text_of(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text_of(page), re.DOTALL | re.MULTILINE)


def lines_of(page: str) -> list[Line]:
    texts = "".join(blocks(page, "sh")).replace("\\\n", "").splitlines()
    return [Line(words, text) for text in texts if (words := shlex.split(text, comments=True))]


def spans(page: str) -> list[str]:
    """Return the code between backticks, outside of blocks."""
    prose = re.sub(r"^```.*?^```", "", text_of(page), flags=re.DOTALL | re.MULTILINE)
    return re.findall(r"`([^`]+)`", prose)
