"""The facts that a daemon publishes about itself in the shared state: name, metrics, scores and newest model.

Every member stores every entry, so facts are published rarely. A member writes about once a minute, and in a large
swarm less often, so that all members together write about two entries a second. For a member's current round, ask it.

The facts include sums over held-out rows. Together they measure the model on a test set that no single device has:

    each member   evaluates the mixed model on its held-out rows ─▶ sums (such as right answers, rows) ─▶ its document
    any device    adds up the sums in all documents ─▶ `common_figure`

Only the sums leave a device. A member can lie only about its own rows. They count as its model does in the mix, or at
most `MOST_ROWS` times the median member's rows if the swarm ignores sizes. A member that publishes no sums still takes
part in the swarm.

`gain_of` compares the mixed model with a model that one member trained alone, from sums over the same rows.
"""

from __future__ import annotations

import math
import random
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import trio

from peer.control.status import CommonStatus, GainStatus
from peer.core.kademlia_records import SwarmPointer, most_believable
from peer.core.messages import Digest, PeerId, PublicKey
from peer.state.documents import Changes
from peer.state.schema import (
    ALONE,
    ALONE_HERE,
    HELD_OUT,
    JUDGED,
    MAX_KEYS,
    SCHEMA,
    Entries,
    Figure,
    Snapshot,
    as_text,
    read,
)
from peer.state.shared_state import SharedState
from peer.store.dag import parse_root_cid
from peer.train.evaluation.histograms import MAX_CLASSES, Histograms
from peer.train.results import Sums, total

LEAST_PAUSE_S = 60.0
ENTRIES_PER_S = 2.0  # of all members together
LOOK_S = 2.0
SETTLE_S = 0.5  # after the first document with a model, because the others arrive with it
KNOWS_SETTINGS = "can:settings"  # a capability: the member follows changed settings, unlike the first release
KNOWS_LIMIT = "can:limit"  # a capability since 0.4.0: the member follows a changed `limits.max_members`
KNOWS_SITES = "can:sites"  # a capability since 0.4.0: the member weighs sites, and waits for slow ones
CAPABILITIES = (KNOWS_SETTINGS, KNOWS_LIMIT, KNOWS_SITES)
SAMPLES = ("bench", "samples")  # the size of the member's training set; 0 if it is hidden
APART = ("bench", "apart")  # present while the member's model differs from the others', because it mixes too little
LOG_LOSS = ("bench", "held-out-loss")
MOST_SAMPLES = 2**53
MAX_JUDGED = 24  # scores that a member publishes; each takes 100 bytes on every device
MAX_ALONE = 4  # models that a member measures for the gain of their authors
OTHER_FIGURES = 8  # accuracy, loss, samples, apart, and the longest sums or shorter ones with their loss
HURRY = 16  # after news, the pause between two entries shrinks by this factor, and then doubles back

NUM_TERMS = {"mean": 2, "loss": 2, "r2": 4, "parts": 2}  # by kind of sums; the last term counts rows or tokens
MOST_ROWS = 10.0
MOST_LOSS = 20.0  # cap on a mean loss; guessing among all words of a language gives about 11
MOST_VALUE = 10.0  # cap on a custom metric, as a multiple of the members' median; the cap is at least 1
MOST_SPREAD = 100.0  # limit for the mean square of a member's targets, as a multiple of the members' median
LEAST_TARGETS = 10  # rows needed to share sums of targets, because the sums of two rows would reveal both targets
DIGITS = 9


def shared_sums(sums: Sums | None, round: int, own: Entries) -> Changes:
    """Return the changes that replace the sums in the document `own` with `sums`."""
    terms = sums.terms if sums is not None and _may_leave(sums) else ()
    now = {f"{HELD_OUT}{sums.kind}/{place}": _short(term) for place, term in enumerate(terms) if sums is not None}
    before = _figures(own, HELD_OUT)
    changes: dict[tuple[str, str], str | None] = {("bench", key): None for key in before.keys() - now.keys()}
    for key, term in now.items():
        if key not in before or before[key].value != term:
            changes["bench", key] = as_text(Figure(round, term))
    return changes


