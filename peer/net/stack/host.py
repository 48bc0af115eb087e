"""The library's host on our swarm, with bounded protocol negotiation and identify (libp2p specs, identify/README.md).

Replaces methods of `BasicHost` in `libp2p/host/basic_host.py`, and both ends of `libp2p/identity/identify/identify.py`.
They have these problems:

- A garbled or unknown protocol name raises out of the stream task.
- Identify runs in trio system tasks, in which an error ends the program.
- A remote may send an identify message of 1 MiB with a thousand addresses.
- 0.0.0.0 is published as an address, and the agent name is always py-libp2p.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial

import trio
from google.protobuf.message import DecodeError
from libp2p.abc import IHost, INetConn, INetStream
from libp2p.custom_types import StreamHandlerFn, TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.host.exceptions import StreamFailure
from libp2p.host.ping import ID as PING
from libp2p.host.ping import PingService
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.identify import _mk_identify_protobuf
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.identity.update import update_peerstore_from_identify
from libp2p.io.exceptions import IOException
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedStreamError
from libp2p.utils.varint import encode_varint_prefixed, read_varint_prefixed_bytes_limited
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.routing.addresses import Endpoint, endpoint_of
from peer.net.stack.connection import Connection, MuxedStream
from peer.net.stack.swarm import BoundedSwarm
from peer.net.stack.upgrader import NegotiationError, choose_protocol, propose_protocols
from peer.net.transport import expand
from peer.release import AGENT

MAX_BYTES = 8 * 1024  # the specification's advice is 4 KiB, 8 with a signed record
MAX_ITEMS = 32  # addresses or protocols kept of one peer
DEADLINE_S = 10.0
BROKEN = (IOException, MuxedStreamError, NegotiationError)


def endpoint_in(data: bytes) -> Endpoint | None:
    """Return the endpoint in a remote's binary multiaddr, or None if it is invalid or has no IP and port."""
    try:
        return endpoint_of(str(Multiaddr(data)))
    except MultiaddrError, ValueError:
        return None


async def answer_identify(host: IHost, stream: INetStream) -> None:
    """Send our identity and the address at which we see the remote."""
    observed = stream.muxed_conn.get_transport_addresses()
    message = _mk_identify_protobuf(host, observed[0] if observed else None)
    message.agent_version = AGENT
    with trio.fail_after(DEADLINE_S):
        await stream.write(encode_varint_prefixed(message.SerializeToString()))
    await stream.close()


async def read_identify(stream: INetStream) -> Identify:
    """Read the remote's identify message. Raises the stream's errors, `DecodeError` and `TooSlowError`."""
    message = Identify()
    with trio.fail_after(DEADLINE_S):
        message.ParseFromString(await read_varint_prefixed_bytes_limited(stream, MAX_BYTES))
    await stream.close()
    del message.listen_addrs[MAX_ITEMS:]
    del message.protocols[MAX_ITEMS:]
    return message


