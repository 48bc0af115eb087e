"""Shorter output for a person at a terminal. A pipe gets the full lines, because scripts read them."""

import contextlib
import itertools
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from peer.cli.status_view import wrapped

INDENT = "  "
MADE = "made"  # the key in click's context for the files that `one_line_for_files` collects


def is_brief() -> bool:
    """Return whether a person reads the output."""
    return sys.stdout.isatty()


def answered(question: str, answer: str) -> list[str]:
    """Return a question that `-y` has answered, as a statement. Its indented lines become one paragraph."""
    *before, last = question.split("\n")
    width, lines = shutil.get_terminal_size().columns, []
    for is_indented, group in itertools.groupby(before, lambda line: line.startswith(INDENT)):
        texts = [line.strip() for line in group]
        lines += wrapped(INDENT, "; ".join(texts), width, indent=len(INDENT)) if is_indented else texts
    return lines if answer == "-" else [*lines, f"{last}: {answer}"]


@contextlib.contextmanager
def one_line_for_files(folder: Path) -> Iterator[None]:
    """Name the files that this block makes in `folder` in one line, if a person reads it."""
    meta, made = click.get_current_context().meta, list[Path]()
    if is_brief():
        meta[MADE] = made
    try:
        yield
    finally:
        meta.pop(MADE, None)
        if made:
            names = [str(path.relative_to(folder) if path.is_relative_to(folder) else path) for path in made]
            click.echo(f"made    {folder}: {', '.join(names)}")


def note_made(path: Path) -> None:
    """Print that a file was made."""
    context = click.get_current_context(silent=True)
    if context is not None and MADE in context.meta:
        context.meta[MADE].append(path)
    else:
        click.echo(f"made    {path}")
