"""The DHT's contact with other peers: requests (`DhtClient`), the routing table (`KnownPeers`) and the `DhtServer`."""

from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import split_peer
from peer.core.routing.kademlia import (
    AddressCache,
    Contact,
    DialableAddresses,
    RoutingTable,
    ip_of,
    peer_id_bytes,
    position_of,
)
from peer.core.routing.kademlia_records import ProviderStore, RecordError, RecordStore
from peer.core.routing.rate_limits import PeerTokenBuckets
from peer.errors import FramingError, NetError
from peer.net.dht.settings import DhtSettings
from peer.net.dht.wire import KadMessage, KadMessageType, receive, send
from peer.net.dialing import DialRace
from peer.net.transport import CLEANUP_S, FaultLog, Stream, Transport

MAX_DIALS = 16  # at once


class DhtClient:
    """Sends requests to DHT peers, one per stream. It dials first if necessary, within the same deadline.

    Addresses come from strangers, so only those that are routable from here are dialed (`peer.core.routing.kademlia`).

    A table of hundreds of peers must not keep hundreds of connections. So the least recently used connection is closed
    when there are too many, unless another part of the daemon uses it (`is_in_use`).
    """

    def __init__(
        self,
        transport: Transport,
        settings: DhtSettings,
        realm: Callable[[], DialableAddresses],
        fault_log: FaultLog,
        is_in_use: Callable[[PeerId], bool],
    ) -> None:
        self._transport = transport
        self._settings = settings
        self._realm = realm
        self._fault_log = fault_log
        self._is_in_use = is_in_use
        self._opened: OrderedDict[PeerId, None] = OrderedDict()  # least recently used first
        self._in_flight: Counter[PeerId] = Counter()
        self._dials = trio.CapacityLimiter(MAX_DIALS)

    async def ask(self, contact: Contact, request: KadMessage, *, is_given: bool = False) -> KadMessage:
        """Send a request and return its answer. Raises `NetError`.

        `is_given` means that the operator configured the addresses, so all of them may be dialed.
        """
        async with self._stream(contact, is_given) as stream:
            await send(stream, request)
            answer = await receive(stream, is_public=self._settings.is_public)
        if answer is None or answer.kind is not request.kind:
            self._fault_log.note("bad_dht_answer", contact.peer)
            raise NetError("no answer, or one to another question")
        return answer

    async def notify(self, contact: Contact, message: KadMessage) -> None:
        """Send a message that has no answer, and wait until the remote has read it. Raises `NetError`."""
        async with self._stream(contact, is_given=False) as stream:
            await send(stream, message)
            await stream.send_eof()
            if await stream.receive_some(1):
                self._fault_log.note("bad_dht_answer", contact.peer)

    @asynccontextmanager
    async def _stream(self, contact: Contact, is_given: bool) -> AsyncIterator[Stream]:
        """Open a stream. The deadline also covers the body of the `async with`."""
        peer = contact.peer
        self._in_flight[peer] += 1
        stream = None
        is_done = False
        try:
            with trio.fail_after(self._settings.query_s):
                await self._connect(contact, is_given)
                stream = await self._transport.open_stream(peer, self._settings.protocol)
                yield stream
                await stream.aclose()
            is_done = True
        except trio.TooSlowError as error:
            raise NetError(f"{peer} did not answer within {self._settings.query_s:g} s") from error
        except FramingError as error:
            self._fault_log.note(error.kind, peer, detail=str(error))
            raise
        finally:
            self._in_flight[peer] -= 1
            if not self._in_flight[peer]:
                del self._in_flight[peer]
            if stream is not None and not is_done:
                with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                    await stream.reset()

    async def _connect(self, contact: Contact, is_given: bool) -> None:
        peer = contact.peer
        if self._transport.path(peer) is None:
            self._opened.pop(peer, None)
            await self._make_room()
            addresses = contact.addresses if is_given else self._realm().worth_dialing(contact.addresses)
            race = DialRace(self._dial, self._dials, has_answered=partial(self._transport.has_answered, peer))
            if not await race.run([f"{address}/p2p/{peer}" for address in addresses]):
                raise NetError(f"{peer} cannot be reached at any of {len(addresses)} addresses")
            self._opened[peer] = None
        elif peer in self._opened:
            self._opened.move_to_end(peer)

    async def _dial(self, address: str) -> bool:
        try:
            await self._transport.dial(address)
        except NetError:
            return False
        return True

    async def _make_room(self) -> None:
        for peer in list(self._opened):
            if len(self._opened) < self._settings.max_connections:
                return
            if self._in_flight[peer]:
                continue
            self._opened.pop(peer, None)  # another task may have removed it while we waited
            if self._transport.path(peer) is not None and not self._is_in_use(peer):
                await self._transport.disconnect(peer)


MAX_CHECKS = 32  # peers that wait to be checked
CHECK_AGAIN_S = 60.0  # before a requester that got no slot in the table is checked again
MAX_CHECKED = 1024


