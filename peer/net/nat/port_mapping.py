"""Port forwarding at the home router, by NAT-PMP or UPnP.

- `NatPmp` and `Upnp` implement `MappingRouter`, one protocol each.
- `PortMapper` keeps the listening ports mapped, renews the leases, and removes the mappings at exit.
- `watch_router` receives the announcements of a router that has restarted and may have lost its mappings.
"""

import errno
import ipaddress
import math
import random
import re
import socket
import struct
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import miniupnpc  # type: ignore[import-not-found]  # a C extension without stubs
import structlog
import trio

from peer.core.routing.addresses import Endpoint, Net
from peer.errors import NetError
from peer.net.transport import CLEANUP_S


class MappingError(NetError):
    """The router does not answer or refuses the request."""


@dataclass(frozen=True)
class PortMapping:
    """A port that a router forwards to one of this device."""

    net: Net
    internal_port: int
    external_port: int
    external_ip: str
    lease_s: float  # counted from the grant; infinite for a permanent mapping

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.net, self.external_ip, self.external_port)


class MappingRouter(Protocol):
    """A router that maps ports by one protocol. Methods raise `MappingError`, and callers set deadlines."""

    @property
    def name(self) -> str:
        """The name of the protocol, for people."""

    async def holds(self, mappings: Sequence[PortMapping]) -> bool:
        """Return whether the router still forwards all these ports, at the same external address."""

    async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
        """Map a port or renew its lease. The router may grant another external port."""

    async def unmap(self, mapping: PortMapping) -> None:
        """Remove a mapping."""


PORT = 5351
RETRIES_S = (0.25, 0.5, 1.0)
OPCODES: dict[Net, int] = {"udp": 1, "tcp": 2}
IS_ANSWER = 128
SLOWEST_CLOCK = 7 / 8  # a router's clock, relative to ours
TOLERANCE_S = 2
NO_ADDRESS = "0.0.0.0"  # noqa: S104  # reported by a router whose uplink is not up yet
RESULTS = {
    1: "the router speaks another version",
    2: "the router does not allow it",
    3: "the router has no connection to the Internet",
    4: "the router has no room for it",
    5: "the router does not know this request",
}
ROUTES = Path("/proc/net/route")
ROUTE_COMMAND = ("/sbin/route", "-n", "get", "default")
UNREACHABLE = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)


def default_gateway(routes: Path = ROUTES) -> str | None:
    """Return the IPv4 address of the default gateway, or None if there is none."""
    try:
        lines = routes.read_text().splitlines()[1:]
    except OSError:
        return _gateway_by_command() if sys.platform == "darwin" else None
    found = []
    for line in lines:
        fields = line.split()
        if len(fields) > 7 and fields[1] == fields[7] == "00000000" and fields[2] != "00000000":
            found.append((int(fields[6]), socket.inet_ntoa(struct.pack("=L", int(fields[2], 16)))))
    return min(found)[1] if found else None  # the one with the smallest metric


def _gateway_by_command() -> str | None:
    """Ask the program `route` of macOS, which has no /proc. It answers within milliseconds."""
    try:
        printed = subprocess.run(ROUTE_COMMAND, capture_output=True, text=True, timeout=1.0, check=False).stdout  # noqa: S603
    except OSError, subprocess.TimeoutExpired:
        return None
    found = re.search(r"^\s*gateway: (\d+(?:\.\d+){3})$", printed, re.MULTILINE)
    return found[1] if found else None


