"""TCP with bounded reads, exclusive listening ports, and dials from the listening port.

Replaces `libp2p/transport/tcp/tcp.py`, `libp2p/io/trio.py` and `libp2p/network/connection/raw_connection.py`:

- `TrioTCPStream.read(n)` passes the remote's `n` to the socket, so eight bytes of garbage allocate gigabytes before any
  handshake. Our reads take at most `READ_BYTES`.
- `TCPListener` sets SO_REUSEPORT before it binds, so two daemons can start on one port and each gets half of the
  connections. We set it after listening, so that only our dials can share the port.
- `TCPListener` runs in a trio system task, in which an error ends the program.
- The library ignores writes on a connection that we have closed. Ours raise.
- The library dials from a random port, and `trio.open_tcp_stream` cannot bind one.

A NAT maps our address and port to one public port. If all dials use the listening port, remotes see the address that
they can dial and that hole punching needs [Ford, Srisuresh, Kegel 2005, "Peer-to-Peer Communication Across Network
Address Translators", §4.1]. This has three side effects:

- A pair of endpoints can have only one connection. If the pair is in use or in TIME_WAIT, the dial uses a fresh port.
- Two peers that dial each other at the same instant get *one* connection (simultaneous open, RFC 9293 §3.5), on which
  both act as the client. `is_crossed` detects this, and both dial again from fresh ports.
- A dial to ourselves connects the socket to itself, and is rejected.
"""

import contextlib
import errno
import ipaddress
import socket
import struct
from collections.abc import Awaitable, Callable
from typing import Any, cast

import trio
from libp2p.abc import IListener, IRawConnection
from libp2p.connection_types import ConnectionType
from libp2p.custom_types import THandler
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.routing.addresses import plain_ip

Endpoint = tuple[str, int]
Address = tuple[str, *tuple[Any, ...]]
"""A socket address: IP, port, and for IPv6 flow and scope."""
SourceOf = Callable[[int, str], Endpoint | None]
"""Maps an address family and the remote's IP to the source endpoint of the dial. None means a fresh port."""

STAGGER_S = 0.25  # RFC 8305 §5, "Connection Attempt Delay"
MAX_RESOLVED = 8  # addresses of one name that are tried
TAKEN = (errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EINVAL)  # errors of our source port, not of the remote
LINGER_NONE = struct.pack("ii", 1, 0)  # close() sends RST and leaves no TIME_WAIT
_SEGS_IN, _DATA_SEGS_IN = 140, 152  # offsets in struct tcp_info, linux/tcp.h
_TCP_INFO_BYTES = 160


class OwnAddressError(OSError):
    """The address that was dialed is our own."""


def _no_source(family: int, remote_ip: str) -> None:
    """Use a fresh port."""


async def connect(host: str, port: int, source_of: SourceOf = _no_source) -> trio.SocketStream:
    """Connect to an IP address or a name. Raises the `OSError` of the first address that failed."""
    found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = [(int(family), cast("Address", address)) for family, _, _, _, address in found]
    addresses = list(dict.fromkeys(addresses))[:MAX_RESOLVED]
    if len(addresses) == 1:
        return await connect_from(*addresses[0], source_of(addresses[0][0], addresses[0][1][0]))
    return await _race(addresses, source_of)


async def _race(addresses: list[tuple[int, Address]], source_of: SourceOf) -> trio.SocketStream:
    """Start a dial every `STAGGER_S` and return the first connection (RFC 8305 §5)."""
    streams: list[trio.SocketStream] = []
    errors: list[OSError] = []

    async def attempt(family: int, address: Address, failed: trio.Event) -> None:
        try:
            stream = await connect_from(family, address, source_of(family, address[0]))
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            streams.append(stream)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for family, address in addresses:
            failed = trio.Event()
            nursery.start_soon(attempt, family, address, failed)
            with trio.move_on_after(STAGGER_S):
                await failed.wait()
    for loser in streams[1:]:
        loser.socket.close()
    if not streams:
        raise errors[0]
    return streams[0]


async def connect_from(family: int, address: Address, source: Endpoint | None) -> trio.SocketStream:
    """Connect from `source`, or from a fresh port if that fails. Raises `OSError`, `OwnAddressError`."""
    for bound in (None,) if source is None else (source, None):
        sock = open_socket(family, bound is not None)
        is_kept = False
        try:
            if bound is not None:
                await sock.bind(bound)
            await sock.connect(address)
            if sock.getsockname() == sock.getpeername():
                raise OwnAddressError(errno.EADDRINUSE, "this is our own address")
            if bound is None or not is_crossed(sock):
                is_kept = True
                return trio.SocketStream(sock)
        except OwnAddressError:
            raise
        except OSError as error:
            if bound is None or error.errno not in TAKEN:
                raise
        finally:
            if not is_kept:
                drop(sock)
    raise AssertionError  # the last source is always None, which returns or raises