class KnownPeers:
    """The routing table and the address cache, which all parts of one DHT share. `addresses` returns ours.

    A peer that answers a request enters the table at once, because it is reachable and serves. A peer that sends us a
    request and claims to serve is first checked by a request of ours, one peer at a time. If it is connected from
    another IP than it publishes, it stays out until a lookup dials its published address.
    """

    def __init__(
        self,
        transport: Transport,
        settings: DhtSettings,
        fault_log: FaultLog,
        *,
        addresses: Callable[[], Sequence[str]],
        ip_of: Callable[[PeerId], str | None],
        is_in_use: Callable[[PeerId], bool],
    ) -> None:
        self.is_server = False
        self.own_id = transport.peer_id
        self.table = RoutingTable(transport.peer_id, settings.table)
        self.address_cache = AddressCache()
        self.calls = DhtClient(transport, settings, self.realm, fault_log, is_in_use)
        self.given: list[Contact] = []  # the operator's bootstrap peers
        self._addresses = addresses
        self._ip_of = ip_of
        self._realm_of: tuple[object, DialableAddresses] | None = None
        self._asked_back: OrderedDict[PeerId, float] = OrderedDict()  # time of the last check, oldest first
        self._send_check, self._checks = trio.open_memory_channel[Contact](MAX_CHECKS)

    async def check_askers(self) -> None:
        """Check the queued peers until cancelled."""
        async for contact in self._checks:
            await self.check(contact)

    def own(self) -> Contact:
        """Return our id and our published addresses."""
        places = [place for place, name in map(split_peer, self._addresses()) if name in (None, self.own_id)]
        return Contact(self.own_id, tuple(places)[:MAX_ADDRESSES])

    def realm(self) -> DialableAddresses:
        """Return the networks that can be dialed from here."""
        known = (tuple(self._addresses()), sum(len(contact.addresses) for contact in self.given))
        if self._realm_of is None or self._realm_of[0] != known:
            given = [address for contact in self.given for address in contact.addresses]
            self._realm_of = (known, DialableAddresses(known[0], given))
        return self._realm_of[1]

    def useful(self, contact: Contact) -> Contact:
        """Return the contact with only the addresses that can be dialed from here."""
        return Contact(contact.peer, self.realm().worth_dialing(contact.addresses))

    def dialable(self, contacts: Iterable[Contact]) -> list[Contact]:
        """Return the contacts that can be dialed from here, without our own."""
        useful = (self.useful(contact) for contact in contacts if contact.peer != self.own_id)
        return [contact for contact in useful if contact.addresses]

    def request(self, kind: KadMessageType, key: bytes, value: bytes | None = None) -> KadMessage:
        """Return a request that includes our addresses."""
        return KadMessage(kind, key, value, closer=(self.own(),), serves=self.is_server)

    async def find_node(self, contact: Contact, key: bytes, *, is_given: bool = False) -> Sequence[Contact]:
        """Return the peers near `key` that `contact` knows. Raises `NetError`."""
        answer = await self.calls.ask(contact, self.request(KadMessageType.FIND_NODE, key), is_given=is_given)
        return answer.closer

    async def check(self, contact: Contact, *, is_given: bool = False) -> None:
        """Query a peer for its own id, and update the table. A server answers with its addresses."""
        try:
            closer = await self.find_node(contact, peer_id_bytes(contact.peer), is_given=is_given)
        except NetError:
            self.table.failed(contact.peer)
            return
        itself = next((one for one in map(self.useful, closer) if one.peer == contact.peer and one.addresses), contact)
        seen_at = self._ip_of(contact.peer)
        if is_given or seen_at is None or any(ip_of(address) == seen_at for address in itself.addresses):
            self.answered(itself)

    def answered(self, contact: Contact) -> None:
        to_probe = self.table.heard(contact, trio.current_time(), self._ip_of(contact.peer))
        if to_probe is not None:
            self._check_soon(to_probe)

    def asked_by(self, peer: PeerId, itself: Contact | None, serves: bool) -> None:
        """Record a requester's addresses, and queue a check if it claims to serve.

        `itself` is None if the request omits its sender, as other implementations do. Such a peer is always checked.
        """
        useful = Contact(peer) if itself is None else self.useful(itself)
        if useful.addresses:
            self.address_cache.note(useful, trio.current_time())
        if (serves or itself is None) and peer not in self.table and self._is_to_be_asked_back(peer):
            self._check_soon(useful)

    def _is_to_be_asked_back(self, peer: PeerId) -> bool:
        """Return whether the last check of this peer is old enough.

        Two servers in a crowded subnet may have no slot for each other. They would otherwise check each other
        endlessly.
        """
        now = trio.current_time()
        if now - self._asked_back.get(peer, float("-inf")) < CHECK_AGAIN_S:
            return False
        self._asked_back[peer] = now
        self._asked_back.move_to_end(peer)
        if len(self._asked_back) > MAX_CHECKED:
            self._asked_back.popitem(last=False)
        return True

    def _check_soon(self, contact: Contact) -> None:
        with suppress(trio.WouldBlock):  # the peer's next request queues it again
            self._send_check.send_nowait(contact)


