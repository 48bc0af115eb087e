"""The shell of the secret merge, after which each member knows only the mean of all models.

    other members ◀─question, answer─▶ SecretMergeCore ─MaskModel──▶ trainer ─model under masks─▶ content store
                                            │ ▲        ─FetchModels─▶ owners, or any member that has the model
                                            │ └─ models are here
                                            └─Merged─▶ trainer ─▶ the mean

The keys are derived from a seed in the journal, which only the device's owner can read. The seed is erased once there
is a result.
"""

import math
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import MAX_GROUP, MergePart
from peer.core.merge.secret import SecretMergeCore
from peer.core.merge.secret_member import (
    MAX_RECORDS,
    MIN_MEMBERS,
    FetchModels,
    MaskedDigest,
    MaskModel,
    Merged,
    MergeReply,
    MergeRequest,
    SecretConfig,
    SecretJournal,
    SecretMergeEvent,
    StartAttempt,
    UnknownMembers,
)
from peer.core.messages import Message, PeerId, Records
from peer.core.timers import UniformSource
from peer.identity import Identity
from peer.learning.protocols.masking import MaskKeys
from peer.learning.protocols.merge import AgreedModels, MergeShell
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.status.waiting import Wait
from peer.store.content_objects import StoredObject
from peer.store.dag import Root
from peer.store.record import read_record, write_record
from peer.train.client.merge_requests import Mask, Unmask
from peer.train.client.requests import CheckSnapshot, Executor

SEED_BYTES = 32
ENTRY_BYTES = 8  # of a masked model
SLOW_BYTES_S = 125_000.0  # the slowest connection that can transfer all models in time
GIVE_UP_S = 7200.0  # plus two transfers; then a device reports that there is no mean, but still accepts one later

log = structlog.get_logger()


class MaskedTransfers(ModelTransfers):
    """Transfers masked models. They look like noise, so the trainer cannot check them."""

    async def _is_admitted(self, stored: StoredObject, provider: PeerId) -> bool:  # noqa: ARG002  overrides
        self._held[stored.digest] = stored.path
        return True


@dataclass(frozen=True)
class SecretMergeOptions:
    """Models of `width` entries merge after `total_rounds`. The other fields are the settings of `[rounds]`."""

    width: int
    total_rounds: int
    start_members: int
    deadline_s: float