class NatPmp:
    """A NAT-PMP gateway (RFC 6886), which py-libp2p does not support. Requests go to its UDP port 5351.

        request   version 0, opcode (0 external address, 1 map UDP, 2 map TCP) [, 0, internal, external, lifetime]
        answer    version 0, opcode + 128, result code, seconds since the router's start [, the granted values]

    A restarted router has lost its mappings (section 3.6). Its uptime reveals the restart, so each answer is compared
    with the previous one. Retries follow section 3.1 (250 ms, doubling), but there are fewer of them. A gateway that
    supports the protocol answers within one round trip, and any other never answers.
    """

    name = "NAT-PMP"

    def __init__(self, gateway: str, port: int = PORT) -> None:
        self._gateway = (gateway, port)
        self.epoch_s: int | None = None  # the router's uptime
        self._answered_at = 0.0
        self._has_restarted = False

    async def external_ip(self) -> str:
        """Return the router's external address. Raises `MappingError`."""
        answer = await self._ask(struct.pack(">BB", 0, 0), 12)
        if (ip := socket.inet_ntoa(answer[8:12])) == NO_ADDRESS:
            raise MappingError(RESULTS[3])
        return ip

    async def holds(self, mappings: Sequence[PortMapping]) -> bool:
        """Return False if the router has restarted since the last call, or has another external address."""
        ip = await self.external_ip()
        has_restarted, self._has_restarted = self._has_restarted, False
        return not has_restarted and all(mapping.external_ip == ip for mapping in mappings)

    async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
        request = struct.pack(">BBHHHL", 0, OPCODES[net], 0, internal_port, external_port, lease_s)
        answer = await self._ask(request, 16)
        internal, external, granted_s = struct.unpack(">HHL", answer[8:16])
        if internal != internal_port or not external or not granted_s:
            raise MappingError("the router granted a mapping that differs from the request")
        return PortMapping(net, internal_port, external, await self.external_ip(), float(granted_s))

    async def unmap(self, mapping: PortMapping) -> None:
        """Remove a mapping (section 3.4: lifetime 0, external port 0)."""
        await self._ask(struct.pack(">BBHHHL", 0, OPCODES[mapping.net], 0, mapping.internal_port, 0, 0), 16)

    async def _ask(self, request: bytes, size: int) -> bytes:
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            try:
                await sock.connect(self._gateway)  # so that only the gateway can answer, and refusals are noticed
                for wait_s in RETRIES_S:
                    await sock.send(request)
                    with trio.move_on_after(wait_s):
                        return await self._answer(sock, request[1], size)
            except OSError as error:
                if error.errno not in UNREACHABLE:
                    raise MappingError(error.strerror or str(error)) from error
        raise MappingError("the router does not answer")

    async def _answer(self, sock: trio.socket.SocketType, opcode: int, size: int) -> bytes:
        while True:
            answer = await sock.recv(64)
            if len(answer) < 8 or answer[1] != opcode + IS_ANSWER:
                continue  # the answer to an earlier request, or garbage
            result, epoch_s = struct.unpack(">HL", answer[2:8])
            self._note_epoch(epoch_s)
            if answer[0] != 0 or result != 0:
                raise MappingError(RESULTS.get(result, f"the router answered with code {result}"))
            if len(answer) >= size:
                return answer

    def _note_epoch(self, epoch_s: int) -> None:
        now = trio.current_time()
        if self.epoch_s is not None:
            expected_s = self.epoch_s + (now - self._answered_at) * SLOWEST_CLOCK
            self._has_restarted |= epoch_s < expected_s - TOLERANCE_S
        self.epoch_s, self._answered_at = epoch_s, now


DISCOVER_MS = 1000  # waiting for answers to the multicast; routers answer within some 100 ms
DESCRIPTION = "murmuration"
MAX_THREADS = 4
MAX_OTHER_PORTS = 8  # external ports that are tried when the wanted one is taken


