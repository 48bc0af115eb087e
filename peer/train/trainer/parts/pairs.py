"""The trainer's part for the protocol `pairs`. Imports torch."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor

from aggregation.neighbourhood import Dense, Inbox, Meta
from aggregation.store import Delivery, Store
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.train.client import event_requests
from peer.train.client.event_requests import ComputedChange
from peer.train.client.requests import (
    Handlers,
    OutgoingFile,
    SnapshotVerdict,
    TrainerAck,
)
from peer.train.tensors import norm
from peer.train.trainer.checkpoint import NUM_CHANGES
from peer.train.trainer.learner import Learner
from peer.train.trainer.parts.events import EventRequests
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import SnapshotFormat, snapshot_form

_CHANGE = ".change"


class PairRequests(EventRequests):
    """Exchanges in pairs. All updates are differences, so training and exchanges may overlap.

    freeze    F ← copy of the state;                  the neighbour gets the outbox of F
    compare   F' ← mix(F, the neighbour's message);   the change F' − F is written to disk
    apply     state ← state + (F' − F)
    steps     F ← copy of the state at their start;   F' ← local steps on F;   state ← state + (F' − F)
    """

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(trainer)
        self._frozen: dict[str, Store] = {}

    def handlers(self) -> Handlers:
        return super().handlers() | {
            event_requests.FreezeState: self._freeze,
            event_requests.ComputeChange: self._compare,
            event_requests.ApplyChanges: self._apply,
            event_requests.KeepExchanges: self._keep,
        }

    def check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict:
        vectors = [vector[0] for vector in message.values()]
        if not all(math.isfinite(norm(vector)) for vector in vectors):
            return SnapshotVerdict("not_finite")
        largest = max(norm(vector, self.learner.judged.parameters) for vector in vectors)
        return SnapshotVerdict("norm_too_large" if largest > self.learner.norm_cap else "")

    def _freeze(self, name: str, at: float) -> OutgoingFile:
        ctx = self.advance_to(at)
        copy = self._frozen[name] = self.learner.state.store.copied()
        sent = self.learner.method.outbox(copy, ctx, torch.tensor([1]))
        if self.learner.attacker is not None:
            sent = {channel: self.learner.attacker.sent(channel, vector, ctx) for channel, vector in sent.items()}
        return self.write_message(sent, ctx)

    def _compare(self, name: str, theirs: Path) -> ComputedChange:
        before = self._frozen.get(name)
        if before is None:
            return ComputedChange(None)
        after = before.copied()
        meta = Meta.of(torch.ones(1, 1, dtype=torch.bool))
        inbox = Inbox(meta, {channel: Dense(v[:, None]) for channel, v in self.vectors(theirs).items()})
        if self.learner.attacker is not None:
            for channel, vectors in inbox.channels.items():
                self.learner.attacker.observe(channel, vectors)
        self.learner.method.mix(after, inbox, self.ctx_at(self.at or 0.0))
        changes = after.changes_since(before)
        moved = {entry: change for entry, change in changes.items() if bool(change.any())}
        path = self.folder / (name + _CHANGE)
        self.write(path, moved)
        del self._frozen[name]
        return ComputedChange(path)

    def _apply(self, changes: Sequence[event_requests.ExchangeChange]) -> TrainerAck:
        for change in changes:
            if change.number > self.learner.state.num_changes:
                self.advance_to(change.at)
                try:
                    moved = safetensors.torch.load_file(self.folder / (change.name + _CHANGE))
                except (
                    OSError,
                    safetensors.SafetensorError,
                ) as error:  # a disk fault; the neighbour has applied its change
                    self.learner.on_notice("exchange_lost", f"{change.name}: {error}")
                    moved = {}
                self.learner.state.store.add(Store(moved))
                self.learner.state.store[NUM_CHANGES] = torch.tensor([change.number])
        self.save_if_many()
        return self.ack()

    def _keep(self, names: Sequence[str]) -> TrainerAck:
        kept = set(names)
        for name in set(self._frozen) - kept:
            del self._frozen[name]
        with as_store_errors(self.folder):
            for path in list(self.folder.iterdir()):
                if path.suffix == _CHANGE and path.stem not in kept:
                    path.unlink()
        return self.ack()

    def apply_steps(self, before: Store, after: Store) -> None:
        self.learner.state.store.add(after.changes_since(before))


def pair_format(learner: Learner) -> SnapshotFormat:
    """Return the format of snapshots. Raises `TrainerError` if the algorithm does not suit this protocol."""
    algorithm = learner.method.algorithm
    if any(channel.delivery is not Delivery.PAIR for channel in algorithm.channels):
        raise TrainerError(f"algorithm {learner.config.algorithm.name!r} does not support exchanges in pairs")
    return snapshot_form(learner.model_codec(), learner.message)
