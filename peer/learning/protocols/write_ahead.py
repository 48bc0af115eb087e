"""Sends a core's messages only after its journal is on the disk."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.core.messages import Message, PeerId
from peer.core.timers import UniformSource
from peer.errors import StoreError
from peer.learning.trainer_supervisor import DISK_RETRY
from peer.node.node import Node
from peer.status.failures import EXCHANGES
from peer.store.record import write_record

log = structlog.get_logger()


class WriteAheadSender[R: msgspec.Struct]:
    """Sends each message only after the state that it depends on is saved in the file `path`.

    `record()` returns the current state, and `written` is the state in the file. `on_written` is called after each
    write. Messages that are queued during a write share the next one. `stalled` is the log event of a failed write.
    """

    def __init__(
        self,
        node: Node,
        path: Path,
        written: R,
        *,
        record: Callable[[], R],
        send: Callable[[PeerId, Message], object],
        rng: UniformSource,
        on_written: Callable[[R], None] = lambda _: None,
        stalled: str = "exchanges_wait_for_the_disk",
    ) -> None:
        self.unsent: deque[tuple[PeerId, Message]] = deque()
        self._node = node
        self._path = path
        self._written = written
        self._record = record
        self._send = send
        self._rng = rng
        self._on_written = on_written
        self._stalled = stalled
        self._queued = trio.Event()
        self._writing = trio.Lock()

    def queue(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        if messages:
            self.unsent += messages
            self._queued.set()

    async def run(self) -> None:
        """Write and send until cancelled."""
        while True:
            await self._queued.wait()
            self._queued = trio.Event()
            await self.write()

    async def write(self) -> None:
        """Save the current state, retrying until the disk accepts it. Then send the messages that it covers."""
        failures = 0
        async with self._writing:
            while True:
                num_messages, record = len(self.unsent), self._record()
                if record == self._written:
                    break
                try:
                    await self._node.offload(partial(write_record, self._path, record))
                except StoreError as error:
                    log.warning(self._stalled, error=str(error))
                    self._node.notices.fail(EXCHANGES, error, self._path)
                    await trio.sleep(DISK_RETRY.delay(failures, self._rng))
                    failures += 1
                    continue
                self._written = record
                self._on_written(record)
                break
            self._node.notices.recover(EXCHANGES, self._path)
            for _ in range(num_messages):
                self._send(*self.unsent.popleft())