class Upnp:
    """The first UPnP Internet Gateway Device that answers in the LAN, through the `miniupnpc` library. Use `discover`.

    `UpnpManager` in `libp2p/discovery/upnp/upnp.py` is not used. It rejects routers with a private external address
    (double NAT), tries only one external port, and blocks the start of the host. It also requests no lease, so a
    crashed peer's port stays open.

    The library blocks, so each call runs in a thread, which is abandoned when the caller's deadline passes. A router
    that never answers occupies at most `MAX_THREADS` threads.
    """

    name = "UPnP"

    def __init__(self, device: Any, limiter: trio.CapacityLimiter) -> None:
        self._device = device
        self._limiter = limiter

    @classmethod
    async def discover(cls) -> Upnp:
        """Find a gateway. Raises `MappingError` when none answers."""
        limiter = trio.CapacityLimiter(MAX_THREADS)

        def find() -> Any:
            device = miniupnpc.UPnP()
            device.discoverdelay = DISCOVER_MS
            if _num_found(device) == 0:
                raise MappingError("no router answers")
            device.selectigd()
            return device

        return cls(await _in_thread(find, limiter), limiter)

    async def holds(self, mappings: Sequence[PortMapping]) -> bool:

        def look() -> bool:
            ip = _ip(self._device.externalipaddress())
            return all(mapping.external_ip == ip and self._is_ours(mapping) for mapping in mappings)

        return await _in_thread(look, self._limiter)

    def _is_ours(self, mapping: PortMapping) -> bool:
        entry = self._device.getspecificportmapping(mapping.external_port, mapping.net.upper())
        return bool(entry) and (entry[0], int(entry[1])) == (self._device.lanaddr, mapping.internal_port)

    async def map(self, net: Net, internal_port: int, external_port: int, lease_s: int) -> PortMapping:
        """Map a port. If another device has it, try the following ones."""

        def add() -> PortMapping:
            device = self._device
            last: Exception = MappingError("the router has no port for us")
            for port in range(external_port, min(external_port + MAX_OTHER_PORTS, 65_536)):
                taken = device.getspecificportmapping(port, net.upper())
                if taken and (taken[0], int(taken[1])) != (device.lanaddr, internal_port):
                    continue
                granted_s = float(lease_s)
                try:
                    device.addportmapping(port, net.upper(), device.lanaddr, internal_port, DESCRIPTION, "", lease_s)
                except Exception as error:  # boundary: the library raises bare Exception with the router's text
                    last = error
                    if "OnlyPermanentLeasesSupported" not in str(error):
                        continue
                    device.addportmapping(port, net.upper(), device.lanaddr, internal_port, DESCRIPTION, "", 0)
                    granted_s = float("inf")
                return PortMapping(net, internal_port, port, _ip(device.externalipaddress()), granted_s)
            raise last

        return await _in_thread(add, self._limiter)

    async def unmap(self, mapping: PortMapping) -> None:
        await _in_thread(
            lambda: self._device.deleteportmapping(mapping.external_port, mapping.net.upper()), self._limiter
        )


def _num_found(device: Any) -> int:
    """Return the number of gateways. If none answers, the library raises the text of its code 0, "Success"."""
    try:
        return int(device.discover())
    except Exception as error:  # boundary: the library raises bare Exception
        if str(error) == "Success":
            return 0
        raise


def _ip(text: object) -> str:
    return str(ipaddress.IPv4Address(str(text)))


async def _in_thread[T](call: Callable[[], T], limiter: trio.CapacityLimiter) -> T:
    try:
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=limiter)
    except MappingError:
        raise
    except (
        Exception
    ) as error:  # boundary: the library raises bare Exception, and ValueError for garbage from the router
        raise MappingError(str(error) or type(error).__name__) from error


LEASE_S = 3600  # soon closes a crashed peer's port; RFC 6886 recommends 2 h, but half of all routers cap that
CHECK_S = 120.0
RETRY_S, RETRY_MAX_S = 60.0, 1800.0
SPREAD_S = 5.0  # RFC 6886, section 3.7
ASK_S = 10.0  # one request to a router, with its retries
FIND_S = 5.0

log = structlog.get_logger()

Finder = Callable[[], Awaitable[MappingRouter]]
"""Finds a router by one protocol, or raises `MappingError`."""

Watcher = Callable[[Callable[[], None]], Awaitable[None]]
"""Calls its argument whenever the router announces itself, until cancelled."""


async def find_natpmp() -> MappingRouter:
    """Find a gateway that speaks NAT-PMP. Raises `MappingError`."""
    gateway = default_gateway()
    if gateway is None:
        raise MappingError("no default gateway")
    router = NatPmp(gateway)
    await router.external_ip()
    return router


