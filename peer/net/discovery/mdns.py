"""Finds members in the LAN by multicast DNS [libp2p specs, discovery/mdns.md; RFC 6762, RFC 6763].

    question   _p2p._udp.local PTR
    answer     PTR <name>._p2p._udp.local, with TXT "dnsaddr=<address>/p2p/<id>" ..., SRV and A

`name` is random and has no meaning. Like a private libp2p network, each swarm has a separate service, `_p2p-<start of
its id>._udp.local`. So devices of different swarms neither find nor dial each other.

A peer sends the question when it starts, and then at growing intervals. Answers are multicast too, so one answer
informs all peers. A peer answers at most once a second [RFC 6762, section 6].

Only interfaces on which the transport listens are used, except loopback. If multicast or its port is unavailable, the
daemon logs one line and continues. It retries periodically, because interfaces change.

`zeroconf` encodes and decodes the packets. Its service is not used, because that runs asyncio in a thread and has an
unbounded cache of strangers' records.
"""

import logging
import random
import socket
import string
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

import structlog
import trio

# The package's public names would load its whole server, which takes 3 MB (`peer.net.stack.imports`).
from zeroconf._dns import DNSAddress, DNSPointer, DNSQuestion, DNSService, DNSText
from zeroconf._protocol.incoming import DNSIncoming
from zeroconf._protocol.outgoing import DNSOutgoing

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import endpoint_of, is_circuit, scope_of, split_peer
from peer.core.routing.discovery import MAX_ADDRESS_CHARS
from peer.identity import is_peer_id
from peer.net.transport import interface_addresses

STANDARD: Final = "_p2p._udp.local."
TTL_S: Final = 120
MAX_PACKET = 9000  # RFC 6762, section 17
MAX_PEERS_IN_PACKET = 8
MAX_RECORDS = 64
PTR, TXT, SRV, ANY, A = 12, 16, 33, 255, 1
IN, UNIQUE = 1, 0x8000  # UNIQUE: this record replaces older ones of the name ("cache flush")
QUERY, RESPONSE = 0x0000, 0x8400  # authoritative, as every answer of multicast DNS
KEY = b"dnsaddr"

logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it complains of each packet that it cannot read


def service_of(swarm: bytes) -> str:
    """Return a swarm's service name. With the hyphen, it has the maximum of 15 characters."""
    return f"_p2p-{swarm.hex()[:10]}._udp.local."


@dataclass(frozen=True, slots=True)
class MdnsPacket:
    """The part of a packet that concerns our service: a question, or the addresses of peers."""

    is_asked: bool
    found: dict[PeerId, tuple[str, ...]]  # addresses with `/p2p/<id>`


def question(service: str) -> bytes:
    """Return the packet that queries a service."""
    out = DNSOutgoing(QUERY)
    out.add_question(DNSQuestion(service, PTR, IN))
    return out.packets()[0]


def answer(service: str, name: str, ip: str, addresses: Sequence[str], ttl_s: int = TTL_S) -> bytes:
    """Return the packet that announces our addresses on the interface with `ip`. A `ttl_s` of 0 withdraws them."""
    instance, host = f"{name}.{service}", f"{name}.p2p.local."
    places = [KEY + b"=" + address.encode() for address in addresses[:MAX_ADDRESSES]]
    text = b"".join(bytes((len(place),)) + place for place in places if len(place) < 256)
    endpoints = [endpoint for address in addresses if (endpoint := endpoint_of(address)) is not None]
    port = endpoints[0].port if endpoints else 0
    out = DNSOutgoing(RESPONSE)
    out.add_answer_at_time(DNSPointer(service, PTR, IN, ttl_s, instance), 0)
    out.add_additional_answer(DNSText(instance, TXT, IN | UNIQUE, ttl_s, text))
    out.add_additional_answer(DNSService(instance, SRV, IN | UNIQUE, ttl_s, 0, 0, port, host))
    out.add_additional_answer(DNSAddress(host, A, IN | UNIQUE, ttl_s, socket.inet_aton(ip)))
    return out.packets()[0]


