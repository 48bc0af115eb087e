"""Reads and writes the members' posts about versions in the shared state.

A post is MessagePack in base64, under a key "version/..." of the map `admitted`. Older releases forward and ignore it.
"""

import base64
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec
import trio

from aggregation.features import Features
from aggregation.sites import SiteRule
from peer.admission.register import JOINED, NAME
from peer.admission.service import AdmissionService
from peer.config.declarations import Section, declared_settings
from peer.config.disclosure import Disclosure
from peer.config.features import features_of
from peer.config.sites import is_trusting, rule_by_rows
from peer.config.swarm_file import SwarmFile, canonical, read_canonical, swarm_id
from peer.core.marks import stamp_of
from peer.core.messages import PeerId, PublicKey
from peer.core.pooling.posts import PoolPost
from peer.core.progress import LossCurve
from peer.core.run.course import Course
from peer.core.run.needs import LastMix, Needs
from peer.core.run.position import Position
from peer.core.versions.buffers import BufferChecksums
from peer.core.versions.log import LogEntry, ProvisionalId, SignedEvaluation, VersionLog
from peer.core.versions.metrics import SiteMetrics
from peer.core.versions.paxos import Vote
from peer.core.versions.posts import (
    Approval,
    Candidates,
    FirstWeights,
    FounderOrder,
    JointModel,
    MemberPosts,
    ModelOffer,
    OpenChoice,
    RunState,
    ScriptRun,
    SetAside,
    SiteState,
    VoterOrder,
)
from peer.core.versions.survey import Survey
from peer.identity import peer_id_of, public_key_of, verify
from peer.node.node import Node
from peer.release import numbers
from peer.state.documents import MAX_DOCUMENT_BYTES, document_bytes
from peer.state.room import room_for_evaluations
from peer.state.schema import MAX_PACKED_LENGTH, POST_PREFIX, Entries, as_text, read
from peer.state.shared_state import SharedState

VOTE, SITE, OFFER, CANDIDATES, ORDER = "vote", "site", "offer", "candidates", "order"
SCRIPT_RUN = "script-run"
CURVE, APPROVAL, PROVISIONAL, VOTER_ORDER = "curve", "approval", "provisional", "voters"
ROLLBACK, SET_ASIDE, START, RUN = "rollback", "set-aside", "start", "run"
BUFFERS = "buffers"
POSITION, COURSE, NEEDS, LAST_MIX = "position", "course", "needs", "last-mix"
POOL = "pool"
PARENT_EVALUATION = "evaluation/parent"
EVALUATIONS = ("evaluation/0", "evaluation/1", "evaluation/2")  # of the candidates
LATE_EVALUATION = "evaluation/late"  # of the current version
METRICS = "evaluation/metrics"  # the name gives it the room of the evaluations
JOINT, OPEN_CHOICE = "whole", "open-choice"  # keys of the shared state
SPARE_BYTES = 256  # that evaluations leave free, because the vote grows after them
LOOK_S = 1.0  # a survey is repeated after this time, because time limits pass without an event
PAUSE_S = 0.05  # between two calls of the waiting steps, so that a burst of changes stays cheap


def settings_stamp(swarm: SwarmFile) -> bytes:
    """Return a stamp of the settings that affect training. It is the same for `4.0` and `4`."""
    return _spelled_stamp(read_canonical(canonical(swarm)))


def _spelled_stamp(swarm: SwarmFile) -> bytes:
    """Return the stamp that version 0.4.0 has written into the log. Later settings count only if they are set."""
    stamped = [_without_later_defaults(swarm.method), _without_later_defaults(swarm.rounds), swarm.topology]
    return stamp_of(msgspec.json.encode(stamped, order="sorted"))


def _without_later_defaults(section: Section) -> dict[str, Any]:
    values = msgspec.structs.asdict(section)
    for name, setting in declared_settings(type(section)).items():
        if numbers(setting.since) > (0, 4, 0) and values[name] == setting.default:
            del values[name]
    return values


