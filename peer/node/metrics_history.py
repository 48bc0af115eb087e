"""Records how this device and its swarm perform over time: accuracy by round, daily totals, and the current view.

The *gain* compares the mixed model with the last model that a device trained before it first mixed:

    that device   keeps the model, and publishes its CID
    each member   downloads it, measures it on its held-out rows, and publishes the sum (`AloneModels`)
    that device   adds up these sums, and the same members' sums for the mixed model (`HeldOutMetric`)
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.config.components import why_hidden
from peer.config.swarm_file import SwarmFile
from peer.control.shared import PeerList
from peer.control.status import CommonStatus, GainStatus, Status
from peer.control.view import History, Point, View, finite, view_of
from peer.core.membership import MembershipCore
from peer.core.messages import PublicKey
from peer.core.pacing import CommonProgress
from peer.errors import NetError, StoreError, TrainerError
from peer.identity import public_key_of
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import SwarmContent
from peer.node.diagnostics import Finding
from peer.state.facts import (
    APART,
    LEAST_PAUSE_S,
    MAX_ALONE,
    AloneModel,
    alone_model_in,
    common_figure,
    gain_of,
    pause_s,
    sums_in,
)
from peer.state.shared_state import SharedState
from peer.store.content_objects import Stored
from peer.store.state_files import DayCount, counts_of
from peer.train.requests import Measure, Opened
from peer.train.results import ACCURACY, Sums

LOOK_S = 2.0
ROUND_S = 0.1  # the least time between two points, because each needs a status
MEMBERS_S = 60.0  # members publish their metrics at most this often
WRITE_S = 900.0
MAX_ALONE_BYTES = 100 * 1000**2  # larger models get no gain, because each member would download one more
MAX_TRIED = 4 * MAX_ALONE  # different models that a daemon downloads for the gain, because members can offer any
MEASURE_S = 900.0  # to download and measure one model
MOST_APART = 0.1  # from this share of members with other models, the sums of all describe no single model
RETRY_S = 60.0  # after the first failure to measure a model; the time doubles

SumsByMember = Mapping[PublicKey, Sums]

log = structlog.get_logger()


class HeldOutMetric:
    """Tracks the model's quality on the held-out rows of all members, from the sums that they publish.

    `peer.state.facts` defines these sums.
    """

    newest: CommonStatus | None = None
    gain: GainStatus | None = None
    num_apart: int = 0  # online members whose models are unlike the others', if they are too many for `newest`
    offered: Sequence[AloneModel] = ()  # the models to measure: this device's, then those with the most rounds
    _looks_at = _notes_at = -math.inf
    _seen: trio.Event | None = None  # set if a document has changed since the last look

    def __init__(self, swarm: SwarmFile, state: SharedState, membership: MembershipCore) -> None:
        self._state, self._membership = state, membership
        self._sums: SumsByMember = {}
        self.follow(swarm)

    def follow(self, swarm: SwarmFile) -> None:
        """Restart with these settings."""
        self.why_off = why_hidden(swarm)  # why devices share no sums; "" if they do
        self.progress = CommonProgress(swarm.rounds.patience)

    def look(self, round: int) -> None:
        """Add up the sums if an update is due. `round` is the number of rounds that this device has finished."""
        now = trio.current_time()
        has_news = self._seen is None or self._seen.is_set()
        if now < self._notes_at and not (has_news and now >= self._looks_at):
            return
        pause = pause_s(len(self._membership.members()))
        self._looks_at, self._seen = now + pause - LEAST_PAUSE_S, self._state.changed
        records = [self._membership.own_record, *(member.record for member in self._membership.known().values())]
        documents = {record.author: self._state.documents.entries(record.author) for record in records}
        by_member = {author: sums for author, entries in documents.items() if (sums := sums_in(entries)) is not None}
        found = common_figure(by_member.values())
        if now >= self._notes_at:  # progress is judged at a steady pace, however often members publish
            if found is not None:
                self.progress.note(round, found.value, _jump(self._sums, by_member))
            self._notes_at, self._sums = now + pause, by_member
        self.newest = found and msgspec.structs.replace(found, rounds_without_progress=self.progress.rounds_without)
        learners = self._membership.learners()
        num_apart = sum(APART in documents.get(public_key_of(peer), ()) for peer in learners)
        self.num_apart = num_apart if num_apart >= MOST_APART * len(learners) else 0
        own, *others = documents.values()
        longest = sorted(filter(None, map(alone_model_in, others)), key=lambda model: (-model.rounds, model.cid))
        self.offered = [] if self.why_off else [*filter(None, [alone_model_in(own)]), *longest][:MAX_ALONE]
        self.gain = None if self.why_off else gain_of(own, others)


class AloneModels:
    """Keeps the model that this device trained alone, and measures those of all members on the local held-out rows."""

    def __init__(
        self, content: SwarmContent, common: HeldOutMetric, supervisor: Callable[[], TrainerSupervisor]
    ) -> None:
        self._content, self._common, self._supervisor = content, common, supervisor
        self.own: AloneModel | None = None
        self._sums: dict[AloneModel, Sums | None] = {}  # None: the trainer cannot measure it
        self._opened: Opened | None = None  # the trainer that measured them; the next one may have other rows
        self._retries: dict[AloneModel, tuple[float, float]] = {}  # the time of the next try, and the pause after it
        self._nursery: trio.Nursery | None = None

    @property
    def measured(self) -> dict[AloneModel, Sums]:
        """The sums of the models that members offer now."""
        return {model: sums for model in self._common.offered if (sums := self._sums.get(model)) is not None}

    def note_round(self) -> None:
        """Keep the snapshot of the round that has just ended, if that round had the first mix and was not the first."""
        progress = self._supervisor().progress
        trained, mixed, ready = progress.trained, progress.mixed, progress.ready
        if trained is None or mixed is None or ready is None or self._nursery is None:
            return
        is_usable = trained.own_accuracy is not None and trained.size_bytes <= MAX_ALONE_BYTES
        if trained.is_alone and mixed.num_mixed and ready.round > 0 and is_usable:
            self._nursery.start_soon(self._keep, partial(self._content.keep_alone, trained))

    async def run(self) -> None:
        """Measure each offered model once, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._keep(self._content.kept_alone)
            while True:
                for model in self._common.offered:
                    await self._measure(model)
                await trio.sleep(LOOK_S)

    async def _keep(self, kept: Callable[[], Awaitable[Stored | None]]) -> None:
        try:
            if (stored := await kept()) is not None:
                self.own = AloneModel(stored.cid, stored.root.round + 1)
        except StoreError as error:
            log.info("alone_model_not_kept", error=str(error))

    async def _measure(self, model: AloneModel) -> None:
        """Measure a model, unless that is done or must wait."""
        supervisor, now = self._supervisor(), trio.current_time()
        opened = supervisor.progress.opened
        if opened is None or opened.own_accuracy is None or opened.model_bytes > MAX_ALONE_BYTES:
            return
        if opened is not self._opened:
            self._opened, self._sums = opened, {}
        due_at, pause = self._retries.get(model, (now if len(self._retries) < MAX_TRIED else math.inf, RETRY_S))
        if model in self._sums or now < due_at or not (opened.round or supervisor.progress.mixed):
            return
        self._retries[model] = now + pause, 2 * pause
        try:
            with trio.move_on_after(MEASURE_S):  # a supervisor that new settings have replaced never answers
                path = await self._content.model(model.cid, opened.model_bytes)
                self._sums[model] = (await supervisor.call(Measure(path))).sums
                self._retries[model] = now, pause
        except (NetError, StoreError, TrainerError) as error:
            log.info("alone_model_not_measured", cid=model.cid, error=str(error))


