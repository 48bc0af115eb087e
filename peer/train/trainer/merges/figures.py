"""Measures a version at this site, and compares it with the site alone. Imports torch. Each model is a vector [D]."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace
from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.config.disclosure import Disclosure
from peer.core.sources import Source
from peer.status.device import GainStatus, PrivacyStatus
from peer.train.client.requests import Handlers
from peer.train.client.version_requests import EvaluateModel, ModelFigures, SnapshotScore
from peer.train.oracles.base import GradientOracle, ProgressHook
from peer.train.oracles.local import LocalOracle
from peer.train.oracles.site_evaluation import gain_over_alone, site_figures
from peer.train.trainer.attacker import forged_figures
from peer.train.trainer.checkpoint import heartbeats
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


@dataclass(frozen=True, kw_only=True)
class VersionFigures:
    """Computes the figures of a version that `disclosure` lets leave this site."""

    oracle: GradientOracle
    space: ParamSpace
    disclosure: Disclosure
    steps: int
    privacy: Callable[[], PrivacyStatus | None]
    measure: Callable[[Path], SnapshotScore]
    site_alone: SiteAlone | None = None
    is_attacker: bool = False

    def handlers(self) -> Handlers:
        return {EvaluateModel: self.evaluate}

    def evaluate(self, path: Path, is_brief: bool, alone: Path | None) -> ModelFigures:
        """`alone` is a snapshot from before the first mix, for tasks without `site_alone`."""
        fault, _ = check_file(path, self.space)
        if fault:
            return ModelFigures()
        x = merged_model([path], self.space.width)
        figures = site_figures(self.oracle, x, self.disclosure, is_brief=is_brief)
        gain = None
        if self.site_alone is not None and not is_brief and self.disclosure.allows(Source.HELD_OUT):
            gain = self.site_alone.gain_of(x)
        elif alone is not None:
            gain = gain_over_alone(figures.held_out, self.measure(alone).sums)
        figures = replace(
            figures, gain=None if figures.main is None else gain, steps=self.steps, privacy=self.privacy()
        )
        figures = self.disclosure.redact(figures)
        return ModelFigures(forged_figures(figures) if self.is_attacker else figures)
