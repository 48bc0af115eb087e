"""Extends the shell of the protocol `rounds` for algorithms with public copies, which send differences.

ExchangeCore ──FileRequest──▶ StreamCore picks a way ──▶ differences, or the whole copy ──▶ trainer updates the copy
"""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from peer.core.messages import Digest, FileRequest, Manifest, Message, Offer, PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.snapshots import CheckModel
from peer.core.rounds.stream import DeltaOffer, FetchPlan, StreamCore, StreamDelta
from peer.core.uploads import UploadLimits
from peer.errors import FetchError, StoreError
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.snapshot_files import SnapshotFiles, fetch_file
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.node.snapshot_cache import HeldSnapshot
from peer.status.failures import EXCHANGES
from peer.train.client.event_requests import UpdateCopy
from peer.train.client.requests import SnapshotWritten

log = structlog.get_logger()


class FetchedFiles(NamedTuple):
    """The files of one fetch: a whole copy, or the differences that `way` lists."""

    held: tuple[HeldSnapshot, ...]
    way: FetchPlan


class StreamExchange(RoundExchange):
    """The shell whose offers name differences. `initial` is the digest of the copy that all members start from."""

    files: CopyFiles
    waits_for_needed = False

    def __init__(
        self, node: Node, core: ExchangeCore, sites: Sites, supervisor: TrainerSupervisor, initial: Digest
    ) -> None:
        self.stream = StreamCore(initial)
        super().__init__(node, core, sites, CopyFiles(node, supervisor, self.stream))

    @property
    def counters(self) -> Counter[str]:
        return super().counters + self.stream.counters

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self.files.move_to(manifest)
        super().publish(manifest, is_alone=is_alone)

    def publish_final(self, manifest: Manifest) -> None:
        self.files.move_to(manifest)
        super().publish_final(manifest)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        super().set_neighbours(neighbours, now)
        self.files.keep_copies_of(neighbours)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if isinstance(message, DeltaOffer):
            message = self.stream.receive(message, sender)
        super().receive_message(message, sender, now)

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        if self.node.snapshot_cache.is_own(want.sha256) and not self.stream.may_fetch_whole(peer):
            self.node.punish(peer, "too_many_requests")
            return False
        meant = self.stream.resolve_request(want)
        given = super().may_serve(peer, meant)
        return given if meant is want else None

    def send_to(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Offer):
            self.node.links.send(peer, self.stream.offer(message))
        else:
            super().send_to(peer, message)


