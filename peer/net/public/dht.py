"""The client of the public DHT: it finds nodes, and writes and reads notes.

It has a separate transport that does not listen, with a new key at each start. So DHT nodes see neither the device's
peer id nor its port. It serves nothing, sends no request by itself, and closes its connections after a quiet minute.
"""

import os
import random
import socket
import time
from collections.abc import Callable, Iterable, Sequence

import dns.asyncresolver
import dns.exception
import structlog
import trio

from peer.core.messages import PeerId
from peer.core.routing.addresses import address_group, scope_of, split_peer
from peer.core.routing.kademlia import Contact, ip_of, is_ed25519, peer_id_bytes
from peer.core.routing.kademlia_records import RecordError, Validators, ValueSearch
from peer.core.timers import Backoff
from peer.identity import public_key_of
from peer.net.dht.dht import contact_of
from peer.net.dht.neighbourhood import KnownPeers
from peer.net.dht.searching import DhtLookups, Publisher
from peer.net.dht.settings import DhtSettings
from peer.net.dht.wire import is_plain_tcp
from peer.net.libp2p_host import Libp2pTransport
from peer.net.public.notes import Note, NoteValidator, day_of, days_to_read
from peer.net.transport import FaultLog

SETTINGS = DhtSettings("/ipfs/kad/1.0.0", is_public=True, query_s=10.0, lookup_s=30.0, max_connections=16)
REJOIN = Backoff(2.0, 60.0)
QUIET_S = 60.0
RESOLVE_S = 10.0
MAX_DEPTH = 3  # of `/dnsaddr/` records that name further ones
MAX_RECORDS = 16  # followed per name
MAX_REMEMBERED = 32
MAX_GREETED = 8  # nodes that are dialed to join

log = structlog.get_logger()


def well_known_nodes() -> tuple[str, ...]:
    """Return the bootstrap nodes of IPFS, as kubo 0.40 lists them. No other code names a public node."""
    return (
        "/dnsaddr/bootstrap.libp2p.io/p2p/QmNnooDu7bfjPFoTZYxMNLWUQJyrVwtbZg5gBMjTezGAJN",
        "/dnsaddr/bootstrap.libp2p.io/p2p/QmQCU2EcMqAqQPR2i9bChDtGNJchTbq5TbXJJ16u19uLTa",
        "/dnsaddr/bootstrap.libp2p.io/p2p/QmbLHAnMoJPWSCR5Zhtx6BHJX9KiKNN6tpvbUcqanj75Nb",
        "/dnsaddr/bootstrap.libp2p.io/p2p/QmcZf59bWwK5XFi76CZX8cbJ4BhTzzA3gU1ZjYZcYW3dwt",
        "/dnsaddr/va1.bootstrap.libp2p.io/p2p/12D3KooWKnDdG3iXw9eTFijk3EWSunZcFi54Zka4wmtqtt6rPxc8",
        "/ip4/104.131.131.82/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",
    )


def is_loopback_only(listen: Iterable[str]) -> bool:
    """Return whether a device listens on loopback only. Such a device stays out of the public network."""
    return {scope_of(ip_of(address) or "") for address in listen} == {"loopback"}


async def resolve(address: str, depth: int = 0) -> list[str]:
    """Return the TCP addresses with an IP that a node's address leads to (multiaddr specs, protocols/DNSADDR.md)."""
    place, peer = split_peer(address)
    try:
        match place.split("/"):
            case ["", "dnsaddr", name] if depth < MAX_DEPTH:
                listed = [text.removeprefix("dnsaddr=") for text in await _text_records(f"_dnsaddr.{name}")]
                named = [one for one in listed if split_peer(one)[1] == peer][:MAX_RECORDS]
                return [found for one in named for found in await resolve(one, depth + 1)]
            case ["", "dns" | "dns4" | "dns6", name, "tcp", port]:
                answers = await trio.socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
                ips = [str(answer[4][0]) for answer in answers]
                return [f"/ip{6 if ':' in ip else 4}/{ip}/tcp/{port}/p2p/{peer}" for ip in ips]
    except (OSError, UnicodeError, dns.exception.DNSException) as error:
        log.debug("name_not_resolved", address=address, error=str(error))
    return [address] if is_plain_tcp(address) else []


async def _text_records(name: str) -> list[str]:
    """Return the TXT records of a DNS name. Raises `DNSException`."""
    answer = await dns.asyncresolver.Resolver().resolve(name, "TXT")  # a new one reads the current network's settings
    return [b"".join(record.strings).decode("ascii", "replace") for record in answer]


