"""The trainer's part for the protocol `pushes`. Imports torch."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from aggregation.algorithms.push_sum import PushSum
from aggregation.neighbourhood import Inbox, Meta, VectorValues
from aggregation.store import Store
from peer.core.messages import Digest
from peer.errors import StoreError, TrainerError
from peer.train.client import event_requests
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
from peer.train.trainer.snapshots import SnapshotFormat, snapshot_form


class PushRequests(EventRequests):
    """Push-sum, in which a device gives shares of its model away.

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

    def check_message(self, message: Mapping[str, Tensor]) -> SnapshotVerdict:
        """Check a received share: its weight, and the norm of the model that it represents."""
        mass, weight = norm(message["z"][0], self.learner.judged.parameters), float(message["pw"])
        if not (math.isfinite(norm(message["z"][0])) and math.isfinite(weight)):
            return SnapshotVerdict("not_finite")
        if not 0 < weight <= self.learner.config.max_members:
            return SnapshotVerdict("bad_weight")
        return SnapshotVerdict("norm_too_large" if mass > self.learner.norm_cap * weight else "")

    def _split(self, count: int, at: float) -> OutgoingFile:
        ctx = self.advance_to(at)
        share = self.learner.method.outbox(self.learner.state.store.copied(), ctx, torch.tensor([count]))
        if self.learner.attacker is not None:
            share["z"] = share["pw"] * self.learner.attacker.sent("x", share["z"] / share["pw"], ctx)
        return self.write_message(share, ctx)

    def _hand_over(self, changes: Sequence[event_requests.Handover], files: Mapping[Digest, Path]) -> TrainerAck:
        for change in changes:
            if change.number > self.learner.state.num_changes:
                self._do_change(change, files)
                self.learner.state.store[NUM_CHANGES] = torch.tensor([change.number])
        self.save_if_many()
        return self.ack()

    def _do_change(self, change: event_requests.Handover, files: Mapping[Digest, Path]) -> None:
        store, algorithm, ctx = self.learner.state.store, self.learner.method.algorithm, self.advance_to(change.at)
        for share in self._shares(change.returned, files):
            for channel in algorithm.channels:
                algorithm.refund(store, channel.name, share[channel.name])
        if taken := self._shares(change.taken, files):
            if self.learner.attacker is not None:
                self.learner.attacker.observe(
                    "x", VectorValues([(share["z"] / share["pw"])[0] for share in taken], self.learner.space.width)
                )
            values = {
                channel.name: VectorValues(
                    [share[channel.name][0] for share in taken], channel.width(self.learner.space)
                )
                for channel in algorithm.channels
            }
            self.learner.method.mix(store, Inbox(Meta.of(torch.ones(1, len(taken), dtype=torch.bool)), values), ctx)
        if change.num_given:
            sent = self.learner.method.outbox(store, ctx, torch.tensor([change.num_given]))
            self.channels.keep_rest(algorithm, store, sent, change.num_given, ctx)

    def _shares(self, names: Sequence[Digest], files: Mapping[Digest, Path]) -> list[dict[str, Tensor]]:
        """Read admitted or returned shares. Report and skip those that are missing or damaged."""
        found = []
        for name in names:
            try:
                reason = self.layout.check(files[name]) if name in files else "not in the content store"
            except StoreError as error:
                reason = str(error)
            if reason:
                self.learner.on_notice("share_lost", f"{name.hex()}: {reason}")
            else:
                found.append(self.vectors(files[name]))
        return found

    def apply_steps(self, before: Store, after: Store) -> None:  # noqa: ARG002  nothing else changes the state meanwhile
        self.learner.state.store = after


def push_format(learner: Learner) -> SnapshotFormat:
    """Return the format of snapshots. Raises `TrainerError` if the algorithm does not suit this protocol."""
    algorithm = learner.method.algorithm
    if not isinstance(algorithm, PushSum):
        raise TrainerError(f"algorithm {learner.config.algorithm.name!r} gives no shares of a model away")
    return snapshot_form(learner.model_codec(), learner.message)
