"""The progress bar of `Device.wait`, for notebooks, terminals and logs."""

import contextlib
import html
import sys
from collections.abc import Callable, Iterator

from peer.cli.formatting import progress_display
from peer.quoting import escape_unprintable
from peer.status.device import Status, resting_version, version_line
from peer.status.waiting import SENTENCES, Wait

Show = Callable[[float | None, str], None]
"""Shows the share that is done, 0..1 or None if it is unknown, and a text."""


def progress_of(status: Status, members: int, number: int) -> tuple[float | None, str]:
    """Return the way to version `number` with `members` members. The share falls back when the model improves."""
    version = status.version
    assert version is not None
    if (current := resting_version(status)) is not None:
        if current.members < members:
            return (
                None,
                f"Waiting for more members to join. {current.title} has only {current.members} of {members} members.",
            )
        news = SENTENCES[Wait.NEWS]
        return None, f"Waiting for version {number}, which needs {news}. {current.title} is the current one."
    if status.waiting_for and status.wait_reason != Wait.NEWS:
        return None, f"Waiting for {status.waiting_for}."
    if status.state == "starting":
        return None, "Waiting for this device to start."
    goal = f"members: {status.num_members} of {members}" if status.num_members < members else "the end of training"
    text = f"Waiting for {goal}. Round {status.round:,}, members online: {status.num_members}. {version_line(status)}"
    if status.total_rounds:
        return min(1.0, status.round / status.total_rounds), text
    return min(1.0, version.rounds_without_progress / version.patience) if version.patience else None, text


@contextlib.contextmanager
def progress_bar() -> Iterator[Show]:
    """Yield the function that updates the bar. A log gets a line when the reason for waiting changes."""
    ipython = sys.modules.get("IPython")
    if ipython is not None and hasattr(ipython.get_ipython(), "kernel"):
        yield _notebook_bar()
        return
    if not sys.stderr.isatty():
        yield _log_lines()
        return
    from rich.progress import BarColumn, TextColumn

    columns = BarColumn(bar_width=20), TextColumn("{task.description}", markup=False)
    with progress_display(*columns, is_shown=True) as progress:
        task = progress.add_task("", total=1.0)
        yield lambda share, text: progress.update(task, completed=share or 0.0, description=escape_unprintable(text))


def _log_lines() -> Show:
    last = ""

    def show(_share: float | None, text: str) -> None:
        nonlocal last
        reason = text.partition(" Round ")[0]
        if reason != last:
            last = reason
            sys.stderr.write(f"{escape_unprintable(text)}\n")

    return show


def _notebook_bar() -> Show:
    """Use the browser's own element, which needs no widgets. Texts contain members' names, so they are escaped."""
    handle = sys.modules["IPython"].display.display({"text/plain": ""}, raw=True, display_id=True)

    def show(share: float | None, text: str) -> None:
        value = "" if share is None else f' value="{share:.3f}"'
        element = f'<progress max="1"{value}></progress> <span class="tex2jax_ignore">{html.escape(text)}</span>'
        handle.update({"text/html": element, "text/plain": escape_unprintable(text)}, raw=True)

    return show