class PublicDht:
    """Uses the public DHT while `run` is running. Each operation joins it if necessary.

    It joins through the nodes in `configured`. Without them, it tries `remembered` and then the well-known nodes.
    `clock` is Unix time.
    """

    def __init__(
        self,
        configured: Sequence[str],
        rng: random.Random,
        remembered: Sequence[str] = (),
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.nodes = [] if configured else list(remembered)  # that have answered lately, each in another network
        self.is_silent = False  # the last attempt to join has failed
        self._configured, self._rng, self._clock = configured, rng, clock
        self._transport = transport = Libp2pTransport(os.urandom(32), [], any_key=True)
        self._validators = Validators({"ipns": NoteValidator()})
        faults = FaultLog("public_dht_fault")
        self._peers = KnownPeers(
            transport, SETTINGS, faults, addresses=tuple, ip_of=transport.ip_of, is_in_use=lambda _peer: False
        )
        self._searches = DhtLookups(self._peers, SETTINGS, clock, faults)
        self._publisher = Publisher(self._peers, self._searches, self._validators, SETTINGS, rng, clock)
        self._joining = trio.Lock()
        self._num_failures, self._join_at = 0, float("-inf")

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self._transport.run)
            task_status.started()
            while True:
                await trio.sleep(QUIET_S / 4)
                for connection in self._transport.swarm.all_connections():
                    if connection.quiet_s(trio.current_time()) > QUIET_S:
                        connection.abort("idle")

    async def random_nodes(self) -> list[str]:
        """Return the addresses of the nodes near a random key that have answered, each in another network."""
        return _spread(await self._closest(self._rng.randbytes(32)))

    async def write(self, secret: bytes, member: PeerId, addresses: Sequence[str]) -> bool:
        """Store today's note of `member`. Returns False if no node has accepted it.

        An address without a peer id is the member's. One with a peer id belongs to a member that relays for it.
        """
        note = Note(secret, member, day_of(self._clock()))
        nearest = await self._closest(note.key)
        return await self._publisher.give(note.key, note.seal(addresses, self._clock()), nearest) > 0

    async def read(self, secret: bytes, member: PeerId) -> dict[PeerId, list[str]]:
        """Return the addresses in the note of `member`, without peer ids, by the member that they lead to."""
        for note in (Note(secret, member, day) for day in days_to_read(self._clock())):
            if not await self._join():
                break
            search = ValueSearch(note.key, self._validators, SETTINGS.quorum)
            await self._searches.find_value(note.key, search)
            try:
                if search.best is not None:
                    return _by_member(note.read(search.best), member)
            except (RecordError, ValueError) as error:
                log.info("note_unreadable", peer=member, error=str(error))
        return {}

    async def _closest(self, key: bytes) -> list[Contact]:
        nearest = await self._searches.closest(key) if await self._join() else []
        self.nodes = _spread(self._answering()) or self.nodes
        return nearest

    def _answering(self) -> list[Contact]:
        return self._peers.table.closest(0, 2 * MAX_REMEMBERED)

    async def _join(self) -> bool:
        """Return whether a node answers. If none does, join again, with growing pauses between the attempts."""
        async with self._joining:
            if not self._answering() and trio.current_time() >= self._join_at:
                await self._greet(self._rng.sample(self.nodes, min(MAX_GREETED, len(self.nodes))))
                if not self._answering():
                    await self._greet(self._configured or well_known_nodes())
                self.is_silent = not self._answering()
                self._num_failures = self._num_failures + 1 if self.is_silent else 0
                self._join_at = trio.current_time() + REJOIN.delay(self._num_failures, self._rng)
            return bool(self._answering())

    async def _greet(self, addresses: Sequence[str]) -> None:
        """Query these nodes at once. Those that answer enter the routing table."""

        async def greet(address: str) -> None:
            with trio.move_on_after(RESOLVE_S + SETTINGS.query_s):
                contacts = [one for one in map(contact_of, await resolve(address)) if one is not None]
                if contacts:
                    contact = Contact(contacts[0].peer, tuple(one.addresses[0] for one in contacts)[:4])
                    if contact not in self._peers.given and address in self._configured:
                        self._peers.given.append(contact)  # allows private addresses if the operator has named one
                    await self._peers.check(contact, is_given=True)

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(greet, address)


def _spread(contacts: Iterable[Contact]) -> list[str]:
    """Return one address per network, of nodes with an Ed25519 key. The device's own transport accepts no others."""
    found: dict[str, str] = {}
    for contact in contacts:
        address = min(contact.addresses, key=lambda one: not one.startswith("/ip4/"), default="")
        if (ip := ip_of(address)) is not None and is_ed25519(peer_id_bytes(contact.peer)):
            found.setdefault(address_group(ip) or contact.peer, f"{address}/p2p/{contact.peer}")
    return list(found.values())[:MAX_REMEMBERED]


def _by_member(addresses: Iterable[str], author: PeerId) -> dict[PeerId, list[str]]:
    """Group the addresses of a note. Raises `ValueError` for an invalid peer id."""
    found: dict[PeerId, list[str]] = {}
    for way, named in map(split_peer, addresses):
        member = PeerId(named or author)
        public_key_of(member)
        found.setdefault(member, []).append(way)
    return found
