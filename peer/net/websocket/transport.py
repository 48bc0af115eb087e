"""The WebSocket listeners and dials of one swarm.

A dial tries the direct path first. It also tries the proxy when the direct path has failed or has had its head start.
The first open WebSocket wins.

`connection` and `dialing` are imported at the first WebSocket, because most devices never use one.
"""

import contextlib
import ssl
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog
import trio
from libp2p.abc import IRawConnection
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr

from peer.core.routing.addresses import WebSocketAddress, first_hop, websocket_of
from peer.core.routing.proxy import DialObstacle, Proxy, ProxyConfig, authority, parse_proxy
from peer.net.stack.swarm import BoundedSwarm
from peer.net.stack.tcp import TcpConnection, TcpListener
from peer.net.transport import expand
from peer.net.websocket.tls import GivenCertificate, self_signed_context

if TYPE_CHECKING:
    from peer.net.websocket.connection import OutboundWebSocket

DIRECT_HEAD_START_S = 1.0  # for TCP, TLS and the WebSocket request: three round trips of 300 ms
DEADLINE_SHARE = 0.9  # of the swarm's time for a dial, so that an attempt ends with its cause before it is cancelled
MAX_OBSTACLES = 16

log = structlog.get_logger()


@dataclass(frozen=True)
class WebSocketConfig:
    """The operator's settings. Without a `certificate`, a listener makes one that names the `announced` hosts."""

    proxy: ProxyConfig = field(default_factory=ProxyConfig)
    certificate: Path | None = None
    key: Path | None = None  # None: it is in the certificate's file
    announced: tuple[str, ...] = ()


class WebSocketListener(TcpListener):
    """A TCP listener whose addresses end in `suffix`, such as `/tls/ws`."""

    def __init__(self, handler: Callable[..., object], suffix: str) -> None:
        super().__init__(handler)  # type: ignore[arg-type]  # the library's handlers take any connection
        self._suffix = suffix

    async def listen(self, maddr: Multiaddr) -> None:
        await super().listen(Multiaddr(str(maddr).removesuffix(self._suffix)))

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        return tuple(address.encapsulate(self._suffix) for address in super().get_addrs())