MAX_KEY_BYTES = 256
MAX_PROVIDERS_ANSWERED = 32
MAX_ASKERS = 1024  # peers whose rate limit is remembered; a forgotten peer starts with a full allowance
MULTIHASH = bytes.fromhex("1220")  # SHA-256, 32 bytes


class DhtServer:
    """Answers DHT requests. Only peers that are reachable run it. `clock` is Unix time.

    Requests on a stream are sequential. A peer that exceeds its rate limit loses the stream.
    `peer.core.routing.kademlia_records` decides which records are stored. A rejected record counts as a fault and ends
    the stream, as in other implementations.
    """

    def __init__(
        self,
        peers: KnownPeers,
        settings: DhtSettings,
        records: RecordStore,
        providers: ProviderStore,
        clock: Callable[[], float],
        fault_log: FaultLog,
    ) -> None:
        self._peers = peers
        self._settings = settings
        self._records, self._providers = records, providers
        self._clock = clock
        self._fault_log = fault_log
        self._allowances = PeerTokenBuckets(settings.max_burst, settings.max_requests_per_s, MAX_ASKERS)
        self.num_answered = 0

    async def handle(self, stream: Stream) -> None:
        try:
            for _ in range(self._settings.max_requests_per_stream):
                with trio.fail_after(self._settings.idle_s):
                    request = await receive(stream)
                    if request is None:
                        break
                    await self._serve(stream, request)
            with trio.move_on_after(self._settings.idle_s):
                await stream.aclose()
        except (FramingError, RecordError) as error:
            self._fault_log.note(error.kind, stream.peer, detail=str(error))
        except trio.TooSlowError, NetError:
            pass  # the client is idle, does not read, or has disconnected

    async def _serve(self, stream: Stream, request: KadMessage) -> None:
        if not self._allowances.take(stream.peer, trio.current_time()):
            raise RecordError("dht_flood")
        if len(request.key) > MAX_KEY_BYTES:
            raise FramingError("bad_message", f"a key of {len(request.key)} bytes")
        itself = next((contact for contact in request.closer if contact.peer == stream.peer), None)
        self._peers.asked_by(stream.peer, itself, request.serves)
        answer = self._answer(stream.peer, request)
        if answer is not None:
            await send(stream, answer)
            self.num_answered += 1

    def _answer(self, asker: PeerId, request: KadMessage) -> KadMessage | None:
        key, now = request.key, self._clock()
        match request.kind:
            case KadMessageType.PING:
                return KadMessage(KadMessageType.PING)
            case KadMessageType.FIND_NODE:
                return KadMessage(
                    KadMessageType.FIND_NODE, closer=(*self._found(asker, key), *self._closer(asker, key))
                )
            case KadMessageType.GET_VALUE:
                return KadMessage(KadMessageType.GET_VALUE, key, self._records.get(key, now), self._closer(asker, key))
            case KadMessageType.PUT_VALUE:
                if request.value is None:
                    raise FramingError("bad_message", "nothing to put")
                self._records.put(key, request.value, now)
                return KadMessage(KadMessageType.PUT_VALUE, key, request.value)
            case KadMessageType.GET_PROVIDERS:
                found = tuple(
                    self._with_newest_addresses(one) for one in self._providers.get(key, now)[:MAX_PROVIDERS_ANSWERED]
                )
                return KadMessage(KadMessageType.GET_PROVIDERS, key, closer=self._closer(asker, key), providers=found)
            case KadMessageType.ADD_PROVIDER:
                self._add_provider(asker, request, now)
                return None

    def _add_provider(self, asker: PeerId, request: KadMessage, now: float) -> None:
        if not request.key.startswith(MULTIHASH) or len(request.key) != len(MULTIHASH) + 32:
            raise RecordError("bad_record", "not the SHA-256 of anything")
        from_asker = [contact for contact in request.providers if contact.peer == asker]
        if len(from_asker) < len(request.providers):
            self._fault_log.note("foreign_provider", asker)
        for contact in from_asker[:1]:
            if contact.addresses and not self._providers.add(request.key, contact, now):
                raise RecordError("too_many_records")

    def _closer(self, asker: PeerId, key: bytes) -> tuple[Contact, ...]:
        return tuple(self._peers.table.closest(position_of(key), self._settings.table.k, without=(asker,)))

    def _found(self, asker: PeerId, key: bytes) -> tuple[Contact, ...]:
        """Return the peer whose id is `key`, if we know its addresses and `_closer` does not list it."""
        own = self._peers.own()
        if key == peer_id_bytes(own.peer):
            return (own,) if own.addresses else ()
        contact = self._peers.address_cache.of_bytes(key, trio.current_time())
        is_listed = contact is None or contact.peer == asker or contact.peer in self._peers.table
        return () if contact is None or is_listed else (contact,)

    def _with_newest_addresses(self, provider: Contact) -> Contact:
        return self._peers.address_cache.of(provider.peer, trio.current_time()) or provider