def read(packet: bytes, sender_ip: str, service: str, name: str) -> MdnsPacket:
    """Parse a packet. An invalid packet gives an empty result.

    Only addresses with the sender's IP are accepted, so that a sender cannot make us dial a third party.
    """
    message = DNSIncoming(packet)
    if not message.valid:
        return MdnsPacket(is_asked=False, found={})
    if message.is_query():
        names = {question.name.lower() for question in message.questions if question.type in (PTR, TXT, SRV, ANY)}
        return MdnsPacket(is_asked=not names.isdisjoint((service, f"{name}.{service}")), found={})
    texts = [
        record.text
        for record in message.answers()[:MAX_RECORDS]
        if isinstance(record, DNSText) and record.ttl > 0 and record.name.lower().endswith(f".{service}")
    ]
    return MdnsPacket(is_asked=False, found=_peers(texts, sender_ip))


def _peers(texts: Iterable[bytes], sender_ip: str) -> dict[PeerId, tuple[str, ...]]:
    found: dict[PeerId, list[str]] = {}
    for text in texts:
        for address in _addresses(text):
            place, peer = split_peer(address)
            endpoint = endpoint_of(place)
            if peer is None or endpoint is None or endpoint.ip != sender_ip or not is_peer_id(peer):
                continue
            if peer not in found and len(found) == MAX_PEERS_IN_PACKET:
                continue
            found.setdefault(PeerId(peer), []).append(address)
    return {peer: tuple(dict.fromkeys(places))[:MAX_ADDRESSES] for peer, places in found.items()}


def _addresses(text: bytes) -> Iterator[str]:
    """Yield the addresses in a TXT record. py-libp2p numbers the keys: `dnsaddr`, `dnsaddr1`, ..."""
    at = 0
    while at < len(text):
        entry = text[at + 1 : at + 1 + text[at]]
        at += 1 + text[at]
        key, separator, value = entry.partition(b"=")
        if separator and key.rstrip(b"0123456789").lower() == KEY and value.isascii():
            address = value.decode()
            if len(address) <= MAX_ADDRESS_CHARS and not is_circuit(address):
                yield address


GROUP, PORT = "224.0.0.251", 5353
ANSWER_PAUSE_S = 1.0  # RFC 6762, section 6: a record is not multicast more often
ANSWER_DELAY_S = (0.02, 0.12)  # ditto: a random delay, so that not all peers answer at once
FIRST_QUESTION_S, QUESTION_FACTOR, LAST_QUESTION_S = 1.0, 3.0, 300.0  # section 5.2: at least doubling, an hour at most
RETRY_S = 60.0
GOODBYE_S = 0.5
MAX_PACKETS_PER_S = 200  # in a flood, the kernel drops the rest

log = structlog.get_logger()

OnFound = Callable[[PeerId, tuple[str, ...]], None]


class Multicast(Protocol):
    """Multicast on several interfaces, which are identified by their IP. Methods may raise `OSError`."""

    def use(self, ips: Sequence[str]) -> None:
        """Receive on exactly these interfaces."""

    async def send(self, packet: bytes, ip: str) -> None:
        """Multicast a packet on the interface with `ip`."""

    async def receive(self) -> tuple[bytes, str]:
        """Return the next packet and the IP that it came from."""

    def close(self) -> None:
        """Stop receiving."""


class MulticastSocket:
    """The real `Multicast`. Raises `OSError` if multicast is unavailable."""

    def __init__(self) -> None:
        self._ips: frozenset[str] = frozenset()
        self._socket = trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if hasattr(socket, "SO_REUSEPORT"):  # others on this device do mDNS too
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
        except OSError:
            self._socket.close()
            raise

    async def bind(self) -> None:
        await self._socket.bind(("", PORT))

    def use(self, ips: Sequence[str]) -> None:
        for ip in self._ips - set(ips):
            with suppress(OSError):  # the kernel has already left if the address was removed
                self._set_member(socket.IP_DROP_MEMBERSHIP, ip)
            self._ips -= {ip}
        for ip in set(ips) - self._ips:
            self._set_member(socket.IP_ADD_MEMBERSHIP, ip)
            self._ips |= {ip}

    def _set_member(self, option: int, ip: str) -> None:
        self._socket.setsockopt(
            socket.IPPROTO_IP, option, struct.pack("4s4s", socket.inet_aton(GROUP), socket.inet_aton(ip))
        )

    async def send(self, packet: bytes, ip: str) -> None:
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(ip))
        await self._socket.sendto(packet, (GROUP, PORT))

    async def receive(self) -> tuple[bytes, str]:
        packet, (ip, _) = await self._socket.recvfrom(MAX_PACKET)
        return packet, ip

    def close(self) -> None:
        self._socket.close()


