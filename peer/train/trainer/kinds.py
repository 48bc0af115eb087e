"""Chooses the kind of trainer for a protocol and an algorithm. Imports torch."""

from __future__ import annotations

from aggregation.algorithms import registry as algorithms
from aggregation.store import Delivery, public_copy_alone
from peer.config.protocols import traits_of
from peer.train.client.settings import TrainConfig
from peer.train.oracles.base import NoticeHook, ProgressHook, ignore
from peer.train.trainer.events import PairTrainer, PushTrainer
from peer.train.trainer.overlap import OverlapTrainer
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.stream import StreamTrainer
from topology.errors import ComponentError
from topology.registry import ComponentSpec

_BY_EVENTS: dict[Delivery, type[Trainer]] = {Delivery.PAIR: PairTrainer, Delivery.MASS: PushTrainer}


def new_trainer(config: TrainConfig, *, on_progress: ProgressHook = ignore, on_notice: NoticeHook = ignore) -> Trainer:
    """Return a trainer for the protocol and the algorithm of `config`."""
    return trainer_kind(config)(config, on_progress=on_progress, on_notice=on_notice)


def trainer_kind(config: TrainConfig) -> type[Trainer]:
    """Return the trainer class for the protocol and the algorithm of `config`."""
    if (delivery := traits_of(config.protocol).delivery) is not None:
        return _BY_EVENTS[delivery]
    if config.overlap:
        return OverlapTrainer
    return StreamTrainer if _sends_differences(config.algorithm) else Trainer


def _sends_differences(algorithm: ComponentSpec) -> bool:
    try:
        return public_copy_alone(algorithms.build(algorithm.name, algorithm.params).channels)
    except ComponentError:  # the trainer reports the error
        return False
