"""Decides and learns the entries of the version log: the shell of `peer.core.versions.paxos`.

It needs no trainer, so a paused device and a relay follow the log too.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec
import structlog
import trio

from peer.core.messages import PeerId
from peer.core.versions.bans import ban_entry
from peer.core.versions.branches import other_branch, rank_of, without_heads
from peer.core.versions.log import LogEntry, VersionLog
from peer.core.versions.paxos import (
    AcceptProposal,
    LeaderBallot,
    LearnEntries,
    PaxosVoter,
    Proposal,
    ProposeEntry,
    PublishVote,
    Vote,
    VoterStep,
)
from peer.core.versions.planning import VersionPlanner
from peer.core.versions.survey import Survey
from peer.core.versions.trust import is_acceptable, without_proposals
from peer.errors import NetError
from peer.store.content_index import PROPOSED_VERSION, VERSION_LOG
from peer.versions.files import VersionFiles
from peer.versions.ledger import Ledger
from peer.versions.posts import VOTE, PostBoard
from peer.versions.reunion import adopt_branch

MIN_PATIENCE_S = 30.0  # for the slowest member in each step of a version
PATIENCE_DEADLINES = 3  # the same, as a multiple of `rounds.deadline_s`
TAKEOVER_STEPS = 4  # a leader has this multiple of the patience for a version

log = structlog.get_logger()


class FetchedEntry(NamedTuple):
    """An entry of another member's log, with its bytes."""

    digest: bytes
    entry: LogEntry
    content: bytes


def _check_next(versions: VersionLog, entry: LogEntry) -> None:
    if not versions.can_append(entry):
        raise NetError("another member's entry does not continue the version log")