def _figures(entries: Entries, prefix: str) -> dict[str, Figure]:
    """Return the values in the map `bench` whose keys start with `prefix`."""
    found = {key: text for (root, key), text in entries.items() if root == "bench" and key.startswith(prefix)}
    return {key: read("bench", key, text) for key, text in found.items()}


def _may_leave(sums: Sums) -> bool:
    return all(map(math.isfinite, sums.terms)) and (sums.kind != "r2" or sums.terms[-1] >= LEAST_TARGETS)


def common_figure(published: Collection[Sums], weights: Iterable[float] | None = None) -> CommonStatus | None:
    """Return the metric over the sums of all members, or None if there are none. Only the most common kind counts.

    `weights` are those of the members in the mix. Without them, each row counts the same.
    """
    if not published:
        return None
    kinds = Counter(sums.kind for sums in published)
    kind = max(sorted(kinds), key=lambda kind: kinds[kind])
    most_rows = MOST_ROWS * statistics.median_low([sums.terms[-1] for sums in published if sums.kind == kind])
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


class AloneModel(NamedTuple):
    """A model that a member trained for `rounds` rounds before it first mixed."""

    cid: str
    rounds: int


def alone_model_in(entries: Entries) -> AloneModel | None:
    """Return the model that the author of a document trained alone, if it offers one."""
    found = _figures(entries, ALONE).items()
    return min((AloneModel(key.removeprefix(ALONE), figure.round) for key, figure in found), default=None)


def gain_of(own: Entries, others: Collection[Entries]) -> GainStatus | None:
    """Compare the mixed model with the one that the author of `own` trained alone, on the same rows.

    Only members that have measured both models count. Local rows favour the local model and other rows the mixed one,
    so the result is None unless the author and another member count.
    """
    model = alone_model_in(own)
    if model is None or (here := _both_sums(own, model.cid)) is None:
        return None
    found = (_both_sums(entries, model.cid) for entries in others)
    pairs = [here, *(pair for pair in found if pair is not None and pair[0].kind == here[0].kind)]
    together, alone = (common_figure(sums) for sums in zip(*pairs, strict=True))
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
    return (mixed, alone) if _is_possible(alone) else None


def sums_in(entries: Entries) -> Sums | None:
    """Return the sums in a member's document, or None if they are missing or inconsistent."""
    terms = {key.removeprefix(HELD_OUT): figure.value for key, figure in _figures(entries, HELD_OUT).items()}
    for kind, number in NUM_TERMS.items():
        if terms.keys() == {f"{kind}/{place}" for place in range(number)}:
            sums = Sums(kind, tuple(terms[f"{kind}/{place}"] for place in range(number)))  # type: ignore[arg-type]
            return sums if _is_possible(sums) else None
    return None


def _is_possible(sums: Sums) -> bool:
    first, *_, rows = sums.terms
    if not all(map(math.isfinite, sums.terms)) or rows < 1:
        return False
    if sums.kind == "r2":
        _, targets, squares, _ = sums.terms
        return first >= 0 and targets * targets <= squares * rows * (1 + 1e-6)
    return sums.kind == "parts" or 0 <= first <= (rows if sums.kind == "mean" else math.inf)


def _bounded(members: list[tuple[Sums, float]]) -> list[tuple[Sums, float]]:
    """Cap the sums of members with their weights, so that a single member has limited influence."""
    if members[0][0].kind == "r2":
        squares = [sums.terms[2] / sums.terms[3] for sums, _ in members]
        most = MOST_SPREAD * statistics.median_low(squares) or math.inf
        members = [member for member, square in zip(members, squares, strict=True) if square <= most]
    largest = MOST_VALUE * statistics.median_low([abs(sums.mean or 0.0) for sums, _ in members])
    return [(_capped(sums, max(1.0, largest)), weight) for sums, weight in members]


