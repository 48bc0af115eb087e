"""The receiving side of the exchange: turns the neighbours' offers into requests, and has each answer checked once.

Each neighbour has one `SnapshotFeed`, which moves through these states (`TRANSITIONS`):

    IDLE ──OFFER──▶ QUEUED ──GRANT──▶ WANTED ──MODEL──▶ CHECKING ──PASS / REJECT──▶ IDLE
                      ▲                 │ FAIL
                      └──EXPIRE── WAITING (backoff)      WANTED ──GIVE_UP──▶ IDLE

A feed fetches one snapshot at a time. A later offer only replaces `SnapshotFeed.newest`, so a fast author costs no
extra memory and a slow receiver skips to the newest snapshot. At most `max_requests` feeds are WANTED at once.
The feed of a *needed* author skips no snapshot of the open gossip step, and never gives up the newest one.

An author's `seq` only increases. A lower one is a replay and is ignored. Two snapshots with one `seq` are an
equivocation and are reported.

If an offer is requested at once, the `FileRequest` also acknowledges it. Every other valid offer is answered with
`OfferAck`. If the `FileRequest` is lost, the author repeats the offer and gets `OfferAck`.
"""

import enum
from collections import OrderedDict
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from peer.core.interface import Misbehaved
from peer.core.messages import FileHeader, FileRequest, Manifest, Message, OfferAck, PeerId
from peer.core.rounds.snapshots import CheckModel, ExchangeConfig, ExchangeCounts, ExchangeEvent, OfferState
from peer.core.timers import Timers, UniformSource

MAX_OUTSIDERS = 256  # linked peers that are not neighbours, and whose newest offer is kept
MAX_AUTHORS = 4096  # outsiders whose history is kept


class FeedState(enum.Enum):
    """The progress of `SnapshotFeed.current`."""

    __hash__ = object.__hash__  # Enum hashes in Python, which is slow for a lookup per message

    IDLE = enum.auto()  # nothing to fetch
    QUEUED = enum.auto()  # waits for a free request slot
    WANTED = enum.auto()  # requested, and times out at `timer`
    CHECKING = enum.auto()  # received, and awaits the answer to `CheckModel`
    WAITING = enum.auto()  # failed, and is requested again at `timer`


class FeedInput(enum.Enum):
    """An input of the feed's state machine."""

    __hash__ = object.__hash__  # see `FeedState`

    OFFER = enum.auto()  # the author offers a snapshot newer than `taken_seq`
    GRANT = enum.auto()  # a request slot is free
    MODEL = enum.auto()  # the bytes arrived and match their hash
    FAIL = enum.auto()  # the request failed and may be retried
    GIVE_UP = enum.auto()  # the last attempt failed
    EXPIRE = enum.auto()  # the backoff is over
    PASS = enum.auto()  # the check admitted the snapshot
    REJECT = enum.auto()  # the check rejected the snapshot
    LOST = enum.auto()  # the link to the author broke


_S = FeedState
_I = FeedInput

TRANSITIONS: dict[tuple[FeedState, FeedInput], FeedState] = {
    (_S.IDLE, _I.OFFER): _S.QUEUED,
    (_S.QUEUED, _I.OFFER): _S.QUEUED,
    (_S.WANTED, _I.OFFER): _S.WANTED,
    (_S.CHECKING, _I.OFFER): _S.CHECKING,
    (_S.WAITING, _I.OFFER): _S.WAITING,  # a new offer does not shorten the backoff of a failing author
    (_S.QUEUED, _I.GRANT): _S.WANTED,
    (_S.WANTED, _I.MODEL): _S.CHECKING,
    (_S.WAITING, _I.MODEL): _S.CHECKING,  # an answer after the timeout is still valid
    (_S.QUEUED, _I.MODEL): _S.CHECKING,
    (_S.WANTED, _I.FAIL): _S.WAITING,
    (_S.WANTED, _I.GIVE_UP): _S.IDLE,
    (_S.WAITING, _I.EXPIRE): _S.QUEUED,
    (_S.CHECKING, _I.PASS): _S.IDLE,
    (_S.CHECKING, _I.REJECT): _S.IDLE,
    (_S.IDLE, _I.LOST): _S.IDLE,
    (_S.QUEUED, _I.LOST): _S.IDLE,
    (_S.WANTED, _I.LOST): _S.IDLE,
    (_S.WAITING, _I.LOST): _S.IDLE,
    (_S.CHECKING, _I.LOST): _S.CHECKING,  # the bytes have already arrived
}


