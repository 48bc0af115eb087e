"""Reads and replaces the generated parts of a Markdown page."""

from pathlib import Path

from peer.errors import ConfigError


def markers(command: str) -> tuple[str, str]:
    """Return the lines before and after the part that `command` writes."""
    return f"<!-- begin: {command} -->", f"<!-- end: {command} -->"


def write_part(page: Path, command: str, part: str) -> None:
    """Replace the part of a page between the markers of `command`. Raises `ConfigError` if they are missing.

    A page that does not exist is created.
    """
    begin, end = markers(command)
    page.parent.mkdir(parents=True, exist_ok=True)
    before, _, after = _cut(page, begin, end) if page.exists() else ("", "", "\n")
    page.write_text(f"{before}{begin}\n{part.strip()}\n{end}{after}", encoding="utf-8")


def read_part(page: Path, command: str) -> str:
    """Return the part of a page that `command` wrote. Raises `ConfigError` as `write_part`."""
    return _cut(page, *markers(command))[1].strip()


def _cut(page: Path, begin: str, end: str) -> tuple[str, str, str]:
    before, has_begin, rest = page.read_text(encoding="utf-8").partition(begin)
    part, has_end, after = rest.partition(end)
    if not has_begin or not has_end:
        raise ConfigError(f"{page}: has no lines {begin!r} and {end!r} to write between")
    return before, part, after