class CopyFiles(SnapshotFiles):
    """Rebuilds the neighbours' copies from their differences.

    The trainer keeps one file for each neighbour's copy, and the files that are being mixed. After a restart, each copy
    is fetched whole once.
    """

    def __init__(self, node: Node, supervisor: TrainerSupervisor, stream: StreamCore) -> None:
        self._node = node
        self._supervisor = supervisor
        self._stream = stream
        self._moved: tuple[Digest, StreamDelta] | None = None  # the local copy for the next offer
        self._fetched: dict[tuple[PeerId, int], FetchedFiles] = {}
        self._unchecked: dict[Manifest, FetchedFiles] = {}
        self._mixed: dict[Manifest, Path] = {}  # copies that the core may still mix
        self._newest: dict[PeerId, Path] = {}

    async def keep(self, written: SnapshotWritten) -> None:
        """Add the trainer's difference to the store for the next offer."""
        difference = written.difference
        if difference is not None:
            digest = await self._node.snapshot_cache.add_difference(difference.path, self._node.nursery)
            self._moved = difference.state, StreamDelta(difference.base, digest, difference.size_bytes)

    def move_to(self, manifest: Manifest) -> None:
        """Make the kept difference the one that leads to this local snapshot."""
        assert self._moved is not None, "a snapshot comes with its difference"
        self._stream.move(manifest, *self._moved)

    def keep_copies_of(self, neighbours: Sequence[PeerId]) -> None:
        """Remove the copies of all other members."""
        for peer in self._stream.keep(neighbours):
            self._replace(peer, None)

    def path(self, manifest: Manifest) -> Path:
        return self._mixed[manifest]

    async def fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        self._fetched[peer, want.request_id] = await self._fetch_copy(peer, want, size_bytes)

    def arrived(self, check: CheckModel) -> None:
        self._unchecked[check.manifest] = self._fetched.pop((check.peer, check.request_id))

    def discard(self, peer: PeerId, request_id: int) -> None:
        fetched = self._fetched.pop((peer, request_id), None)
        if fetched is not None:
            self._drop(fetched.held)

    async def _fetch_copy(self, peer: PeerId, want: FileRequest, size_bytes: int) -> FetchedFiles:
        way = self._stream.way(peer, want, size_bytes)
        try:
            if way.steps is None:
                whole = await fetch_file(self._node, peer, want.sha256, want.request_id, size_bytes)
                return FetchedFiles((whole,), way)
            return FetchedFiles(await self._fetch_differences(peer, want, way.steps), way)
        except FetchError, StoreError:
            self._stream.failed(peer)
            raise

    async def _fetch_differences(
        self, peer: PeerId, want: FileRequest, steps: Sequence[StreamDelta]
    ) -> tuple[HeldSnapshot, ...]:
        """Fetch differences in parallel, up to the sender's limit for one peer."""
        places = trio.CapacityLimiter(UploadLimits().num_places_per_peer)
        found: dict[int, HeldSnapshot] = {}
        errors: list[FetchError | StoreError] = []

        async def fetch(place: int, step: StreamDelta) -> None:
            try:
                async with places:
                    found[place] = await fetch_file(self._node, peer, step.sha256, want.request_id, step.size_bytes)
            except (FetchError, StoreError) as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for place, step in enumerate(steps):
                nursery.start_soon(fetch, place, step)
        if errors:
            self._drop(tuple(found.values()))
            raise errors[0]
        return tuple(found[place] for place in range(len(steps)))

    async def verdict(self, check: CheckModel) -> str | None:
        """Have the trainer update the neighbour's copy. If the result has a wrong digest, fetch the whole copy."""
        fetched = self._unchecked.pop(check.manifest, None)
        if fetched is None:  # dropped while it waited
            return None
        try:
            reason = await self._follow(check, fetched)
            if reason is None:
                log.warning("copy_strayed", peer=check.peer)
                whole = await self._fetch_copy(
                    check.peer, FileRequest(0, check.manifest.sha256), check.manifest.size_bytes
                )
                reason = await self._follow(check, whole)
        except (FetchError, StoreError) as error:
            log.warning("copy_not_followed", peer=check.peer, detail=str(error))
            self._node.notices.fail(EXCHANGES, error)
            return None
        self._node.notices.recover(EXCHANGES)
        return reason

    async def _follow(self, check: CheckModel, fetched: FetchedFiles) -> str | None:
        """Apply the fetched files. Return the reason to reject them, "" on success, or None for a wrong digest."""
        peer = check.peer
        manifest = check.manifest
        way = fetched.way
        paths = tuple(one.path for one in fetched.held)
        base, steps = (paths[0], ()) if way.steps is None else (self._newest.get(peer), paths)
        request = UpdateCopy(f"{peer}-{manifest.seq}", base, steps)
        try:
            answer = await self._supervisor.attempt(request)
        finally:
            self._drop(fetched.held)
        if answer is None:
            return "crashes_trainer"
        if answer.reason:
            return answer.reason
        if not self._stream.arrived(peer, way, answer.sha256):
            return None
        self._mixed[manifest] = answer.path
        self._replace(peer, answer.path)
        return ""

    def release(self, manifest: Manifest, *, was_refused: bool) -> None:  # noqa: ARG002  copies are not in the store
        path = self._mixed.pop(manifest, None)
        if path is not None:
            self._remove_unless_used(path)
        if (unchecked := self._unchecked.pop(manifest, None)) is not None:
            self._drop(unchecked.held)

    def _replace(self, peer: PeerId, path: Path | None) -> None:
        """Replace the newest copy of a neighbour; None removes it."""
        old = self._newest.pop(peer, None)
        if path is not None:
            self._newest[peer] = path
        if old is not None:
            self._remove_unless_used(old)

    def _remove_unless_used(self, path: Path) -> None:
        if path not in self._mixed.values() and path not in self._newest.values():
            self._node.nursery.start_soon(self._remove, path)

    async def _remove(self, path: Path) -> None:
        try:
            await self._node.offload(partial(path.unlink, missing_ok=True))
        except OSError as error:
            log.info("copy_not_removed", path=str(path), error=str(error))

    def _drop(self, held: Sequence[HeldSnapshot]) -> None:
        for one in held:
            self._node.snapshot_cache.drop(one, self._node.nursery)
