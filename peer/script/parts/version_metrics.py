"""Measures an agreed version with a script's `evaluate` and `test`. Imports torch. Each model is a vector [D]."""

from pathlib import Path
from typing import cast

from msgspec.structs import replace
from torch import Tensor

from peer.core.versions.metrics import Failure, Values, fitting
from peer.quoting import listed
from peer.script.metrics import Function
from peer.script.script import Script
from peer.script.steps import ScriptSteps
from peer.train.client.notices import FAILED_METRICS, UNPUBLISHED_METRICS
from peer.train.client.protocol import MAX_TEXT
from peer.train.client.requests import Handlers, TrainerOpened
from peer.train.client.version_requests import MeasuredVersion, MeasureVersion
from peer.train.failures import describe_error, traceback_tail
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import check_file, merged_model


class VersionMetrics(Part):
    """Calls only those functions of `script` whose results the signed evaluation of a version lacks."""

    def __init__(self, trainer: Trainer, script: Script) -> None:
        self._trainer = trainer
        self._learner = trainer.learner
        self._loop = cast(ScriptSteps, trainer.steps).loop
        self._script = script

    def handlers(self) -> Handlers:
        return {MeasureVersion: self._measure}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        has_metrics = self._loop.has_named_metrics or self._script.test is not None
        return replace(opened, has_metrics=has_metrics, only_measures=self._script.only_measures)

    def _measure(self, path: Path) -> MeasuredVersion:
        loop, space = self._loop, self._learner.space
        self._trainer.interrupt()  # the functions need the module
        if check_file(path, space)[0]:
            return MeasuredVersion(failure="model")
        if not loop.functions and loop.has_exited:
            return MeasuredVersion(failure="ended")
        x = merged_model([path], space.width)
        is_due = {"evaluate": loop.has_named_metrics or self._script.only_measures, "test": True}
        with loop.statistics.averaged(), heartbeats(self._learner.heartbeat, "measuring"):
            found = {function: self._values(function, x) for function in loop.functions if is_due[function]}
        failures: list[Failure] = [function for function, values in found.items() if values is None]
        return MeasuredVersion(found.get("evaluate") or (), found.get("test") or (), next(iter(failures), ""))

    def _values(self, function: Function, x: Tensor) -> Values | None:
        """Return the metrics of a function, or None if it fails. That must not end the run, which has its version."""
        notice = self._learner.on_notice
        try:
            metrics = self._loop.metrics(function, x)
        except Exception as error:  # boundary: the script's code
            notice("measuring_failed", traceback_tail(error, MAX_TEXT) or describe_error(error))
            notice(FAILED_METRICS, f"The script's `{function}` has failed on a version: {describe_error(error)}")
            return None
        name = self._script.metric if function == "evaluate" else self._script.test_metric
        values = fitting(metrics.by_name or {name: metrics.score})
        if lacking := [*metrics.left_out, *list(metrics.by_name)[len(values) :]]:
            notice(UNPUBLISHED_METRICS, f"The metrics of `{function}` lack {listed(lacking)}.")
        return values