def open_socket(family: int, is_shared: bool) -> trio.socket.SocketType:
    """Return a TCP socket. A shared one can bind to a port that our other sockets use."""
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    if is_shared:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        share_port(sock)
    return sock


def share_port(sock: trio.socket.SocketType) -> None:
    """Let our other sockets bind to the same port, if the system supports that."""
    if hasattr(socket, "SO_REUSEPORT"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def drop(sock: trio.socket.SocketType) -> None:
    """Close at once by RST, so that the pair of endpoints is free for the next dial."""
    close_by_reset(sock)
    sock.close()


def close_by_reset(sock: trio.socket.SocketType) -> None:
    """Make a later `close` send RST. macOS refuses options once a connection is over, and then none is needed."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_NONE)


def is_crossed(sock: trio.socket.SocketType) -> bool:
    """Return whether the connection is a simultaneous open. False if the system has no TCP_INFO.

    A server answers our SYN with one segment, and a simultaneous open adds the remote's SYN. A repeated SYN-ACK looks
    the same, but only costs a second dial.
    """
    if not hasattr(socket, "TCP_INFO"):
        return False
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    except OSError:
        return False
    if len(info) < _TCP_INFO_BYTES:
        return False
    num_in, num_data_in = (struct.unpack_from("I", info, offset)[0] for offset in (_SEGS_IN, _DATA_SEGS_IN))
    return bool(num_in - num_data_in > 1)


READ_BYTES = 256 * 1024  # one read of the socket; larger ones were not faster
BACKLOG = 128
OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
OUT_OF_RESOURCES_S = 0.1  # as trio.serve_listeners does, which would close the connection when its handler returns
DNS_PROTOCOLS = ("dns", "dns4", "dns6")


def socket_address(address: Multiaddr) -> tuple[str, int]:
    """Return host (IP or name) and port of `/ip4|ip6|dns*/<host>/tcp/<port>[/p2p/<id>]`.

    Raises `OpenConnectionError` for any other form.
    """
    parts = [(protocol.name, value) for protocol, value in address.items()]
    names = [name for name, _ in parts]
    if names[:2] not in [[kind, "tcp"] for kind in ("ip4", "ip6", *DNS_PROTOCOLS)] or names[2:] not in ([], ["p2p"]):
        raise OpenConnectionError(f"{address}: only /ip4|ip6|dns*/<host>/tcp/<port> can be used here")
    return str(parts[0][1]), int(str(parts[1][1]))


def multiaddr_of(host: str, port: int) -> Multiaddr:
    """Return the address of a TCP endpoint."""
    ip = plain_ip(host)
    return Multiaddr(f"/ip{ip.version}/{ip}/tcp/{port}")


class TcpConnection(IRawConnection):
    """A TCP connection with a read buffer. One task reads, one writes."""

    def __init__(self, stream: trio.SocketStream, is_initiator: bool) -> None:
        self.is_initiator = is_initiator
        self._stream = stream  # trio has set TCP_NODELAY, and TCP_NOTSENT_LOWAT to 16 KiB
        self._buffer = b""
        try:
            name = stream.socket.getpeername()
            self._remote: tuple[str, int] | None = (str(name[0]), int(name[1]))
            local = stream.socket.getsockname()
            self._local: tuple[str, int] | None = (str(local[0]), int(local[1]))
        except OSError:  # the remote was gone before we looked
            self._remote = self._local = None

    async def read(self, n: int | None = None) -> bytes:
        """Read 1..`n` bytes, `b""` at the end of the stream. Raises `ConnectionClosedError` when it broke."""
        if not self._buffer:
            try:
                self._buffer = await self._stream.receive_some(READ_BYTES)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise ConnectionClosedError(str(error), transport="tcp") from error
        data, self._buffer = (self._buffer, b"") if n is None else (self._buffer[:n], self._buffer[n:])
        return data

    async def read_into(self, buffer: memoryview) -> int:
        """Read 1..`len(buffer)` bytes into `buffer`; returns how many, 0 at the end. Raises `ConnectionClosedError`."""
        if self._buffer:
            data, self._buffer = self._buffer[: len(buffer)], self._buffer[len(buffer) :]
            buffer[: len(data)] = data
            return len(data)
        try:
            return await self._stream.socket.recv_into(buffer)
        except (OSError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError(str(error), transport="tcp") from error

    async def write(self, data: bytes) -> None:
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError(str(error), transport="tcp") from error

    async def close(self) -> None:
        self._stream.socket.close()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._remote

    def get_local_address(self) -> tuple[str, int] | None:
        return self._local

    def get_transport_addresses(self) -> list[Multiaddr]:
        return [multiaddr_of(*self._remote)] if self._remote else []

    def get_connection_type(self) -> ConnectionType:
        return ConnectionType.DIRECT


class TcpListener(IListener):
    """Listening sockets; connections are handled in the nursery that `serve` is given."""

    def __init__(self, handler: THandler) -> None:
        self._handler = handler
        self._listeners: list[trio.SocketListener] = []

    async def listen(self, maddr: Multiaddr) -> None:
        """Bind and listen. Raises `OpenConnectionError`."""
        host, port = socket_address(maddr)
        try:
            opened = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
        except OSError as error:
            reason = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror or str(error)
            raise OpenConnectionError(reason) from error
        for listener in opened:
            share_port(listener.socket)
        self._listeners += opened

    async def serve(self, nursery: trio.Nursery) -> None:
        """Accept connections until cancelled, and start the handler for each in `nursery`."""
        async with trio.open_nursery() as accepting:
            for listener in self._listeners:
                accepting.start_soon(self._accept, listener, nursery)

    async def _accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                if error.errno not in OUT_OF_RESOURCES:
                    raise
                await trio.sleep(OUT_OF_RESOURCES_S)  # no file descriptor is free: connections wait in the backlog
                continue
            except trio.ClosedResourceError:
                return
            nursery.start_soon(self._handler, TcpConnection(stream, is_initiator=False))

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        """Return the bound addresses, with the ports that the system chose for port 0."""
        return tuple(multiaddr_of(*endpoint) for endpoint in self.endpoints())

    def endpoints(self) -> list[Endpoint]:
        return [listener.socket.getsockname()[:2] for listener in self._listeners]

    async def close(self) -> None:
        self.close_now()

    def close_now(self) -> None:
        for listener in self._listeners:
            listener.socket.close()
        self._listeners.clear()


class Tcp(TCP):
    """The library's TCP transport with our connections and listeners."""

    def __init__(self) -> None:
        super().__init__()
        self._listeners: list[TcpListener] = []

    async def dial(self, maddr: Multiaddr, *, is_fresh: bool = False) -> TcpConnection:
        """Connect to an IP address or a name. `is_fresh` uses a new port, which has no NAT mapping.

        The system resolves names, because the library's resolver ignores /etc/hosts.
        """
        try:
            host, port = socket_address(maddr)
            stream = await connect(host, port, _no_source if is_fresh else self.source_of)
        except (OSError, ValueError, MultiaddrError) as error:
            raise OpenConnectionError(system_reason(error)) from error
        return TcpConnection(stream, is_initiator=True)

    def source_of(self, family: int, remote_ip: str) -> Endpoint | None:
        """Return the listening endpoint from which `remote_ip` is dialed, or None if none fits."""
        for listener in self._listeners:
            for ip, port in listener.endpoints():
                if _is_source(ip, family, remote_ip):
                    return ip, port
        return None

    def create_listener(self, handler_function: Callable[[TcpConnection], Awaitable[None]]) -> TcpListener:  # type: ignore[override]  # the library's listener type has no base that fits
        listener = TcpListener(handler_function)  # type: ignore[arg-type]  # as above
        self._listeners.append(listener)
        return listener


def _is_source(ip: str, family: int, remote_ip: str) -> bool:
    """Return whether a socket bound to `ip` can reach the remote: the same family, and loopback only to loopback."""
    own, remote = ipaddress.ip_address(ip.partition("%")[0]), ipaddress.ip_address(remote_ip.partition("%")[0])
    if (own.version == 6) != (family == socket.AF_INET6):
        return False
    return own.is_unspecified or own.is_loopback == remote.is_loopback


def system_reason(error: Exception) -> str:
    """Return the text of the innermost system error, which may be wrapped in causes and groups."""
    cause: BaseException = error
    while cause.__cause__ is not None:
        cause = cause.__cause__
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    return getattr(cause, "strerror", None) or str(cause)