def _capped(sums: Sums, largest: float) -> Sums:
    first, *rest, rows = sums.terms
    if sums.kind == "parts":  # a custom metric, which may have any range
        first = max(-largest * rows, min(largest * rows, first))
    if sums.kind == "loss":
        first = min(first, MOST_LOSS * rows)
    if sums.kind == "r2":  # a model whose errors exceed the targets' spread is useless, so larger errors add nothing
        first = min(first, 2 * rest[1])
    return Sums(sums.kind, (first, *rest, rows))


def _short(term: float) -> float:
    return float(f"{term:.{DIGITS}g}")


class Facts(NamedTuple):
    """This device's current facts. None means unknown."""

    round: int | None = None
    accuracy: float | None = None  # 0..1
    loss: float | None = None
    device: str = ""  # the torch device: "cpu", "cuda:0"
    snapshot: tuple[str, Snapshot] | None = None  # CID and description of a public model
    standings: Mapping[PeerId, float] = {}  # 0..1: this device's scores for its recent neighbours
    held_out: Sums | None = None  # of the mixed model on this device's held-out rows
    alone: AloneModel | None = None  # of this device
    alone_here: Mapping[AloneModel, Sums] = {}  # of members' models on the same rows as `held_out`
    is_apart: bool = False  # see `APART`
    log_loss: float | None = None  # on the same rows as `held_out`
    histograms: Histograms = ()  # of the same rows


