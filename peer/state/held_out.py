"""The sums over held-out rows that members publish, and the swarm's metric that follows from them."""

import math
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from peer.evaluation.histograms import MAX_CLASSES, Histograms
from peer.evaluation.metrics import Sums, total
from peer.state.documents import Changes
from peer.state.schema import ALONE, ALONE_HERE, HELD_OUT, Entries, MetricValue, as_text, read
from peer.status.device import CommonStatus, GainStatus

LOG_LOSS = ("bench", "held-out-loss")

NUM_TERMS = {"mean": 2, "loss": 2, "r2": 4, "parts": 2}  # by kind of sums; the last term counts rows or tokens
MAX_ROWS = 10.0
MAX_LOSS = 20.0  # cap on a mean loss; guessing among all words of a language gives about 11
MAX_VALUE = 10.0  # cap on a custom metric, as a multiple of the members' median; the cap is at least 1
MAX_SPREAD = 100.0  # limit for the mean square of a member's targets, as a multiple of the members' median
DIGITS = 9


def shared_sums(sums: Sums | None, round: int, own: Entries) -> Changes:
    """Return the changes that replace the sums in the document `own` with `sums`."""
    terms = sums.terms if sums is not None and are_finite(sums) else ()
    now = {f"{HELD_OUT}{sums.kind}/{place}": rounded_term(term) for place, term in enumerate(terms) if sums is not None}
    before = figures_under(own, HELD_OUT)
    changes: dict[tuple[str, str], str | None] = {("bench", key): None for key in before.keys() - now.keys()}
    for key, term in now.items():
        if key not in before or before[key].value != term:
            changes["bench", key] = as_text(MetricValue(round, term))
    return changes


def figures_under(entries: Entries, prefix: str) -> dict[str, MetricValue]:
    """Return the values in the map `bench` whose keys start with `prefix`."""
    found = {key: text for (root, key), text in entries.items() if root == "bench" and key.startswith(prefix)}
    return {key: read("bench", key, text) for key, text in found.items()}


def are_finite(sums: Sums) -> bool:
    """Return whether the sums can be published. Those of a diverged model cannot."""
    return all(map(math.isfinite, sums.terms))


def common_metric(published: Collection[Sums], weights: Iterable[float] | None = None) -> CommonStatus | None:
    """Return the metric over the sums of all members, or None if there are none. Only the most common kind counts.

    `weights` are those of the members in the mix. Without them, each row counts the same.
    """
    if not published:
        return None
    kinds = Counter(sums.kind for sums in published)
    kind = max(sorted(kinds), key=lambda kind: kinds[kind])
    most_rows = MAX_ROWS * statistics.median_low([sums.terms[-1] for sums in published if sums.kind == kind])
    given = (min(sums.terms[-1], most_rows) for sums in published) if weights is None else weights
    members = _bounded([(sums, weight) for sums, weight in zip(published, given, strict=True) if sums.kind == kind])
    rows = [sums.terms[-1] for sums, _ in members]
    counted = [weight for _, weight in members]
    factors = (
        [weight / own for weight, own in zip(counted, rows, strict=True)]
        if weights is None
        else row_factors(rows, counted)
    )
    added = total(
        Sums(kind, tuple(factor * term for term in sums.terms))
        for (sums, _), factor in zip(members, factors, strict=True)
    )
    if added is None or added.value is None:
        return None
    if weights is None:
        return CommonStatus(value=added.value, members=len(members), rows=round(added.terms[-1]))
    return CommonStatus(
        value=added.value, members=len(members), rows=round(sum(rows)), effective_rows=round(added.terms[-1])
    )


def row_factors(rows: Sequence[float], weights: Sequence[float]) -> list[float]:
    """Return the factor of each member's rows that gives it its weight. All rows then make their effective number."""
    pairs = list(zip(weights, rows, strict=True))
    scale = sum(weights) / sum(weight**2 / own for weight, own in pairs)
    return [scale * weight / own for weight, own in pairs]


def loss_in(entries: Entries) -> Sums | None:
    """Return a member's held-out cross-entropy as sums, if it publishes one."""
    text, sums = entries.get(LOG_LOSS), sums_in(entries)
    if text is None or sums is None:
        return None
    rows = sums.terms[-1]
    return Sums("loss", (max(0.0, read(*LOG_LOSS, text).value) * rows, rows))


