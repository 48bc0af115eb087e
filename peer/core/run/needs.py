"""The sites without which no round of a script's run ends, and the wait for them. It does no I/O.

    a site begins the run, or adds its steps to it ─▶ needed ─ its loop ends ───────────────────▶ present
                                                        ├───── it leaves, or is banned ─────────▶ not needed
                                                        └───── the wait expires, or is ended ───▶ released

A release lasts for the rest of the run, and is mutual. It spreads among the sites that still need each other.
A job with *spare* sites needs only a number of them, so it waits only if more than those are absent.

The first round waits for `rounds.start_members` without a time limit. A slow site is awaited while it reports work, but
counts as missing after `rounds.max_wait_s`. A site that only measures is never needed, and a site whose privacy budget
is spent counts as present. Under MoDeST and the asynchronous protocols, a site stops before its next local steps.
"""

import math
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from peer.core.marks import Marks, mark_of, marks_of
from peer.core.messages import Count, Digest, PeerId
from peer.core.sources import Source

MAX_SITES = 16  # a larger run waits for no site, because one of them is nearly always absent

FewMarks = Annotated[Marks, msgspec.Meta(max_length=MAX_SITES + 1)]


class SitePause(NamedTuple):
    """A pause ends at the Unix time `until_s`, or with 0 by a command or a condition."""

    until_s: Count = 0
    has_condition: bool = False


class Needs(msgspec.Struct, frozen=True, array_like=True):
    """One member's post about the run with the number `run`."""

    run: Annotated[Count, Source.PUBLIC] = 0
    sites: Annotated[FewMarks, Source.PUBLIC] = frozenset()  # that have begun it or trained in it, with this one
    released: Annotated[FewMarks, Source.PUBLIC] = frozenset()
    last_round: Annotated[Count | None, Source.PUBLIC] = None  # of its loop, once that has ended
    pause: Annotated[SitePause | None, Source.PUBLIC] = None


class LastMix(msgspec.Struct, frozen=True, array_like=True):
    """The question of a member whose trainer has started again, and its answer to the questions of others."""

    asked_at: Annotated[Count, Source.PUBLIC] = 0  # 0: it has no question
    own_round: Annotated[Count, Source.PUBLIC] = 0  # of its checkpoint
    answered_at: Annotated[Count, Source.PUBLIC] = 0  # the newest `asked_at` of all members
    round: Annotated[Count, Source.PUBLIC] = 0  # that was open at that time
    files: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=2), Source.MODEL] = ()  # as in `RoundStart`


@dataclass(frozen=True, kw_only=True)
class Presence:
    """One member's knowledge in `round`. `posts` has the other members' posts about its run."""

    round: int
    posts: Mapping[PeerId, Needs]
    members: Set[PeerId]  # all others that it knows, online or not
    absent: Set[PeerId]  # offline, paused, starting or silent
    excused: Set[PeerId] = frozenset()  # they have left, were banned, only measure, or are in a later run
    late: Set[PeerId] = frozenset()  # they report work, but the round has waited `max_wait_s` for them
    least: int | None = None  # the sites that are enough; None: the run needs all
    is_blocked: bool = True  # the local loop cannot go on by itself, so the time of a wait counts


@dataclass(frozen=True)
class Need:
    """The open round needs `sites`. The loop has waited for each of the `missing` ones since a time."""

    sites: frozenset[PeerId] = frozenset()
    missing: Mapping[PeerId, float] = field(default_factory=dict)
    is_awaited: bool = False  # the run waits for the local site too, so that has missed no round


class SiteNeeds:
    """Continues from the local `post`, which the caller publishes. A wait lasts `limit_s`, or with 0 has no limit."""

    def __init__(self, own_id: PeerId, post: Needs, limit_s: float) -> None:
        self.post = post
        self.limit_s = limit_s or math.inf
        self.given_up: frozenset[PeerId] = frozenset()  # released by this site's decision, and not by another's post
        self._own_id = own_id
        self._since: dict[PeerId, float] = {}

    @property
    def has_begun(self) -> bool:
        return mark_of(self._own_id) in self.post.sites

    def add(self, sites: Iterable[PeerId]) -> None:
        """Record that the local site trains in the run, together with these."""
        self._note(sites=self.post.sites | marks_of([self._own_id, *sites]))

    def give_up(self, sites: Iterable[PeerId]) -> None:
        """End the wait for these sites."""
        self.given_up = self.given_up.union(sites)
        self._release(marks_of(self.given_up))

    def need(self, presence: Presence, now: float) -> Need:
        """Update the post, and release the sites whose time is over."""
        self._follow_posts(presence)
        trained = {peer for peer in presence.members if mark_of(peer) in self.post.sites}
        if not self.has_begun or len(trained) >= MAX_SITES:
            return Need()
        kept = {peer for peer in trained - presence.excused if mark_of(peer) not in self.post.released}
        running = {peer for peer in kept if not _has_ended(presence.posts.get(peer), presence.round)}
        num_spare = 0 if presence.least is None else max(0, len(kept) + 1 - presence.least)
        absent = running & presence.absent
        sites = running if len(absent) > num_spare else running - absent if len(absent) == num_spare else set()
        missing = (sites & absent or sites & presence.late) if presence.is_blocked else set()
        self._since = {peer: self._since.get(peer, now) for peer in missing}
        if overdue := [peer for peer, since in self._since.items() if now >= since + self.limit_s]:
            self.give_up(overdue)
            return self.need(presence, now)
        is_released = any(mark_of(self._own_id) in post.released for post in presence.posts.values())
        return Need(frozenset(sites), self._since, is_awaited=bool(kept) and not (num_spare or is_released))

    def _follow_posts(self, presence: Presence) -> None:
        own = mark_of(self._own_id)
        posts = {peer: post for peer, post in presence.posts.items() if peer not in presence.excused}
        self._release(marks_of(peer for peer, post in posts.items() if own in post.released))
        if self.has_begun or any(own in post.sites for post in posts.values()):
            self.add(peer for peer, post in posts.items() if mark_of(peer) in post.sites)
        for peer, post in sorted(posts.items()):
            if mark_of(peer) not in self.post.released:
                self._release(post.released)

    def _release(self, marks: Marks) -> None:
        self._note(released=self.post.released | marks)

    def _note(self, **marks: Marks) -> None:
        """One more than `MAX_SITES` shows that the run is too large."""
        own = mark_of(self._own_id)
        few = {name: sorted(found, key=lambda one: (one != own, one))[: MAX_SITES + 1] for name, found in marks.items()}
        self.post = replace(self.post, **{name: frozenset(found) for name, found in few.items()})


def _has_ended(post: Needs | None, round: int) -> bool:
    """The last round of a loop still has its steps."""
    return post is not None and post.last_round is not None and post.last_round < round


def source_of_last_mix(rounds: Mapping[PeerId, int], saved_round: int, open_round: int) -> PeerId | None:
    """Return the site whose model a restarted trainer takes, or None if its checkpoint of `saved_round` will do.

    `rounds` has the neighbours' open rounds, and `open_round` is that of the local daemon. The sites differ by at most
    one round. The earlier one may still lack the local snapshot, so the trainer continues there.
    """
    newest = max(rounds.values(), default=0)
    first = min(newest, max(newest - 1, open_round))
    if first <= saved_round:
        return None
    return min((round, peer) for peer, round in rounds.items() if round >= first)[1]