class Host(BasicHost):
    """Protocols on top of a `BoundedSwarm`."""

    def __init__(self, swarm: BoundedSwarm) -> None:
        protocols: OrderedDict[TProtocol, StreamHandlerFn] = OrderedDict()
        protocols[IDENTIFY] = partial(answer_identify, self)
        protocols[PING] = PingService(self).handle_ping
        self.published: Callable[[], Sequence[str]] | None = None  # if set, overrides the listening addresses
        super().__init__(swarm, default_protocols=protocols)
        self.swarm = swarm
        self.agents: dict[ID, str] = {}  # the agent names that connected peers report
        self.on_identified: list[Callable[[Connection, Identify], object]] = []
        self.on_gone: list[Callable[[ID], object]] = []  # the last connection to a peer has ended

    def addresses(self) -> list[str]:
        """Return the addresses to publish, with our peer id; never 0.0.0.0 or ::."""
        if self.published is not None:
            return list(self.published())
        return [f"{place}/p2p/{self.get_id()}" for place in expand(str(a) for a in self.get_transport_addrs())]

    def get_addrs(self) -> list[Multiaddr]:
        """Return `addresses` as the library's type. Parsing them is slow."""
        return [Multiaddr(text) for text in self.addresses()]

    async def new_stream(self, peer_id: ID, protocol_ids: Sequence[TProtocol]) -> INetStream:
        """Open a stream to a connected peer and agree on one of the protocols.

        Raises `SwarmException` when not connected, `StreamFailure` when there is no agreement within `negotiate_s`.
        """
        stream = await self.swarm.new_stream(peer_id)
        assert isinstance(stream.muxed_stream, MuxedStream)
        assert stream.swarm_conn is not None
        protocol = None
        try:
            with trio.fail_after(self.swarm.limits.negotiate_s):
                protocol = await propose_protocols(stream.muxed_stream, protocol_ids)
        except (*BROKEN, trio.TooSlowError) as error:
            raise StreamFailure(str(error) or "no answer") from error
        finally:
            if protocol is None:
                stream.muxed_stream.abort("no protocol was agreed on")
                stream.swarm_conn.remove_stream(stream)
        stream.set_protocol(TProtocol(protocol))
        return stream

    async def _swarm_stream_handler(self, net_stream: INetStream) -> None:
        """Serve one inbound stream. The connection counts any exception."""
        assert isinstance(net_stream, NetStream)
        connection = net_stream.swarm_conn
        assert isinstance(connection, Connection)
        try:
            protocol = await self._negotiate(net_stream, connection)
        finally:
            connection.negotiated()
        if protocol is None:
            return
        net_stream.set_protocol(TProtocol(protocol))
        handler = self.multiselect.handlers[TProtocol(protocol)]
        assert handler is not None
        try:
            await handler(net_stream)
        except (*BROKEN, trio.TooSlowError, DecodeError):
            pass  # the library's handlers raise when a remote disconnects; ours do not

    async def _negotiate(self, stream: NetStream, connection: Connection) -> str | None:
        protocols = {str(protocol) for protocol in self.multiselect.get_protocols() if protocol is not None}
        refused: list[str] = []
        try:
            with trio.fail_after(self.swarm.limits.negotiate_s):
                return await choose_protocol(stream.muxed_stream, protocols, refused)
        except (NegotiationError, trio.TooSlowError) as error:
            fault, detail = "negotiation", str(error) or "stalled"
        except IOException, MuxedStreamError:
            fault, detail = "", ""  # the remote dropped the stream or the connection broke, which is no violation
        if refused:
            unasked = [name for name in refused if not connection.may_ask_for(name)]
            fault, detail = ("unknown_protocol", unasked[0][:64]) if unasked else ("", "")
        if fault:
            connection.strike(fault, detail=detail)
        return None

    def _schedule_identify(self, peer_id: ID, *, reason: str) -> None:
        if self.swarm.background_nursery is not None and peer_id not in self._identify_inflight:
            self._identify_inflight.add(peer_id)
            self.swarm.background_nursery.start_soon(self._identify_task_entry, peer_id, reason)

    async def _identify_peer(self, peer_id: ID, *, reason: str) -> None:  # noqa: ARG002  # the library's signature
        try:
            stream = await self.new_stream(peer_id, [IDENTIFY])
            message = await read_identify(stream)
        except Exception:  # boundary: after any bad answer, the remote just stays unidentified
            return
        if self.swarm.newest(peer_id) is None:
            return  # it has disconnected meanwhile, so store nothing
        await update_peerstore_from_identify(self.peerstore, peer_id, message)
        self.agents[peer_id] = message.agent_version[:64]
        if isinstance(stream, NetStream) and isinstance(stream.swarm_conn, Connection):
            for listener in self.on_identified:
                listener(stream.swarm_conn, message)

    def _on_notifee_disconnected(self, conn: INetConn) -> None:
        super()._on_notifee_disconnected(conn)
        peer_id = conn.muxed_conn.peer_id
        if self.swarm.newest(peer_id) is None:
            self.agents.pop(peer_id, None)
            for listener in self.on_gone:
                listener(peer_id)
