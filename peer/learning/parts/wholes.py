"""Asks for the files of deferred snapshots, and has the trainer write the local ones (`peer.core.rounds.deltas`)."""

from collections.abc import Awaitable, Callable
from functools import partial

import structlog
import trio

from peer.core.messages import Digest, PeerId
from peer.core.rounds.deltas import WholeOffer, WholeRequest
from peer.errors import FetchError, StoreError
from peer.node.node import Node
from peer.store.content import Describe
from peer.train.client.requests import Executor

REPEAT_S = 5.0  # between two requests, because a full link drops messages
MAX_REQUESTS = 120

log = structlog.get_logger()


class Wholes:
    """Both ends of `WholeRequest` and `WholeOffer`."""

    def __init__(self, node: Node, executor: Executor) -> None:
        self._node = node
        self._executor = executor
        self._writers: dict[Digest, Callable[[], Awaitable[Digest]]] = {}  # of the local snapshots, by their names
        self._asking: set[tuple[PeerId, Digest]] = set()  # the members that wait for an answer
        self._answers: dict[tuple[PeerId, Digest], trio.MemorySendChannel[WholeOffer]] = {}  # that this device awaits

    def add(self, name: Digest, deferred: bytes, describe: Describe) -> None:
        """Offer a local snapshot, which the trainer knows as `deferred`."""
        cache = self._node.snapshot_cache
        cache.add_name(name, self._node.nursery)
        self._writers = {one: write for one, write in self._writers.items() if cache.is_own(one)}
        self._writers[name] = partial(self._write, name, deferred, describe)

    def receive(self, message: WholeRequest | WholeOffer, sender: PeerId) -> None:
        key = sender, message.snapshot
        if isinstance(message, WholeOffer):
            if (answers := self._answers.pop(key, None)) is not None:
                answers.send_nowait(message)
        elif (write := self._writers.get(message.snapshot)) is None:
            self._node.links.send(sender, WholeOffer(message.snapshot))
        elif key not in self._asking:
            self._asking.add(key)
            self._node.nursery.start_soon(self._answer, sender, message.snapshot, write)

    async def digest_of(self, peer: PeerId, name: Digest) -> Digest:
        """Have `peer` write a deferred snapshot, and return the digest of its file. Raises `FetchError`."""
        self._answers[peer, name], answers = trio.open_memory_channel[WholeOffer](1)
        for _ in range(MAX_REQUESTS):
            self._node.links.send(peer, WholeRequest(name))
            with trio.move_on_after(REPEAT_S):
                if (sha256 := (await answers.receive()).sha256) is None:
                    raise FetchError("refused:unknown")
                return sha256
            if not self._node.links.is_linked(peer):
                break
        self._answers.pop((peer, name), None)
        raise FetchError("stalled", "the author has not written its snapshot")

    async def _answer(self, peer: PeerId, name: Digest, write: Callable[[], Awaitable[Digest]]) -> None:
        sha256 = None
        try:
            sha256 = await write()
        except StoreError as error:
            log.info("snapshot_not_written", peer=peer, error=str(error))
        self._asking.discard((peer, name))
        self._node.links.send(peer, WholeOffer(name, sha256))

    async def _write(self, name: Digest, deferred: bytes, describe: Describe) -> Digest:
        file = await self._executor.write_whole(deferred)
        return await self._node.snapshot_cache.add_own(file.path, describe, file.chunks, self._node.nursery, name)
