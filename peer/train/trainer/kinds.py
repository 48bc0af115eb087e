"""Composes a trainer from a source of local steps and the parts of its protocol. Imports torch."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from aggregation.algorithms import registry as algorithms
from aggregation.store import Delivery, public_copy_alone
from peer.config.protocols import traits_of
from peer.train.client.notices import NoticeHook
from peer.train.client.settings import TrainConfig
from peer.train.oracles.base import ProgressHook, ignore
from peer.train.trainer.learner import Learner, round_format
from peer.train.trainer.local_steps import OwnSteps
from peer.train.trainer.merges.figures import VersionFigures
from peer.train.trainer.merges.masking import MaskedFiles
from peer.train.trainer.merges.round_start import RoundStarts
from peer.train.trainer.merges.versions import VersionFiles
from peer.train.trainer.part import LocalSteps, Part
from peer.train.trainer.parts.data import DataRequests
from peer.train.trainer.parts.deltas import ChangeFormat, ChangeWriter, has_change_format
from peer.train.trainer.parts.half_precision import HalfPrecisionWatch
from peer.train.trainer.parts.overlap import OverlappingSteps
from peer.train.trainer.parts.pairs import PairRequests, pair_format
from peer.train.trainer.parts.pieces import PieceCheck, StepsInPieces
from peer.train.trainer.parts.pushes import PushRequests, push_format
from peer.train.trainer.parts.slices import SlicedSteps, with_pauses
from peer.train.trainer.parts.stream import StreamRequests, stream_format
from peer.train.trainer.parts.unlike_statistics import UnlikeStatistics
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import Setup
from peer.train.trainer.snapshots import SnapshotFormat
from topology.errors import ComponentError
from topology.registry import ComponentSpec


class Kind(NamedTuple):
    """The format of snapshots and the parts that a protocol needs, with any source of local steps."""

    new_format: Callable[[Learner], SnapshotFormat]
    parts: tuple[Callable[[Trainer], Part], ...]


_COMMON = (DataRequests, VersionFiles, RoundStarts, VersionFigures, MaskedFiles, HalfPrecisionWatch)
ROUNDS = Kind(round_format, _COMMON)
STREAM = Kind(stream_format, (*_COMMON, StreamRequests))
CHANGES = Kind(ChangeFormat, (*_COMMON, ChangeWriter, PieceCheck))
PAIRS = Kind(pair_format, (*_COMMON, PairRequests))
PUSHES = Kind(push_format, (*_COMMON, PushRequests))


def new_trainer(
    config: TrainConfig,
    *,
    setup: Setup | None = None,
    on_progress: ProgressHook = ignore,
    on_notice: NoticeHook = ignore,
    is_hurried: Callable[[], bool] = lambda: False,
) -> Trainer:
    """Return a trainer with our local steps. `is_hurried()` ends a slice of them early. See `Trainer` for the rest."""
    kind = trainer_kind(config)
    return Trainer(
        config,
        setup=setup,
        steps=partial(_local_steps, is_hurried=is_hurried),
        new_format=kind.new_format,
        parts=(*kind.parts, UnlikeStatistics) if config.task.name == "file" else kind.parts,
        on_progress=with_pauses(on_progress),
        on_notice=on_notice,
    )


def _local_steps(learner: Learner, is_hurried: Callable[[], bool]) -> LocalSteps:
    if traits_of(learner.config.protocol).is_asynchronous:
        return SlicedSteps(learner, is_hurried)
    if learner.config.overlap:
        return OverlappingSteps(learner, is_hurried)
    return StepsInPieces(learner, is_hurried) if learner.turns.has_pieces else OwnSteps(learner)


def trainer_kind(config: TrainConfig) -> Kind:
    """Return the kind of trainer for the protocol and the algorithm of `config`."""
    if (delivery := traits_of(config.protocol).delivery) is not None:
        return {Delivery.PAIR: PAIRS, Delivery.MASS: PUSHES}[delivery]
    if has_change_format(config):
        return CHANGES
    return STREAM if _sends_differences(config.algorithm) and not config.overlap else ROUNDS


def _sends_differences(algorithm: ComponentSpec) -> bool:
    try:
        return public_copy_alone(algorithms.build(algorithm.name, algorithm.params).channels)
    except ComponentError:  # the trainer reports the error
        return False
