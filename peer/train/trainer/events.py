"""Trainers for the asynchronous protocols `pairs` and `pushes`. Imports torch.

Local steps run on a copy of the state, in time slices. Exchanges change the state between the slices, as described in
`peer.train.client.requests`. The order of operations matches `netsim.virtual.models.events`, so the simulator gives the
same bits. W is the width of a channel.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Unpack

import msgspec
import safetensors.torch
import torch
from torch import Tensor

from aggregation.algorithms import Algorithm
from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.push_sum import PushSum
from aggregation.errors import PacketError
from aggregation.method import ChannelCodec
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta, VectorValues
from aggregation.sites import Weighting
from aggregation.store import Delivery, Store
from peer.core.messages import Digest
from peer.errors import StoreError, TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.dag import chunk_bytes_for
from peer.system.atomic import FileDigest, atomic_write
from peer.train.client import event_requests
from peer.train.client.event_requests import ComputedChange, Evaluated, StepsFinished
from peer.train.client.requests import (
    Handlers,
    OutgoingFile,
    SavedCheckpoint,
    SnapshotVerdict,
    TrainerAck,
    TrainerOpened,
)
from peer.train.client.settings import TrainConfig
from peer.train.tensors import map_packet, norm, packet_layout, tensor_file
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.learner import TrainerOptions
from peer.train.trainer.slices import SlicedTrainer
from topology.registry import ComponentSpec

NUM_CHANGES = "trainer.changes"  # store key: the number of the newest change in the state
MAX_UNSAVED = 64  # this number of unsaved changes triggers a checkpoint
_VECTORS = ".vectors"


class EventTrainer(SlicedTrainer):
    """The common part of `PairTrainer` and `PushTrainer`. It does not use `train` and `mix`.

    Before each event, the algorithm advances by the time since the previous event.
    """

    def __init__(self, config: TrainConfig, **options: Unpack[TrainerOptions]) -> None:
        super().__init__(config, **options)
        self._at: float | None = None  # the time of the last event
        self._count = itertools.count()
        self._channels = ChannelCodec(self._model_codec(), self._method.algorithm.channels, self._space)
        self._layout = packet_layout(self._channels.fields)
        self._folder = config.folder / "exchanges"  # keeps the files of exchanges from before a restart
        with as_store_errors(self._folder):
            self._folder.mkdir(mode=0o700, exist_ok=True)

    def open(self) -> TrainerOpened:
        return msgspec.structs.replace(super().open(), model_bytes=self._layout.size_bytes)

    def handlers(self) -> Handlers:
        return super().handlers() | {
            event_requests.BeginSteps: self._begin_steps,
            event_requests.ContinueSteps: self._do_steps,
            event_requests.FinishSteps: self._finish,
            event_requests.Evaluate: lambda: Evaluated(self._accuracy()),
            event_requests.NoteChurn: self._note_churn,
            event_requests.Adapt: self._adapt,
        }

    def close(self) -> None:
        self._drop_slices()
        self._save()

    def _check_snapshot(self, path: Path) -> SnapshotVerdict:
        if reason := self._layout.check(path):
            return SnapshotVerdict(reason)
        try:
            message = self._vectors(path)
        except PacketError:  # codecs accept only finite numbers
            return SnapshotVerdict("not_finite")
        return self._check_message(message)

    @abstractmethod
    def _check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict: ...

    def _write_message(self, sent: Mapping[str, Tensor], ctx: Ctx) -> OutgoingFile:
        """Encode and write a message that has a vector [1, W] for each channel."""
        path = self._folder / f"{next(self._count)}{_VECTORS}"
        tensors = self._channels.encode(sent, ctx)
        written = self._write(path, {name: tensor[0] for name, tensor in tensors.items()})
        return OutgoingFile(path, written.size_bytes, written.chunks)

    def _write(self, path: Path, tensors: Mapping[str, Tensor]) -> FileDigest:
        """Write a file and hash its chunks. The daemon syncs it to disk."""
        content = tensor_file(tensors)
        chunk_bytes = chunk_bytes_for(content.size_bytes)
        with heartbeats(self._heartbeat, "writing"):
            return atomic_write(path, content.write, durable=False, chunk_bytes=chunk_bytes)

    def _vectors(self, path: Path) -> dict[str, Tensor]:
        """Decode a message whose layout was checked: [1, W] for each channel. Raises `PacketError`."""
        packet = map_packet(path, self._channels.fields, self._space.width, self._layout)
        return self._channels.decode(packet.fields)

    def _begin_steps(self, round: int, at: float, site: Weighting) -> TrainerAck:
        self._drop_slices()  # the caller has abandoned any earlier steps
        self._site = site
        self._state.begin(round)
        self._advance_to(at)
        self._begin_slices(round)
        return self._ack()

    def _do_steps(self, budget_s: float) -> TrainerAck:
        return self._ack(is_done=self._slices is None or self._slices.run_for(budget_s))

    def _finish(self, at: float) -> StepsFinished | TrainerAck:
        if self._begun is None or self._slices is None or not self._slices.is_done:
            return self._ack(is_known=False)
        (before, after), self._begun, self._slices = self._begun, None, None
        state = self._state
        self._advance_to(at)
        state.loss, num_steps = self._done
        if math.isfinite(norm(after["x"][0])):
            self._apply_steps(before.store, after)
            state.steps += num_steps
            self._gradients.note_steps(self._method.algorithm, before.store, after)
        else:  # such a model would never recover; the next exchanges may help
            self._on_notice("training_diverged", f"round {state.round}: the model is not finite; its steps are undone")
            state.restore_local(before)
            state.loss = math.nan
            self._gradients.note_undone_steps()
        state.begin(state.round + 1)
        accuracy = self._accuracy()
        return StepsFinished(
            state.round,
            state.steps,
            state.loss,
            accuracy,
            self._save_if_due(),
            num_safe=self._num_safe,
            own_accuracy=self._measured.own,
            learning_rate=self._rate,
            gradients=self._gradients.health,
        )

    @abstractmethod
    def _apply_steps(self, before: Store, after: Store) -> None:
        """Apply the local steps that led from `before` to `after` to the state."""

    def _note_churn(self) -> TrainerAck:
        if self._state.round:
            self._method.algorithm.on_churn(self._state.store)
        return self._ack()

    def _adapt(self, algorithm: ComponentSpec) -> TrainerAck:
        self._method = replace(self._method, algorithm=algorithms.build(algorithm.name, algorithm.params))
        return self._ack()

    def _advance_to(self, at: float) -> Ctx:
        """Advance the algorithm to time `at`. Time does not pass while the trainer is stopped."""
        ctx = self._ctx_at(at)
        passed = 0.0 if self._at is None else max(0.0, at - self._at)
        self._method.algorithm.advance(self._state.store, torch.tensor([passed], dtype=torch.float64), ctx)
        self._at = at if self._at is None else max(at, self._at)
        return ctx

    def _ctx_at(self, at: float) -> Ctx:
        return replace(self._ctx(self._state.round, degree=1), now=torch.tensor([at], dtype=torch.float64))

    def _save_if_due(self) -> SavedCheckpoint | None:
        saved = super()._save_if_due()
        self._state_copy = None  # sliced steps make another copy, so free this one after the write
        return saved

    def _save_if_many(self) -> None:
        if self._num_changes - self._checkpoints.saved.num_changes >= MAX_UNSAVED:
            with contextlib.suppress(StoreError):  # the next change tries again
                self._save()

    @property
    def _num_changes(self) -> int:
        found = self._state.store.get(NUM_CHANGES)
        return 0 if found is None else int(found[0])

    @property
    def _num_safe(self) -> int:
        return self._checkpoints.saved_before.num_changes

    def _ack(self, *, is_done: bool = True, is_known: bool = True) -> TrainerAck:
        return TrainerAck(is_done, self._num_safe, is_known)


_CHANGE = ".change"


class PairTrainer(EventTrainer):
    """A trainer for exchanges in pairs. All updates are differences, so training and exchanges may overlap.

    freeze    F ← copy of the state;                  the neighbour gets the outbox of F
    compare   F' ← mix(F, the neighbour's message);   the change F' − F is written to disk
    apply     state ← state + (F' − F)
    steps     F ← copy of the state at their start;   F' ← local steps on F;   state ← state + (F' − F)
    """

    def __init__(self, config: TrainConfig, **options: Unpack[TrainerOptions]) -> None:
        super().__init__(config, **options)
        self._frozen: dict[str, Store] = {}

    def handlers(self) -> Handlers:
        return super().handlers() | {
            event_requests.FreezeState: self._freeze,
            event_requests.ComputeChange: self._compare,
            event_requests.ApplyChanges: self._apply,
            event_requests.KeepExchanges: self._keep,
        }

    def _check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict:
        vectors = [vector[0] for vector in message.values()]
        if not all(math.isfinite(norm(vector)) for vector in vectors):
            return SnapshotVerdict("not_finite")
        largest = max(norm(vector, self._judged.parameters) for vector in vectors)
        return SnapshotVerdict("norm_too_large" if largest > self._norm_cap else "")

    def _freeze(self, name: str, at: float) -> OutgoingFile:
        ctx = self._advance_to(at)
        copy = self._frozen[name] = self._state.store.copied()
        sent = self._method.outbox(copy, ctx, torch.tensor([1]))
        if self._attacker is not None:
            sent = {channel: self._attacker.sent(channel, vector, ctx) for channel, vector in sent.items()}
        return self._write_message(sent, ctx)

    def _compare(self, name: str, theirs: Path) -> ComputedChange:
        before = self._frozen.get(name)
        if before is None:
            return ComputedChange(None)
        after = before.copied()
        meta = Meta.of(torch.ones(1, 1, dtype=torch.bool))
        inbox = Inbox(meta, {channel: Dense(v[:, None]) for channel, v in self._vectors(theirs).items()})
        if self._attacker is not None:
            for channel, vectors in inbox.channels.items():
                self._attacker.observe(channel, vectors)
        self._method.mix(after, inbox, self._ctx_at(self._at or 0.0))
        changes = after.changes_since(before)
        moved = {entry: change for entry, change in changes.items() if bool(change.any())}
        path = self._folder / (name + _CHANGE)
        self._write(path, moved)
        del self._frozen[name]
        return ComputedChange(path)

    def _apply(self, changes: Sequence[event_requests.ExchangeChange]) -> TrainerAck:
        for change in changes:
            if change.number > self._num_changes:
                self._advance_to(change.at)
                try:
                    moved = safetensors.torch.load_file(self._folder / (change.name + _CHANGE))
                except (
                    OSError,
                    safetensors.SafetensorError,
                ) as error:  # a disk fault; the neighbour has applied its change
                    self._on_notice("exchange_lost", f"{change.name}: {error}")
                    moved = {}
                self._state.store.add(Store(moved))
                self._state.store[NUM_CHANGES] = torch.tensor([change.number])
        self._save_if_many()
        return self._ack()

    def _keep(self, names: Sequence[str]) -> TrainerAck:
        kept = set(names)
        for name in set(self._frozen) - kept:
            del self._frozen[name]
        with as_store_errors(self._folder):
            for path in list(self._folder.iterdir()):
                if path.suffix == _CHANGE and path.stem not in kept:
                    path.unlink()
        return self._ack()

    def _apply_steps(self, before: Store, after: Store) -> None:
        self._state.store.add(after.changes_since(before))

    def _check_channels(self, algorithm: Algorithm) -> None:
        if any(channel.delivery is not Delivery.PAIR for channel in algorithm.channels):
            raise TrainerError(f"algorithm {self._config.algorithm.name!r} does not support exchanges in pairs")


class PushTrainer(EventTrainer):
    """A trainer for push-sum, which gives shares of its model away.

        split       write the share that each of `count` receivers would get: the outbox of a copy of the state
        hand over   take back returned shares, mix received ones, and subtract the given ones

    A crash loses the local steps since the last checkpoint, but the daemon repeats the handovers. Giving a share does
    not change x. So a repeated handover takes the right part of a slightly older model, and the weights still add up.
    """

    def handlers(self) -> Handlers:
        return super().handlers() | {
            event_requests.SplitShares: self._split,
            event_requests.ApplyHandovers: self._hand_over,
        }

    def _check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict:
        """Check a received share: its weight, and the norm of the model that it represents."""
        mass, weight = norm(message["z"][0], self._judged.parameters), float(message["pw"])
        if not (math.isfinite(norm(message["z"][0])) and math.isfinite(weight)):
            return SnapshotVerdict("not_finite")
        if not 0 < weight <= self._config.max_members:
            return SnapshotVerdict("bad_weight")
        return SnapshotVerdict("norm_too_large" if mass > self._norm_cap * weight else "")

    def _split(self, count: int, at: float) -> OutgoingFile:
        ctx = self._advance_to(at)
        share = self._method.outbox(self._state.store.copied(), ctx, torch.tensor([count]))
        if self._attacker is not None:
            share["z"] = share["pw"] * self._attacker.sent("x", share["z"] / share["pw"], ctx)
        return self._write_message(share, ctx)

    def _hand_over(self, changes: Sequence[event_requests.Handover], files: Mapping[Digest, Path]) -> TrainerAck:
        for change in changes:
            if change.number > self._num_changes:
                self._do_change(change, files)
                self._state.store[NUM_CHANGES] = torch.tensor([change.number])
        self._save_if_many()
        return self._ack()

    def _do_change(self, change: event_requests.Handover, files: Mapping[Digest, Path]) -> None:
        store, algorithm, ctx = self._state.store, self._method.algorithm, self._advance_to(change.at)
        for share in self._shares(change.returned, files):
            for channel in algorithm.channels:
                algorithm.refund(store, channel.name, share[channel.name])
        if taken := self._shares(change.taken, files):
            if self._attacker is not None:
                self._attacker.observe(
                    "x", VectorValues([(share["z"] / share["pw"])[0] for share in taken], self._space.width)
                )
            values = {
                channel.name: VectorValues([share[channel.name][0] for share in taken], channel.width(self._space))
                for channel in algorithm.channels
            }
            self._method.mix(store, Inbox(Meta.of(torch.ones(1, len(taken), dtype=torch.bool)), values), ctx)
        if change.num_given:
            sent = self._method.outbox(store, ctx, torch.tensor([change.num_given]))
            self._channels.keep_rest(algorithm, store, sent, change.num_given, ctx)

    def _shares(self, names: Sequence[Digest], files: Mapping[Digest, Path]) -> list[dict[str, Tensor]]:
        """Read admitted or returned shares. Report and skip those that are missing or damaged."""
        found = []
        for name in names:
            try:
                reason = self._layout.check(files[name]) if name in files else "not in the content store"
            except StoreError as error:
                reason = str(error)
            if reason:
                self._on_notice("share_lost", f"{name.hex()}: {reason}")
            else:
                found.append(self._vectors(files[name]))
        return found

    def _apply_steps(self, before: Store, after: Store) -> None:  # noqa: ARG002  nothing else changes the state meanwhile
        self._state.store = after

    def _check_channels(self, algorithm: Algorithm) -> None:
        if not isinstance(algorithm, PushSum):
            raise TrainerError(f"algorithm {self._config.algorithm.name!r} gives no shares of a model away")
