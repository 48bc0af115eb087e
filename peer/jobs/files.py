"""Serves and fetches the files of the jobs in the queue, in a separate content store.

All members may fetch a job's description. Only its sites and its submitter may fetch its other files and its result.
"""

import contextlib
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path

import trio

from peer.core.messages import FileRequest, PeerId
from peer.core.versions.log import Version
from peer.errors import FetchError, IntegrityError, NetError
from peer.jobs.folder import NO_LIMIT
from peer.jobs.job import Attachment, Job, digest_of, root_of
from peer.jobs.records import KnownJob
from peer.jobs.results import RESULT_FILE, saved_versions
from peer.jobs.solo import encoded
from peer.jobs.transport import SharedTransport
from peer.net.content.download import Fetcher, FetchSpec
from peer.net.content.protocol import ContentServer, TransferDeadlines
from peer.node.device_parts import DeviceParts
from peer.store.content import ContentStore
from peer.store.content_folder import as_store_errors, root_file
from peer.store.dag import decode_root
from peer.system.atomic import atomic_write
from peer.versions.files import MAX_PROVIDERS, pin_of

PIN = "job"

Readers = Mapping[bytes, Collection[PeerId] | None]
"""The members that may fetch each file. None means all."""


class JobFiles:
    """The store in `folder`, for the site `parts`. Methods raise `StoreError` if the disk fails."""

    def __init__(self, parts: DeviceParts, folder: Path) -> None:
        node = parts.node
        self.transport = SharedTransport(parts.transport, node, "jobs", node.membership.is_alive)
        self._node = node
        self._offload = node.offload
        self._store = ContentStore(folder, max_bytes=parts.peer.store.content_bytes)
        self._pace = TransferDeadlines(stall_s=parts.peer.net.timing.stall_s)
        self._scratch = folder.parent / "metrics"
        self._readers: Readers = {}
        self._results: dict[bytes, tuple[bytes, bytes]] = {}  # by job: the digests of its result file and its model
        self._kept: Collection[bytes] | None = None
        server = ContentServer(
            self._store, self._permit, pace=self._pace, uplink=node.server.uplink, offload=node.offload
        )
        server.register(self.transport)

    def close(self) -> None:
        self._store.close()

    def _permit(self, peer: PeerId, want: FileRequest) -> str:
        readers = self._readers.get(want.sha256, ())
        return "" if readers is None or peer in readers else "unknown"

    async def serve(self, queued: Collection[KnownJob], also_keep: Collection[bytes]) -> None:
        """Serve the files of these jobs from now on, and delete all others except `also_keep`."""
        jobs = [known.job for known in queued]
        readers: dict[bytes, Collection[PeerId] | None] = {}
        for job, record in queued:
            for metrics in record.metrics.values():
                readers[await self._add_content(encoded(metrics))] = job.audience
        self._results = {job.id: self._results[job.id] for job in jobs if job.id in self._results}
        for job in jobs:
            for digest in (one.digest for one in job.attachments if self._is_from(one, job.author)):
                readers[digest] = job.audience.union(readers.get(digest) or ())
        for job in jobs:
            readers |= dict.fromkeys(self._results.get(job.id, ()), job.audience) | {job.id: None}
        self._readers = readers
        kept = {*readers, *also_keep, *(one.digest for job in jobs for one in job.attachments)}
        if kept != self._kept:
            await self._offload(self._keep_only, kept)
            self._kept = kept

    async def _add_content(self, content: bytes) -> bytes:
        digest = digest_of(content)
        if not self.has(digest):
            await self._offload(partial(atomic_write, self._scratch, content, durable=False))
            await self.add(self._scratch)
            await trio.Path(self._scratch).unlink(missing_ok=True)
        return digest

    def _is_from(self, attachment: Attachment, author: PeerId) -> bool:
        """A founder must not get another job's file by naming its digest."""
        stored = self._store.info(attachment.digest)
        return stored is not None and stored.root.name == author

    def _keep_only(self, digests: Collection[bytes]) -> None:
        for stored in self._store.objects():
            if stored.digest not in digests:
                self._store.remove(stored.digest)

    def has(self, digest: bytes) -> bool:
        return self._store.info(digest) is not None

    async def add(self, path: Path, name: str = "") -> bytes:
        """Store a file that never changes, and return its digest."""
        add = partial(self._store.add_file, path, partial(root_of, name=name), in_place=False, is_final=True)
        digest: bytes = (await self._offload(partial(add, pinned=PIN))).digest
        return digest

    async def fetch(self, digest: bytes, max_bytes: int, holders: Iterable[PeerId]) -> Path:
        """Return the path of a verified file, and download it if necessary. Raises `NetError`."""
        await self._download(self._store, FetchSpec(digest, max_bytes=max_bytes, pinned=PIN), holders)
        return self._store.get(digest).path

    async def fetch_model(self, version: Version, state: Path, holders: Iterable[PeerId]) -> None:
        """Download a version into the store of a job's state folder. Raises `NetError`."""
        store = await self._offload(partial(ContentStore, state / "content", max_bytes=NO_LIMIT))
        with contextlib.closing(store):
            wanted = FetchSpec(version.model, max_bytes=version.size_bytes, pinned=pin_of(version))
            await self._download(store, wanted, holders)

    async def _download(self, store: ContentStore, wanted: FetchSpec, holders: Iterable[PeerId]) -> None:
        with contextlib.suppress(IntegrityError):  # the download below mends the file
            if store.info(wanted.digest) is not None and await self._offload(store.check, wanted.digest):
                return
        fetcher = Fetcher(self.transport, store, pace=self._pace, offload=self._offload)
        links, membership = self._node.links, self._node.membership
        others = [peer for peer in holders if peer != membership.own_id and membership.is_alive(peer)]
        cause = "no member that has it is online"
        for peer in sorted(others, key=lambda peer: not links.is_linked(peer))[:MAX_PROVIDERS]:
            if await links.reach(peer, membership.addresses_of(peer)):
                try:
                    await fetcher.fetch(wanted, [peer])
                except FetchError as error:
                    cause = str(error)
                else:
                    return
        raise NetError(f"a file of the job could not be fetched: {cause}")

    def offers_result(self, job: Job) -> bool:
        return job.id in self._results and all(map(self.has, self._results[job.id]))

    def withdraw_result(self, job: Job) -> None:
        self._results.pop(job.id, None)

    async def offer_result(self, job: Job, state: Path) -> None:
        """Serve the result in a job's state folder, without a copy."""
        self._results[job.id] = await self._offload(self._add_result, state)

    def _add_result(self, state: Path) -> tuple[bytes, bytes]:
        saved = saved_versions(state)
        if saved.current is None:
            raise IntegrityError(f"{state}: the job's version is missing")
        path = saved.path(saved.current)
        with as_store_errors(path):
            root = decode_root(root_file(path).read_bytes())
        try:
            model = self._store.add_file(path, lambda _: root, in_place=True, chunk_bytes=root.chunk_bytes)
        except ValueError:  # it has other chunks than its root block
            raise IntegrityError(f"{path}: is damaged") from None
        return self._store.add_file(state / RESULT_FILE, partial(root_of, name=""), in_place=True).digest, model.digest
