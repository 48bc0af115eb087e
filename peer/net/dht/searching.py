"""Lookups and publishing in the DHT: the I/O around the Kademlia cores in `peer.core.routing`."""

import random
from collections.abc import Awaitable, Callable, Sequence

import trio

from peer.core.messages import PeerId
from peer.core.routing.kademlia import Contact, position_of
from peer.core.routing.kademlia_lookup import Lookup
from peer.core.routing.kademlia_records import RecordError, RepublishSchedule, Validators, ValueSearch
from peer.errors import NetError
from peer.net.dht.neighbourhood import KnownPeers
from peer.net.dht.settings import DhtSettings
from peer.net.dht.wire import KadMessage, KadMessageType
from peer.net.transport import FaultLog

MAX_PROVIDERS = 64

Query = Callable[[Contact], Awaitable[Sequence[Contact]]]


class DhtLookups:
    """Looks up the nearest peers, values and providers, at most `max_lookups` at once. `clock` is Unix time."""

    def __init__(
        self, peers: KnownPeers, settings: DhtSettings, clock: Callable[[], float], fault_log: FaultLog
    ) -> None:
        self._peers = peers
        self._settings = settings
        self._clock = clock
        self._fault_log = fault_log
        self._limiter = trio.CapacityLimiter(settings.max_lookups)

    async def closest(self, key: bytes) -> list[Contact]:
        """Return the peers nearest to a key that answered, nearest first."""
        lookup = await self._look_up(key, lambda contact: self._peers.find_node(contact, key))
        return lookup.closest()

    async def find_providers(self, key: bytes, limit: int, known: Sequence[Contact]) -> list[Contact]:
        """Return up to `limit` providers of a multihash, each once, beginning with those that are `known` here."""
        own = self._peers.own_id
        found = {contact.peer: contact for contact in known if contact.peer != own}
        limit = min(limit, MAX_PROVIDERS)

        async def ask(contact: Contact) -> Sequence[Contact]:
            answer = await self._peers.calls.ask(contact, self._peers.request(KadMessageType.GET_PROVIDERS, key))
            for provider in map(self._peers.useful, answer.providers):
                is_better = provider.peer not in found or not found[provider.peer].addresses
                if is_better and provider.peer != own and len(found) < MAX_PROVIDERS:
                    found[provider.peer] = provider
            return answer.closer

        await self._look_up(key, ask, lambda: len(found) >= limit)
        return list(found.values())[:limit]

    async def find_value(self, key: bytes, search: ValueSearch) -> list[Contact]:
        """Feed `search` with the values of the peers nearest to `key`. Returns the peers that lack the best value."""

        async def ask(contact: Contact) -> Sequence[Contact]:
            answer = await self._peers.calls.ask(contact, self._peers.request(KadMessageType.GET_VALUE, key))
            self.receive(search, contact.peer, answer.value)
            return answer.closer

        lookup = await self._look_up(key, ask, lambda: search.is_enough)
        worse = set(search.to_repair())
        return [contact for contact in lookup.closest() if contact.peer in worse]

    def receive(self, search: ValueSearch, peer: PeerId, value: bytes | None) -> None:
        """Add one value to the search. An invalid value counts as a fault."""
        try:
            search.receive(peer, value, self._clock())
        except RecordError as error:
            if error.kind != "record_expired":  # an expired value was valid once, so it is no fault
                self._fault_log.note(error.kind, peer, detail=str(error))

    async def _look_up(self, key: bytes, query: Query, is_enough: Callable[[], bool] = lambda: False) -> Lookup:
        """Run one lookup. `query` sends the request to one peer and raises `NetError` if that fails."""
        target = position_of(key)
        table = self._peers.table
        async with self._limiter:
            seeds = table.closest(target, self._settings.table.k)
            lookup = Lookup(self._peers.own_id, target, seeds, self._settings.lookup)
            with trio.move_on_after(self._settings.lookup_s):
                await self._drive(lookup, query, is_enough)
        table.looked_up(target, trio.current_time())
        return lookup

    async def _drive(self, lookup: Lookup, query: Query, is_enough: Callable[[], bool]) -> None:
        progress = trio.Event()

        async def ask(contact: Contact) -> None:
            try:
                closer = await query(contact)
            except NetError:
                self._peers.table.failed(contact.peer)
                lookup.failed(contact.peer)
            else:
                self._peers.answered(contact)
                lookup.answered(contact.peer, self._peers.dialable(closer))
            progress.set()

        async with trio.open_nursery() as nursery:
            while not (is_enough() or lookup.is_over):
                for contact in lookup.next_queries(trio.current_time()):
                    nursery.start_soon(ask, contact)
                timer = lookup.get_timer()
                with trio.move_on_at(float("inf") if timer is None else timer):
                    await progress.wait()
                    progress = trio.Event()
                lookup.handle_timer(trio.current_time())
            nursery.cancel_scope.cancel()


