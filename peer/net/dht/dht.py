"""A Kademlia DHT [libp2p specs, kad-dht/README.md], and the swarm's records in it (`SwarmPointers`).

    Dht ─┬─ KnownPeers   known peers (core: RoutingTable, AddressCache) and requests to them (DhtClient)
         ├─ DhtLookups   lookups (core: Lookup, ValueSearch)
         ├─ Publisher    our records (core: RepublishSchedule)
         └─ DhtServer    other peers' records (core: RecordStore, ProviderStore)

A peer is a client until it is known to be reachable (`set_mode`), as in go-libp2p and js-libp2p. Tables full of
unreachable peers would make lookups slow. Clients look up and publish like servers, but store no records.
"""

import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Literal

import msgspec
import structlog
import trio

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import split_peer
from peer.core.routing.kademlia import Contact, peer_id_bytes, position_of_peer
from peer.core.routing.kademlia_records import (
    ProviderStore,
    RecordError,
    RecordStore,
    SwarmPointer,
    Validators,
    ValueSearch,
    decode_pointer,
    encode_pointer,
    pointer_key,
    ranked_pointers,
    swarm_topic,
)
from peer.core.timers import Backoff
from peer.errors import NetError
from peer.identity import Identity, signed
from peer.net.dht.neighbourhood import MULTIHASH, DhtServer, KnownPeers
from peer.net.dht.searching import DhtLookups, Publisher
from peer.net.dht.settings import DhtSettings
from peer.net.transport import FaultLog, Transport

MAX_BOOTSTRAP = 64
MAX_REFRESHED = 3  # buckets refreshed in one round of upkeep; twice as many doubtful contacts are checked
UPKEEP_S = 60.0
WATCH_S = 10.0  # between checks for an empty table

log = structlog.get_logger()


