"""Measures a version at this site, and compares it with the site alone. Imports torch. Each model is a vector [D]."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace
from torch import Tensor

from peer.core.sources import Source
from peer.status.device import GainStatus
from peer.train.client.requests import Handlers
from peer.train.client.version_requests import (
    CompareWithAlone,
    EvaluateModel,
    Gain,
    Measure,
    ModelFigures,
    SnapshotScore,
)
from peer.train.oracles.base import GradientOracle, ProgressHook
from peer.train.oracles.local import LocalOracle
from peer.train.oracles.site_evaluation import gain_over_alone, site_figures
from peer.train.task import task_traits
from peer.train.trainer.attacker import forged_figures
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import check_file, merged_model

if TYPE_CHECKING:
    from peer.train.oracles.gain import TableGain


class SiteAlone:
    """The best model that this site could fit to its table alone. It is trained when it is first needed."""

    def __init__(self, oracle: GradientOracle, heartbeat: ProgressHook) -> None:
        self._oracle = oracle
        self._heartbeat = heartbeat
        self._fitted: TableGain | None = None

    def gain_of(self, x: Tensor) -> GainStatus | None:
        from peer.train.oracles.gain import TableGain

        assert isinstance(self._oracle, LocalOracle), "the task is a table"
        if self._fitted is None:
            with heartbeats(self._heartbeat, "training the model alone"):
                self._fitted = TableGain.of(self._oracle)
        return None if self._fitted is None else self._fitted.gain(x)


class VersionFigures(Part):
    """Computes the figures of a version that may leave this site, and the site's gain."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = trainer.learner
        self._site_alone = SiteAlone(self._learner.oracle, self._learner.heartbeat)

    def handlers(self) -> Handlers:
        return {
            EvaluateModel: self.evaluate,
            Measure: self._measure,
            CompareWithAlone: lambda: Gain(self._site_alone.gain_of(self._learner.state.last_mix)),
        }

    def data_changed(self) -> None:
        self._site_alone = SiteAlone(self._learner.oracle, self._learner.heartbeat)

    def _measure(self, path: Path) -> SnapshotScore:
        """Check the snapshot in `path`, and evaluate it on the held-out data."""
        learner = self._learner
        if not learner.can_measure_others or self._trainer.admit(path).reason:
            return SnapshotScore()
        own = learner.oracle.accuracy(learner.read_mean([path])).own
        return SnapshotScore(None if own is None else own.sums)

    def evaluate(self, path: Path, is_brief: bool, alone: Path | None) -> ModelFigures:
        """`alone` is a snapshot from before the first mix, for tasks that fit no model alone."""
        learner = self._learner
        disclosure = learner.config.disclosure
        self._trainer.interrupt()  # the evaluation needs the module
        fault, _ = check_file(path, learner.space)
        if fault:
            return ModelFigures()
        x = merged_model([path], learner.space.width)
        figures = site_figures(learner.oracle, x, disclosure, is_brief=is_brief)
        gain = None
        if task_traits(learner.config.task.name).has_gain and not is_brief and disclosure.allows(Source.HELD_OUT):
            gain = self._site_alone.gain_of(x)
        elif alone is not None:
            gain = gain_over_alone(figures.held_out, self._measure(alone).sums)
        figures = replace(
            figures,
            gain=None if figures.main is None else gain,
            steps=learner.state.steps,
            privacy=self._trainer.privacy_status(),
        )
        figures = disclosure.redact(figures)
        return ModelFigures(figures if learner.attacker is None else forged_figures(figures))
