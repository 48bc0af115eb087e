"""Connections in memory that look like sockets to the swarm: with addresses at both ends and bounded buffers.

So the whole stack of the real transport, handshakes and muxer included, runs in virtual time, and attackers come from
whatever address they like.
"""

import trio
from libp2p.abc import IRawConnection
from libp2p.connection_types import ConnectionType
from libp2p.io.exceptions import ConnectionClosedError
from multiaddr import Multiaddr

BUFFER_BYTES = 256 * 1024


class Wire(IRawConnection):
    """One end. `ip` is where the remote is; None: somewhere behind a relay."""

    remote: Wire

    def __init__(self, is_initiator: bool, ip: str | None, relay: str):
        self.is_initiator = is_initiator
        self.ip = ip
        self.relay = relay
        self.num_received = 0
        self.is_closed = False
        self._incoming = bytearray()
        self._changed = trio.lowlevel.ParkingLot()

    async def read(self, n=None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not self._incoming:
            if self.is_closed:
                raise ConnectionClosedError("closed")
            if self.remote.is_closed:
                return b""
            await self._changed.park()
        data = bytes(self._incoming[:n])
        del self._incoming[: len(data)]
        self._wake()
        return data

    async def write(self, data) -> None:
        await trio.lowlevel.checkpoint()
        data = memoryview(data)
        while data:
            if self.is_closed or self.remote.is_closed:
                raise ConnectionClosedError("closed")
            room = BUFFER_BYTES - len(self.remote._incoming)
            if not room:
                await self._changed.park()
                continue
            self.remote._incoming += data[:room]
            self.remote.num_received += len(data[:room])
            data = data[room:]
            self._wake()

    def _wake(self) -> None:
        self._changed.unpark_all()
        self.remote._changed.unpark_all()

    async def close(self) -> None:
        self.is_closed = True
        self._wake()
        await trio.lowlevel.checkpoint()

    async def until_closed(self) -> None:
        """Read what comes until the other end is gone."""
        while await self.read(65536):
            pass

    def get_remote_address(self):
        return None if self.ip is None else (self.ip, 4001)

    def get_transport_addresses(self):
        if self.ip is None:
            return [Multiaddr(f"/p2p/{self.relay}/p2p-circuit")]
        return [Multiaddr(f"/ip{6 if ':' in self.ip else 4}/{self.ip}/tcp/4001")]

    def get_connection_type(self):
        return ConnectionType.RELAYED if self.ip is None else ConnectionType.DIRECT


def wires(dialer_ip: str | None, listener_ip: str | None, relay: str = "") -> tuple[Wire, Wire]:
    """The end of the one who dials, and that of the one who accepts. No IPs: they meet at `relay`."""
    near, far = Wire(True, listener_ip, relay), Wire(False, dialer_ip, relay)
    near.remote, far.remote = far, near
    return near, far
