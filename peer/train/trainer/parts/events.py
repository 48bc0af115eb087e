"""The common part of the asynchronous protocols `pairs` and `pushes`. Imports torch.

Local steps run on a copy of the state, in time slices. Exchanges change the state between the slices, as described in
`peer.train.client.event_requests`. The order of operations matches `netsim.virtual.models.events`, so the simulator
gives the same bits. Each round has one gossip step. W is the width of a channel.
"""

import contextlib
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import cast

import msgspec
import torch
from torch import Tensor

from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.channel_codec import ChannelCodec
from aggregation.errors import PacketError
from aggregation.neighbourhood import Ctx
from aggregation.sites import Weighting
from aggregation.store import Store
from peer.core.messages import Manifest
from peer.errors import StoreError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.system.atomic import atomic_write
from peer.system.hashing import FileDigest
from peer.train.client import event_requests
from peer.train.client.event_requests import Evaluated, StepsFinished
from peer.train.client.requests import (
    CheckSnapshot,
    Handlers,
    OutgoingFile,
    SnapshotVerdict,
    TrainerAck,
    TrainerOpened,
)
from peer.train.tensors import map_packet, norm, packet_layout, tensor_file
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.parts.slices import Sliceable, Slices
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

MAX_UNSAVED = 64  # this number of unsaved changes triggers a checkpoint
_VECTORS = ".vectors"


