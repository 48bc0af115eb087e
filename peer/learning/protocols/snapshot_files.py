"""The files of snapshots: `SnapshotWriter` stores the local ones, and `SnapshotFiles` fetches the others.

Snapshots are files in the content store, named by the digest of their root block (`peer.node.snapshot_cache`).
"""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import msgspec

from peer.core.messages import FileRequest, Manifest, Message, PeerId
from peer.core.rounds.snapshots import CheckModel
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.content.download import FetchSpec
from peer.node.node import Node
from peer.node.snapshot_cache import HeldSnapshot
from peer.store.content import Describe
from peer.train.client.requests import CheckSnapshot, Executor, OutgoingFile, SnapshotWritten, TrainerRequest


class SnapshotFiles(Protocol):
    """The form in which snapshots are sent. A received one is fetched, checked, perhaps mixed, and released."""

    async def keep(self, written: SnapshotWritten) -> None:
        """Store the further files that belong to a local snapshot. Raises `StoreError`."""

    async def defer(self, written: SnapshotWritten, describe: Describe) -> bytes | None:  # noqa: ARG002  by default never
        """Offer a deferred snapshot without its file, and return its name. None: it needs one. Raises `StoreError`."""
        return None

    async def fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        """Fetch a snapshot, and hold it until `arrived` or `discard`. Raises `FetchError`, `StoreError`."""

    def arrived(self, check: CheckModel) -> None:
        """Keep a fetched snapshot until `release`, because the core wants it checked."""

    def discard(self, peer: PeerId, request_id: int) -> None:
        """Remove a fetched snapshot, unless it has `arrived`."""

    async def verdict(self, check: CheckModel) -> str | None:
        """Have the trainer check a snapshot. Return the reason to reject it, "" to admit it, or None if unchecked."""

    def path(self, manifest: Manifest) -> Path:
        """Return the file that the trainer mixes."""

    def release(self, manifest: Manifest, *, was_refused: bool) -> None:
        """Remove a snapshot that the core no longer needs."""

    def before_sending(self, peer: PeerId, message: Message) -> None:
        """Send what `peer` must know before a message of the core. By default there is nothing."""
        del peer, message

    def takes(self, message: Message, sender: PeerId) -> bool:  # noqa: ARG002  by default there is no such message
        """Handle a message that `before_sending` has sent, and return whether it is one."""
        return False

    def as_snapshot_request(self, want: FileRequest) -> FileRequest:
        """Return the request for the local snapshot that a requested file replaces, or else `want`."""
        return want

    def note_mixed(self) -> None:
        """Record that a gossip step or a hop has ended."""
        return


async def fetch_file(node: Node, peer: PeerId, sha256: bytes, request_id: int, size_bytes: int) -> HeldSnapshot:
    """Fetch one file of an exchange from `peer`. Raises `FetchError`, `StoreError`."""
    stored = await node.fetcher.fetch(FetchSpec(sha256, request_id, size_bytes, durable=False), [peer])
    return await node.snapshot_cache.hold(stored)


async def file_of(written: SnapshotWritten, executor: Executor) -> OutgoingFile:
    """Return the file of a local snapshot. Raises `StoreError`."""
    if written.deferred:
        return await executor.write_whole(written.deferred)
    return OutgoingFile(written.path, written.size_bytes, written.chunks)


class WholeFiles(SnapshotFiles):
    """Each snapshot is sent as one file."""

    def __init__(self, node: Node, supervisor: TrainerSupervisor) -> None:
        self._node = node
        self._supervisor = supervisor
        self._fetched: dict[tuple[PeerId, int], HeldSnapshot] = {}

    async def keep(self, written: SnapshotWritten) -> None:
        """Do nothing, because the snapshot is the only file."""

    async def fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        self._fetched[peer, want.request_id] = await fetch_file(
            self._node, peer, want.sha256, want.request_id, size_bytes
        )

    def arrived(self, check: CheckModel) -> None:
        self._node.snapshot_cache.put(check.manifest, self._fetched.pop((check.peer, check.request_id)))

    def discard(self, peer: PeerId, request_id: int) -> None:
        held = self._fetched.pop((peer, request_id), None)
        if held is not None:
            self._node.snapshot_cache.drop(held, self._node.nursery)

    async def verdict(self, check: CheckModel) -> str | None:
        verdict = await self._supervisor.attempt(CheckSnapshot(self.path(check.manifest), check.manifest))
        return "crashes_trainer" if verdict is None else verdict.reason

    def path(self, manifest: Manifest) -> Path:
        return self._node.snapshot_cache.path(manifest)

    def release(self, manifest: Manifest, *, was_refused: bool) -> None:
        self._node.snapshot_cache.release(manifest, is_of_use=not was_refused, nursery=self._node.nursery)


class SnapshotWriter:
    """Writes, describes and signs the local snapshots.

    `describe(written, gossip_step)` returns the function that fills in a snapshot's root block.
    `sign(written, gossip_step, degree)` returns its signed manifest.
    """

    def __init__(
        self,
        node: Node,
        supervisor: TrainerSupervisor,
        describe: Callable[[SnapshotWritten, int], Describe],
        sign: Callable[[SnapshotWritten, int, int], Manifest],
    ) -> None:
        self.describe = describe
        self.sign = sign
        self._node = node
        self._supervisor = supervisor

    async def write(
        self, request: TrainerRequest[SnapshotWritten], gossip_step: int, files: SnapshotFiles
    ) -> SnapshotWritten:
        """Have the trainer write a snapshot, and add it to the content store. `sha256` becomes its name there."""

        async def write_and_add() -> SnapshotWritten:  # one turn of the trainer, so that no check runs in between
            written = await self._supervisor.executor.do(request)
            describe = self.describe(written, gossip_step)
            if written.deferred and (name := await files.defer(written, describe)) is not None:
                return msgspec.structs.replace(written, sha256=name)
            file = await file_of(written, self._supervisor.executor)
            digest = await self._node.snapshot_cache.add_own(file.path, describe, file.chunks, self._node.nursery)
            written = msgspec.structs.replace(written, path=file.path, sha256=digest, chunks=file.chunks, deferred=b"")
            await files.keep(written)
            return written

        return await self._supervisor.retry_until_done(write_and_add)