async def open_multicast() -> Multicast:
    """Open the device's multicast. Raises `OSError`."""
    multicast = MulticastSocket()
    try:
        await multicast.bind()
    except OSError:
        multicast.close()
        raise
    return multicast


class Mdns:
    """Announces our addresses and reports other peers to `on_found`. `addresses()` include `/p2p/<id>`."""

    def __init__(
        self,
        own: PeerId,
        service: str,
        rng: random.Random,
        *,
        addresses: Callable[[], Sequence[str]],
        on_found: OnFound,
        interfaces: Callable[[], Sequence[str]] = lambda: interface_addresses(socket.AF_INET),
        open_medium: Callable[[], Awaitable[Multicast]] = open_multicast,
    ) -> None:
        self._own = own
        self._service = service
        self._name = "".join(rng.choices(string.ascii_lowercase + string.digits, k=32))
        self._rng = rng
        self._addresses = addresses
        self._on_found = on_found
        self._interfaces = interfaces
        self._open_medium = open_medium
        self._is_asked = trio.Event()
        self._is_moved = trio.Event()
        self._has_logged = False

    def addresses_changed(self) -> None:
        self._is_moved.set()
        self._is_asked.set()

    async def run(self) -> None:
        """Query and answer until cancelled, then withdraw our announcement."""
        while True:
            moved = self._is_moved = trio.Event()
            if self._places():
                try:
                    await self._take_part()
                except* OSError as errors:
                    self._log_once(OSError(str(errors.exceptions[0])))
            with trio.move_on_after(RETRY_S):
                await moved.wait()

    def _log_once(self, error: OSError) -> None:
        if not self._has_logged:
            self._has_logged = True
            log.info("no_mdns", reason=str(error), consequence="members in this LAN are not found automatically")

    def _places(self) -> dict[str, list[str]]:
        """Return our addresses by the interface that they belong to."""
        here = {ip for ip in self._interfaces() if scope_of(ip) not in ("loopback", "unusable")}
        places: dict[str, list[str]] = {}
        for address in self._addresses():
            endpoint = endpoint_of(address)
            if endpoint is not None and endpoint.ip in here:
                places.setdefault(endpoint.ip, []).append(address)
        return places

    async def _take_part(self) -> None:
        multicast: Multicast = await self._open_medium()
        try:
            multicast.use(sorted(self._places()))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._listen, multicast)
                nursery.start_soon(self._answer, multicast)
                nursery.start_soon(self._ask, multicast)
        finally:
            with trio.CancelScope(deadline=trio.current_time() + GOODBYE_S, shield=True):
                await self._withdraw(multicast)
            multicast.close()

    async def _withdraw(self, multicast: Multicast) -> None:
        with suppress(OSError):  # usually the same error that made us stop
            await self._announce(multicast, ttl_s=0)

    async def _announce(self, multicast: Multicast, ttl_s: int = TTL_S) -> None:
        for ip, addresses in sorted(self._places().items()):
            await multicast.send(answer(self._service, self._name, ip, addresses, ttl_s), ip)

    async def _ask(self, multicast: Multicast) -> None:
        """Send questions. Each one also triggers our answer, which saves other peers a question."""
        pause_s = FIRST_QUESTION_S
        while True:
            self._is_asked.set()
            for ip in sorted(self._places()):
                await multicast.send(question(self._service), ip)
            await trio.sleep(pause_s * self._rng.uniform(1.0, 1.2))
            pause_s = min(pause_s * QUESTION_FACTOR, LAST_QUESTION_S)

    async def _answer(self, multicast: Multicast) -> None:
        while True:
            await self._is_asked.wait()
            await trio.sleep(self._rng.uniform(*ANSWER_DELAY_S))
            self._is_asked = trio.Event()
            multicast.use(sorted(self._places()))
            await self._announce(multicast)
            await trio.sleep(ANSWER_PAUSE_S)

    async def _listen(self, multicast: Multicast) -> None:
        while True:
            packet, sender_ip = await multicast.receive()
            parsed = read(packet, sender_ip, self._service, self._name)
            if parsed.is_asked:
                self._is_asked.set()
            for peer, addresses in parsed.found.items():
                if peer != self._own:
                    self._on_found(peer, addresses)
            await trio.sleep(1 / MAX_PACKETS_PER_S)