class SecretMergeShell(MergeShell[SecretMergeCore]):
    """Runs the secret merge. `transfers` carries files of `masked_bytes(width)`, and `folder` holds the journal.

    `notify(problem, advice)` alerts the operator.
    """

    journal_type = SecretJournal

    def __init__(
        self,
        node: Node,
        transfers: MaskedTransfers,
        supervisor: TrainerSupervisor,
        executor: Executor,
        identity: Identity,
        options: SecretMergeOptions,
        *,
        folder: Path,
        rng: UniformSource,
        on_read: Callable[[], None],
        notify: Callable[[str, str], None],
    ) -> None:
        record = folder / "secret-merge-2"
        super().__init__(node, transfers, record=record, rng=rng, on_read=on_read)
        self._supervisor = supervisor
        self._executor = executor
        self._identity = identity
        self._options = options
        self._before = folder / "secret-merge"  # the journal of version 0.2.0, which used another protocol
        self._notify = notify
        self._had_record = record.exists()
        self._work_s = 0.0
        self._merged: Merged | None = None
        self._has_merged = trio.Event()
        self._has_given_up = False
        self._fetches: dict[bytes, trio.CancelScope] = {}
        self._asked: dict[PeerId, tuple[MergeRequest, trio.CancelScope]] = {}
        self._answers: dict[PeerId, deque[trio.MemorySendChannel[MergeReply]]] = {}  # answers that wait for the journal
        self._strangers: dict[PeerId, tuple[PeerId, ...]] = {}  # for each peer, the members that it does not know

    async def run(  # noqa: ASYNC128  # the base class calls `started()`
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        try:
            await super().run(task_status=task_status)
        finally:
            self._node.questions.respond = None

    async def begin(self, written: SecretJournal) -> None:
        """Discard the journal of an earlier merge, after which rounds were added."""
        if written.merge != self._options.total_rounds:
            is_damaged = self._had_record and written == SecretJournal()
            written = await self._supervisor.retry_until_done(partial(self._new_journal, is_damaged=is_damaged))
        membership = self._node.membership
        num = max(len({membership.own_id, *membership.learners()}), self._options.start_members)
        if num > MAX_GROUP and written.result is None:
            self._fail(f"there are {num} members, and {MAX_GROUP} at most can merge")
            self._has_merged.set()
            return
        self._work_s = 30.0 + num * self._options.width * ENTRY_BYTES / SLOW_BYTES_S
        self._core = core = SecretMergeCore(
            SecretConfig(self._options.start_members, self._options.deadline_s, self._work_s),
            membership.own_id,
            MaskKeys.of(self._identity, written.seed, membership.config.swarm + self._options.total_rounds.to_bytes(8)),
            merge=self._options.total_rounds,
            rng=self._rng,
            now=trio.current_time(),
            journal=written,
        )
        await self._transfers.regain(core.needed())
        for name in filter(self._transfers.holds, core.needed()):
            core.fetched(name, trio.current_time())
        self._node.questions.respond = self._respond

    async def _new_journal(self, *, is_damaged: bool) -> SecretJournal:
        """Write a new journal. A device that may have opened shares under a lost journal only accepts a result."""

        def write() -> SecretJournal:
            has_opened = is_damaged or _has_opened(self._before, self._options.total_rounds)
            journal = SecretJournal(self._options.total_rounds, os.urandom(SEED_BYTES), has_opened=has_opened)
            write_record(self._record, journal)
            self._before.unlink(missing_ok=True)
            return journal

        journal: SecretJournal = await self._node.offload(write)
        return journal

    def meet(self, core: SecretMergeCore) -> None:
        membership = self._node.membership
        online, offline = membership.learners(), [peer for peer, record in membership.lost().items() if record.trains]
        known = {membership.own_id, *membership.known()}
        core.meet({membership.own_id, *online}, offline, known, trio.current_time())
        self._show_waiting(core)

    def _show_waiting(self, core: SecretMergeCore) -> None:
        """Show why there is no result yet."""
        if core.journal().result is not None or self._has_given_up:
            return
        progress = self._supervisor.progress
        if len(core.online) < MIN_MEMBERS:
            progress.wait_for(Wait.MEMBERS, f"{len(core.online)} of {MIN_MEMBERS}")
        else:
            progress.wait_for(Wait.MERGE)

    def handle_timer(self, now: float) -> None:
        """Also refresh the members, because offline members expire without an event."""
        if self._core is not None and now >= self._core.get_timer():
            self.meet(self._core)
        super().handle_timer(now)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Ignore messages, because this protocol has only questions and answers."""

    async def parts(self) -> AgreedModels:
        """Return a single model, the unmasked mean."""
        with trio.move_on_after(math.inf if self._has_given_up else GIVE_UP_S + 2 * self._work_s):
            await self._has_merged.wait()
        self._has_merged, merged, self._merged = trio.Event(), self._merged, None
        if merged is None:
            if not self._has_given_up:
                self._fail("too few members took part")
            return AgreedModels()
        paths = tuple(self._transfers.path(given.model) for given in merged.models)
        mean = await self._supervisor.retry_until_done(Unmask(paths, merged.masks))
        verdict = await self._supervisor.attempt(CheckSnapshot(mean.path))
        if verdict is None or verdict.reason:
            self._fail("the result is invalid, so a member must have sent a wrong model")
            return AgreedModels()
        log.info("last_exchange_settled", num_models=len(merged.models))
        return AgreedModels((mean.path,), authors=tuple(given.who for given in merged.models))

    def _fail(self, reason: str) -> None:
        self._has_given_up = True
        self._notify(f"There is no mean of all models: {reason}.", "This device keeps its local model.")

    def do(self, core: SecretMergeCore, event: SecretMergeEvent) -> None:
        match event:
            case MaskModel():
                self._node.nursery.start_soon(self._give_model, core, event)
            case FetchModels(models=models, members=members):
                self._fetch_models(core, models, members)
            case Merged():
                self._merged = event
                self._has_merged.set()

    # Models ---------------------------------------------------------------------------------------------------------

    async def _give_model(self, core: SecretMergeCore, event: MaskModel) -> None:
        def describe(outline: Root) -> Root:
            swarm = self._node.membership.config.swarm
            fields = {"name": "last exchange, a model under masks", "swarm": swarm, "round": self._options.total_rounds}
            return msgspec.structs.replace(outline, **fields)

        async def write_and_keep() -> bytes:
            masked = await self._executor.do(Mask(event.masks))
            if masked.path is None:
                return b""
            name = await self._transfers.keep(masked.path, describe, masked.chunks, durable=True)
            await self._node.offload(partial(masked.path.unlink, missing_ok=True))
            return name

        name = await self._supervisor.retry_until_done(write_and_keep)
        if not name:
            why = "a parameter is 2^23 or larger, or not a number"
            self._notify(
                f"The others merge without the model of this device: {why}.", "Check whether its training has diverged."
            )
        log.info("last_exchange_model_given")
        core.given(event.group, name, trio.current_time())
        self._node.flush()

    def _fetch_models(
        self, core: SecretMergeCore, models: tuple[MaskedDigest, ...], members: tuple[PeerId, ...]
    ) -> None:
        needed = core.needed()
        for name in [name for name in self._fetches if name not in needed]:
            self._fetches.pop(name).cancel()
        self.release_except(needed)
        for given in models:
            if given.model not in self._fetches:
                self._fetches[given.model] = scope = trio.CancelScope()
                self._node.nursery.start_soon(self._fetch_model, core, given, members, scope)

    async def _fetch_model(
        self, core: SecretMergeCore, given: MaskedDigest, members: tuple[PeerId, ...], scope: trio.CancelScope
    ) -> None:
        """Fetch a masked model from its owner or another member, retrying until it arrives."""
        with scope:
            await self.fetch_all([MergePart(given.who, given.model)], members)
            core.fetched(given.model, trio.current_time())
            self._node.flush()
        if self._fetches.get(given.model) is scope:
            del self._fetches[given.model]

    # Questions ------------------------------------------------------------------------------------------------------

    async def _respond(self, question: MergeRequest, peer: PeerId) -> MergeReply | None:
        """Return the core's answer to a question, once the journal is saved."""
        core = self._core
        assert core is not None
        if isinstance(question.body, StartAttempt) and question.body.records:
            records = Records(question.body.records)
            self._node.membership.receive_message(records, peer, trio.current_time())
            self.meet(core)
        core.receive_message(question, peer, trio.current_time())
        self._node.flush()
        streams = self._answers.setdefault(peer, deque())
        if sum(to == peer and isinstance(message, MergeReply) for to, message in self._sender.unsent) == len(streams):
            return None
        sender, receiver = trio.open_memory_channel[MergeReply](1)
        streams.append(sender)
        return await receiver.receive()

    def send(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, MergeReply):
            self._answers[peer].popleft().send_nowait(message)
        elif isinstance(message, MergeRequest):
            asked, scope = self._asked.get(peer, (None, trio.CancelScope()))
            if asked == message:
                return  # already being sent
            scope.cancel()
            scope = trio.CancelScope()
            self._asked[peer] = message, scope
            self._node.nursery.start_soon(self._ask, peer, message, scope)

    async def _ask(self, peer: PeerId, question: MergeRequest, scope: trio.CancelScope) -> None:
        known, answer = self._node.membership.known(), None
        if isinstance(question.body, StartAttempt) and (strangers := self._strangers.pop(peer, ())):
            records = tuple(known[who].record for who in strangers[:MAX_RECORDS] if who in known)
            body = msgspec.structs.replace(question.body, records=records)
            question = msgspec.structs.replace(question, body=body)
        with scope:
            answer = await self._node.questions.ask(peer, self._node.membership.addresses_of(peer), question)
        if self._asked.get(peer, (None, None))[1] is scope:
            del self._asked[peer]
        if answer is None or self._core is None:
            return
        if isinstance(answer.body, UnknownMembers):
            self._strangers[peer] = answer.body.peers
        self._core.receive_message(answer, peer, trio.current_time())
        self._node.flush()


class LegacyJournal(msgspec.Struct, frozen=True, array_like=True):
    """The journal of version 0.2.0."""

    round: int = -1
    num_known: int = 0
    seed: bytes = b""
    groups: tuple[GroupJournal, ...] = ()


def _has_opened(path: Path, total_rounds: int) -> bool:
    """Return whether the device may have opened shares of this merge under version 0.2.0."""
    if not path.exists():
        return False
    before = read_record(path, LegacyJournal)
    if before is None:
        return True  # damaged
    return (
        before.round >= total_rounds and len(before.groups) == 5 and before.groups[-1].vectors not in (b"", b"absent")
    )


def masked_bytes(width: int) -> int:
    """Return the size of a masked model of `width` entries."""
    return width * ENTRY_BYTES