def _transitions_for(happened: FeedInput) -> dict[FeedState, FeedState]:
    """Return the transitions for one input. A lookup by state is faster than one by pair."""
    return {before: state for (before, trigger), state in TRANSITIONS.items() if trigger is happened}


@dataclass(slots=True, eq=False)
class SnapshotFeed:
    """The state of fetching one author's snapshots.

    Request ids count up from a random start for each author. A late or repeated answer has an id from `first_id` to
    `last_id`. An answer with any other id is forged.
    """

    peer: PeerId
    first_id: int
    offered_seq: int = -1  # of the author's newest offer, even one from before it was a neighbour
    offered_sha256: bytes = b""  # of that offer
    last_id: int = field(init=False)
    state: FeedState = FeedState.IDLE
    newest: Manifest | None = None  # the newest offer
    newest_at: float = 0.0  # when it was first offered
    previous: Manifest | None = None  # the offer that `newest` has replaced
    current: Manifest | None = None  # being fetched or checked
    current_at: float = 0.0
    taken_seq: int = -1  # of the last snapshot that was admitted, rejected or given up
    attempts: int = 0
    timer: float | None = None  # end of the timeout (WANTED) or backoff (WAITING), set by `Timers`

    def __post_init__(self) -> None:
        self.last_id = self.first_id - 1

    def apply(self, happened: FeedInput) -> FeedState:
        """Make a transition. A KeyError means a bug in the caller."""
        state = self.state = TRANSITIONS[self.state, happened]
        return state


class AuthorHistory(NamedTuple):
    """Enough of an author's history to recognise replayed offers and late answers."""

    seq: int = -1  # of its newest offer
    sha256: bytes = b""
    first_id: int = 0  # of the requests to it, or 0 if there were none
    last_id: int = -1


_NO_HISTORY = AuthorHistory()


class NonNeighbours:
    """Remembers authors that are not neighbours at present.

    Such an author may send offers because its member list differs briefly, or because it is in a later step of a
    changing graph. A former neighbour may also return. Its newest offer is kept so that it is not lost, and its history
    so that it cannot replay offers. Both tables evict the entry that was updated least recently.
    """

    __slots__ = ("_histories", "_offers")

    def __init__(self) -> None:
        self._histories: dict[PeerId, AuthorHistory] = {}
        self._offers: dict[PeerId, Manifest] = {}

    def history(self, author: PeerId) -> AuthorHistory:
        return self._histories.get(author, _NO_HISTORY)

    def remember(self, author: PeerId, history: AuthorHistory) -> None:
        _put_last(self._histories, author, history, MAX_AUTHORS)

    def keep_offer(self, author: PeerId, manifest: Manifest) -> None:
        _put_last(self._offers, author, manifest, MAX_OUTSIDERS)

    def drop_offer(self, author: PeerId) -> None:
        self._offers.pop(author, None)

    def pop(self, author: PeerId) -> tuple[AuthorHistory, Manifest | None]:
        """Forget an author that became a neighbour. Return its history and its newest offer."""
        return self._histories.pop(author, _NO_HISTORY), self._offers.pop(author, None)


def _put_last[T](table: dict[PeerId, T], author: PeerId, value: T, max_size: int) -> None:
    table.pop(author, None)
    table[author] = value
    if len(table) > max_size:
        del table[next(iter(table))]


# Globals are faster to look up than attributes of a class.
_IDLE, _QUEUED, _WANTED, _CHECKING, _ = FeedState
_FAIL = FeedInput.FAIL
_GIVE_UP = FeedInput.GIVE_UP
_EXPIRE = FeedInput.EXPIRE
_REJECT = FeedInput.REJECT
_LOST = FeedInput.LOST
# These four inputs occur for every snapshot.
_AFTER_OFFER = _transitions_for(FeedInput.OFFER)
_AFTER_GRANT = _transitions_for(FeedInput.GRANT)
_AFTER_MODEL = _transitions_for(FeedInput.MODEL)
_AFTER_PASS = _transitions_for(FeedInput.PASS)