class PostBoard:
    """The posts of all members. `admission` knows the founders, the bans and the settings."""

    def __init__(self, node: Node, state: SharedState, admission: AdmissionService, log: VersionLog) -> None:
        self.own_id = node.membership.own_id
        self.log = log
        self.settings = admission.settings
        self.swarm_id = swarm_id(admission.settings.genesis)
        self.policy = Disclosure.for_swarm(admission.settings.genesis)
        self._node = node
        self._state = state
        self._admission = admission
        self._read: dict[PublicKey, tuple[Entries, PeerId, MemberPosts]] = {}
        self._of_settings: tuple[SwarmFile, bytes, bytes, SiteRule | None, Features] | None = None
        self._surveyed: tuple[object, Survey] | None = None
        self._has_news = trio.Event()  # for `wake_steps`
        self._changed = trio.Event()

    @property
    def own(self) -> MemberPosts:
        return self.survey().posts.get(self.own_id, MemberPosts())

    def timestamp(self) -> int:
        return self._state.timestamp()

    def survey(self) -> Survey:
        """Return this member's present knowledge."""
        logged = (self.log.head, self.log.provisionals)
        moment = (self._state.changed, self._node.view_changed, logged, trio.current_time() // LOOK_S)
        if self._surveyed is None or self._surveyed[0] != moment:
            self._surveyed = (moment, self._new_survey())
        return self._surveyed[1]

    async def follow_posts(self) -> None:
        """Note each change of the shared state, until cancelled."""
        while True:
            await self._state.changed.wait()
            self.note_change()

    async def wake_steps(self) -> None:
        """Wake all waiting steps together after a change, and at least every `LOOK_S`, until cancelled."""
        while True:
            with trio.move_on_after(LOOK_S):
                await self._has_news.wait()
            self._changed.set()
            self._has_news, self._changed = trio.Event(), trio.Event()
            await trio.sleep(PAUSE_S)

    def note_change(self) -> None:
        """Let all waiting steps run soon, because one of them may have work."""
        self._has_news.set()

    async def changed(self) -> None:
        """Return when the survey or the local state may have changed."""
        await self._changed.wait()

    def watcher(self) -> Callable[[], Awaitable[None]]:
        """Return a `changed` for one repeated step. It also notices the changes that came while that step ran."""
        unseen = self._changed

        async def changed() -> None:
            nonlocal unseen
            await unseen.wait()
            unseen = self._changed

        return changed

    async def confirmed(self) -> None:
        """Wait until members have confirmed this device's document, which may be an old copy from a backup."""
        await self._state.write({})
        while JOINED not in self._state.own_entries:  # others would conclude that this device has left
            await self._state.changed.wait()

    async def publish(self, posts: Mapping[str, msgspec.Struct | None]) -> None:
        """Write posts by their keys, durably. None deletes one. Raises `StateError` or `StoreError`."""
        changes = {
            _key(name): None if post is None else _packed(self.policy.redact(post)) for name, post in posts.items()
        }
        own = self._state.own_entries
        if any(own.get(key) != text for key, text in changes.items()):
            await self._state.write(changes)

    def room_for_evaluations(self, others: Mapping[str, msgspec.Struct]) -> int:
        """Return the bytes that new evaluations may have together, if `others` are published with them."""
        added = {_key(name): _packed(post) for name, post in others.items()}
        return room_for_evaluations({**self._state.own_entries, **added}) - SPARE_BYTES

    def has_room_for(self, posts: Mapping[str, msgspec.Struct]) -> bool:
        """Return whether these posts fit without a deletion."""
        added = {_key(name): _packed(post) for name, post in posts.items()}
        return document_bytes({**self._state.own_entries, **added}) + SPARE_BYTES <= MAX_DOCUMENT_BYTES

    def _new_survey(self) -> Survey:
        before = self._read
        self._read = {}
        for author, entries in self._state.entries_by_author().items():
            known = before.get(author)
            if known is None or known[0] is not entries:  # a changed document is a new object
                known = (entries, peer_id_of(author), self._posts_in(author, entries))
            self._read[author] = known
        membership = self._node.membership
        online = frozenset({self.own_id, *membership.members()})
        left = {peer for entries, peer, posts in self._read.values() if posts.vote and JOINED not in entries}
        coming = self.settings.coming()
        if self._of_settings is None or self._of_settings[0] != coming:
            stamps = settings_stamp(coming), _spelled_stamp(coming)
            self._of_settings = (coming, *stamps, rule_by_rows(coming), features_of(coming))
        _, stamp, spelled, rule, features = self._of_settings
        kept = self._admission.policy.kept_in_model - self.log.banned
        return Survey(
            log=self.log,
            posts={peer: posts for _, peer, posts in self._read.values()},
            online=online,
            learners=frozenset(membership.learners()),
            gone=self._admission.policy.banned | (left - online),
            founders=self._admission.policy.founders,
            settings=stamp,
            has_last_round=coming.rounds.total > 0,
            rule=rule,
            is_robust=not is_trusting(coming.method),
            spelled_settings=spelled,
            banned=self._admission.policy.voted_out - kept,
            kept_in_model=kept,
            is_bounded=bool(features.bound),
        )

    def _posts_in(self, author: PublicKey, entries: Entries) -> MemberPosts:
        found = (_post(entries, name, SignedEvaluation) for name in (LATE_EVALUATION, *EVALUATIONS, PARENT_EVALUATION))
        return MemberPosts(
            name=read(*NAME, entries[NAME]) if NAME in entries else "",
            vote=_post(entries, VOTE, Vote),
            site=_post(entries, SITE, SiteState),
            offer=_post(entries, OFFER, ModelOffer),
            candidates=_post(entries, CANDIDATES, Candidates),
            evaluations=tuple(one for one in found if one and self._is_signed(one, author)),
            joint=_post(entries, JOINT, JointModel),
            open_choice=_post(entries, OPEN_CHOICE, OpenChoice),
            order=_post(entries, ORDER, FounderOrder),
            voter_order=_post(entries, VOTER_ORDER, VoterOrder),
            rollback=_post(entries, ROLLBACK, FounderOrder),
            set_aside=_post(entries, SET_ASIDE, SetAside),
            script_run=_post(entries, SCRIPT_RUN, ScriptRun),
            start=_post(entries, START, FirstWeights),
            run=_post(entries, RUN, RunState),
            buffers=_post(entries, BUFFERS, BufferChecksums),
            position=_post(entries, POSITION, Position),
            course=_post(entries, COURSE, Course),
            needs=_post(entries, NEEDS, Needs),
            last_mix=_post(entries, LAST_MIX, LastMix),
            pool=_post(entries, POOL, PoolPost),
            metrics=_post(entries, METRICS, SiteMetrics),
            curve=_post(entries, CURVE, LossCurve),
            approval=_post(entries, APPROVAL, Approval),
            provisional=_post(entries, PROVISIONAL, ProvisionalId),
        )

    def is_authentic(self, entry: LogEntry) -> bool:
        """Return whether all evaluations in an entry have their authors' signatures."""
        try:
            return all(self._is_signed(one, public_key_of(one.peer)) for one in entry.evaluations)
        except ValueError:  # not a peer id
            return False

    def _is_signed(self, evaluation: SignedEvaluation, author: PublicKey) -> bool:
        is_own = evaluation.peer == peer_id_of(author)
        return is_own and verify(author, evaluation.signed_part(self.swarm_id), evaluation.signature)


def fits(evaluation: SignedEvaluation, room_bytes: int) -> bool:
    """Return whether members accept this post, and it takes at most `room_bytes` of a document."""
    text = _packed(evaluation)
    return len(text.strip('"')) <= MAX_PACKED_LENGTH and document_bytes({_key(PARENT_EVALUATION): text}) <= room_bytes


def _key(name: str) -> tuple[str, str]:
    return "admitted", POST_PREFIX + name


def _packed(post: msgspec.Struct) -> str:
    return as_text(base64.b64encode(msgspec.msgpack.encode(post, order="deterministic")).decode())


def _post(entries: Entries, name: str, kind: type[Any]) -> Any:
    """Return a post, or None if it is missing or unreadable."""
    text = entries.get(_key(name))
    if text is None:
        return None
    try:
        return msgspec.msgpack.decode(base64.b64decode(msgspec.json.decode(text, type=str)), type=kind)
    except ValueError, RecursionError:  # msgspec's errors are ValueErrors
        return None