class LogVoter:
    """This device's vote. `next_version(survey)` returns the entry of a version once the leader has one."""

    def __init__(
        self, board: PostBoard, files: VersionFiles, next_version: Callable[[Survey], LogEntry | None]
    ) -> None:
        self.planner = VersionPlanner(trio.current_time())
        self._board = board
        self._files = files
        self._next_version = next_version
        self._paxos = PaxosVoter(board.own_id)
        self._doubted: dict[bytes, LogEntry] = {}  # proposals that this member has not accepted, by digest
        self._beaten: set[bytes] = set()  # the last entries of logs that lose against the local one

    @property
    def conflicts(self) -> list[PeerId]:
        """The other online members that keep a log which has lost."""
        poll = self._board.survey().poll
        others = poll.online - {self._board.own_id}
        return [peer for peer, vote in poll.votes.items() if peer in others and vote.head in self._beaten]

    async def step(self) -> bool:
        """Do the next step, and return whether there was one. Raises `NetError`, `StateError` or `StoreError`."""
        survey = self._board.survey()
        if await self._do(self._next_step(survey), survey):
            return True
        return await self._do(other_branch(without_heads(survey.poll, self._beaten), survey.log), survey)

    async def _do(self, step: VoterStep | None, survey: Survey) -> bool:
        match step:
            case LearnEntries():
                await self._learn(step)
            case PublishVote(vote=vote):
                await self._board.publish({VOTE: vote})
            case AcceptProposal(vote=vote, holders=holders):
                await self._accept(vote, holders)
            case ProposeEntry(ballot=ballot):
                return await self._propose(survey, ballot)
        return step is not None

    def _next_step(self, survey: Survey) -> VoterStep | None:
        now = trio.current_time()
        patience_s = max(MIN_PATIENCE_S, PATIENCE_DEADLINES * self._board.settings.present.rounds.deadline_s)
        reason = self.planner.reason
        self.planner.note(survey, now, patience_s)
        if self.planner.reason != reason:
            self._board.note_change()
        has_work = self.planner.reason is not None or self.planner.upkeep_entry(survey) is not None
        proposed = {vote.accepted.entry for vote in survey.poll.votes.values() if vote.accepted}
        self._doubted = {
            key: one for key, one in self._doubted.items() if key in proposed and not self._may_accept(one)
        }
        poll = without_proposals(without_heads(survey.poll, self._beaten), self._doubted)
        return self._paxos.step(poll, now, has_work=has_work, takeover_s=TAKEOVER_STEPS * patience_s)

    def _may_accept(self, entry: LogEntry) -> bool:
        return is_acceptable(self._board.survey(), entry) and self._board.is_authentic(entry)

    async def _propose(self, survey: Survey, ballot: LeaderBallot) -> bool:
        entry = self.planner.upkeep_entry(survey) or (self._next_version(survey) if survey.has_majority else None)
        if entry is None:
            return False
        if entry.banned and entry.rollback is not None:
            try:
                await self._files.keep_version(survey.log.versions[entry.rollback.number], survey.online)
            except NetError:  # the stores may have deleted it long ago
                entry = ban_entry(survey, survey.log.current)
        digest = await self._files.add_entry(msgspec.msgpack.encode(entry), PROPOSED_VERSION)
        await self._accept(Vote(len(survey.log), survey.log.head, ballot, Proposal(ballot, digest)), ())
        return True

    async def _accept(self, vote: Vote, holders: Sequence[PeerId]) -> None:
        assert vote.accepted is not None
        entry, _ = await self._files.fetch_entry(vote.accepted.entry, holders, PROPOSED_VERSION)
        _check_next(self._board.log, entry)
        if holders and self._board.own_id not in holders and not self._may_accept(entry):
            self._doubted[vote.accepted.entry] = entry
            return
        if entry.version is not None:
            await self._files.fetch(entry.version.model, holders, PROPOSED_VERSION, entry.version.size_bytes)
        await self._board.publish({VOTE: vote})

    async def _learn(self, step: LearnEntries) -> None:
        """Fetch the missing entries from the newest backwards. Append them, or compare their branch with the log."""
        missing: list[FetchedEntry] = []
        digest = step.head
        while not self._board.log.contains(digest) and len(missing) < step.length:
            entry, content = await self._files.fetch_entry(digest, step.holders, VERSION_LOG)
            missing.insert(0, FetchedEntry(digest, entry, content))
            digest = entry.previous
        if not missing:
            raise NetError("another member reports a wrong length of its version log")
        if digest == self._board.log.head:
            for one in missing:
                _check_next(self._board.log, one.entry)
                await self._append(*one)
        else:
            await self._compare_branch(missing)
        await self._files.release(PROPOSED_VERSION)

    async def _compare_branch(self, missing: Sequence[FetchedEntry]) -> None:
        """Take the log that ends with the `missing` entries, if it wins against the local one."""
        local = self._board.log
        digests = [b"", *local.entries]
        fork = missing[0].entry.previous
        shared = self._files.ledger.entries[: digests.index(fork) if fork in digests else 0]
        other = Ledger(shared).log(local.founder)
        for one in missing:
            _check_next(other, one.entry)
            other.append(one.digest, one.entry)
        if rank_of(other) < rank_of(local):
            self._beaten.add(other.head)
            return
        beaten = local.head
        await adopt_branch(self._board, self._files, other, [*shared, *((one.digest, one.content) for one in missing)])
        self._beaten = {beaten}

    async def _append(self, digest: bytes, entry: LogEntry, content: bytes) -> None:
        version = entry.version
        if version is not None and self._has_accepted(digest):
            with contextlib.suppress(NetError):  # it is fetched again later
                await self._files.keep_version(version, ())
        with trio.CancelScope(shield=True):  # the file and the log change together
            await self._files.update_ledger(entries=(*self._files.ledger.entries, (digest, content)))
            self._board.log.append(digest, entry)
        self._beaten.clear()  # the local rank has changed
        if version is not None:
            log.info("version_agreed", version=version.number, hash=version.sha256.hex(), reason=version.reason)
        if entry.rollback is not None:
            log.info("version_rolled_back", version=entry.rollback.number)

    def _has_accepted(self, digest: bytes) -> bool:
        vote = self._board.own.vote
        return vote is not None and vote.accepted is not None and vote.accepted.entry == digest
