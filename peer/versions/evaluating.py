"""Evaluates candidates and versions on this site's held-out rows, and signs the results."""

import msgspec

from peer.config.disclosure import Disclosure
from peer.core.versions.log import SignedEvaluation
from peer.identity import Identity
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import TRAINED_ALONE
from peer.status.site_figures import SetFigures, SiteFigures, is_far_worse
from peer.store.content_objects import StoredObject
from peer.train.client.version_requests import EvaluateModel
from peer.versions.files import VersionFiles
from peer.versions.packing import encodings
from peer.versions.posts import fits


class ModelEvaluator:
    """Uses the open trainer of `supervisor`. Methods raise `StoreError` or `TrainerError`."""

    def __init__(
        self,
        identity: Identity,
        swarm_id: bytes,
        files: VersionFiles,
        supervisor: TrainerSupervisor,
        policy: Disclosure,
    ) -> None:
        self._policy = policy
        self._identity = identity
        self._swarm_id = swarm_id
        self._files = files
        self._supervisor = supervisor

    async def figures(self, stored: StoredObject) -> SetFigures | None:
        """Return a model's main figures, or None if this site has none that it may publish."""
        figures = (await self._supervisor.call(EvaluateModel(stored.path, is_brief=True))).figures
        return figures.main if figures else None

    async def loss(self, stored: StoredObject) -> float | None:
        figures = await self.figures(stored)
        return figures.loss if figures else None

    async def details(self, stored: StoredObject) -> SiteFigures | None:
        """Return all figures of a model, or None if its file is invalid. A crash of the trainer leaves them empty."""
        alone = next((one.path for one in await self._files.pinned(TRAINED_ALONE)), None)
        answer = await self._supervisor.attempt(EvaluateModel(stored.path, alone=alone))
        figures = SiteFigures() if answer is None else answer.figures
        opened = self._supervisor.progress.opened
        if figures is None or opened is None or stored.root.space != opened.space:
            return None
        return self._compared_with_local(figures)

    def signed(self, model: bytes, figures: SiteFigures, room_bytes: int) -> SignedEvaluation:
        """Return the most detailed evaluation that fits into a post and into `room_bytes`, or else the shortest."""
        main = figures.main
        for encoded in encodings(figures):
            unsigned = SignedEvaluation(
                peer=self._identity.peer_id,
                model=model,
                loss=main.loss if main else None,
                rows=main.rows if main else 0,
                figures=encoded,
            )
            signature = self._identity.sign(unsigned.signed_part(self._swarm_id))
            evaluation = msgspec.structs.replace(unsigned, signature=signature)
            if fits(evaluation, room_bytes):
                break
        return evaluation

    def _compared_with_local(self, figures: SiteFigures) -> SiteFigures:
        """Add whether the model is far worse than the local one, before or after its last mix."""
        trained, mixed = self._supervisor.progress.trained, self._supervisor.progress.mixed
        measured = figures.common or figures.held_out  # as `SnapshotWritten.accuracy`
        if trained is None or measured is None:
            return figures
        is_worse = any(is_far_worse(measured, one.accuracy) for one in (trained, mixed) if one is not None)
        return self._policy.redact(msgspec.structs.replace(figures, is_far_worse=is_worse))