def _jump(before: SumsByMember, now: SumsByMember) -> float:
    """Return the part of the metric's change that is caused by members joining or leaving."""
    both = before.keys() & now.keys()
    if not both or before.keys() == now.keys():
        return 0.0
    parts = (now, {one: now[one] for one in both}, {one: before[one] for one in both}, before)
    figures = [common_figure(part.values()) for part in parts]
    now_all, now_both, before_both, before_all = [math.nan if one is None else one.value for one in figures]
    jump = now_all - now_both + before_both - before_all
    return jump if math.isfinite(jump) else 0.0


class MetricsHistory:
    """Samples `status`, `members` and `common` every few seconds. `findings` returns the problems in a status."""

    def __init__(
        self,
        path: Path,
        status: Callable[[], Status],
        members: Callable[[], PeerList],
        findings: Callable[[Status], Sequence[Finding]],
        common: HeldOutMetric,
    ) -> None:
        self._common = common
        self.history = History(path)
        self._status, self._members, self._findings = status, members, findings
        self._count = DayCount(self.history.day, {os.getpid(): counts_of(os.getpid())})
        self._day = self.history.day
        self._others: tuple[float, ...] = ()  # the accuracies that members report
        self._asked_at = self._added_at = -math.inf

    async def run(self) -> None:
        """Sample until cancelled, and save the history from time to time."""
        written_at = trio.current_time()
        try:
            while True:
                self.look()
                if trio.current_time() - written_at >= WRITE_S:
                    written_at = trio.current_time()
                    await trio.to_thread.run_sync(self.history.write, self._day)
                await trio.sleep(LOOK_S)
        finally:
            self.history.write(self._day)

    def look(self) -> None:
        """Take one sample."""
        status, now = self._status(), trio.current_time()
        pids = [os.getpid(), *([status.trainer.pid] if status.trainer.pid else [])]
        counts = [(pid, counts_of(pid)) for pid in pids]
        self._day = self._count.add(time.time(), status.bytes_in, status.bytes_out, counts)
        if now - self._asked_at >= MEMBERS_S:
            self._asked_at = now
            values = (row.accuracy for row in self._members().peers if row.state == "alive")
            self._others = tuple(value for value in values if value is not None and _is_possible(status.metric, value))
        if status.state in ("starting", "stopping"):
            return
        self._common.look(status.round)
        self._add(status)

    def note_round(self) -> None:
        """Add the point of the round that has just ended."""
        if trio.current_time() - self._added_at >= ROUND_S:
            self._added_at = trio.current_time()
            self._add(self._status())

    def _add(self, status: Status) -> None:
        own = finite(status.accuracy_mixed)
        all_ = (own, *self._others) if own is not None and self._others and status.has_common_test else ()
        mean = sum(all_) / len(all_) if all_ else None
        if not status.has_common_test and status.common is not None:
            mean = finite(status.common.value)
        points = self.history.points
        # A point keeps the figures of its local steps, because the status may already have those of the next round.
        point = points[-1] if points and points[-1].round == status.round else _of_local_steps(status)
        self.history.add(
            msgspec.structs.replace(
                point,
                at_s=int(time.time()),
                accuracy=_short(own),
                mean=_short(mean),
                least=_short(min(all_, default=None)),
                most=_short(max(all_, default=None)),
            )
        )

    def view(self) -> View:
        status = self._status()
        return view_of(
            status, self._members().peers, self._findings(status), self._day, self.history.points, time.time()
        )


def _of_local_steps(status: Status) -> Point:
    def digits(value: float | None) -> float | None:
        return None if finite(value) is None else float(f"{value:.4g}")

    return Point(
        at_s=0,
        round=status.round,
        accuracy_local=_short(finite(status.accuracy_local)),
        loss=digits(status.loss),
        learning_rate=digits(status.learning_rate),
        disagreement=digits(status.disagreement),
        samples=None if status.data is None else status.data.samples,
        members=status.num_members,
    )


def _is_possible(metric: str, value: float) -> bool:
    return math.isfinite(value) and (metric != ACCURACY or 0 <= value <= 1)


def _short(accuracy: float | None) -> float | None:
    """Round to the four digits that members publish."""
    return None if accuracy is None else round(accuracy, 4)
