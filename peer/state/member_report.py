"""The figures that a daemon publishes about itself in the shared state: name, metrics, scores and newest model.

Every member stores every entry, so figures are published rarely. A member writes about once a minute, and in a large
swarm less often, so that all members together write about two entries a second. For a member's current round, ask it.

The figures include sums over held-out rows. Together they measure the model on a test set that no single device has:

    each member   evaluates the mixed model on its held-out rows ─▶ sums (such as right answers, rows) ─▶ its document
    any device    adds up the sums in all documents ─▶ `common_metric`

Only the sums leave a device. A member can lie only about its own rows. They count as its model does in the mix, or at
most `MAX_ROWS` times the median member's rows if the swarm ignores sizes. A member that publishes no sums still takes
part in the swarm.

`gain_of` compares the mixed model with a model that one member trained alone, from sums over the same rows.
"""

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated

import msgspec
import trio

from peer.core.messages import MAX_TRANSFER_S, Digest, PeerId, PublicKey
from peer.core.rounds.pace import MIN_STEP_S, Speeds
from peer.core.routing.kademlia_records import SwarmPointer, ranked_pointers
from peer.core.sources import Source
from peer.core.timers import UniformSource
from peer.evaluation.histograms import Histograms
from peer.evaluation.metrics import Sums
from peer.state.documents import Changes
from peer.state.held_out import (
    LOG_LOSS,
    SoloModel,
    are_finite,
    figures_under,
    rounded_term,
    shared_sums,
)
from peer.state.schema import (
    ALONE,
    ALONE_HERE,
    CONTRIBUTION_PREFIX,
    MAX_KEYS,
    SCHEMA,
    Entries,
    MetricValue,
    OfferedModel,
    as_text,
    read,
)
from peer.state.shared_state import SharedState
from peer.store.dag import parse_root_cid

MIN_PAUSE_S = 60.0
ENTRIES_PER_S = 2.0  # of all members together
LOOK_S = 2.0
SETTLE_S = 0.5  # after the first document with a model, because the others arrive with it
UNDOES_BANNED = "can:0.6.0"  # in a stored document without this word, all bans keep the model
CAPABILITIES = (
    *("can:settings", "can:limit", UNDOES_BANNED, "can:keep", "can:sites"),
    *("can:0.7.0", "can:0.5.0", "can:0.8.0", "can:0.10.0"),
)
"""Release 0.11.0 sends `Side`, `Working` and `Scores` only to members that publish these words."""
KEPT = "kept"  # the prefix of the keys in `admitted` that mark bans that keep the model
SAMPLES = ("bench", "samples")  # the size of the member's training set; 0 if it is hidden
APART = ("bench", "apart")  # present while the member's model differs from the others', because it mixes too little
GRADIENT_SCALE = ("bench", "gradient-scale")  # the root of the member's mean squared gradient, a power of 2
NAN_STEPS = ("bench", "nan-steps")  # present while the member's local steps give NaN
NO_MOMENTUM = ("bench", "no-momentum")  # present while the member's script has several optimizers
STEP_S, TRANSFER_S = ("bench", "step-s"), ("bench", "transfer-s")  # see `Speeds`
RELAYED = ("bench", "relayed")
MAX_SAMPLES = 2**53
MAX_JUDGED = 24  # scores that a member publishes; each takes 100 bytes on every device
MAX_ALONE = 4  # models that a member measures for the gain of their authors
OTHER_METRICS = 8  # accuracy, loss, samples, apart, and the longest sums or shorter ones with their loss
NEWS_SPEEDUP = 16  # after news, the pause between two entries shrinks by this factor, and then doubles back


class MemberReport(msgspec.Struct, frozen=True):
    """This device's current figures. None means unknown."""

    round: Annotated[int | None, Source.PUBLIC] = None
    accuracy: Annotated[float | None, Source.LOCAL_MODEL] = None  # 0..1
    loss: Annotated[float | None, Source.TRAINING_ERROR] = None
    device: Annotated[str, Source.PUBLIC] = ""  # the torch device: "cpu", "cuda:0"
    snapshot: Annotated[tuple[str, OfferedModel] | None, Source.MODEL] = None  # a public model, with its CID
    standings: Annotated[Mapping[PeerId, float], Source.LOCAL_MODEL] = {}  # 0..1: scores for recent neighbours
    held_out: Annotated[Sums | None, Source.HELD_OUT_SCORE] = None  # of the mixed model
    alone: Annotated[SoloModel | None, Source.SOLO_MODEL] = None  # of this device
    alone_here: Annotated[Mapping[SoloModel, Sums], Source.HELD_OUT_SCORE] = {}  # of members' models, on those rows
    is_apart: Annotated[bool, Source.PUBLIC] = False  # see `APART`
    log_loss: Annotated[float | None, Source.HELD_OUT] = None  # on the same rows as `held_out`
    histograms: Annotated[Histograms, Source.HELD_OUT_HISTOGRAMS] = ()  # of the same rows
    gradient_scale: Annotated[float | None, Source.SQUARES] = None
    has_nan_steps: Annotated[bool, Source.TRAINING_ERROR] = False