async def find_upnp() -> MappingRouter:
    """Find a gateway that speaks UPnP. Raises `MappingError`."""
    return await Upnp.discover()


class PortMapper:
    """Keeps `ports()` mapped while `run` is running. It calls `on_change` when `mappings` changes.

    One task handles all ports. A round uses the router that answered last, or else tries all protocols at once. Leases
    are renewed after half their time, and checked every `CHECK_S`. Ports are mapped again if the router has restarted,
    has another external address, or does not answer. After a failure, the delay doubles from `RETRY_S` to
    `RETRY_MAX_S`. The failure is logged once.

    An announcement of the router causes a check after a random delay of up to `SPREAD_S`, because all devices in the
    LAN receive it at the same time.
    """

    def __init__(
        self,
        ports: Callable[[], Sequence[tuple[Net, int]]],
        on_change: Callable[[], None],
        *,
        finders: Sequence[Finder] = (find_natpmp, find_upnp),
        lease_s: int = LEASE_S,
        watcher: Watcher | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.mappings: tuple[PortMapping, ...] = ()
        self.router = ""  # the protocol that works, by name
        self.last_error = ""
        self._ports, self._on_change, self._finders, self._lease_s = ports, on_change, finders, lease_s
        self._watcher, self._rng = watcher, rng or random.Random(0)
        self._router: MappingRouter | None = None
        self._has_moved = False
        self._wakeup = trio.Event()

    def refresh(self) -> None:
        """Start a round at once, because our addresses or ports have changed. The router may be another one."""
        self._has_moved = True
        self._wakeup.set()

    async def run(self) -> None:
        """Keep the ports mapped until cancelled, then remove the mappings within `CLEANUP_S`."""
        async with trio.open_nursery() as nursery:
            if self._watcher is not None:
                nursery.start_soon(self._watcher, lambda: self._wakeup.set())  # the event is replaced after each use
            await self._keep_mapped()

    async def _keep_mapped(self) -> None:
        num_failed = 0
        try:
            while True:
                wait_s = await self._round()
                num_failed = num_failed + 1 if wait_s is None else 0
                if wait_s is None:
                    wait_s = min(RETRY_S * 2.0 ** min(num_failed - 1, 16), RETRY_MAX_S)
                await self._rest(trio.current_time() + wait_s)
        finally:
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                await self._unmap_all()

    async def _rest(self, until: float) -> None:
        """Wait until that time, or until the ports must be mapped again."""
        while trio.current_time() < until:
            with trio.move_on_at(min(until, trio.current_time() + CHECK_S)):
                await self._wakeup.wait()
            has_news, self._wakeup = self._wakeup.is_set(), trio.Event()
            if self._has_moved:
                self._has_moved, self._router = False, None
                return
            if has_news:
                await trio.sleep(self._rng.uniform(0.0, SPREAD_S))
            if (has_news and self._router is None) or not await self._still_mapped():
                return

    async def _round(self) -> float | None:
        """Map or renew every port. Returns the time until the next renewal, or None after a failure."""
        ports = self._ports()
        if not ports:
            self._set((), "")
            return math.inf
        errors: list[str] = []
        for router in [self._router] if self._router is not None else await self._find(errors):
            mappings = [m for net, port in ports if (m := await self._map(router, net, port, errors)) is not None]
            if not mappings:
                continue
            self._router = router
            self._set(tuple(mappings), router.name)
            self.last_error = "; ".join(errors)  # when one port was granted and the other one was not
            return min(mapping.lease_s for mapping in mappings) / 2
        self._router = None
        self._set((), "")
        if not self.last_error:
            log.info("port_not_mapped", reasons=errors)
        self.last_error = "; ".join(errors) or "no router answers"
        return None

    async def _map(self, router: MappingRouter, net: Net, port: int, errors: list[str]) -> PortMapping | None:
        before = [m.external_port for m in self.mappings if (m.net, m.internal_port) == (net, port)]
        try:
            with trio.fail_after(ASK_S):
                return await router.map(net, port, before[0] if before else port, self._lease_s)
        except (MappingError, trio.TooSlowError) as error:
            errors.append(f"{router.name}: {net} port {port}: {str(error) or 'no answer in time'}")
            return None

    async def _find(self, errors: list[str]) -> list[MappingRouter]:
        """Return the routers that answer, in the order of `finders`."""
        found: dict[int, MappingRouter] = {}

        async def find(index: int, finder: Finder) -> None:
            try:
                with trio.fail_after(FIND_S):
                    found[index] = await finder()
            except (MappingError, trio.TooSlowError) as error:
                errors.append(f"{finder.__name__.removeprefix('find_')}: {str(error) or 'no answer in time'}")

        async with trio.open_nursery() as nursery:
            for index, finder in enumerate(self._finders):
                nursery.start_soon(find, index, finder)
        return [found[index] for index in sorted(found)]

    async def _still_mapped(self) -> bool:
        """Check with the router that the mappings still exist."""
        if self._router is None or not self.mappings:
            return True  # nothing is mapped, so wait for the next round
        try:
            with trio.fail_after(ASK_S):
                return await self._router.holds(self.mappings)
        except MappingError, trio.TooSlowError:
            self._router = None
            return False

    def _set(self, mappings: tuple[PortMapping, ...], name: str) -> None:
        self.router = name
        if [m.endpoint for m in mappings] != [m.endpoint for m in self.mappings]:
            self.mappings = mappings
            log.info("ports_mapped", by=name, addresses=[mapping.endpoint.address for mapping in mappings])
            self._on_change()
        self.mappings = mappings

    async def _unmap_all(self) -> None:
        if self._router is None:
            return
        for mapping in self.mappings:
            try:
                await self._router.unmap(mapping)
            except MappingError:
                log.info("port_not_given_back", address=mapping.endpoint.address)
        self.mappings = ()


PAUSE_S = 10.0
MAX_BYTES = 1100  # of a PCP packet; UPnP announcements are shorter


@dataclass(frozen=True)
class AnnouncementGroup:
    """A multicast address at which routers announce themselves. An announcement must contain all `words`."""

    group: str
    port: int
    words: tuple[bytes, ...] = ()


ANNOUNCEMENT_GROUPS = (
    AnnouncementGroup("224.0.0.1", 5350),  # NAT-PMP and PCP (RFC 6886, section 3.2.1; RFC 6887, section 14.1)
    AnnouncementGroup("239.255.255.250", 1900, (b"ssdp:alive", b"InternetGatewayDevice")),  # UPnP
)


async def watch_router(
    on_news: Callable[[], None],
    places: tuple[AnnouncementGroup, ...] = ANNOUNCEMENT_GROUPS,
    gateway: Callable[[], str | None] = default_gateway,
) -> None:
    """Call `on_news` whenever the default gateway announces itself, until cancelled.

    Any device in the LAN can forge an announcement, so the caller must check with the router. Calls are at least
    `PAUSE_S` apart, because a router announces one start many times.
    """
    async with trio.open_nursery() as nursery:
        for place in places:
            nursery.start_soon(_watch, place, on_news, gateway)


async def _watch(place: AnnouncementGroup, on_news: Callable[[], None], gateway: Callable[[], str | None]) -> None:
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # other programs may listen here too
            await sock.bind((place.group, place.port))
            if place.group.startswith("239."):  # every device is in 224.0.0.1
                member = struct.pack("=4sL", socket.inet_aton(place.group), socket.INADDR_ANY)
                sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
            while True:
                packet, sender = await sock.recvfrom(MAX_BYTES)
                if all(word in packet for word in place.words) and sender[0] == gateway():
                    on_news()
                    await trio.sleep(PAUSE_S)
        except OSError as error:  # no network yet, or not permitted; the periodic checks still work
            log.debug("router_not_heard", group=place.group, reason=error.strerror)