async def publish_facts(
    state: SharedState,
    *,
    name: str,
    facts: Callable[[], Facts],
    num_members: Callable[[], int],
    rng: random.Random,
    news: Callable[[], Awaitable[None]] = trio.sleep_forever,
) -> None:
    """Publish this device's facts periodically, until cancelled. `news()` returns when they should not wait."""
    state.put(_fixed_facts(state, name))
    with trio.move_on_after(LEAST_PAUSE_S):  # publish the first model early, because new members start from it
        while facts().snapshot is None:  # noqa: ASYNC110  # there is no event, and polling is cheap
            await trio.sleep(LOOK_S)
    hurry = 1
    while True:
        state.put({**_fixed_facts(state, name), **_current_facts(state, facts())})
        with trio.move_on_after(pause_s(num_members()) * rng.uniform(0.5, 1.5) / hurry) as pause:
            await news()
            await trio.sleep(pause_s(num_members()) - LEAST_PAUSE_S)  # a large swarm has no room for extra entries
        is_small = pause_s(num_members()) <= LEAST_PAUSE_S
        hurry = HURRY if is_small and not pause.cancelled_caught else max(1, hurry // 2)


def pause_s(num_members: int) -> float:
    """Return the mean time between two entries of one member."""
    return max(LEAST_PAUSE_S, num_members / ENTRIES_PER_S)


def capabilities_in(entries: Entries) -> tuple[str, ...]:
    """Return the capabilities that the author of a document publishes."""
    text = entries.get(("member", "capabilities"))
    return () if text is None else tuple(read("member", "capabilities", text))


def samples_in(entries: Entries) -> int | None:
    """Return the size of the training set that the author of a document publishes."""
    text = entries.get(SAMPLES)
    return None if text is None else int(min(max(0.0, read(*SAMPLES, text).value), MOST_SAMPLES))


def _fixed_facts(state: SharedState, name: str) -> Changes:
    own = state.own_entries
    devices = [word for word in capabilities_in(own) if not word.startswith("can:")]
    return {
        ("meta", "schema"): as_text(SCHEMA),
        ("member", "capabilities"): as_text([*devices, *CAPABILITIES]),
        ("member", "joined"): own.get(("member", "joined")) or as_text(state.tell_time()),
        ("member", "name"): as_text(name) if name else None,
    }


def _current_facts(state: SharedState, facts: Facts) -> Changes:
    changes: dict[tuple[str, str], str | None] = {}
    if facts.round is not None:
        changes["member", "active_round"] = as_text(facts.round)
        for metric, value in (("accuracy", facts.accuracy), ("loss", facts.loss)):
            if value is not None and math.isfinite(value):
                changes["bench", metric] = as_text(Figure(facts.round, float(f"{value:.4g}")))
        changes[APART] = as_text(Figure(0, 1.0)) if facts.is_apart else None
        alone = _alone_figures(facts)
        changes.update(
            dict.fromkeys(
                key for key in state.own_entries if key[1].startswith((ALONE, ALONE_HERE)) and key[0] == "bench"
            )
        )
        changes.update({("bench", key): as_text(figure) for key, figure in alone.items()})
        room = min(MAX_JUDGED, MAX_KEYS["bench"] - OTHER_FIGURES - len(alone))
        changes.update(_opinions(state, facts.round, facts.standings, room))
        changes.update(shared_sums(facts.held_out, facts.round, state.own_entries))
        changes.update(_shared_scores(facts, state.own_entries))
    if facts.device:
        changes["member", "capabilities"] = as_text([facts.device, *CAPABILITIES])
    if facts.snapshot is not None:
        cid, snapshot = facts.snapshot
        changes.update(dict.fromkeys(key for key in state.own_entries if key[0] == "snapshots"))
        changes["snapshots", cid] = as_text(snapshot)
    return changes


def _shared_scores(facts: Facts, own: Entries) -> Changes:
    """Return the changes of the held-out loss and the histograms. Those of a few rows stay on this device."""
    changes: dict[tuple[str, str], str | None] = {key: None for key in own if key[0] == "scores" or key == LOG_LOSS}
    if facts.held_out is None or facts.held_out.terms[-1] < LEAST_TARGETS:
        return changes
    if facts.log_loss is not None:
        changes[LOG_LOSS] = as_text(Figure(0, float(f"{facts.log_loss:.5g}")))
    return changes | {("scores", str(number)): as_text(one) for number, one in enumerate(facts.histograms)}


def _alone_figures(facts: Facts) -> dict[str, Figure]:
    """Return the figures for `gain_of` by key. There are none if the mixed model's sums stay on this device."""
    mixed = facts.held_out
    if mixed is None or not _may_leave(mixed):
        return {}
    figures = {} if facts.alone is None else {ALONE + facts.alone.cid: Figure(facts.alone.rounds, 0.0)}
    for model, sums in facts.alone_here.items():
        if _may_leave(sums) and (sums.kind, sums.terms[1:]) == (mixed.kind, mixed.terms[1:]):
            figures[ALONE_HERE + model.cid] = Figure(model.rounds, _short(sums.terms[0]))
    return figures


def _opinions(state: SharedState, round: int, standings: Mapping[PeerId, float], room: int) -> Changes:
    """Return the scores that have changed. Beyond `room` scores, the oldest ones are deleted."""
    before = _figures(state.own_entries, JUDGED)
    now = {f"{JUDGED}{peer}": float(f"{standing:.2f}") for peer, standing in standings.items()}
    kept = sorted(now) + sorted(before.keys() - now.keys(), key=lambda key: (-before[key].round, key))
    changes: dict[tuple[str, str], str | None] = {("bench", key): None for key in kept[room:] if key in before}
    for key in kept[:room]:
        if key in now and (key not in before or before[key].value != now[key]):
            changes["bench", key] = as_text(Figure(round, now[key]))
    return changes


async def published_models(state: SharedState, swarm: Digest) -> list[SwarmPointer]:
    """Wait until a document lists a model, and return all listed ones, the most credible first. This needs no DHT."""
    while True:
        changed = state.changed
        if _pointers(state, swarm):
            await trio.sleep(SETTLE_S)
            return most_believable(_pointers(state, swarm))
        await changed.wait()


def _pointers(state: SharedState, swarm: Digest) -> list[SwarmPointer]:
    by_author = state.entries_by_author()
    return [pointer for author in by_author for pointer in _of_author(swarm, author, by_author[author])]


def _of_author(swarm: Digest, author: PublicKey, entries: Entries) -> list[SwarmPointer]:
    found = []
    for (root, key), text in entries.items():
        if root == "snapshots":
            snapshot: Snapshot = read(root, key, text)
            try:
                digest = parse_root_cid(key)
            except ValueError:  # the author may write any key
                continue
            found.append(
                SwarmPointer(swarm, digest, author, snapshot.round, snapshot.round, 0, size_bytes=snapshot.size_bytes)
            )
    return found