MAX_PUBLISHED = 1024
MAX_REPLICATING = 5  # concurrent store requests


class Publisher:
    """Publishes values and provider records, and republishes them before they expire. `clock` is Unix time."""

    def __init__(
        self,
        peers: KnownPeers,
        searches: DhtLookups,
        validators: Validators,
        settings: DhtSettings,
        rng: random.Random,
        clock: Callable[[], float],
    ) -> None:
        self._peers = peers
        self._searches = searches
        self._validators = validators
        self._clock = clock
        self._provided = RepublishSchedule(settings.reprovide_s, rng, MAX_PUBLISHED)
        self._put = RepublishSchedule(settings.republish_s, rng, MAX_PUBLISHED)
        self._values: dict[bytes, bytes] = {}
        self._wakeup = trio.Event()

    async def run(self) -> None:
        """Republish records when they are due, until cancelled."""
        while True:
            news, now = self._wakeup, trio.current_time()
            if (key := self._provided.next_due(now)) is not None:
                await self._publish(self._provided, key, self._announce)
            elif (key := self._put.next_due(now)) is not None:
                await self._publish(self._put, key, self._store)
            else:
                timers = [timer for part in (self._provided, self._put) if (timer := part.get_timer()) is not None]
                with trio.move_on_at(min(timers, default=float("inf"))):
                    await news.wait()

    def hurry(self) -> None:
        """Republish all provider records soon, because our addresses have changed."""
        self._provided.hurry(trio.current_time())
        self._wake()

    async def provide(self, key: bytes) -> bool:
        """Announce that we have the file with this hash. Returns False if no peer was reached. Raises `NetError`."""
        if not self._provided.add(key, trio.current_time()):
            raise NetError(f"more than {MAX_PUBLISHED} things are provided already")
        return await self._publish(self._provided, key, self._announce)

    def stop_providing(self, key: bytes) -> None:
        self._provided.remove(key)

    async def put(self, key: bytes, value: bytes) -> bool:
        """Publish a value. Returns False if no peer was reached. Raises `RecordError` and `NetError`."""
        self._validators.validate(key, value, self._clock())
        if not self._put.add(key, trio.current_time()):
            raise NetError(f"more than {MAX_PUBLISHED} values are published already")
        self._values[key] = value
        return await self._publish(self._put, key, self._store)

    def value(self, key: bytes) -> bytes | None:
        """Return the value that we have published under `key`."""
        return self._values.get(key)

    async def give(self, key: bytes, value: bytes, contacts: Sequence[Contact]) -> int:
        """Store a value at these peers. Returns how many accepted it."""
        request = self._peers.request(KadMessageType.PUT_VALUE, key, value)
        return await self._send_to_all(contacts, lambda contact: self._peers.calls.ask(contact, request))

    async def _publish(
        self, publications: RepublishSchedule, key: bytes, publish: Callable[[bytes], Awaitable[int]]
    ) -> bool:
        num_reached = 0
        try:
            num_reached = await publish(key)
        finally:
            publications.done(key, trio.current_time(), is_published=num_reached > 0)
            self._wake()
        return num_reached > 0

    async def _announce(self, key: bytes) -> int:
        own = self._peers.own()
        if not own.addresses:
            return 0
        message = KadMessage(
            KadMessageType.ADD_PROVIDER, key, closer=(own,), providers=(own,), serves=self._peers.is_server
        )
        nearest = await self._searches.closest(key)
        return await self._send_to_all(nearest, lambda contact: self._peers.calls.notify(contact, message))

    async def _store(self, key: bytes) -> int:
        value = self._values[key]
        try:
            self._validators.validate(key, value, self._clock())
        except RecordError:  # it has expired
            self._put.remove(key)
            del self._values[key]
            return 0
        return await self.give(key, value, await self._searches.closest(key))

    async def _send_to_all(self, contacts: Sequence[Contact], send: Callable[[Contact], Awaitable[object]]) -> int:
        limiter = trio.CapacityLimiter(MAX_REPLICATING)
        num_reached = 0

        async def one(contact: Contact) -> None:
            nonlocal num_reached
            async with limiter:
                try:
                    await send(contact)
                except NetError:
                    self._peers.table.failed(contact.peer)
                else:
                    num_reached += 1

        async with trio.open_nursery() as nursery:
            for contact in contacts:
                nursery.start_soon(one, contact)
        return num_reached

    def _wake(self) -> None:
        self._wakeup.set()
        self._wakeup = trio.Event()