class SnapshotFeeds:
    """The feeds of all neighbours. `of` maps each author to its feed.

    `delivery.SnapshotDelivery` drains `queue` (outgoing messages) and `events`, and keeps `linked` current. It
    calls `handle_timer` for each feed that is due in `timers`, and then `grant_requests` once.
    """

    __slots__ = (
        "_config",
        "_counts",
        "_is_authentic",
        "_linked",
        "_num_wanted",
        "_outsiders",
        "_queued",
        "_rng",
        "_timers",
        "events",
        "is_closed",
        "needed",
        "of",
        "open_step",
        "queue",
    )

    def __init__(
        self,
        config: ExchangeConfig,
        *,
        is_authentic: Callable[[Manifest, PeerId], bool],
        rng: UniformSource,
        linked: Set[PeerId],
        timers: Timers[SnapshotFeed | OfferState],
        counts: ExchangeCounts,
    ) -> None:
        self.of: dict[PeerId, SnapshotFeed] = {}
        self.is_closed = False  # stops new requests
        self.needed: Set[PeerId] = frozenset()
        self.open_step = 0  # the next gossip step to close
        self.queue: list[tuple[PeerId, Message]] = []
        self.events: list[ExchangeEvent] = []
        self._config = config
        self._is_authentic = is_authentic
        self._rng = rng
        self._linked = linked
        self._timers = timers
        self._counts = counts
        self._outsiders = NonNeighbours()
        self._queued: OrderedDict[PeerId, SnapshotFeed] | None = None  # first in, first out, and created on first use
        self._num_wanted = 0  # feeds that are WANTED

    # Neighbours ----------------------------------------------------------------------------------------------------

    def open(self, peer: PeerId, now: float, oldest: int = 0) -> None:
        """Start fetching from `peer`. Its offer as an outsider is requested if it is from `oldest` or later."""
        history, offered = self._outsiders.pop(peer)
        feed = SnapshotFeed(peer, history.first_id or int(self._rng.uniform(1, 2**52)), history.seq, history.sha256)
        if history.first_id:
            feed.last_id = history.last_id  # continue the ids, because earlier requests may still be answered
        self.of[peer] = feed
        if offered is not None and offered.round >= oldest:
            self._take_offer(feed, offered, now)

    def close(self, peer: PeerId, admitted: Manifest | None, gossip_step: int) -> None:
        """Stop fetching from `peer`. `admitted` is its snapshot in the inbox.

        Its newest offer is kept if it is from `gossip_step` or later and was neither rejected nor given up.
        """
        feed = self.of.pop(peer)
        self._leave(feed)
        feed.timer = None
        if feed.offered_seq >= 0:
            self._outsiders.remember(
                peer, AuthorHistory(feed.offered_seq, feed.offered_sha256, feed.first_id, feed.last_id)
            )
        newest = feed.newest
        if newest is not None and newest.round >= gossip_step and peer in self._linked:
            was_admitted = admitted is not None and admitted.seq == newest.seq
            if was_admitted or newest.seq > feed.taken_seq:
                self._outsiders.keep_offer(peer, newest)

    def link_down(self, peer: PeerId, now: float) -> None:
        """Cancel the request to `peer`. The peer repeats its offer when it reconnects."""
        self._outsiders.drop_offer(peer)
        feed = self.of.get(peer)
        if feed is not None:
            self._leave(feed)
            if feed.apply(_LOST) is _IDLE:
                feed.timer = None
                feed.current = None
                feed.attempts = 0
            self.grant_requests(now)

    # Offers --------------------------------------------------------------------------------------------------------

    def receive_offer(self, manifest: Manifest, sender: PeerId, now: float) -> None:
        if fault := self._rejection_reason(manifest, sender):
            self.events.append(Misbehaved(sender, fault))
            return
        feed = self.of.get(sender)
        if feed is None:
            self._receive_outside_offer(manifest, sender)
            return
        last_id = feed.last_id
        if manifest.seq > feed.offered_seq:
            self._counts.offers_received += 1
            feed.offered_seq = manifest.seq
            feed.offered_sha256 = manifest.sha256
            self._take_offer(feed, manifest, now)
        elif self._is_repeated(manifest, sender, feed.offered_seq, feed.offered_sha256):
            self._take_offer(feed, manifest, now)
        if feed.last_id == last_id:
            self.queue.append((sender, OfferAck(manifest.seq)))

    def _receive_outside_offer(self, manifest: Manifest, sender: PeerId) -> None:
        history = self._outsiders.history(sender)
        self.queue.append((sender, OfferAck(manifest.seq)))
        if manifest.seq > history.seq:
            self._counts.offers_received += 1
            self._outsiders.remember(
                sender, AuthorHistory(manifest.seq, manifest.sha256, history.first_id, history.last_id)
            )
        elif not self._is_repeated(manifest, sender, history.seq, history.sha256):
            return
        if sender in self._linked:
            self._outsiders.keep_offer(sender, manifest)

    def _is_repeated(self, manifest: Manifest, sender: PeerId, seq: int, sha256: bytes) -> bool:
        """Return whether this repeats the newest offer. Count a replay, and report an equivocation."""
        if manifest.seq < seq:
            self._counts.offers_replayed += 1
            return False
        if manifest.sha256 != sha256:
            self.events.append(Misbehaved(sender, "equivocation"))
            return False
        self._counts.offers_repeated += 1
        return True

    def _rejection_reason(self, manifest: Manifest, sender: PeerId) -> str:
        config = self._config
        if manifest.swarm != config.swarm:
            return "wrong_swarm"
        if manifest.space != config.space:
            return "wrong_space"
        if manifest.size_bytes > config.max_model_bytes:
            return "model_too_large"
        if manifest.channel != "x" or manifest.codec != config.codec:
            return "unknown_channel"
        return "" if self._is_authentic(manifest, sender) else "not_authentic"

    def _take_offer(self, feed: SnapshotFeed, manifest: Manifest, now: float) -> None:
        if feed.newest is not manifest and feed.newest != manifest:
            feed.previous, feed.newest = feed.newest, manifest
            feed.newest_at = now
        if manifest.seq > feed.taken_seq:
            self._fetch_newest(feed, now)

    def _fetch_newest(self, feed: SnapshotFeed, now: float) -> None:
        was = feed.state
        feed.state = state = _AFTER_OFFER[was]
        if state is not was:
            self._request_or_queue(feed, now)

    # Requests ------------------------------------------------------------------------------------------------------

    def _request_or_queue(self, feed: SnapshotFeed, now: float) -> None:
        """Send the request of a QUEUED feed, or queue it if no slot is free."""
        if self._num_wanted < self._config.max_requests and not self._queued and not self.is_closed:
            self._grant(feed, now)
            return
        if self._queued is None:
            self._queued = OrderedDict()
        self._queued[feed.peer] = feed

    def grant_requests(self, now: float) -> None:
        while self._queued and self._num_wanted < self._config.max_requests and not self.is_closed:
            _, feed = self._queued.popitem(last=False)
            self._grant(feed, now)

    def _grant(self, feed: SnapshotFeed, now: float) -> None:
        feed.state = _AFTER_GRANT[feed.state]
        self._num_wanted += 1
        config = self._config
        wanted = feed.previous if feed.peer in self.needed and self._lacks_previous(feed) else feed.newest
        assert wanted is not None
        if feed.current is not wanted:
            feed.current = wanted
            feed.current_at = feed.newest_at
            feed.attempts = 0
        feed.last_id += 1
        timeout_s = config.request_timeout_s + wanted.size_bytes / config.min_rate_bytes_s
        self._timers.set(feed, now + timeout_s)
        self._counts.requests_sent += 1
        self.queue.append((feed.peer, FileRequest(feed.last_id, wanted.sha256)))

    def _lacks_previous(self, feed: SnapshotFeed) -> bool:
        previous, newest = feed.previous, feed.newest
        if previous is None or newest is None:
            return False
        return previous.seq > feed.taken_seq and previous.round == self.open_step < newest.round

    def has_taken(self, peer: PeerId, gossip_step: int) -> bool:
        """Return whether a snapshot of that gossip step or a later one was admitted or rejected."""
        feed = self.of[peer]
        offers = filter(None, (feed.previous, feed.newest))
        return any(one.round >= gossip_step and one.seq <= feed.taken_seq for one in offers)

    def is_fetching(self, peer: PeerId) -> bool:
        feed = self.of.get(peer)
        return feed is not None and feed.state is not _IDLE

    def awaited_until(self) -> float | None:
        """Return when the last open request times out, or None if no request is open."""
        timers = (feed.timer for feed in self.of.values() if feed.state is _WANTED)
        return max((timer for timer in timers if timer is not None), default=None)

    def _leave(self, feed: SnapshotFeed) -> None:
        """Release the request slot or queue position of a feed that is about to change state."""
        if feed.state is _WANTED:
            self._num_wanted -= 1
        elif feed.state is _QUEUED and self._queued is not None:
            del self._queued[feed.peer]

    def fetch_failed(self, peer: PeerId, request_id: int, now: float) -> None:
        feed = self.of.get(peer)
        if feed is not None and feed.state is _WANTED and feed.last_id == request_id:
            self._fail(feed, now)

    def handle_timer(self, feed: SnapshotFeed, now: float) -> None:
        """Handle the end of the feed's timeout or backoff."""
        if feed.state is _WANTED:
            self._counts.requests_timed_out += 1
            self._fail(feed, now)
        else:
            feed.apply(_EXPIRE)
            self._request_or_queue(feed, now)

    def _fail(self, feed: SnapshotFeed, now: float) -> None:
        self._num_wanted -= 1
        feed.attempts += 1
        self._counts.requests_failed += 1
        if feed.attempts < self._config.max_attempts or (feed.peer in self.needed and feed.current is feed.newest):
            feed.apply(_FAIL)
            self._timers.set(feed, now + self._config.fetch_retry.delay(feed.attempts - 1, self._rng))
        else:
            assert feed.current is not None
            feed.apply(_GIVE_UP)
            self._finish(feed, feed.current.seq, now)
        self.grant_requests(now)

    # Answers -------------------------------------------------------------------------------------------------------

    def receive_model(self, model: FileHeader, sender: PeerId, now: float) -> None:
        """Emit `CheckModel` if the answer matches the latest request."""
        feed = self.of.get(sender)
        if feed is None:
            self._counts.models_late += 1
            return
        wanted = feed.current
        if feed.state is not _WANTED or model.request_id != feed.last_id:
            if not feed.first_id <= model.request_id <= feed.last_id:
                self.events.append(Misbehaved(sender, "wrong_request_id"))
                return
            if model.request_id != feed.last_id or feed.state is _CHECKING:
                wanted = None
        if wanted is None:
            self._counts.models_late += 1
            return
        if model.sha256 != wanted.sha256 or model.size_bytes != wanted.size_bytes:
            self.events.append(Misbehaved(sender, "wrong_model"))
            if feed.state is _WANTED:
                self._fail(feed, now)
            return
        if feed.state is _WANTED:
            self._num_wanted -= 1
        else:
            self._leave(feed)
        feed.timer = None
        feed.state = _AFTER_MODEL[feed.state]
        self._counts.models_received += 1
        self.events.append(CheckModel(sender, wanted, model.request_id))
        if self._queued:
            self.grant_requests(now)

    def checking(self, peer: PeerId, manifest: Manifest) -> SnapshotFeed | None:
        """Return the feed that awaits this check, or None if the author has since been removed as a neighbour."""
        feed = self.of.get(peer)
        if feed is None or feed.state is not _CHECKING:
            return None
        return feed if feed.current is manifest or feed.current == manifest else None

    def passed(self, feed: SnapshotFeed, seq: int, now: float) -> None:
        feed.state = _AFTER_PASS[feed.state]
        self._finish(feed, seq, now)

    def rejected(self, feed: SnapshotFeed, seq: int, now: float) -> None:
        feed.apply(_REJECT)
        self._finish(feed, seq, now)

    def _finish(self, feed: SnapshotFeed, seq: int, now: float) -> None:
        feed.timer = None
        feed.current = None
        feed.attempts = 0
        if seq > feed.taken_seq:
            feed.taken_seq = seq
        if feed.newest is not None and feed.newest.seq > feed.taken_seq:
            self._fetch_newest(feed, now)