def histograms_in(entries: Entries) -> Histograms:
    """Return the histograms in a member's document, or nothing if one of them has no rows."""
    texts = (entries.get(("scores", str(number))) for number in range(MAX_CLASSES))
    histograms = tuple(read("scores", "*", text) for text in texts if text is not None)
    return histograms if all(one.rows for one in histograms) else ()


class SoloModel(NamedTuple):
    """A model that a member trained for `rounds` rounds before it first mixed."""

    cid: str
    rounds: int


def solo_model_in(entries: Entries) -> SoloModel | None:
    """Return the model that the author of a document trained alone, if it offers one."""
    found = figures_under(entries, ALONE).items()
    return min((SoloModel(key.removeprefix(ALONE), figure.round) for key, figure in found), default=None)


def gain_of(own: Entries, others: Collection[Entries]) -> GainStatus | None:
    """Compare the mixed model with the one that the author of `own` trained alone, on the same rows.

    Only members that have measured both models count. Local rows favour the local model and other rows the mixed one,
    so the result is None unless the author and another member count.
    """
    model = solo_model_in(own)
    if model is None or (here := _both_sums(own, model.cid)) is None:
        return None
    found = (_both_sums(entries, model.cid) for entries in others)
    pairs = [here, *(pair for pair in found if pair is not None and pair[0].kind == here[0].kind)]
    together, alone = (common_metric(sums) for sums in zip(*pairs, strict=True))
    if together is None or alone is None or together.members < 2:
        return None
    return GainStatus(
        together=together.value,
        alone=alone.value,
        rounds_alone=model.rounds,
        members=together.members,
        rows=together.rows,
    )


def _both_sums(entries: Entries, cid: str) -> tuple[Sums, Sums] | None:
    """Return a member's sums for the mixed model and for the model `cid`. Only their first terms differ."""
    key = ALONE_HERE + cid
    if (text := entries.get(("bench", key))) is None or (mixed := sums_in(entries)) is None:
        return None
    alone = Sums(mixed.kind, (read("bench", key, text).value, *mixed.terms[1:]))
    return (mixed, alone) if is_possible(alone) else None


def sums_in(entries: Entries) -> Sums | None:
    """Return the sums in a member's document, or None if they are missing or inconsistent."""
    terms = {key.removeprefix(HELD_OUT): figure.value for key, figure in figures_under(entries, HELD_OUT).items()}
    for kind, number in NUM_TERMS.items():
        if terms.keys() == {f"{kind}/{place}" for place in range(number)}:
            sums = Sums(kind, tuple(terms[f"{kind}/{place}"] for place in range(number)))  # type: ignore[arg-type]
            return sums if is_possible(sums) else None
    return None


def is_possible(sums: Sums) -> bool:
    """Return whether sums from another member are consistent."""
    if len(sums.terms) != NUM_TERMS[sums.kind]:
        return False
    first, *_, rows = sums.terms
    if not are_finite(sums) or rows < 1:
        return False
    if sums.kind == "r2":
        _, targets, squares, _ = sums.terms
        return first >= 0 and targets * targets <= squares * rows * (1 + 1e-6)
    return sums.kind == "parts" or 0 <= first <= (rows if sums.kind == "mean" else math.inf)


def _bounded(members: list[tuple[Sums, float]]) -> list[tuple[Sums, float]]:
    """Cap the sums of members with their weights, so that a single member has limited influence."""
    if members[0][0].kind == "r2":
        squares = [sums.terms[2] / sums.terms[3] for sums, _ in members]
        most = MAX_SPREAD * statistics.median_low(squares) or math.inf
        members = [member for member, square in zip(members, squares, strict=True) if square <= most]
    largest = MAX_VALUE * statistics.median_low([abs(sums.mean or 0.0) for sums, _ in members])
    return [(_capped(sums, max(1.0, largest)), weight) for sums, weight in members]


def _capped(sums: Sums, largest: float) -> Sums:
    first, *rest, rows = sums.terms
    if sums.kind == "parts":  # a custom metric, which may have any range
        first = max(-largest * rows, min(largest * rows, first))
    if sums.kind == "loss":
        first = min(first, MAX_LOSS * rows)
    if sums.kind == "r2":  # a model whose errors exceed the targets' spread is useless, so larger errors add nothing
        first = min(first, 2 * rest[1])
    return Sums(sums.kind, (first, *rest, rows))


def rounded_term(term: float) -> float:
    """Return a sum with the number of digits that members publish."""
    return float(f"{term:.{DIGITS}g}")