class WebSocketTransport:
    """Gives a swarm WebSockets. `uses_proxy` is whether the latest successful dial went through the proxy."""

    def __init__(self, swarm: BoundedSwarm, config: WebSocketConfig) -> None:
        self.proxy = config.proxy
        self.uses_proxy = False
        self._swarm = swarm
        self._config = config
        self._obstacles: OrderedDict[WebSocketAddress, DialObstacle] = OrderedDict()  # of each target's last dial
        swarm.websockets = self

    # Inbound

    def create_listener(self, address: Multiaddr) -> WebSocketListener:
        """Return a listener that is not bound yet. Raises `ConfigError` for an unusable certificate."""
        own = websocket_of(str(address))
        assert own is not None
        suffix = "/" + str(address).split("/", 5)[5]
        if not own.is_secure:
            return WebSocketListener(partial(self._accept, lambda: None), suffix)
        if (certificate := self._config.certificate) is not None:
            given = GivenCertificate(certificate, self._config.key or certificate)
            return WebSocketListener(partial(self._accept, given.context), suffix)
        published = _targets([*self._config.announced, *expand([str(address)])])
        context = self_signed_context([target.server_name for target in published or [own]])
        return WebSocketListener(partial(self._accept, lambda: context), suffix)

    async def _accept(self, tls_context: Callable[[], ssl.SSLContext | None], tcp: TcpConnection) -> None:
        from peer.net.websocket.connection import InboundWebSocket

        raw = InboundWebSocket(tcp, tls_context())
        ip, _ = tcp.get_remote_address() or ("unknown", 0)
        connection = None
        try:
            connection = await self._swarm.accept(raw, ip, first_handshake=raw.handshake)
        finally:
            if connection is None:
                with trio.CancelScope(shield=True):  # does not block
                    await tcp.close()

    # Outbound

    async def dial(self, address: str, *, may_use_proxy: bool = True) -> IRawConnection:
        """Open a WebSocket. Raises `OpenConnectionError` with the cause."""
        target = websocket_of(address)
        assert target is not None
        return await self._dial(target, may_use_proxy=may_use_proxy)

    async def _dial(self, target: WebSocketAddress, *, may_use_proxy: bool) -> IRawConnection:
        proxy = None
        if may_use_proxy and self.proxy.name and not self.proxy.excludes(target.host, target.port):
            proxy = parse_proxy(self.proxy.url)
        outcome = await self._race(target, proxy)
        if isinstance(outcome, DialObstacle):
            if may_use_proxy:
                outcome = self._with_unused_proxy(outcome, target)
                self._remember(target, outcome)
            raise OpenConnectionError(outcome.says)
        self._obstacles.pop(target, None)
        self.uses_proxy = outcome.is_proxied
        return outcome

    async def _race(self, target: WebSocketAddress, proxy: Proxy | None) -> OutboundWebSocket | DialObstacle:
        """Return the first open WebSocket. If there is none, return the proxy's obstacle, or else the direct one."""
        from peer.net.websocket.dialing import ObstacleError, WebSocketAttempt

        deadline = trio.current_time() + DEADLINE_SHARE * self._swarm.limits.dial_s
        opened: list[OutboundWebSocket] = []
        obstacles: dict[Proxy | None, DialObstacle] = {}
        has_failed = trio.Event()

        async def attempt(through: Proxy | None) -> None:
            try:
                opened.append(await WebSocketAttempt(target, through, deadline).run())
                nursery.cancel_scope.cancel()
            except ObstacleError as error:
                obstacles[through] = error.obstacle
                has_failed.set()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(attempt, None)
                if proxy is not None:
                    with trio.move_on_after(DIRECT_HEAD_START_S):
                        await has_failed.wait()
                    await attempt(proxy)
            if opened:
                return opened.pop(0)
            return obstacles[proxy]
        finally:
            with trio.CancelScope(shield=True):  # does not block
                for loser in opened:
                    await loser.close()

    def _with_unused_proxy(self, obstacle: DialObstacle, target: WebSocketAddress) -> DialObstacle:
        """Correct the cause `no_proxy` if a proxy is set, but was not tried."""
        if obstacle.cause != "no_proxy" or not self.proxy.url:
            return obstacle
        try:
            parse_proxy(self.proxy.url)
        except ValueError as error:
            return DialObstacle("bad_proxy", authority(target.host, target.port), detail=str(error))
        return msgspec.structs.replace(obstacle, cause="excluded")

    def _remember(self, target: WebSocketAddress, obstacle: DialObstacle) -> None:
        before = self._obstacles.pop(target, None)
        self._obstacles[target] = obstacle
        if len(self._obstacles) > MAX_OBSTACLES:
            self._obstacles.popitem(last=False)
        if before is None or before.cause != obstacle.cause:
            log.info("websocket_failed", error=obstacle.says, advice=obstacle.advice)

    # Diagnosis

    async def probe(self, addresses: Iterable[str]) -> None:
        """Open and close the WebSockets that the addresses name, so that `obstacle_to` knows them."""

        async def dial(target: WebSocketAddress) -> None:
            with contextlib.suppress(OpenConnectionError):
                connection = await self._dial(target, may_use_proxy=True)
                await connection.close()

        async with trio.open_nursery() as nursery:
            for target in _targets(addresses)[:MAX_OBSTACLES]:
                nursery.start_soon(dial, target)

    def latest_obstacle(self) -> DialObstacle | None:
        """Return why the latest dials have failed. A refusal of the proxy has priority."""
        return _most_useful(list(reversed(self._obstacles.values())))

    def obstacle_to(self, addresses: Iterable[str]) -> DialObstacle | None:
        """Return why these addresses cannot be reached by WebSocket, or None if that is not known."""
        targets = _targets(addresses)
        if not targets and self.proxy.url:
            return DialObstacle("no_address")
        if not all(target in self._obstacles for target in targets):
            return None
        return _most_useful([self._obstacles[target] for target in targets])


def _targets(addresses: Iterable[str]) -> list[WebSocketAddress]:
    """Return the WebSockets that the addresses name, including those of relays."""
    found = (websocket_of(first_hop(address)) for address in addresses)
    return [target for target in dict.fromkeys(found) if target is not None]


def _most_useful(obstacles: Sequence[DialObstacle]) -> DialObstacle | None:
    return min(obstacles, key=lambda obstacle: not obstacle.is_refusal, default=None)
