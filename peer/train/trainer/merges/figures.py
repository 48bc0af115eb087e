"""Measures a version at this site, and compares it with the site alone. Imports torch. Each model is a vector [D]."""

from pathlib import Path

from msgspec.structs import replace
from torch import Tensor

from peer.core.sources import Source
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
from peer.train.oracles.gain import TableGain
from peer.train.oracles.local import LocalOracle
from peer.train.oracles.site_evaluation import gain_over_alone, site_figures
from peer.train.task import task_traits
from peer.train.trainer.attacker import forged_figures
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import check_file, merged_model

VERSION_WAIT_S = 10.0  # a third of the least time that the leader of a version waits for a site's figures


class SiteAlone:
    """The best model that this site could fit to its table alone. It is trained when it is first needed."""

    def __init__(self, heartbeat: ProgressHook) -> None:
        self.is_stale = True  # it has not seen the present data
        self._heartbeat = heartbeat
        self._fitted: TableGain | None = None

    def gain_of(self, oracle: GradientOracle, x: Tensor, wait_s: float | None) -> Gain:
        """Wait up to `wait_s` for that training. Only one runs at a time, so one on earlier data must end first."""
        assert isinstance(oracle, LocalOracle), "the task is a table"
        with heartbeats(self._heartbeat, "training the model alone"):
            while self._fitted is None or self._fitted.wait(wait_s):
                if not self.is_stale:
                    return Gain(None if self._fitted is None else self._fitted.gain(x))
                self._fitted = TableGain.of(oracle)
                self.is_stale = False
        return Gain(is_pending=True)


class VersionFigures(Part):
    """Computes the figures of a version that may leave this site, and the site's gain."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = trainer.learner
        self._site_alone = SiteAlone(self._learner.heartbeat)

    def handlers(self) -> Handlers:
        return {
            EvaluateModel: self.evaluate,
            Measure: self._measure,
            CompareWithAlone: self._compare,
        }

    def data_changed(self) -> None:
        self._site_alone.is_stale = True

    def _compare(self, wait_s: float | None) -> Gain:
        return self._site_alone.gain_of(self._learner.oracle, self._learner.state.last_mix, wait_s)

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
            gain = self._site_alone.gain_of(learner.oracle, x, VERSION_WAIT_S).found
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
