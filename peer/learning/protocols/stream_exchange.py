"""Extends the shell of the protocol `rounds` for algorithms that send differences."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import structlog
import trio

from peer.core.messages import (
    Digest,
    FileRequest,
    Manifest,
    Message,
    Offer,
    PeerId,
)
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.snapshots import CheckModel
from peer.core.rounds.stream import DeltaOffer, StreamCore, StreamDelta
from peer.core.uploads import UploadLimits
from peer.errors import FetchError, StoreError
from peer.learning.protocols.round_exchange import FetchedFiles, RoundExchange
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.content.download import FetchSpec
from peer.node.node import Node
from peer.node.snapshot_cache import HeldSnapshot
from peer.train.client.event_requests import UpdateCopy
from peer.train.client.requests import DifferenceFile

log = structlog.get_logger()


class StreamExchange(RoundExchange):
    """The shell for algorithms with public copies: it fetches differences, and the trainer mixes the copies.

        ExchangeCore ──Want──▶ StreamCore picks a way ──▶ differences, or the whole copy ──▶ trainer updates the copy

    `initial` is the digest of the copy that all members start from. The trainer keeps one file for each neighbour's
    copy, and the files that are being mixed. After a restart, each copy is fetched whole once.
    """

    def __init__(self, node: Node, core: ExchangeCore, sites: Sites, initial: Digest) -> None:
        self.stream = StreamCore(initial)
        self._moved: tuple[Digest, StreamDelta] | None = None  # the local copy for the next offer
        self._unchecked: dict[Manifest, FetchedFiles] = {}
        self._mixed: dict[Manifest, Path] = {}  # copies that the core may still mix
        self._newest: dict[PeerId, Path] = {}
        super().__init__(node, core, sites)

    @property
    def counters(self) -> Counter[str]:
        return super().counters + self.stream.counters

    async def keep_difference(self, difference: DifferenceFile) -> None:
        """Add the trainer's difference to the store for the next offer. Raises `StoreError`."""
        digest = await self._node.snapshot_cache.add_difference(difference.path)
        self._moved = difference.state, StreamDelta(difference.base, digest, difference.size_bytes)

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self._move(manifest)
        super().publish(manifest, is_alone=is_alone)

    def publish_final(self, manifest: Manifest) -> None:
        self._move(manifest)
        super().publish_final(manifest)

    def _move(self, manifest: Manifest) -> None:
        assert self._moved is not None, "a snapshot comes with its difference"
        self.stream.move(manifest, *self._moved)

    def received_file(self, manifest: Manifest) -> Path:
        """Return the path of the copy that was rebuilt for this snapshot."""
        return self._mixed[manifest]

    # Calls from the node --------------------------------------------------------------------------------------------

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        super().set_neighbours(neighbours, now)
        for peer in self.stream.keep(neighbours):
            self._replace(peer, None)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        super().receive_message(
            self.stream.receive(message, sender) if isinstance(message, DeltaOffer) else message, sender, now
        )

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        if self._node.snapshot_cache.is_own(want.sha256) and not self.stream.may_fetch_whole(peer):
            self._node.punish(peer, "too_many_requests")
            return False
        meant = self.stream.resolve_request(want)
        given = super().may_serve(peer, meant)
        return given if meant is want else None

    def _send(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Offer):
            self._node.links.send(peer, self.stream.offer(message))
        else:
            super()._send(peer, message)

    # Copies of neighbours -------------------------------------------------------------------------------------------

    async def _fetch_snapshot(self, peer: PeerId, want: FileRequest, size_bytes: int) -> FetchedFiles:
        way = self.stream.way(peer, want, size_bytes)
        try:
            if way.steps is None:
                return (await super()._fetch_snapshot(peer, want, size_bytes))._replace(way=way)
            return FetchedFiles(await self._fetch_differences(peer, want, way.steps), way)
        except (FetchError, StoreError):
            self.stream.failed(peer)
            raise

    async def _fetch_differences(
        self, peer: PeerId, want: FileRequest, steps: Sequence[StreamDelta]
    ) -> tuple[HeldSnapshot, ...]:
        """Fetch differences in parallel, up to the sender's limit for one peer."""
        places = trio.CapacityLimiter(UploadLimits().num_places_per_peer)
        found: dict[int, HeldSnapshot] = {}
        errors: list[FetchError | StoreError] = []

        async def fetch(place: int, step: StreamDelta) -> None:
            wanted = FetchSpec(step.sha256, want.request_id, step.size_bytes, durable=False)
            try:
                async with places:
                    found[place] = await self._node.snapshot_cache.hold(await self._node.fetcher.fetch(wanted, [peer]))
            except (FetchError, StoreError) as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for place, step in enumerate(steps):
                nursery.start_soon(fetch, place, step)
        if errors:
            self._drop(tuple(found.values()))
            raise errors[0]
        return tuple(found[place] for place in range(len(steps)))

    def _arrived(self, check: CheckModel, fetched: FetchedFiles) -> None:
        self._unchecked[check.manifest] = fetched

    async def verdict(self, check: CheckModel, supervisor: TrainerSupervisor) -> str | None:
        """Have the trainer update the neighbour's copy. If the result has a wrong digest, fetch the whole copy."""
        fetched = self._unchecked.pop(check.manifest, None)
        if fetched is None:  # dropped while it waited
            return None
        try:
            reason = await self._follow(check, fetched, supervisor)
            if reason is None:
                log.warning("copy_strayed", peer=check.peer)
                whole = await self._fetch_snapshot(
                    check.peer, FileRequest(0, check.manifest.sha256), check.manifest.size_bytes
                )
                reason = await self._follow(check, whole, supervisor)
        except (FetchError, StoreError) as error:
            log.warning("copy_not_followed", peer=check.peer, detail=str(error))
            return None
        return reason

    async def _follow(self, check: CheckModel, fetched: FetchedFiles, supervisor: TrainerSupervisor) -> str | None:
        """Apply the fetched files. Return the reason to reject them, "" on success, or None for a wrong digest."""
        peer = check.peer
        manifest = check.manifest
        way = fetched.way
        assert way is not None
        paths = tuple(one.path for one in fetched.held)
        base, steps = (paths[0], ()) if way.steps is None else (self._newest.get(peer), paths)
        request = UpdateCopy(f"{peer}-{manifest.seq}", base, steps)
        try:
            answer = await supervisor.attempt(request)
        finally:
            self._drop(fetched.held)
        if answer is None:
            return "crashes_trainer"
        if answer.reason:
            return answer.reason
        if not self.stream.arrived(peer, way, answer.sha256):
            return None
        self._mixed[manifest] = answer.path
        self._replace(peer, answer.path)
        return ""

    def _release(self, manifest: Manifest) -> None:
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
