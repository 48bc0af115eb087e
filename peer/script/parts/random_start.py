"""Gives scripts that have drawn different random weights a common start. Imports torch.

Shapes: D exchanged parameters.

From a million parameters, these weights are sent in half precision, so the founder rounds its own copy too. Tensors
that all sites have loaded stay exact.
"""

import math
from collections.abc import Sequence
from functools import reduce
from operator import or_
from pathlib import Path
from typing import cast

import msgspec
import torch
from torch import Tensor

from aggregation.param_space import Segment
from peer.quoting import listed
from peer.script.script import Script
from peer.train.client.notices import SHARED_BUFFERS
from peer.train.client.requests import Handlers, OutgoingFile, TrainerAck, TrainerOpened
from peer.train.client.version_requests import StartTaken, TakeHalfStart, TakeStart, WriteHalfStart
from peer.train.models.quantizers import quantizer_buffers
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.parts.deltas import ChangeFormat
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import check_file, merged_model, write_outgoing

APART = 0.7  # ||v - x|| / ||x|| is 1.4 for two random models, and below 0.3 after a typical round from a common start
DEVIATIONS = 6.0  # standard errors by which the statistics of two draws may differ
MIN_COMPARED = 30  # entries; the statistics of a smaller tensor mean little
MAX_NAMED = 12
ROUNDING = 1e-5  # of a buffer's mean size; processors compute a table of sines differently
ESTIMATED = ("running_mean", "running_var", "weight_u", "weight_v", "_u", "_v")  # by torch's batch and spectral norm
NOT_RANDOM = "they differ from the swarm's first weights, and are not just random"


class StartCheck(Part):
    """Finds out in the first mix whether the sites began with different weights, because their mean is useless.

    In a new swarm, they have taken a common start before their first step.
    """

    def __init__(self, trainer: Trainer, script: Script) -> None:
        self._learner = trainer.learner
        self._saver = trainer.saver
        self._has_own_checkpoint = script.is_resumed
        self._has_common_start = False
        self._of_quantizers = set(quantizer_buffers(script.model))

    def handlers(self) -> Handlers:
        return {TakeStart: self._take_start, WriteHalfStart: self._write_half, TakeHalfStart: self._take_half}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        config = self._learner.config
        is_fitted = config.script_fit != "off" and config.first_weights == "common"
        is_half = isinstance(self._learner.format, ChangeFormat)
        return msgspec.structs.replace(opened, needs_start=is_fitted and not opened.resumed, has_half_start=is_half)

    def _take_start(self, path: Path) -> TrainerAck:
        """Take the swarm's first weights, unless the script has loaded trained ones. Then write a checkpoint."""
        learner = self._learner
        if learner.state.steps or learner.state.gossip_step or check_file(path, learner.judged)[0]:
            return TrainerAck()
        start_D = merged_model([path], learner.space.width)
        differing = [one for one in learner.space.segments if not torch.equal(learner.x[one.span], start_D[one.span])]
        self._decide(differing, start_D)
        if self._has_common_start:
            learner.x.copy_(start_D)
            learner.init_method(0)
        self._saver.forget_copy()
        self._saver.save()
        return TrainerAck()

    def _write_half(self) -> OutgoingFile:
        learner = self._learner
        store = learner.state.store
        return write_outgoing(learner.config.folder, learner.format.written(store, store["x"], learner.ctx(0)))

    def _take_half(self, path: Path, rounded: Sequence[bytes]) -> StartTaken:
        """Take the random tensors of the swarm's first weights, and write a checkpoint. Equal tensors stay exact."""
        learner = self._learner
        changes = cast(ChangeFormat, learner.format)
        if learner.state.steps or learner.state.gossip_step or changes.look(path, learner.judged)[0]:
            return StartTaken(b"", changes.whole_base)
        start_D, segments = learner.read_mean([path]), learner.space.in_half.segments
        halved = [one for one in segments if one.kind != "buffer"]
        of_others = reduce(or_, (int.from_bytes(bits, "little") for bits in rounded), 0)
        differing = [one for one in segments if not _is_sent_as(learner.x[one.span], start_D[one.span], one)]
        self._decide(differing, start_D)
        taken = set(differing) | {one for place, one in enumerate(halved) if of_others >> place & 1}
        if not self._has_common_start:
            taken = set()
        for one in taken:
            learner.x[one.span] = start_D[one.span]
        learner.init_method(0)
        self._saver.forget_copy()
        self._saver.save()
        bits = sum(1 << place for place, one in enumerate(halved) if one in taken)
        return StartTaken(bits.to_bytes(-(-bits.bit_length() // 8), "little"), changes.whole_base)

    def _decide(self, differing: Sequence[Segment], start_D: Tensor) -> None:
        """Choose the common start if the `differing` tensors only have another seed. Name the buffers among them."""
        learner = self._learner
        buffers = {one.name for one in learner.space.segments if one.kind == "buffer"}  # `in_half` has further ones
        deciding = [one for one in differing if one.name not in buffers]
        are_random = all(_are_two_draws(learner.x[one.span], start_D[one.span]) for one in deciding)
        self._has_common_start = not differing or (are_random and not self._has_own_checkpoint)
        if not self._has_common_start:
            learner.on_notice("start_kept", NOT_RANDOM)
        if names := [one.shared_name for one in differing if one.name in buffers and self._is_notable(one, start_D)]:
            fate = "the common start has replaced" if self._has_common_start else "the mixes average"
            says = (
                f"These buffers had other values than at the first site, and {fate} them: {listed(names, MAX_NAMED)}."
            )
            learner.on_notice(SHARED_BUFFERS, says)

    def _is_notable(self, segment: Segment, start_D: Tensor) -> bool:
        """Return whether a buffer differs by more than rounding, and the steps will not estimate it again."""
        if segment.name.rpartition(".")[2] in ESTIMATED or segment.name in self._of_quantizers:
            return False
        own = self._learner.x[segment.span]
        return not torch.allclose(own, start_D[segment.span], atol=ROUNDING * float(own.abs().mean()))

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  the interface
        learner = self._learner
        is_apart = mix.disagreement > APART and learner.config.first_weights == "common"
        if is_first(mix) and is_apart and not self._has_common_start:
            learner.on_notice(
                "models_far_apart",
                "after the first round already: all scripts must begin with the same weights; load pretrained ones, or"
                " call torch.manual_seed before the model is made",
            )


def _is_sent_as(own: Tensor, received: Tensor, segment: Segment) -> bool:
    return torch.equal(own if segment.kind == "buffer" else own.half().float(), received)


def _are_two_draws(one: Tensor, other: Tensor) -> bool:
    if len(one) < 2 or torch.equal(one, other):
        return True
    spread, other_spread = float(one.std()), float(other.std())
    if not spread or not other_spread:  # a constant start, such as the scale of a norm, has no seed
        return False
    if len(one) < MIN_COMPARED:
        return True
    error = DEVIATIONS / math.sqrt(len(one))
    correlation = float((one - one.mean()) @ (other - other.mean())) / (len(one) * spread * other_spread)
    return abs(math.log(spread / other_spread)) < error and abs(correlation) < error


def is_first(mix: MixInput) -> bool:
    """Return whether all models of a mix are from the first round."""
    return mix.gossip_step == 0 and all(slot.manifest.round == 0 for slot in mix.slots)
