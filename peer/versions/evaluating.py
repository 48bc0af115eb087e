"""Evaluates candidates and versions on this site's held-out rows, and signs the results."""

from __future__ import annotations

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

    async def signed(self, stored: StoredObject) -> SignedEvaluation | None:
        """Return a model's evaluation, or None if its file is invalid. After a crash of the trainer, it is empty."""
        alone = next((one.path for one in await self._files.pinned(TRAINED_ALONE)), None)
        answer = await self._supervisor.attempt(EvaluateModel(stored.path, alone=alone))
        figures = SiteFigures() if answer is None else answer.figures
        opened = self._supervisor.progress.opened
        if figures is None or opened is None or stored.root.space != opened.space:
            return None
        figures = self._compared_with_local(figures)
        main = figures.main
        evaluation = SignedEvaluation(
            peer=self._identity.peer_id,
            model=stored.digest,
            loss=main.loss if main else None,
            rows=main.rows if main else 0,
            figures=msgspec.msgpack.encode(figures),
        )
        signature = self._identity.sign(evaluation.signed_part(self._swarm_id))
        return msgspec.structs.replace(evaluation, signature=signature)

    def _compared_with_local(self, figures: SiteFigures) -> SiteFigures:
        """Add whether the model is far worse than the local one, before or after its last mix."""
        trained, mixed = self._supervisor.progress.trained, self._supervisor.progress.mixed
        measured = figures.common or figures.held_out  # as `SnapshotWritten.accuracy`
        if trained is None or measured is None:
            return figures
        is_worse = any(is_far_worse(measured, one.accuracy) for one in (trained, mixed) if one is not None)
        return self._policy.redact(msgspec.structs.replace(figures, is_far_worse=is_worse))
