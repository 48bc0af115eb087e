"""Fetches only the change of a snapshot if this device has its base (`peer.core.rounds.deltas`)."""

import trio

from peer.core.messages import Digest, FileRequest, Manifest, Message, Offer, PeerId, SumOffer
from peer.core.rounds.deltas import (
    DEFERRED,
    DEFERS_FROM,
    ChangeOffer,
    ChangeOffers,
    WholeOffer,
    WholeRequest,
    base_is_coming,
    deferred_name,
)
from peer.core.rounds.hops import HopCore
from peer.learning.parts.wholes import Wholes
from peer.learning.protocols.snapshot_files import WholeFiles
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.store.content import Describe
from peer.train.client.requests import ChangeFile, SnapshotWritten


class ChangeFiles(WholeFiles):
    """Each snapshot is offered whole and as a change. The trainer checks and mixes either file."""

    def __init__(self, node: Node, supervisor: TrainerSupervisor, core: HopCore) -> None:
        super().__init__(node, supervisor)
        self._links = node.links
        self._cache = node.snapshot_cache
        self._nursery = node.nursery
        self._progress = supervisor.progress
        self._core = core
        self._offers = ChangeOffers()
        self._wholes = Wholes(node, supervisor.executor)
        self._num_deferred = 0
        self._newest: ChangeOffer | None = None  # of this device
        self._mixed = trio.Event()  # set and replaced after each mix

    async def keep(self, written: SnapshotWritten) -> None:
        if (change := written.change) is not None:
            self._offer(written.sha256, change, await self._stored(change))

    async def defer(self, written: SnapshotWritten, describe: Describe) -> bytes | None:
        """A model that was trained alone is kept for good, so it needs its file."""
        if written.change is None or written.is_alone or self._links.has_release_before(DEFERS_FROM):
            return None
        sha256 = await self._stored(written.change)
        self._num_deferred += 1
        name = deferred_name(sha256, self._num_deferred)
        self._wholes.add(name, written.deferred, describe)
        self._offer(name, written.change, sha256)
        return name

    async def _stored(self, change: ChangeFile) -> Digest:
        return await self._cache.add_difference(change.path, self._nursery, self._cache.kept_own, change.chunks)

    def _offer(self, snapshot: Digest, change: ChangeFile, sha256: Digest) -> None:
        self._newest = ChangeOffer(snapshot, self._core.gossip_step, change.base, sha256, change.size_bytes)
        self._offers.add_own(self._newest, self._cache.kept_own)

    def before_sending(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Offer | SumOffer) and (offer := self._offers.own(message.manifest.sha256)) is not None:
            self._links.send(peer, offer)

    def takes(self, message: Message, sender: PeerId) -> bool:
        if isinstance(message, ChangeOffer):
            self._offers.receive(message, sender)
        elif isinstance(message, WholeRequest | WholeOffer):
            self._wholes.receive(message, sender)
        else:
            return False
        return True

    def as_snapshot_request(self, want: FileRequest) -> FileRequest:
        snapshot = self._offers.snapshot_of(want.sha256) or self._cache.name_of(want.sha256)
        return want if snapshot is None else FileRequest(want.request_id, snapshot)

    def release(self, manifest: Manifest, *, was_refused: bool) -> None:
        """No member looks for a file that no manifest names."""
        is_named = not manifest.sha256.startswith(DEFERRED)
        self._cache.release(manifest, is_of_use=is_named and not was_refused, nursery=self._nursery)

    def note_mixed(self) -> None:
        self._mixed.set()
        self._mixed = trio.Event()

    async def fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        core, offer = self._core, self._offers.take(peer, want.sha256)
        if offer is not None and base_is_coming(core, peer, offer.gossip_step):
            with trio.move_on_after(size_bytes / core.config.min_rate_bytes_s / 2):  # the request has twice this time
                await self._mixed.wait()
        if offer is not None and offer.base == self._base and offer.size_bytes <= core.config.max_model_bytes:
            await super().fetch(peer, FileRequest(want.request_id, offer.sha256), offer.size_bytes)
            core.delivery.counts.changes_received += 1
        elif want.sha256.startswith(DEFERRED):
            sha256 = await self._wholes.digest_of(peer, want.sha256)
            await super().fetch(peer, FileRequest(want.request_id, sha256), size_bytes)
        else:
            await super().fetch(peer, want, size_bytes)

    @property
    def _base(self) -> Digest:
        """The base of the current gossip step, or b"" if it is unknown."""
        if self._newest is not None and self._newest.gossip_step == self._core.gossip_step:
            return self._newest.base  # a trainer that has crashed may have gone back to an earlier one
        answer = self._progress.mixed or self._progress.opened
        return b"" if answer is None else answer.base
