"""Fetches the models that members have offered, and merges them. Its memory does not grow with their number."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import structlog
import trio

from peer.core.marks import stamp_of
from peer.core.messages import PeerId
from peer.core.versions.planning import MAX_AT_ONCE
from peer.errors import InvalidModelError, NetError, StoreError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import DIVERGED
from peer.store.content_index import MERGED_MODEL, NEXT_VERSION
from peer.store.content_objects import StoredObject
from peer.store.tensor_file import snapshot_size
from peer.train.client.version_requests import AdmitModel, MergeModels
from peer.versions.files import VersionFiles

MIN_MEDIAN = 3
MERGED_SHARE = 1 / 2  # of `store.content_bytes`
FETCHED_BYTES = 1024**3  # above this, a mean has only the largest sites' models, which have all learned from the others

log = structlog.get_logger()


class Average(NamedTuple):
    """A merged model, and the members whose model is not in it."""

    model: StoredObject
    unreached: frozenset[PeerId]
    invalid: frozenset[PeerId]
    cause: str  # for one of them

    @property
    def failed(self) -> frozenset[PeerId]:
        return self.unreached | self.invalid


def too_few_models(unreached: Collection[PeerId], cause: str) -> NetError:
    """Return the error of a merge that lacks models. `cause` is why one of them was left out."""
    message = "too few members have delivered a valid model for the version" + f" ({cause})" * bool(cause)
    return NetError(message) if unreached else InvalidModelError(message)


class ModelAverager:
    """Merges with the open trainer of `supervisor`. The results get `name` and `round`."""

    def __init__(
        self, files: VersionFiles, supervisor: TrainerSupervisor, name: str, round: int, *, is_robust: bool
    ) -> None:
        opened = supervisor.progress.opened
        assert opened is not None, "the trainer is open"
        self._files = files
        self._supervisor = supervisor
        self._name = name
        self._round = round
        self._is_robust = is_robust
        self._cause = ""  # why the last model was left out
        self._space = opened.space
        self._size_bytes = snapshot_size(opened.width)

    async def average(self, models: Mapping[PeerId, bytes], shares: Mapping[PeerId, float]) -> Average:
        """Return the mean of the models that have a share, or their median. Raises `NetError` if none is valid."""
        merged: list[tuple[StoredObject, float]] = []  # the result so far, with its weight
        unreached: set[PeerId] = set()
        invalid: set[PeerId] = set()
        try:
            for batch in self._batches(shares):
                arrived = await self._fetch({peer: models[peer] for peer in batch})
                valid = {peer: stored for peer, stored in arrived.items() if await self._is_valid(peer, stored)}
                unreached |= set(batch) - arrived.keys()
                invalid |= arrived.keys() - valid.keys()
                if valid:
                    parts = [*merged, *((stored, shares[peer]) for peer, stored in valid.items())]
                    merged = [await self._merge(parts)]
                await self._files.release(MERGED_MODEL, keep=[stored.digest for stored, _ in merged])
            if not merged:
                raise too_few_models(unreached, self._cause)
            model = await self._files.fetch(merged[0][0].digest, (), NEXT_VERSION, self._size_bytes)
        finally:
            with trio.CancelScope(shield=True):  # only the local store is involved
                await self._files.release(MERGED_MODEL)
        return Average(model, frozenset(unreached), frozenset(invalid), self._cause)

    def _batches(self, shares: Mapping[PeerId, float]) -> list[list[PeerId]]:
        """Return the groups of members whose models are in the store at one time."""
        ranked = sorted(shares, key=lambda peer: (-shares[peer], stamp_of(f"{self._name}/{peer}".encode())))
        room = min(MAX_AT_ONCE, int(MERGED_SHARE * self._files.max_bytes) // self._size_bytes)
        if self._is_robust:
            return [ranked[: max(MIN_MEDIAN, room)]]
        chosen = ranked[: max(MAX_AT_ONCE, FETCHED_BYTES // self._size_bytes)]
        size = max(1, room - 1)
        return [chosen[start : start + size] for start in range(0, len(chosen), size)]

    async def _fetch(self, digests: Mapping[PeerId, bytes]) -> dict[PeerId, StoredObject]:
        """Return the members' models that have arrived."""
        parts = {}

        async def fetch(peer: PeerId) -> None:
            try:
                parts[peer] = await self._files.fetch(digests[peer], [peer], MERGED_MODEL, self._size_bytes)
            except (NetError, StoreError) as error:
                self._leave_out(peer, str(error))

        async with trio.open_nursery() as nursery:
            for peer in digests:
                nursery.start_soon(fetch, peer)
        return dict(sorted(parts.items()))

    async def _is_valid(self, peer: PeerId, stored: StoredObject) -> bool:
        reason = "wrong_space"
        if stored.root.space == self._space:
            reason = (await self._supervisor.call(AdmitModel(stored.path))).reason
        if reason:
            self._leave_out(peer, reason)
        return not reason

    def _leave_out(self, peer: PeerId, reason: str) -> None:
        log.warning("model_not_in_version", peer=peer, reason=reason)
        self._cause = f"a model has diverged: {reason}" if reason in DIVERGED else reason

    async def _merge(self, parts: Sequence[tuple[StoredObject, float]]) -> tuple[StoredObject, float]:
        total = sum(weight for _, weight in parts)
        request = MergeModels(
            paths=tuple(stored.path for stored, _ in parts),
            weights=tuple(weight / total for _, weight in parts),
            is_robust=self._is_robust,
        )
        written = await self._supervisor.call(request)
        return await self._files.add_model(written, self._name, self._round, self._space, MERGED_MODEL), total