class Dht:
    """Finds and publishes records in one DHT. Any task may call any method while `run` is running.

    - `addresses` returns the addresses to publish. The default is the transport's.
    - `ip_of` returns the IP from which a peer is connected.
    - `is_in_use` returns whether another part of the daemon needs the connection to a peer.
    - `rest()` delays the first lookup after joining, which opens connections to the twenty nearest peers.
    - `validators` decide which values may be stored. `clock` is Unix time.
    """

    def __init__(
        self,
        transport: Transport,
        rng: random.Random,
        settings: DhtSettings | None = None,
        validators: Validators | None = None,
        *,
        addresses: Callable[[], Sequence[str]] | None = None,
        ip_of: Callable[[PeerId], str | None] | None = None,
        is_in_use: Callable[[PeerId], bool] = lambda peer: False,  # noqa: ARG005
        rest: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.settings = settings or DhtSettings()
        validators = validators or Validators({})
        fault_log = FaultLog("dht_fault")
        self.faults = fault_log.counts
        self._transport = transport
        self._rng = rng
        self._validators = validators
        self._clock = clock
        self._rest = rest
        self._peers = KnownPeers(
            transport,
            self.settings,
            fault_log,
            addresses=addresses or transport.addresses,
            ip_of=ip_of or (lambda _peer: None),
            is_in_use=is_in_use,
        )
        self.table = self._peers.table
        self._searches = DhtLookups(self._peers, self.settings, clock, fault_log)
        self._publisher = Publisher(self._peers, self._searches, validators, self.settings, rng, clock)
        self._records = RecordStore(transport.peer_id, validators)
        self._providers = ProviderStore(transport.peer_id, ttl_s=self.settings.provider_ttl_s)
        self._server = DhtServer(self._peers, self.settings, self._records, self._providers, clock, fault_log)
        self._news = trio.Event()  # set when bootstrap peers are added
        self._joined = trio.Event()
        self._was_at = frozenset(self._peers.own().addresses)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the table and republish our records until cancelled. The transport must run."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_joined)
            nursery.start_soon(self._keep_up)
            nursery.start_soon(self._peers.check_askers)
            nursery.start_soon(self._keep_published)
            task_status.started()

    @property
    def is_server(self) -> bool:
        return self._peers.is_server

    @property
    def mode(self) -> Literal["server", "client"]:
        return "server" if self.is_server else "client"

    def set_mode(self, mode: Literal["server", "client"]) -> None:
        """Start or stop answering requests. Call this when the reachability of this peer changes."""
        is_server = mode == "server"
        if self.is_server == is_server:
            return
        self._peers.is_server = is_server
        if is_server:
            self._transport.set_handler(self.settings.protocol, self._server.handle)
        else:
            self._transport.remove_handler(self.settings.protocol)
        log.info("dht_mode", mode=mode)

    def bootstrap(self, addresses: Iterable[str]) -> None:
        """Add the operator's bootstrap peers, which are contacted whenever the table is empty.

        Addresses without `/p2p/<id>` are ignored, and so are peers beyond `MAX_BOOTSTRAP`.
        """
        given = {contact.peer: contact.addresses for contact in self._peers.given}
        for address in addresses:
            contact = contact_of(address)
            if contact is not None and contact.peer != self._transport.peer_id:
                places = dict.fromkeys((*given.get(contact.peer, ()), *contact.addresses))
                given[contact.peer] = tuple(places)[:MAX_ADDRESSES]
        self._peers.given = [Contact(peer, places) for peer, places in given.items()][:MAX_BOOTSTRAP]
        self._news.set()
        self._news = trio.Event()

    def addresses_changed(self) -> None:
        """Republish our provider records if our addresses have changed."""
        own = frozenset(self._peers.own().addresses)
        if own != self._was_at:
            self._was_at = own
            self._publisher.hurry()

    async def wait_joined(self) -> None:
        """Wait until some peer of the DHT has answered."""
        await self._joined.wait()

    # Lookups and publishing

    async def closest(self, key: bytes) -> list[Contact]:
        return await self._searches.closest(key)

    async def provide(self, digest: bytes) -> bool:
        """Announce that this peer has the file with this SHA-256, now and every 22 hours.

        Returns False if no peer was reached, and retries later. Raises `NetError` if too many files are provided.
        """
        key = _multihash(digest)
        if self.is_server and (own := self._peers.own()).addresses:
            self._providers.add(key, own, self._clock())
        return await self._publisher.provide(key)

    def stop_providing(self, digest: bytes) -> None:
        """Stop announcing this file. The records at other peers expire."""
        self._publisher.stop_providing(_multihash(digest))

    async def find_providers(self, digest: bytes, limit: int = 20) -> list[Contact]:
        """Return up to `limit` other peers that claim to have the file with this SHA-256."""
        key = _multihash(digest)
        return await self._searches.find_providers(key, limit, self._providers.get(key, self._clock()))

    async def put(self, key: bytes, value: bytes) -> bool:
        """Publish a value, now and every hour while it is valid. Raises `RecordError` if it is invalid.

        Returns False if no peer was reached, and retries later.
        """
        self._validators.validate(key, value, self._clock())
        if self.is_server:
            self._records.put(key, value, self._clock())
        return await self._publisher.put(key, value)

    async def get(self, key: bytes) -> bytes | None:
        """Return the best value among the peers nearest to `key`, and send it to those that lack it."""
        search = ValueSearch(key, self._validators, self.settings.quorum)
        for own in (self._records.get(key, self._clock()), self._publisher.value(key)):
            if own is not None:
                self._searches.receive(search, self._transport.peer_id, own)
        worse = await self._searches.find_value(key, search)
        if search.best is not None:
            await self._publisher.give(key, search.best, worse)
        return search.best

    # Upkeep

    async def _keep_published(self) -> None:
        await self._joined.wait()
        await self._publisher.run()

    async def _keep_joined(self) -> None:
        """Contact the bootstrap peers whenever the table is empty, and look up our own id periodically."""
        backoff = Backoff(self.settings.bootstrap_retry_s, self.settings.bootstrap_retry_max_s)
        attempt = 0
        own_key = peer_id_bytes(self._transport.peer_id)
        own_lookup_at = 0.0
        while True:
            news = self._news
            if not len(self.table):
                await self._join()
                own_lookup_at = trio.current_time()
            if len(self.table):
                attempt = 0
                if not self._joined.is_set():
                    self._joined.set()
                    await self._rest()
                if trio.current_time() >= own_lookup_at:
                    await self.closest(own_key)  # also gives our addresses to the nearest peers
                    own_lookup_at = trio.current_time() + self.settings.table.refresh_s
                await trio.sleep(WATCH_S)
            else:
                with trio.move_on_after(backoff.delay(attempt, self._rng)):
                    await news.wait()
                attempt = 0 if news.is_set() else attempt + 1

    async def _join(self) -> None:
        async with trio.open_nursery() as nursery:
            for contact in self._peers.given:
                nursery.start_soon(partial(self._peers.check, contact, is_given=True))

    async def _keep_up(self) -> None:
        """Check silent peers, refresh stale buckets and delete expired records."""
        while True:
            await trio.sleep(UPKEEP_S * self._rng.uniform(0.8, 1.2))
            for contact in self.table.to_probe(trio.current_time())[: 2 * MAX_REFRESHED]:
                await self._peers.check(contact)
            for number in self.table.buckets_to_refresh(trio.current_time())[:MAX_REFRESHED]:
                await self.closest(self.table.key_in_bucket(number, lambda: self._rng.randbytes(16)))
            self._records.expire(self._clock())
            self._providers.expire(self._clock())


def contact_of(address: str) -> Contact | None:
    """Return the contact at an address, or None if the address does not end in a valid peer id."""
    place, peer = split_peer(address)
    if peer is None:
        return None
    try:
        position_of_peer(PeerId(peer))
    except ValueError:
        return None
    return Contact(PeerId(peer), (place,))


def _multihash(digest: bytes) -> bytes:
    if len(digest) != 32:
        raise ValueError(f"a SHA-256 has 32 bytes, not {len(digest)}")
    return MULTIHASH + digest


VALID_S = 24 * 3600
RENEW_S = VALID_S / 2
PAUSE_S = 60.0
MAX_AUTHORS = 24  # whose pointers are read
MAX_READING = 4  # at once


class SwarmPointers:
    """Publishes and reads the records by which a newcomer finds a swarm's members and its newest model.

    A member announces itself as a provider of `swarm_topic`. It publishes a signed `SwarmPointer` to its newest
    snapshot, and provides that snapshot's root. A newcomer finds members by the topic, reads their pointers, picks the
    most believable one and looks up its providers.

    A new snapshot may exist every second, but at most one per `PAUSE_S` is published. An unchanged pointer is signed
    again before it expires. Publishing needs `run`. `clock` is Unix time.
    """

    def __init__(self, dht: Dht, identity: Identity, swarm: bytes, clock: Callable[[], float] = time.time) -> None:
        self._dht = dht
        self._identity = identity
        self._swarm = swarm
        self._clock = clock
        self._newest: SwarmPointer | None = None
        self._provided: bytes | None = None
        self._sequence = 0
        self._news = trio.Event()

    async def run(self) -> None:
        """Announce this peer as a member, and its newest snapshot, until cancelled."""
        await self._dht.wait_joined()
        await self._dht.provide(swarm_topic(self._swarm))
        try:
            while True:
                news = self._news
                if self._newest is not None:
                    await self._publish(self._newest)
                    await trio.sleep(PAUSE_S)
                with trio.move_on_after(RENEW_S):
                    await news.wait()
        finally:
            self._dht.stop_providing(swarm_topic(self._swarm))

    def announce(self, root: bytes, round: int, size_bytes: int = 0, name: str = "") -> None:
        """Set our newest snapshot, by the SHA-256 of its root block. Never blocks."""
        self._newest = SwarmPointer(
            self._swarm, root, self._identity.public_key, round, 0, 0, size_bytes=size_bytes, name=name
        )
        self._news.set()
        self._news = trio.Event()

    async def pointers(self, members: Iterable[PeerId] = ()) -> list[SwarmPointer]:
        """Return the members' pointers, the most believable first.

        `members` are known members. The DHT adds further authors, which may be strangers.
        """
        authors = list(dict.fromkeys(members))[:MAX_AUTHORS]
        if len(authors) < MAX_AUTHORS:
            named = [contact.peer for contact in await self.members()]
            authors = list(dict.fromkeys((*authors, *named)))[:MAX_AUTHORS]
        found: list[SwarmPointer] = []
        limiter = trio.CapacityLimiter(MAX_READING)

        async def read(author: PeerId) -> None:
            async with limiter:
                value = await self._dht.get(pointer_key(self._swarm, author))
            if value is not None:
                found.append(decode_pointer(value))

        async with trio.open_nursery() as nursery:
            for author in authors:
                nursery.start_soon(read, author)
        return ranked_pointers(found)

    async def members(self) -> list[Contact]:
        """Return the peers that claim to be members, with their addresses."""
        return await self._dht.find_providers(swarm_topic(self._swarm), MAX_AUTHORS)

    async def providers(self, digest: bytes, limit: int = 20) -> list[tuple[PeerId, tuple[str, ...]]]:
        """Return the peers that claim to have the file with this hash, with their addresses."""
        found = await self._dht.find_providers(digest, limit)
        return [(one.peer, tuple(f"{place}/p2p/{one.peer}" for place in one.addresses)) for one in found]

    async def _publish(self, draft: SwarmPointer) -> None:
        now = self._clock()
        # The wall clock in milliseconds keeps growing across restarts, so the sequence needs no file.
        self._sequence = max(self._sequence + 1, int(now * 1000))
        pointer = msgspec.structs.replace(draft, sequence=self._sequence, not_after=int(now) + VALID_S)
        try:
            if self._provided not in (None, draft.root):
                self._dht.stop_providing(self._provided)
            self._provided = draft.root
            await self._dht.provide(draft.root)
            key = pointer_key(self._swarm, self._identity.peer_id)
            await self._dht.put(key, encode_pointer(signed(self._identity, pointer)))
        except (NetError, RecordError) as error:
            log.warning("pointer_not_published", error=str(error))
