"""The output of `audit` for people: its progress, tables, verdicts and picture."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from peer.cli.formatting import plain_table, print_wide, progress_display
from peer.errors import ConfigError, need
from peer.evaluation.audits import AuditResult, RecordTest, SharedFigure
from peer.quoting import escape_unprintable

if TYPE_CHECKING:
    from peer.inference.audit import Reconstructions

SHOWN_IMAGES, SHOWN_ROWS = 16, 5
CLOSE, FAINT = 0.9, 0.3
"""Thresholds between chance (0) and the truth (1). Samples are recognisable from CLOSE, rough shapes from FAINT."""

NAMES = {"first-layer": "closed form", "dlg": "gradient search (DLG)", "sme": "update search (SME)"}


@contextlib.contextmanager
def progress(*, is_shown: bool) -> Iterator[Callable[[str, float], None]]:
    """Show the current attack and its progress on standard error."""
    from rich.progress import BarColumn, TextColumn

    with progress_display(TextColumn("{task.description}", markup=False), BarColumn(), is_shown=is_shown) as bar:
        task = bar.add_task("", total=1.0)
        yield lambda stage, share: bar.update(task, description=NAMES.get(stage, stage), completed=share)


def show_figures(figures: Sequence[SharedFigure], person: str) -> None:
    """Print the figures that the device shares, and those that it withholds. `person` is the column of persons."""
    rows = [(one.name, "-" if one.persons is None else f"{one.persons:,}") for one in figures if not one.why_withheld]
    print_wide(plain_table(("this device shares", "fewest persons"), rows, right=("fewest persons",)))
    if any(one.persons for one in figures):
        unit = f"Rows with the same {person!r} count" if person else "Each record counts"
        click.echo(f"{unit} as one person.")
    for reason in dict.fromkeys(one.why_withheld for one in figures if one.why_withheld):
        names = (one.name for one in figures if one.why_withheld == reason)
        click.echo("\n  ".join([f"Not shared, because {reason}:", *names]))
    click.echo()


def show(found: AuditResult, pairs: Reconstructions | None, params: Mapping[str, Any], picture: Path | None) -> None:
    """Print the results for people."""
    is_part = found.searched < found.samples and found.kind != "text"
    some = f"; {found.searched} of them are searched for" if is_part else ""
    click.echo(f"round {found.round}, as others would receive it: {found.steps} steps on {found.samples} samples{some}")
    for attempt in found.attempts:
        name = NAMES.get(attempt.name, attempt.name)
        click.echo(f"  {name}: mean squared error {attempt.error:.3g}, of the closest sample {attempt.closest:.2g}")
    if pairs is not None and found.kind == "table":
        _print_rows(pairs, params)
    if found.words:
        click.echo(f"  words: {escape_unprintable(', '.join(found.words))}")
    click.echo(meaning(found))
    if picture is not None:
        click.echo(f"{picture}: samples of this device beside their reconstructions; keep it to yourself")


def meaning(found: AuditResult) -> str:
    """Return one sentence that interprets the figures and names the defence."""
    if found.kind == "text":
        known = f"{found.error:.0%} of the guessed words are in the data ({found.by_chance:.1%} by chance)"
    else:
        known = f"mean squared error {found.error:.3g}, where other samples have {found.by_chance:.3g}"
    if found.found >= CLOSE:
        verdict = "others can rebuild this device's data almost as it is"
    elif found.found >= FAINT:
        verdict = "others can learn a good part of this device's data"
    else:
        return f"{known}: these attacks on the weights of one round fail, which does not prove that others do."
    if found.is_private:
        return f"{known}: {verdict}; more noise makes it harder ([privacy] in swarm.toml)."
    return f"{known}: {verdict}; noise makes it harder (`--epsilon`)."


def show_records(test: RecordTest, *, has_epsilon: bool) -> None:
    """Print the counts of recognisable records, and their verdict."""
    click.echo()
    if test.counts:
        heads = (f"recognisable records in {test.rounds} round{'s' * (test.rounds > 1)}", "used", "unused (control)")
        rows = [(one.part, f"{one.used} of {test.used:,}", f"{one.unused} of {test.unused:,}") for one in test.counts]
        print_wide(plain_table(heads, rows, right=heads[1:]))
    if test.untested:
        click.echo(f"Not searched for records: {'; '.join(test.untested)}.")
    click.echo(records_meaning(test))
    if not has_epsilon:
        click.echo("Only noise bounds what messages reveal: `murmuration swarm new --epsilon 3`.")


def records_meaning(test: RecordTest) -> str:
    """Return the verdict of the search for records."""
    if not test.revealed_targets:
        return _search_meaning(test)
    warning = (
        f"The ridge regressions reveal the targets of {test.revealed_targets:,} of this device's records to a member "
        "who knows their inputs. `murmuration swarm new --param 'correlated={}'` leaves them out."
    )
    return f"{_search_meaning(test)}\n{warning}" if test.has_matches or not test.counts else warning


def _search_meaning(test: RecordTest) -> str:
    if not test.counts:
        reason = test.why_not or "the audit cannot read those of this method"
        return f"The messages may show records. They were not searched, because {reason}."
    if test.exceeds_control:
        return "Other members can recognise single records of this device in its messages."
    if test.has_matches:
        return "Unused records match too, so this search cannot tell whether the messages show records."
    return "This search recognised no record. Other rounds or other attacks may still show some."


def _print_rows(pairs: Reconstructions, params: Mapping[str, Any]) -> None:
    """Print the best reconstructed rows of a table, each below its original."""
    from peer.inference.audit import readable

    names, truth, found = readable(pairs, params, SHOWN_ROWS)
    rows: list[tuple[str, ...]] = []
    for real, rebuilt in zip(truth, found, strict=True):
        rows += [("row", *real), ("rebuilt", *rebuilt)]
    print_wide(plain_table(("", *names), rows))


def write_picture(path: Path, pairs: Reconstructions) -> bool:
    """Write a private PNG with each sample beside its reconstruction. Returns False if matplotlib is missing."""

    try:
        need("matplotlib")
    except ConfigError as error:
        click.echo(f"no picture: {error}", err=True)
        return False
    from matplotlib.figure import Figure  # without pyplot, which looks for a screen

    from peer.inference.audit import as_images

    truth, found = as_images(pairs.truth[:SHOWN_IMAGES]), as_images(pairs.found[:SHOWN_IMAGES])
    assert truth is not None
    assert found is not None
    low, high = float(truth.min()), float(truth.max())
    num_rows = -(-len(truth) // 4)
    figure = Figure(figsize=(9, 1.35 * num_rows + 0.5))
    axes = figure.subplots(num_rows, 4, squeeze=False)
    for axis in axes.flat:
        axis.set_axis_off()
    for axis, real, rebuilt, distance in zip(axes.flat, truth, found, pairs.errors.tolist(), strict=False):
        axis.imshow(_side_by_side(real, rebuilt, low, high), cmap="gray", vmin=0, vmax=1, interpolation="nearest")
        axis.set_title(f"error {distance:.2g}", fontsize=8)
    figure.suptitle("each sample (left) and its reconstruction (right), the closest first", fontsize=9)
    figure.tight_layout()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        figure.savefig(file, format="png", dpi=150)
    return True


def _side_by_side(real: Any, rebuilt: Any, low: float, high: float) -> Any:
    import numpy as np

    one, other = (np.clip((image.numpy() - low) / (high - low), 0, 1) for image in (real, rebuilt))
    gap = np.ones((one.shape[0], max(1, one.shape[1] // 8), one.shape[2]))
    whole = np.concatenate([one, gap, other], axis=1)
    return whole if whole.shape[2] == 3 else whole[..., 0]
