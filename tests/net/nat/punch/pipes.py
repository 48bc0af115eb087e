"""Two ends of a stream with a delay, in virtual time: a circuit through a relay."""

import trio

from peer.core.messages import PeerId
from peer.errors import NetError


class Pipe:
    """One end. `delay_s` is one way."""

    def __init__(self, peer: PeerId, delay_s: float, path: str = "relayed") -> None:
        self.peer = peer
        self.path = path
        self.delay_s = delay_s
        self.is_reset = False
        self.other: Pipe
        self._send, self._receive = trio.open_memory_channel[tuple[float, bytes]](100)
        self._buffer = b""

    async def send_all(self, data: bytes | memoryview) -> None:
        if self.is_reset or self.other.is_reset:
            raise NetError("reset")
        await self.other._send.send((trio.current_time() + self.delay_s, bytes(data)))

    async def receive_some(self, max_bytes: int) -> bytes:
        if not self._buffer:
            try:
                at, self._buffer = await self._receive.receive()
            except trio.EndOfChannel:
                return b""
            await trio.sleep_until(at)
            if self.is_reset:
                raise NetError("reset")
        data, self._buffer = self._buffer[:max_bytes], self._buffer[max_bytes:]
        return data

    async def send_eof(self) -> None:
        self.other._send.close()

    async def aclose(self) -> None:
        await self.send_eof()

    async def reset(self) -> None:
        self.is_reset = True
        self.other._send.close()


def pipe(one: PeerId, other: PeerId, delay_s: float = 0.0, path: str = "relayed") -> tuple[Pipe, Pipe]:
    """The end that `one` holds, and the end that `other` holds."""
    a, b = Pipe(other, delay_s, path), Pipe(one, delay_s, path)
    a.other, b.other = b, a
    return a, b