async def publish_report(
    state: SharedState,
    *,
    name: str,
    report: Callable[[], MemberReport],
    num_members: Callable[[], int],
    rng: UniformSource,
    news: Callable[[], Awaitable[None]] = trio.sleep_forever,
) -> None:
    """Publish this device's figures periodically, until cancelled. `news()` returns when they should not wait."""
    state.put(_fixed_report(state, name))
    with trio.move_on_after(MIN_PAUSE_S):  # publish the first model early, because new members start from it
        while report().snapshot is None:  # noqa: ASYNC110  # there is no event, and polling is cheap
            await trio.sleep(LOOK_S)
    hurry = 1
    while True:
        state.put({**_fixed_report(state, name), **_current_report(state, report())})
        with trio.move_on_after(pause_s(num_members()) * rng.uniform(0.5, 1.5) / hurry) as pause:
            await news()
            await trio.sleep(pause_s(num_members()) - MIN_PAUSE_S)  # a large swarm has no room for extra entries
        is_small = pause_s(num_members()) <= MIN_PAUSE_S
        hurry = NEWS_SPEEDUP if is_small and not pause.cancelled_caught else max(1, hurry // 2)


def pause_s(num_members: int) -> float:
    """Return the mean time between two entries of one member."""
    return max(MIN_PAUSE_S, num_members / ENTRIES_PER_S)


def capabilities_in(entries: Entries) -> tuple[str, ...]:
    """Return the capabilities that the author of a document publishes."""
    text = entries.get(("member", "capabilities"))
    return () if text is None else tuple(read("member", "capabilities", text))


def bans_keeping_model(entries: Entries) -> frozenset[PeerId]:
    """Return the devices that a document bans without a return to an earlier version, as 0.5.0 and older always do."""
    banned = (PeerId(key) for root, key in entries if root == "bans")
    is_older = UNDOES_BANNED not in capabilities_in(entries)
    return frozenset(peer for peer in banned if is_older or ("admitted", f"{KEPT}/{peer}") in entries)


def samples_in(entries: Entries) -> int | None:
    """Return the size of the training set that the author of a document publishes."""
    text = entries.get(SAMPLES)
    return None if text is None else int(min(max(0.0, read(*SAMPLES, text).value), MAX_SAMPLES))


def gradient_scale_in(entries: Entries) -> float | None:
    """Return the scale of the gradients that the author of a document publishes."""
    text = entries.get(GRADIENT_SCALE)
    return None if text is None else abs(float(read(*GRADIENT_SCALE, text).value))


def speeds_in(entries: Entries) -> Speeds:
    """Return the speeds that the author of a document publishes. An impossible time counts as unknown."""
    found = (read(*key, entries[key]) if key in entries else MetricValue(0, 0.0) for key in (STEP_S, TRANSFER_S))
    step, transfer = (one if MIN_STEP_S / 2 < one.value < 2 * MAX_TRANSFER_S else MetricValue(0, 0.0) for one in found)
    return Speeds(step.value, transfer.value, transfer.round, RELAYED in entries)


def publish_speeds(state: SharedState, speeds: Speeds) -> None:
    """Publish the times that are known and have changed."""
    figures = {STEP_S: MetricValue(0, speeds.step_s), TRANSFER_S: MetricValue(speeds.from_round, speeds.transfer_s)}
    known: dict[tuple[str, str], str | None] = {key: as_text(figure) for key, figure in figures.items() if figure.value}
    if speeds.transfer_s:
        known[RELAYED] = as_text(MetricValue(0, 1.0)) if speeds.is_relayed else None
    if changes := {key: text for key, text in known.items() if state.planned_entries.get(key) != text}:
        state.put(changes)


def _fixed_report(state: SharedState, name: str) -> Changes:
    own = state.own_entries
    devices = [word for word in capabilities_in(own) if not word.startswith("can:")]
    marks = [("admitted", f"{KEPT}/{peer}") for peer in sorted(bans_keeping_model(own))]  # so they outlast an update
    return {
        **{key: own.get(key) or as_text(state.timestamp()) for key in marks},
        ("meta", "schema"): as_text(SCHEMA),
        ("member", "capabilities"): as_text([*devices, *CAPABILITIES]),
        ("member", "joined"): own.get(("member", "joined")) or as_text(state.timestamp()),
        ("member", "name"): as_text(name) if name else None,
    }


def _current_report(state: SharedState, report: MemberReport) -> Changes:
    changes: dict[tuple[str, str], str | None] = {}
    if report.round is not None:
        changes["member", "active_round"] = as_text(report.round)
        for metric, value in (("accuracy", report.accuracy), ("loss", report.loss)):
            if value is not None and math.isfinite(value):
                changes["bench", metric] = as_text(MetricValue(report.round, float(f"{value:.4g}")))
        changes[APART] = as_text(MetricValue(0, 1.0)) if report.is_apart else None
        health = {GRADIENT_SCALE: report.gradient_scale, NAN_STEPS: float(report.has_nan_steps)}
        changes.update({key: as_text(MetricValue(0, value)) if value else None for key, value in health.items()})
        alone = _solo_metrics(report)
        changes.update(
            dict.fromkeys(
                key for key in state.planned_entries if key[1].startswith((ALONE, ALONE_HERE)) and key[0] == "bench"
            )
        )
        changes.update({("bench", key): as_text(figure) for key, figure in alone.items()})
        others = {STEP_S, TRANSFER_S, RELAYED, NO_MOMENTUM} & state.planned_entries.keys()
        num_used = len(alone) + sum(map(bool, health.values())) + len(others)
        room = min(MAX_JUDGED, MAX_KEYS["bench"] - OTHER_METRICS - num_used)
        changes.update(_changed_scores(state, report.round, report.standings, room))
        changes.update(shared_sums(report.held_out, report.round, state.planned_entries))
        changes.update(_shared_scores(report, state.planned_entries))
    if report.device:
        changes["member", "capabilities"] = as_text([report.device, *CAPABILITIES])
    if report.snapshot is not None:
        cid, snapshot = report.snapshot
        changes.update(dict.fromkeys(key for key in state.planned_entries if key[0] == "snapshots"))
        changes["snapshots", cid] = as_text(snapshot)
    return changes


def _shared_scores(report: MemberReport, own: Entries) -> Changes:
    """Return the changes of the held-out loss and the histograms."""
    changes: dict[tuple[str, str], str | None] = {key: None for key in own if key[0] == "scores" or key == LOG_LOSS}
    if report.held_out is None:
        return changes
    if report.log_loss is not None and math.isfinite(report.log_loss):
        changes[LOG_LOSS] = as_text(MetricValue(0, float(f"{report.log_loss:.5g}")))
    return changes | {("scores", str(number)): as_text(one) for number, one in enumerate(report.histograms)}


def _solo_metrics(report: MemberReport) -> dict[str, MetricValue]:
    """Return the figures for `gain_of` by key. There are none if the mixed model's sums stay on this device."""
    mixed = report.held_out
    if mixed is None or not are_finite(mixed):
        return {}
    figures = {} if report.alone is None else {ALONE + report.alone.cid: MetricValue(report.alone.rounds, 0.0)}
    for model, sums in report.alone_here.items():
        if are_finite(sums) and (sums.kind, sums.terms[1:]) == (mixed.kind, mixed.terms[1:]):
            figures[ALONE_HERE + model.cid] = MetricValue(model.rounds, rounded_term(sums.terms[0]))
    return figures


def _changed_scores(state: SharedState, round: int, standings: Mapping[PeerId, float], room: int) -> Changes:
    """Return the scores that have changed. Beyond `room` scores, the oldest ones are deleted."""
    before = figures_under(state.planned_entries, CONTRIBUTION_PREFIX)
    now = {f"{CONTRIBUTION_PREFIX}{peer}": float(f"{standing:.2f}") for peer, standing in standings.items()}
    kept = sorted(now) + sorted(before.keys() - now.keys(), key=lambda key: (-before[key].round, key))
    changes: dict[tuple[str, str], str | None] = {("bench", key): None for key in kept[room:] if key in before}
    for key in kept[:room]:
        if key in now and (key not in before or before[key].value != now[key]):
            changes["bench", key] = as_text(MetricValue(round, now[key]))
    return changes


async def published_models(state: SharedState, swarm: Digest) -> list[SwarmPointer]:
    """Wait until a document lists a model, and return all listed ones, the most credible first. This needs no DHT."""
    while True:
        changed = state.changed
        if _pointers(state, swarm):
            await trio.sleep(SETTLE_S)
            return ranked_pointers(_pointers(state, swarm))
        await changed.wait()


def _pointers(state: SharedState, swarm: Digest) -> list[SwarmPointer]:
    by_author = state.entries_by_author()
    return [pointer for author in by_author for pointer in _of_author(swarm, author, by_author[author])]


def _of_author(swarm: Digest, author: PublicKey, entries: Entries) -> list[SwarmPointer]:
    found = []
    for (root, key), text in entries.items():
        if root == "snapshots":
            snapshot: OfferedModel = read(root, key, text)
            try:
                digest = parse_root_cid(key)
            except ValueError:  # the author may write any key
                continue
            found.append(
                SwarmPointer(swarm, digest, author, snapshot.round, snapshot.round, 0, size_bytes=snapshot.size_bytes)
            )
    return found
