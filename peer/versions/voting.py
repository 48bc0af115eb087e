"""Decides and learns the entries of the version log: the shell of `peer.core.versions.paxos`.

It needs no trainer, so a paused device and a relay follow the log too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

import msgspec
import structlog
import trio

from peer.core.messages import PeerId
from peer.core.versions.log import LogEntry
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
from peer.versions.posts import VOTE, PostBoard

MIN_PATIENCE_S = 30.0  # for the slowest member in each step of a version
PATIENCE_DEADLINES = 3  # the same, as a multiple of `rounds.deadline_s`
TAKEOVER_STEPS = 4  # a leader has this multiple of the patience for a version

log = structlog.get_logger()


class LogVoter:
    """This device's vote. `next_version(survey)` returns the entry of a version once the leader has one."""

    def __init__(
        self, board: PostBoard, files: VersionFiles, next_version: Callable[[Survey], LogEntry | None]
    ) -> None:
        self.planner = VersionPlanner(trio.current_time())
        self.conflicts: Sequence[PeerId] = ()  # members whose log contradicts the local one
        self._board = board
        self._files = files
        self._next_version = next_version
        self._paxos = PaxosVoter(board.own_id)
        self._doubted: dict[bytes, LogEntry] = {}  # proposals that this member has not accepted, by digest

    async def step(self) -> bool:
        """Do the next step, and return whether there was one. Raises `NetError`, `StateError` or `StoreError`."""
        survey = self._board.survey()
        step = self._next_step(survey)
        if not isinstance(step, LearnEntries):
            self.conflicts = survey.poll.dissenters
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
        self.planner.note(survey, now, patience_s)
        has_work = self.planner.reason is not None or self.planner.upkeep_entry(survey) is not None
        proposed = {vote.accepted.entry for vote in survey.poll.votes.values() if vote.accepted}
        self._doubted = {
            key: one for key, one in self._doubted.items() if key in proposed and not self._may_accept(one)
        }
        poll = without_proposals(survey.poll, self._doubted)
        return self._paxos.step(poll, now, has_work=has_work, takeover_s=TAKEOVER_STEPS * patience_s)

    def _may_accept(self, entry: LogEntry) -> bool:
        return is_acceptable(self._board.survey(), entry) and self._board.is_authentic(entry)

    async def _propose(self, survey: Survey, ballot: LeaderBallot) -> bool:
        entry = self.planner.upkeep_entry(survey) or (self._next_version(survey) if survey.has_majority else None)
        if entry is None:
            return False
        digest = await self._files.add_entry(msgspec.msgpack.encode(entry), PROPOSED_VERSION)
        await self._accept(Vote(len(survey.log), survey.log.head, ballot, Proposal(ballot, digest)), ())
        return True

    async def _accept(self, vote: Vote, holders: Sequence[PeerId]) -> None:
        assert vote.accepted is not None
        entry, _ = await self._files.fetch_entry(vote.accepted.entry, holders, PROPOSED_VERSION)
        if not self._board.log.can_append(entry):
            raise NetError("the proposed entry does not continue the version log")
        if holders and self._board.own_id not in holders and not self._may_accept(entry):
            self._doubted[vote.accepted.entry] = entry
            return
        if entry.version is not None:
            await self._files.fetch(entry.version.model, holders, PROPOSED_VERSION, entry.version.size_bytes)
        await self._board.publish({VOTE: vote})

    async def _learn(self, step: LearnEntries) -> None:
        """Fetch the missing entries from the newest backwards, then append them."""
        missing: list[tuple[bytes, LogEntry, bytes]] = []
        digest = step.head
        while digest and len(self._board.log) + len(missing) < step.length:
            entry, content = await self._files.fetch_entry(digest, step.holders, VERSION_LOG)
            missing.append((digest, entry, content))
            digest = entry.previous
        for digest, entry, content in reversed(missing):
            if not self._board.log.can_append(entry):
                self.conflicts = step.holders
                raise NetError("another member's version log contradicts the local one")
            await self._append(digest, entry, content)
        await self._files.release(PROPOSED_VERSION)

    async def _append(self, digest: bytes, entry: LogEntry, content: bytes) -> None:
        version = entry.version
        if version is not None and self._has_accepted(digest):
            with contextlib.suppress(NetError):  # it is fetched again later
                await self._files.keep_version(version, ())
        with trio.CancelScope(shield=True):  # the file and the log change together
            await self._files.update_ledger(entries=(*self._files.ledger.entries, (digest, content)))
            self._board.log.append(digest, entry)
        if version is not None:
            log.info("version_agreed", version=version.number, hash=version.sha256.hex(), reason=version.reason)
        if entry.rollback is not None:
            log.info("version_rolled_back", version=entry.rollback.number)

    def _has_accepted(self, digest: bytes) -> bool:
        vote = self._board.own.vote
        return vote is not None and vote.accepted is not None and vote.accepted.entry == digest