class EventRequests(Part, ABC):
    """The requests that pairs and pushes share. The trainer's source of local steps must be `Sliceable`.

    Before each event, the algorithm advances by the time since the previous event.
    """

    has_unsaved_changes = True

    def __init__(self, trainer: Trainer) -> None:
        self.learner = learner = trainer.learner
        self.at: float | None = None  # the time of the last event
        self.channels = ChannelCodec(learner.model_codec(), learner.method.algorithm.channels, learner.space)
        self.layout = packet_layout(self.channels.fields)
        self.folder = learner.config.folder / "exchanges"  # keeps the files of exchanges from before a restart
        self._trainer = trainer
        self._slices: Slices | None = None
        self._count = itertools.count()
        with as_store_errors(self.folder):
            self.folder.mkdir(mode=0o700, exist_ok=True)

    def handlers(self) -> Handlers:
        return {
            CheckSnapshot: self._admit,
            event_requests.BeginSteps: self._begin_steps,
            event_requests.ContinueSteps: self._continue_steps,
            event_requests.FinishSteps: self._finish_steps,
            event_requests.Evaluate: lambda: Evaluated(self.learner.accuracy()),
            event_requests.NoteChurn: self._note_churn,
            event_requests.Adapt: self._adapt,
        }

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, model_bytes=self.layout.size_bytes)

    def interrupt(self) -> None:
        slices, self._slices = self._slices, None
        if slices is not None:
            slices.drop()

    @abstractmethod
    def check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict:
        """Check a received message, which has a vector [1, W] for each channel."""

    @abstractmethod
    def apply_steps(self, before: Store, after: Store) -> None:
        """Apply the local steps that led from `before` to `after` to the state."""

    def write_message(self, sent: Mapping[str, Tensor], ctx: Ctx) -> OutgoingFile:
        """Encode and write a message that has a vector [1, W] for each channel."""
        path = self.folder / f"{next(self._count)}{_VECTORS}"
        tensors = self.channels.encode(sent, ctx)
        written = self.write(path, {name: tensor[0] for name, tensor in tensors.items()})
        return OutgoingFile(path, written.size_bytes, written.chunks)

    def write(self, path: Path, tensors: Mapping[str, Tensor]) -> FileDigest:
        """Write a file and hash its chunks. The daemon syncs it to disk."""
        content = tensor_file(tensors)
        chunk_bytes = chunk_bytes_for(content.size_bytes)
        with heartbeats(self.learner.heartbeat, "writing"):
            return atomic_write(path, content.write, durable=False, chunk_bytes=chunk_bytes)

    def vectors(self, path: Path) -> dict[str, Tensor]:
        """Decode a message whose layout was checked: [1, W] for each channel. Raises `PacketError`."""
        packet = map_packet(path, self.channels.fields, self.learner.space.width, self.layout)
        return self.channels.decode(packet.fields)

    def advance_to(self, at: float) -> Ctx:
        """Advance the algorithm to time `at`. Time does not pass while the trainer is stopped."""
        ctx = self.ctx_at(at)
        passed = 0.0 if self.at is None else max(0.0, at - self.at)
        self.learner.method.algorithm.advance(
            self.learner.state.store, torch.tensor([passed], dtype=torch.float64), ctx
        )
        self.at = at if self.at is None else max(at, self.at)
        return ctx

    def ctx_at(self, at: float) -> Ctx:
        return replace(
            self.learner.ctx(self.learner.state.gossip_step, degree=1), now=torch.tensor([at], dtype=torch.float64)
        )

    def save_if_many(self) -> None:
        if self.learner.state.num_changes - self._trainer.saver.writer.saved.num_changes >= MAX_UNSAVED:
            with contextlib.suppress(StoreError):  # the next change tries again
                self._trainer.saver.save()

    def ack(self, *, is_done: bool = True, is_known: bool = True) -> TrainerAck:
        return TrainerAck(is_done, self._num_safe, is_known)

    @property
    def _num_safe(self) -> int:
        return self._trainer.saver.writer.saved_before.num_changes

    def _admit(self, path: Path, manifest: Manifest | None) -> SnapshotVerdict:  # noqa: ARG002  the daemon checks it
        with heartbeats(self.learner.heartbeat, "looking at a model"):
            if reason := self.layout.check(path):
                return SnapshotVerdict(reason)
            try:
                message = self.vectors(path)
            except PacketError:  # codecs accept only finite numbers
                return SnapshotVerdict("not_finite")
            return self.check_message(message)

    def _begin_steps(self, round: int, at: float, site: Weighting) -> TrainerAck:
        self.interrupt()  # the caller has abandoned any earlier steps
        self.learner.site = site
        self.learner.state.begin(round)
        self.advance_to(at)
        self._slices = Slices(self.learner, cast(Sliceable, self._trainer.steps), round)
        return self.ack()

    def _continue_steps(self, budget_s: float) -> TrainerAck:
        return self.ack(is_done=self._slices is None or self._slices.run_for(budget_s))

    def _finish_steps(self, at: float) -> StepsFinished | TrainerAck:
        if self._slices is None or not self._slices.is_done:
            return self.ack(is_known=False)
        learner, state = self.learner, self.learner.state
        before, after, done = self._slices.finish()
        self._slices = None
        self.advance_to(at)
        state.loss = done.loss
        if math.isfinite(norm(after["x"][0])):
            self.apply_steps(before.store, after)
            state.steps += done.number
            learner.gradients.note_steps(learner.method.algorithm, before.store, after, learner.piece)
        else:  # such a model would never recover; the next exchanges may help
            detail = f"round {state.gossip_step}: the model is not finite; its steps are undone"
            learner.on_notice("training_diverged", detail)
            state.restore_local(before)
            state.loss = math.nan
            learner.gradients.note_undone_steps()
        state.begin(state.gossip_step + 1)
        accuracy = learner.accuracy()
        saved = self._trainer.save_if_due()
        self._trainer.saver.forget_copy()  # sliced steps make another copy, so free this one after the write
        return StepsFinished(
            state.gossip_step,
            state.steps,
            state.loss,
            accuracy,
            saved,
            num_safe=self._num_safe,
            own_accuracy=learner.measured.own,
            learning_rate=self._trainer.steps.rate,
            gradients=learner.gradients.health,
        )

    def _note_churn(self) -> TrainerAck:
        if self.learner.state.gossip_step:
            self.learner.method.algorithm.on_churn(self.learner.state.store)
        return self.ack()

    def _adapt(self, algorithm: ComponentSpec) -> TrainerAck:
        self.learner.method = replace(self.learner.method, algorithm=algorithms.build(algorithm.name, algorithm.params))
        return self.ack()
