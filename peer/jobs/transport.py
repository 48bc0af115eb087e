"""A transport that uses a site's connections under other protocol names, so a job needs no port and no discovery."""

import contextvars
from collections import Counter
from collections.abc import Callable, Sequence

import trio

from peer.core.messages import PeerId
from peer.core.routing.addresses import split_peer
from peer.errors import NetError
from peer.net.transport import (
    OURS,
    Path,
    PathListener,
    ProtocolFilter,
    Stream,
    StreamHandler,
    Traffic,
    Transport,
    allow_all,
)
from peer.node.node import Node


class SharedStream:
    """A stream on the site's connection. It counts its bytes for the job, and calls `on_end` when it is closed."""

    def __init__(self, stream: Stream, traffic: Traffic, on_end: Callable[[SharedStream], None]) -> None:
        self.peer, self.path = stream.peer, stream.path
        self._stream = stream
        self._traffic = traffic
        self._on_end = on_end

    async def send_all(self, data: bytes | memoryview) -> None:
        await self._stream.send_all(data)
        self._traffic.bytes_out += len(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        data = await self._stream.receive_some(max_bytes)
        self._traffic.bytes_in += len(data)
        return data

    async def receive_into(self, buffer: memoryview) -> int:
        num_bytes = await self._stream.receive_into(buffer)
        self._traffic.bytes_in += num_bytes
        return num_bytes

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        self._on_end(self)
        await self._stream.aclose()

    async def reset(self) -> None:
        self._on_end(self)
        await self._stream.reset()


class SharedTransport:
    """The `Transport` of the site with `node`, with `name` before each protocol. Only peers that it `admits` use it.

    The connections belong to the site. So `dial` asks the site's node, and `disconnect` only resets our own streams.
    """

    def __init__(self, site: Transport, node: Node, name: str, admits: Callable[[PeerId], bool]) -> None:
        self.peer_id = site.peer_id
        self.traffic = Traffic()
        self.faults: Counter[str] = Counter()
        self.protocol_filter: ProtocolFilter = allow_all
        self._site = site
        self._node = node
        self._prefix = OURS + name
        self._admits = admits
        self._protocols: set[str] = set()
        self._streams: dict[SharedStream, None] = {}
        self._handlers: set[trio.CancelScope] = set()
        self._path_listener: PathListener = lambda _peer: None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, and then leave nothing behind in the site's transport."""
        self._node.links.path_listeners.append(self._note_path)
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._node.links.path_listeners.remove(self._note_path)
            self.close()
            with trio.CancelScope(shield=True):
                for stream in list(self._streams):
                    await stream.reset()

    def close(self) -> None:
        """Remove all handlers, and cancel the running ones."""
        for protocol in list(self._protocols):
            self.remove_handler(protocol)
        for handler in self._handlers:
            handler.cancel()

    def set_handler(self, protocol: str, handler: StreamHandler) -> None:
        context = contextvars.copy_context()

        async def serve(inbound: Stream) -> None:
            if not (self._admits(inbound.peer) and self.protocol_filter(inbound.peer, protocol)):
                return  # the site's transport resets the stream
            for variable, value in context.items():  # the site has started this task, but its log is the job's
                variable.set(value)
            stream, scope = self._shared(inbound), trio.CancelScope()
            self._handlers.add(scope)
            try:
                with scope:
                    await handler(stream)
            finally:
                self._handlers.remove(scope)
                self._forget(stream)

        self._protocols.add(protocol)
        self._site.set_handler(self._prefix + protocol, serve)

    def remove_handler(self, protocol: str) -> None:
        self._protocols.discard(protocol)
        self._site.remove_handler(self._prefix + protocol)

    async def open_stream(self, peer: PeerId, protocol: str) -> Stream:
        if not self._admits(peer):
            raise NetError(f"{peer} has no part in this job")
        return self._shared(await self._site.open_stream(peer, self._prefix + protocol))

    async def dial(self, address: str, *, is_fresh: bool = False) -> PeerId:  # noqa: ARG002  the site decides
        peer = PeerId(split_peer(address)[1] or "")
        if not (self._admits(peer) and await self._node.links.reach(peer, self._node.membership.addresses_of(peer))):
            raise NetError(f"{peer} cannot be reached")
        return peer

    async def disconnect(self, peer: PeerId) -> None:
        for stream in [stream for stream in self._streams if stream.peer == peer]:
            await stream.reset()

    def addresses(self) -> Sequence[str]:
        return self._site.addresses()

    def has_answered(self, peer: PeerId) -> bool:
        return self._site.has_answered(peer)

    def connected_peers(self) -> Sequence[PeerId]:
        return list(filter(self._admits, self._site.connected_peers()))

    def path(self, peer: PeerId) -> Path | None:
        return self._site.path(peer)

    def set_path_listener(self, listener: PathListener) -> None:
        self._path_listener = listener

    def _note_path(self, peer: PeerId) -> None:
        self._path_listener(peer)

    def _shared(self, stream: Stream) -> SharedStream:
        shared = SharedStream(stream, self.traffic, self._forget)
        self._streams[shared] = None
        return shared

    def _forget(self, stream: SharedStream) -> None:
        self._streams.pop(stream, None)
