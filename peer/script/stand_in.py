"""The trainer of a device whose script has ended. It mixes and merges from the checkpoint. Imports torch.

It has none of the script's code, so it cannot evaluate a model.
"""

import dataclasses
import sys
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, cast

import msgspec
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from aggregation.param_space import ParamSpace, Segment
from peer.core.layouts import ModelLayout
from peer.errors import TrainerError
from peer.script.files import FIRST_MODEL, FOLDER
from peer.script.loop import ScriptLoop
from peer.script.parts.result_check import ResultCheck
from peer.script.script import Script
from peer.script.trainer import NewPart, ScriptTrainer, script_setup
from peer.status.device import PrivacyStatus
from peer.train.client.app_requests import AdvanceApp, AppState
from peer.train.client.notices import NoticeHook
from peer.train.client.protocol import OpenTrainer
from peer.train.client.requests import Handlers, TrainerOpened, TrainerRequest
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import MeasuredVersion, MeasureVersion
from peer.train.models.layout import module_for
from peer.train.models.local_state import LocalState
from peer.train.models.statistics import BoundedSpace
from peer.train.trainer import worker
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import Part
from peer.train.trainer.setup import Setup


class _Handover(msgspec.Struct, frozen=True):
    segments: tuple[Segment, ...]
    base: bytes
    bounds: dict[str, float]
    samples: int
    is_client: bool
    has_scores: bool
    metric: str
    layout: ModelLayout | None
    has_metrics: bool
    only_measures: bool
    privacy: PrivacyStatus | None


def handover_of(script: Script, learner: Learner, opened: TrainerOpened) -> bytes:
    """Return all that a stand-in needs besides the checkpoint."""
    space, bounds = learner.space, cast(BoundedSpace, learner.judged).by_name
    handover = _Handover(
        segments=tuple(dataclasses.replace(one, name=one.shared_name) for one in space.segments),
        base=space.base,
        bounds={one.shared_name: bounds[one.name] for one in space.segments if one.name in bounds},
        samples=learner.oracle.num_samples,
        is_client=script.is_client,
        has_scores=opened.own_accuracy is not None,
        metric=opened.metric,
        layout=opened.layout,
        has_metrics=opened.has_metrics,
        only_measures=opened.only_measures,
        privacy=learner.oracle.privacy_status(),
    )
    return zlib.compress(msgspec.msgpack.encode(handover))


class StandInTrainer(ScriptTrainer):
    """Continues from a `handover`. `ScriptTrainer` describes the `hooks`."""

    def __init__(self, config: TrainConfig, handover: bytes, **hooks: Any) -> None:
        self._given = given = msgspec.msgpack.decode(zlib.decompress(handover), type=_Handover)
        super().__init__(config, Script(module_for(given.segments), given.samples, is_client=given.is_client), **hooks)
        self.end_loop()
        self.note_exit(can_evaluate=False)
        self._loop.has_lost_scores = given.has_scores

    def do[A](self, request: TrainerRequest[A]) -> A:
        self.begin(request)
        return super().do(request)

    def _space(self, config: TrainConfig) -> ParamSpace:  # noqa: ARG002  the interface
        return ParamSpace(self._given.segments, self._given.base)

    def _new_guard(self, config: TrainConfig, space: ParamSpace, on_notice: NoticeHook) -> None:
        """A stand-in takes no step."""

    def _setup(self, config: TrainConfig, space: ParamSpace, on_notice: NoticeHook) -> Setup:
        torch.set_num_threads(config.train.threads)
        loop = _EndedLoop(self._script, space, config.batch_size, on_notice, self._given.privacy)
        setup = script_setup(config, self._script, space, loop, self._given.bounds)
        if setup.first_model is not None:
            setup.first_model.copy_(load_file(config.folder / FOLDER / FIRST_MODEL)["x"])
        return dataclasses.replace(setup, local=_SavedState(setup.model, space))

    def _own_parts(self) -> list[NewPart]:
        return [ResultCheck, lambda _: _AsScript(self._given)]


class _EndedLoop(ScriptLoop):
    """Reports the privacy that the script has `spent`."""

    def __init__(
        self, script: Script, space: ParamSpace, batch_size: int, on_notice: NoticeHook, spent: PrivacyStatus | None
    ) -> None:
        super().__init__(script, space, batch_size, on_notice)
        self._spent = spent

    def privacy_status(self) -> PrivacyStatus | None:
        return self._spent


class _AsScript(Part):
    """Gives the answers that only the script's process has known."""

    def __init__(self, given: _Handover) -> None:
        self._given = given

    def handlers(self) -> Handlers:
        return {
            AdvanceApp: lambda: AppState(has_ended=True),
            MeasureVersion: lambda _path: MeasuredVersion(failure="ended"),
        }

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        if not opened.resumed:  # its model would be all zeros
            raise TrainerError("the script has ended, and its checkpoint is missing; start the device again")
        given = self._given
        return msgspec.structs.replace(
            opened,
            metric=given.metric,
            layout=given.layout,
            has_metrics=given.has_metrics,
            only_measures=given.only_measures,
        )


class _SavedState(LocalState):
    """Passes the tensors that the script does not exchange from one checkpoint to the next."""

    def __init__(self, model: nn.Module, space: ParamSpace) -> None:
        super().__init__(model, space)
        self._saved: dict[str, Tensor] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(self._saved)

    def __getitem__(self, name: str) -> Tensor:
        return self._saved[name]

    def load(self, saved: Mapping[str, Tensor]) -> None:
        self._saved = {name: tensor.clone() for name, tensor in saved.items()}


def new_trainer(channel: worker.DaemonChannel, command: OpenTrainer) -> StandInTrainer:
    """Return the stand-in for the script of `command`."""
    return StandInTrainer(command.config, command.handover, on_progress=channel.progress, on_notice=channel.notice)


def main(arguments: list[str]) -> int:
    """Serve the daemon as `peer.train.trainer.worker` does."""
    return worker.main(arguments, new_trainer)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
