"""One replica of the swarm's shared state. It spreads signed entries by gossip, and repairs gaps by comparison.

A replica has one chain per member (`chains.py`). The hash of the newest entry covers the whole chain, so replicas with
equal heads have equal documents.

*Gossip.* An author pushes a new entry to a few links and announces it to the rest. A replica that accepts an entry
announces it (`Heads`, 28 bytes) to all links that may lack it. They `Pull` it from the first announcer, so each device
receives an entry once.

*Comparison.* Replicas compare heads (`reconciliation.py`) on a new link, and on a random link every `reconcile_s`. This
alone ensures convergence, so gossip needs no retries.

*Acceptance.* Only the chain and the documents reject an entry, and all replicas do so alike. An entry is merely
postponed if it is dated too far ahead, or its author exceeds its rate or is not a member yet. A later comparison finds
it again.

*Forks.* The proof of a fork replaces the author's chain. It counts as the newest version, so it spreads like an entry.

*Backups.* A device restored from a backup would fork its chain with its next entry. So before writing, the shell waits
until `num_confirmed` is positive or the device has been alone for a while. Peers return the lost entries.

*Hostile members.* A changed entry has a wrong signature, and a replayed one changes nothing. If a peer announces an
entry but never sends it, other peers are asked. `tests/system/attacks/state/` tests hostile members over real links.

Invariants (tests/core/replication/): Connected replicas end with equal heads. An accepted entry is never replaced by
another with the same number. No message causes an exception. Memory is bounded by members and links.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from peer.core.hybrid_clock import ClockReport, HybridClock
from peer.core.interface import Misbehaved, QueuedCore
from peer.core.messages import Message, PeerId, PublicKey
from peer.core.reconciliation import (
    CHAINS,
    Buckets,
    Heads,
    RootDigest,
    VersionDiff,
    VersionSet,
    bucket_of,
    key_of,
    number_of,
    version_of,
)
from peer.core.replication.chains import (
    START,
    Accepted,
    Chain,
    ChainPosition,
    ChainStore,
    DocumentSink,
    Entries,
    EntryHeader,
    Envelope,
    Fork,
    Forked,
    OwnChainStale,
    Pull,
    ReplicaConfig,
    ReplicaEvent,
    Superseded,
    proves_fork,
    wire_bytes,
)
from peer.core.replication.gossip import AuthorRateLimits, EntryGossip, PublishThrottle, PullScheduler, UnknownAuthors
from peer.core.uploads import TokenBucket

if TYPE_CHECKING:
    from random import Random

MAX_WAITING = 2  # unchecked `Entries` messages per link
REPLY_BYTES = 1024  # cost of one reply in a comparison, for the link's rate limit


@dataclass(slots=True)
class _Link:
    uplink: TokenBucket
    num_waiting: int = 0  # its messages in the inbox
    asked: int = 0  # bit set of the buckets that were listed to it completely
    has_confirmed: bool = False
    held: bytes = b""  # the newest version of the local chain that it is known to have


@dataclass(slots=True)
class _Work:
    sender: PeerId
    message: Entries
    position: int = 0


class ReplicaCore(QueuedCore[ReplicaEvent]):
    """The replica of the device with the public key `own`.

    `is_authentic` checks a signature, and `is_member` decides whether an author's chain is accepted at all. The
    callbacks and `documents` must not call back into the core.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        own: PublicKey,
        *,
        is_authentic: Callable[[Envelope | EntryHeader], bool],
        documents: DocumentSink,
        is_member: Callable[[PublicKey], bool],
        peer_id_of: Callable[[PublicKey], PeerId],
        clock: HybridClock,
        rng: Random,
        now: float,
    ) -> None:
        super().__init__()
        self.config = config
        self.own = own
        self._is_authentic = is_authentic
        self._documents = documents
        self._is_member = is_member
        self._peer_id_of = peer_id_of
        self._clock = clock
        self._rng = rng
        self._now = now
        self._versions = VersionSet(CHAINS, rng)
        self._held = ChainStore(self._versions, documents, config.max_forks)
        self._pull_scheduler = PullScheduler(self._versions.get, config.answer_s)
        self._gossip = EntryGossip(self._held, self._versions, self._pull_scheduler, rng, config.fanout)
        self._rates = AuthorRateLimits()
        self._throttle = PublishThrottle()
        self._strangers = UnknownAuthors(config.gossip_s)
        self._links: dict[PeerId, _Link] = {}
        self._pulls: dict[PeerId, Pull] = {}  # requests that are not answered yet
        self._inbox: deque[_Work] = deque()
        self._gossip_at = now
        self._clock_at = now  # earliest time for the next report of the clock
        self._reconcile_at = now + self._jitter(config.reconcile_s)

    # Calls from the shell --------------------------------------------------------------------------------------------

    def load(self, envelopes: Iterable[Envelope], forks: Iterable[tuple[EntryHeader, EntryHeader]] = ()) -> None:
        """Load the journal at startup, with each author's entries in order. Signatures are not checked.

        Entries that do not follow their predecessor are skipped, and fetched again later.
        """
        for first, second in forks:
            self._held.ban(Fork(first, second))
        for entry in envelopes:
            chain = self._held.chain_of(entry.author)
            is_next = (
                chain is not None and not self._has_forked(entry.author) and chain.place(entry) is ChainPosition.NEXT
            )
            if chain is not None and is_next and not (chain.refuses(entry) or self._documents.apply(entry)):
                self._clock.observe(entry.at)
                self._held.append(chain, entry)
            else:
                self.counters["entries_not_loaded"] += 1

    def append_own(self, envelope: Envelope, now: float) -> None:
        """Spread a new local entry, which must already be signed, applied and durable.

        Raises `ValueError` if it does not follow `head(own)`.
        """
        self._now = now
        chain = self._held.chain_of(self.own) or Chain()
        problem = "forked" if self._has_forked(self.own) else chain.refuses(envelope)
        if envelope.author != self.own or chain.place(envelope) is not ChainPosition.NEXT or problem:
            raise ValueError(f"entry {envelope.seq} does not follow our entry {chain.seq}: {problem or 'wrong place'}")
        self._gossip.add(key_of(self.own), chain.version, None)
        self._held.append(chain, envelope, is_public=False)
        self._throttle.wrote(now)
        if now < self._gossip_at and self._throttle.take_prompt(now):
            self._gossip_at = now

    def link_up(self, peer: PeerId, now: float) -> None:
        self._now = now
        self._links[peer] = _Link(TokenBucket(self.config.serve_bytes_per_s, now))
        self._compare_with(peer)

    def link_down(self, peer: PeerId) -> None:
        self._links.pop(peer, None)
        self._pulls.pop(peer, None)
        self._pull_scheduler.gone(peer)
        self._clock.forget(peer)
        self._inbox = deque(work for work in self._inbox if work.sender != peer)

    def forget(self, author: PublicKey) -> None:
        """Delete the chain and document of a former member. A proof of its fork is kept."""
        self._held.forget(author)

    def head(self, author: PublicKey) -> tuple[int, bytes]:
        """Return the number and digest of the author's newest entry, or (0, START) if it has none."""
        chain = self._held.chain_of(author)
        return (0, START) if chain is None else (chain.seq, chain.digest)

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the next local entry should be a checkpoint, because replicas reject a long tail."""
        chain = self._held.chain_of(self.own)
        return chain is not None and chain.is_checkpoint_due

    @property
    def unpublished_bytes(self) -> int:
        """The size of the local entries that are not published yet."""
        return wire_bytes(self._unpublished())

    def told_in_s(self, now: float) -> float:
        """Return the seconds until the newest local entry is published, if no other follows."""
        return max(0.0, self._throttle.publish_at(self._unpublished(), now) - now)

    @property
    def num_confirmed(self) -> int:
        """The number of linked peers that are known to have no newer version of the local chain."""
        return sum(link.has_confirmed for link in self._links.values())

    def holders(self) -> list[PeerId]:
        """Return the linked peers that are known to have the whole local chain."""
        own = self._versions.get(key_of(self.own))
        return [] if self._unpublished() else [peer for peer, link in self._links.items() if own and link.held == own]

    def ask_holders(self, now: float) -> None:
        """Publish all local entries at once, and start a comparison on every link."""
        self._now = now
        self._publish_own()
        for peer in self._links:
            self._compare_with(peer)

    # The `Core` interface --------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        self._now = now
        link = self._links.get(sender)
        if link is None:
            return
        match message:
            case RootDigest() | Buckets() | Heads():
                self._reconcile(message, sender, link)
            case Pull():
                self._pulls[sender] = message  # replaces an unanswered request
            case Fork():
                self._receive_fork(message, sender)
            case Entries():
                if link.num_waiting < MAX_WAITING:
                    link.num_waiting += 1
                    self._inbox.append(_Work(sender, message))
                else:
                    self.counters["entries_dropped"] += len(message.entries)
        if self._inbox:
            self._check_entries()

    def messages_to_send(self, now: float) -> list[tuple[PeerId, Message]]:
        self._now = now
        for peer in list(self._pulls):
            self._answer(peer, self._links[peer].uplink)
        if now >= self._clock_at and self._clock.has_news():
            self._clock_at = now + self.config.gossip_s
            for peer in self._links:
                self._compare_with(peer)
        if self._gossip and now >= self._gossip_at:
            self._gossip_at = now + self._jitter(self.config.gossip_s)
            is_held = self.told_in_s(now) > 0
            if not is_held:
                self._publish_own()
            self._queue += self._gossip.flush(self._links, later=[key_of(self.own)] if is_held else [])
        for peer, keys in self._pull_scheduler.requests(now):
            heads = b"".join(key + self._versions.get(key).ljust(16, b"\0") for key in keys)
            self._queue.append((peer, Pull(heads)))
        return super().messages_to_send(now)

    def get_timer(self) -> float:
        """Return when to call `handle_timer`. That is immediately while entries await their check."""
        if self._inbox:
            return self._now
        due = self._reconcile_at
        if self._clock_at > self._now:
            due = min(due, self._clock_at)
        if self._gossip:
            due = min(due, self._gossip_at)
        for peer in self._pulls:
            due = min(due, self._now + self._links[peer].uplink.wait_s(self._now))
        overdue = self._pull_scheduler.get_timer()
        return due if overdue is None else min(due, overdue)

    def handle_timer(self, now: float) -> None:
        """Check more entries, give up overdue requests, and compare with a random link when that is due."""
        self._now = now
        self._check_entries()
        self.counters["pulls_unanswered"] += len(self._pull_scheduler.handle_timer(now))
        if now < self._reconcile_at:
            return
        self._reconcile_at = now + self._jitter(self.config.reconcile_s)
        self._rates.forget_paid(now)
        self._strangers.tidy(now)
        if self._links:
            self._compare_with(self._rng.choice(list(self._links)))

    def _unpublished(self) -> list[Envelope]:
        chain = self._held.chains.get(key_of(self.own))
        return chain.after(self._versions.get(key_of(self.own))) if chain is not None else []

    def _publish_own(self) -> None:
        if unpublished := self._unpublished():
            self._throttle.published(unpublished, self._now)
            self._versions.put(key_of(self.own), self._held.chains[key_of(self.own)].version)

    # Comparing ---------------------------------------------------------------------------------------------------

    def _compare_with(self, peer: PeerId) -> None:
        question = msgspec.structs.replace(self._versions.compare(), **self._clock.own_report()._asdict())
        self._queue.append((peer, question))

    def _reconcile(self, message: RootDigest | Buckets | Heads, sender: PeerId, link: _Link) -> None:
        if isinstance(message, RootDigest) and message.wall_ms:
            report = ClockReport(message.wall_ms, message.is_set, message.time_ms, message.num_clocks, message.num_hops)
            self._clock.compare(sender, report)
        found = self._versions.receive(message)
        for key, version in found.newer_there.items():
            if key in self._held.forks:
                self._held.show_proof(key)  # the remote still has this author, so announce the proof again
            elif not self._strangers.has(key, self._now) and not self._rates.is_used_up(key, self._now):
                self._pull_scheduler.offered(sender, key, version)
        self._gossip.add_holder(sender, found.equal)
        if not link.has_confirmed:
            self._confirm(message, found, link)
        own = key_of(self.own)
        if own in found.equal or found.same >> bucket_of(own) & 1:
            link.held = self._versions.get(own)
        if found.reply is not None and not link.uplink.wait_s(self._now):
            link.uplink.take(REPLY_BYTES, self._now)
            if isinstance(found.reply, Heads):
                link.asked = int.from_bytes(found.reply.whole, "little")
            self._queue.append((sender, found.reply))

    def _confirm(self, message: RootDigest | Buckets | Heads, found: VersionDiff, link: _Link) -> None:
        """Record whether the message shows that the remote has no newer version of the local chain."""
        compared = found.same
        if isinstance(message, Heads):
            compared |= link.asked if message.is_answer else int.from_bytes(message.whole, "little")
        own = key_of(self.own)
        if compared >> bucket_of(own) & 1 and own not in found.newer_there:
            link.has_confirmed = True

    def _answer(self, peer: PeerId, uplink: TokenBucket) -> None:
        """Answer the peer's request, or leave it for later if the link has exceeded its rate."""
        if uplink.wait_s(self._now):
            return
        messages = [self._without_unpublished(message) for message in self._held.answer(self._pulls.pop(peer))]
        self._queue += [(peer, message) for message in messages]
        num_bytes = sum(wire_bytes(message.entries) for message in messages if isinstance(message, Entries))
        uplink.take(num_bytes + len(messages) * REPLY_BYTES, self._now)

    def _without_unpublished(self, message: Message) -> Message:
        """Remove unpublished local entries from an answer."""
        public = number_of(self._versions.get(key_of(self.own)))
        if not isinstance(message, Entries) or all(e.author != self.own or e.seq <= public for e in message.entries):
            return message
        entries = tuple(entry for entry in message.entries if entry.author != self.own or entry.seq <= public)
        return msgspec.structs.replace(message, entries=entries)

    # Entries -----------------------------------------------------------------------------------------------------

    def _check_entries(self) -> None:
        for _ in range(self.config.max_checks):
            if not self._inbox:
                return
            work = self._inbox[0]
            entries = work.message.entries
            if work.position < len(entries):
                fault = self._check(entries[work.position], work)
                work.position += 1
                if fault:
                    self._events.append(Misbehaved(work.sender, fault))
                    work.position = len(entries)
            if work.position >= len(entries):
                self._inbox.popleft()
                self._links[work.sender].num_waiting -= 1
                if work.message.is_answer:
                    self._pull_scheduler.answered(work.sender, work.message.num_served)

    def _check(self, entry: Envelope, work: _Work) -> str:
        """Process one entry. Return the sender's fault, or ""."""
        if entry.swarm != self.config.swarm:
            return "wrong_swarm"
        chain = self._held.chain_of(entry.author)
        if chain is None or self._has_forked(entry.author) or not self._is_known(entry.author):
            return ""
        place = chain.place(entry)
        if place is ChainPosition.KNOWN or place is ChainPosition.OLD:
            self.counters["entries_repeated"] += 1
        elif place is ChainPosition.AFTER_GAP:
            if not work.message.is_answer:
                self._pull_scheduler.offered(work.sender, key_of(entry.author), version_of(entry.seq, entry.digest()))
        elif entry.signature == chain.refused:
            return self._blame(entry, work.sender)
        elif not self._is_authentic(entry):
            return "forged_entry"
        elif place is ChainPosition.FORK:
            self._keep_proof(Fork(chain.beside(entry).header(), entry.header()), work.sender)
        elif self._may_be_taken(entry):
            return self._take(entry, chain, work.sender)
        return ""

    def _is_known(self, author: PublicKey) -> bool:
        """Return whether `author` is a member. If it is not, schedule another comparison."""
        if author == self.own or self._is_member(author):
            return True
        self.counters["entries_of_strangers"] += 1
        self._reconcile_at = min(self._reconcile_at, self._strangers.met(key_of(author), self._now))
        return False

    def _may_be_taken(self, entry: Envelope) -> bool:
        """Return False if the entry must be postponed."""
        if self._clock.is_ahead(entry.at):
            self.counters["entries_ahead"] += 1
            return False
        if entry.author != self.own and not self._rates.take(key_of(entry.author), len(entry.body), self._now):
            self.counters["entries_throttled"] += 1
            return False
        return True

    def _take(self, entry: Envelope, chain: Chain, sender: PeerId) -> str:
        reason = chain.refuses(entry) or self._documents.apply(entry)
        if reason:
            chain.refused = entry.signature
            self.counters[f"refused_{reason}"] += 1
            return self._blame(entry, sender)
        self.counters["entries_accepted"] += 1
        self._clock.observe(entry.at)
        self._gossip.add(key_of(entry.author), chain.version, sender)
        if entry.author == self.own:
            self._events.append(OwnChainStale(entry.seq))
        self._events.append(Accepted(entry))
        if entry.is_checkpoint and chain.entries:
            self._events.append(Superseded(entry.author, entry.seq))
        self._held.append(chain, entry)
        return ""

    def _blame(self, entry: Envelope, sender: PeerId) -> str:
        """Return the fault for sending a rejected entry. Only its author is blamed.

        A forwarding replica may run a newer version that accepts the entry.
        """
        return "refused_entry" if self._peer_id_of(entry.author) == sender else ""

    # Forks -------------------------------------------------------------------------------------------------------

    def _has_forked(self, author: PublicKey) -> bool:
        return key_of(author) in self._held.forks

    def _receive_fork(self, proof: Fork, sender: PeerId) -> None:
        author = proof.first.author
        if self._has_forked(author) or not self._is_known(author):
            return
        if (
            proof.first.swarm != self.config.swarm
            or not proves_fork(proof.first, proof.second)
            or not self._is_authentic(proof.first)
            or not self._is_authentic(proof.second)
        ):
            self._events.append(Misbehaved(sender, "forged_proof"))
        else:
            self._keep_proof(proof, sender)

    def _keep_proof(self, proof: Fork, sender: PeerId) -> None:
        """Replace the chain with the proof, and announce it."""
        self.counters["forks"] += 1
        self._gossip.add(key_of(proof.first.author), b"", sender)
        self._held.ban(proof)
        self._events.append(Forked(proof.first, proof.second))

    def _jitter(self, seconds: float) -> float:
        return seconds * self._rng.uniform(0.5, 1.5)
