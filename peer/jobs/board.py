"""Reads and writes the posts about jobs in the shared state.

A post is MessagePack in base64, under a key "job/...", "job-post/..." or "job-site" of the map `admitted`. A member's
document is signed, so each post has a proven author.
"""

import base64
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from peer.admission.register import JOINED, NAME
from peer.core.admission.policy import AdmissionPolicy
from peer.core.jobs.posts import MAX_JOBS, JobEntry, JobFailure, JobPost, SitePost, mark_of
from peer.core.jobs.queue import QueuedJob, QueueView
from peer.core.messages import PeerId, PublicKey
from peer.errors import StateError
from peer.identity import peer_id_of, public_key_of
from peer.jobs.job import Job
from peer.node.access_control import grants_shown_in
from peer.node.node import Node
from peer.quoting import short_id
from peer.state.documents import Key
from peer.state.schema import Entries, as_text, read
from peer.state.shared_state import SharedState

MAP = "admitted"
ENTRY, POST, SITE = "job/", "job-post/", "job-site"
EXPELLED = ("banned", "invited_by_banned")  # other rejections can be due to a document that has not arrived
MAX_FAILURES = 6  # the newest ones are posted with their details


class MemberJobs(NamedTuple):
    """The part of one member's document that concerns jobs."""

    source: Entries
    site: SitePost | None
    entries: tuple[JobEntry, ...]  # oldest first
    posts: dict[str, JobPost]  # by the job's mark in hex


class JobBoard:
    """The posts of all members. `policy` knows the founders and the bans."""

    def __init__(self, node: Node, state: SharedState, policy: AdmissionPolicy) -> None:
        self.own = node.membership.own_id
        self.documents: dict[PeerId, MemberJobs] = {}
        self._node = node
        self._state = state
        self._policy = policy

    def refresh(self) -> None:
        """Read the documents that have changed."""
        before, self.documents = self.documents, {}
        for author, entries in self._state.entries_by_author().items():
            peer = peer_id_of(author)
            known = before.get(peer)
            self.documents[peer] = known if known and known.source is entries else _jobs_in(entries)

    @property
    def founders(self) -> list[PeerId]:
        return [peer for peer in self._policy.founders if peer not in self._policy.banned]

    @property
    def online(self) -> frozenset[PeerId]:
        return frozenset({self.own, *self._node.membership.members()})

    def expelled(self) -> frozenset[PeerId]:
        """Return the banned members, and the guests that have lost their membership with them."""
        return self._policy.banned.union(peer for peer in self.documents if self._is_expelled(public_key_of(peer)))

    def _is_expelled(self, key: PublicKey) -> bool:
        has_bans = bool(self._policy.banned)
        return has_bans and self._policy.rejection_reason(key, grants_shown_in(key, self._state)) in EXPELLED

    def gone(self) -> frozenset[PeerId]:
        """Return the members that were expelled or have left."""
        left = {peer for peer, one in self.documents.items() if one.site and JOINED not in one.source}
        return self.expelled() | (left - self.online)

    def name_of(self, peer: PeerId) -> str:
        text = self.documents[peer].source.get(NAME) if peer in self.documents else None
        return (text and read(*NAME, text)) or short_id(peer)

    def entries(self) -> dict[bytes, tuple[PeerId, JobEntry]]:
        """Return the entries of the present founders, each with its author."""
        known = [(peer, self.documents[peer]) for peer in reversed(self.founders) if peer in self.documents]
        return {entry.id: (peer, entry) for peer, document in known for entry in document.entries}

    def holders_of(self, job_id: bytes, author: PeerId) -> list[PeerId]:
        """Return the members that have a job's description, its author first."""
        key = mark_of(job_id).hex()
        return [author, *(peer for peer, one in sorted(self.documents.items()) if key in one.posts and peer != author)]

    def view(self, jobs: Mapping[bytes, Job], own_posts: Mapping[bytes, JobPost], own_site: SitePost) -> QueueView:
        """Return the queue of those `jobs` that have an entry. The local posts may be newer than the document."""
        queued = []
        for author, entry in self.entries().values():
            job = jobs.get(entry.id)
            if job is not None and job.author == author:
                key = mark_of(job.id).hex()
                posts = {peer: one.posts[key] for peer, one in self.documents.items() if key in one.posts}
                posts[self.own] = own_posts[job.id]
                found = QueuedJob(job.id, entry.at, author, job.together, job.min_sites, posts, job.solo)
                queued.append(found.without_given_up())
        members = {peer: one.site for peer, one in self.documents.items() if one.site} | {self.own: own_site}
        return QueueView(self.own, queued, members, self.founders, self.online, self.gone())

    async def confirmed(self) -> None:
        """Wait until members have confirmed this device's document, which may be an old copy from a backup."""
        await self._state.write({})
        while JOINED not in self._state.own_entries:  # others would conclude that this device has left
            await self._state.changed.wait()

    async def add_entry(self, job_id: bytes) -> None:
        """Put a job into the queue, durably. Raises `StateError` or `StoreError`."""
        await self._state.write({_key(ENTRY, job_id): _packed(JobEntry(job_id, self._state.timestamp()))})

    async def remove_entries(self, job_ids: Collection[bytes]) -> None:
        if job_ids:
            await self._state.write(dict.fromkeys(_key(ENTRY, job_id) for job_id in job_ids))

    async def publish(self, site: SitePost, posts: Mapping[bytes, JobPost]) -> None:
        """Replace this device's posts, which are given oldest first. Raises `StateError` or `StoreError`."""
        try:
            await self._replace_posts(site, posts, MAX_FAILURES)
        except StateError:  # the document is full
            await self._replace_posts(site, posts, 0)

    async def _replace_posts(self, site: SitePost, posts: Mapping[bytes, JobPost], max_failures: int) -> None:
        failed = [job_id for job_id, post in posts.items() if post.failure]
        brief = set(failed[: max(0, len(failed) - max_failures)])
        present = self._state.own_entries
        wanted: dict[Key, str | None] = dict.fromkeys(key for key in present if _has_prefix(key, POST))
        wanted[MAP, SITE] = _packed(site)
        for job_id, post in posts.items():
            wanted[_key(POST, job_id)] = _packed(replace(post, failure=JobFailure()) if job_id in brief else post)
        if changes := {key: text for key, text in wanted.items() if present.get(key) != text}:
            await self._state.write(changes)


def _jobs_in(entries: Entries) -> MemberJobs:
    listed = filter(None, (_unpacked(text, JobEntry) for key, text in entries.items() if _has_prefix(key, ENTRY)))
    posts = {key[1]: _unpacked(text, JobPost) for key, text in entries.items() if _has_prefix(key, POST)}
    return MemberJobs(
        source=entries,
        site=_unpacked(entries.get((MAP, SITE), ""), SitePost),
        entries=tuple(sorted(listed, key=lambda entry: (entry.at, entry.id))[:MAX_JOBS]),
        posts={name.removeprefix(POST): post for name, post in posts.items() if post},
    )


def _key(prefix: str, job_id: bytes) -> Key:
    return MAP, prefix + mark_of(job_id).hex()


def _has_prefix(key: Key, prefix: str) -> bool:
    return key[0] == MAP and key[1].startswith(prefix)


def _packed(post: msgspec.Struct) -> str:
    return as_text(base64.b64encode(msgspec.msgpack.encode(post)).decode())


def _unpacked(text: str, kind: type[Any]) -> Any:
    """Return a post, or None if it is unreadable."""
    try:
        return msgspec.msgpack.decode(base64.b64decode(msgspec.json.decode(text, type=str)), type=kind)
    except ValueError, RecursionError:
        return None
