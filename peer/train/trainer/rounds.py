"""The trainer: runs one device's local steps and mixes the neighbours' models. Imports torch.

    train(s)        run the local steps before gossip step s, unless they are done; write a snapshot for the neighbours
    admit(file)     check a neighbour's snapshot
    mix(s, next)    mix the admitted snapshots into the model x; write a checkpoint for the start of `next`

The trainer is synchronous and knows nothing about processes or the network. It answers the requests in
`peer.train.client.requests`, and its parts answer all others. `kinds.py` chooses the parts for a protocol.

Gossip steps are counted across all rounds. Only the first one of a round has local steps.

Every random number is derived from (seed, swarm, node, round, purpose). So a trainer that resumes from a checkpoint
gives the same bits as one that never stopped. After a crash between `train` and `mix`, it can repeat the local steps
whose result it has already sent.

Shapes: D exchanged parameters, W entries of a message.
"""

import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
from torch import Tensor

from aggregation.neighbourhood import Ctx
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.stages.best_model import rounds_without_progress
from peer.core.messages import Manifest, PeerId
from peer.core.rounds.influence import ModelWeight
from peer.errors import StoreError, TrainerError
from peer.evaluation.metrics import ACCURACY
from peer.status.device import PrivacyStatus
from peer.train.client import requests
from peer.train.client.notices import NoticeHook
from peer.train.client.requests import (
    Handlers,
    Mixed,
    OutgoingFile,
    SavedCheckpoint,
    Slot,
    SnapshotVerdict,
    SnapshotWritten,
    TrainerAck,
    TrainerOpened,
)
from peer.train.client.settings import TrainConfig
from peer.train.models.layout import described
from peer.train.oracles.base import ProgressHook, ignore
from peer.train.task import task_traits
from peer.train.tensors import norm
from peer.train.trainer.checkpoint import CheckpointId, TrainerState, heartbeats
from peer.train.trainer.deferred import DeferredSnapshots
from peer.train.trainer.learner import Learner, TrainingData, round_format
from peer.train.trainer.local_steps import OwnSteps
from peer.train.trainer.mixing import Mixing
from peer.train.trainer.part import LocalSteps, MixInput, Part
from peer.train.trainer.privacy import private_rounds
from peer.train.trainer.saving import StateSaver
from peer.train.trainer.setup import Setup, task_setup
from peer.train.trainer.snapshots import SnapshotFormat


class Trainer:
    """Trains one device's model.

    It exists so that the daemon never needs torch: the daemon only tells it when to train and which files to mix.

        trainer = Trainer(config)               # builds the model, loads the data, resumes from the newest checkpoint
        step = trainer.open().round
        snapshot = trainer.train(step)          # the neighbours get `snapshot.path`
        trainer.mix(step, step + 1, degree, slots)
        trainer.close()

    setup        replaces the model and the method of the task; a training script passes its own
    steps        builds the source of the local steps
    new_format   builds the format of snapshots
    parts        build the features, which answer further requests
    on_progress  is called with (stage, done, total) before every local step and after the last one. It may raise to
                 interrupt the steps, and the trainer then returns to the start of the round
    on_notice    is called with (event, detail) for the log

    Raises `TrainerError` if the task, the data or the checkpoint is unusable.
    """

    def __init__(
        self,
        config: TrainConfig,
        *,
        setup: Setup | None = None,
        steps: Callable[[Learner], LocalSteps] = OwnSteps,
        new_format: Callable[[Learner], SnapshotFormat] = round_format,
        parts: Sequence[Callable[[Trainer], Part]] = (),
        on_progress: ProgressHook = ignore,
        on_notice: NoticeHook = ignore,
    ) -> None:
        setup = setup or task_setup(config, on_progress, on_notice)
        self.learner = Learner(config, setup, new_format, on_progress, on_notice)
        self.steps = steps(self.learner)
        self._before: TrainerState | None = None  # the state before local steps that are not done yet
        self._unmixed: tuple[int, float] | None = None  # round and accuracy of the last evaluation before mixing
        self._steps_s = 0.0  # the time of the local steps that no answer has reported yet
        self._num_hops = 0  # that are mixed in this gossip step
        self._is_behind = False  # the model lacks rounds, because the trainer crashed and the daemon continued
        try:
            self.saver = StateSaver(self.learner)
            self.deferred = DeferredSnapshots(config.folder)
            self._has_resumed = self._resume()
        except StoreError as error:
            raise TrainerError(str(error)) from error
        learner = self.learner
        learner.turns.follow_setting(learner.method, learner.state.store, learner.ctx(learner.state.gossip_step))
        self._privacy = private_rounds(config, setup, self.learner.state)
        self._mixing = Mixing(self.learner, self.steps)
        self.learner.save_split()
        self._parts = [self.steps, *(new_part(self) for new_part in parts)]
        self._handlers = self._all_handlers()

    def do[A](self, request: requests.TrainerRequest[A]) -> A:
        """Answer `request`. Raises `TrainerError` if this protocol does not use such requests."""
        handler = self._handlers.get(type(request))
        if handler is None:
            protocol = self.learner.config.protocol
            raise TrainerError(f"protocol {protocol!r} does not use the request {type(request).__name__}")
        answer: A = handler(*msgspec.structs.astuple(request))
        return answer

    def part[P: Part](self, kind: type[P]) -> P:
        """Return the part of this class."""
        return next(part for part in self._parts if isinstance(part, kind))

    def _all_handlers(self) -> Handlers:
        handlers: Handlers = {
            requests.Train: self.train,
            requests.CheckSnapshot: self.admit,
            requests.Mix: self.mix,
            requests.Adopt: self.adopt,
            requests.TrainFrom: self.train_from,
            requests.AverageModels: self.average,
            requests.WriteSnapshot: self.snapshot,
            requests.Save: self._save_now,
        }
        for part in self._parts:
            handlers |= part.handlers()
        return handlers

    # Opening and closing --------------------------------------------------------------------------------------------

    def open(self) -> TrainerOpened:
        """Evaluate the model, and describe it and the data. This is the answer to the daemon's first command."""
        return self._opened(resumed=self._has_resumed)

    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        """Switch to `config` and keep the state. `peer.train.client.settings.can_reconfigure` must allow the change."""
        state = self.learner.state
        self.interrupt()
        self.saver.writer.wait()
        was_over = self.learner.is_over(state.gossip_step)
        self.learner.reconfigure(config)
        if was_over:
            self.begin(state.gossip_step)  # so that local steps resume if rounds were added
        return self._opened(resumed=bool(state.gossip_step or state.steps))

    def use_data(self, data: TrainingData) -> None:
        """Train on `data` from now on. The model and the optimizer are kept."""
        self.learner.data = data
        self.learner.save_split()
        self._mixing = Mixing(self.learner, self.steps)
        for part in self._parts:
            part.data_changed()

    def interrupt(self) -> None:
        """Drop local steps that run in slices and are not finished."""
        for part in self._parts:
            part.interrupt()

    def close(self) -> None:
        """Write a checkpoint, unless the newest one is up to date. The trainer stays usable. Raises `StoreError`."""
        self.interrupt()
        self.saver.writer.wait()
        if not self.saver.is_saved or any(part.has_unsaved_changes for part in self._parts):
            self.saver.save()
        self.steps.closed()

    def save_if_due(self) -> SavedCheckpoint | None:
        """Start a checkpoint if one is due. Return the result of the newest complete one, unless it was returned."""
        with self.saver.stops:
            saved = self.saver.settled()
            is_due = self.saver.is_due and not any(part.defers_checkpoint() for part in self._parts)
            if is_due:
                saved = self.saver.start_saving() or saved
            return self.steps.saving(self.saver.writer, saved, is_new=is_due)

    def privacy_status(self) -> PrivacyStatus | None:
        if self._privacy is None:
            return self.learner.oracle.privacy_status()
        return self._privacy.status()

    def _save_now(self) -> TrainerAck:
        self.close()
        return TrainerAck()

    def _resume(self) -> bool:
        try:
            return self.saver.resume()
        except TrainerError:
            has_resumed = self.steps.resume_otherwise()
            if has_resumed is None:
                raise
            return has_resumed

    def _opened(self, *, resumed: bool) -> TrainerOpened:
        learner, writer = self.learner, self.saver.writer
        accuracy = learner.accuracy()
        found = learner.measured.common or learner.measured.own
        opened = TrainerOpened(
            space=learner.space.space_hash,
            width=learner.space.width,
            model_bytes=learner.format.size_bytes,
            samples=learner.oracle.num_samples,
            round=learner.state.gossip_step,
            steps=learner.state.steps,
            device=str(learner.device),
            resumed=resumed,
            accuracy=accuracy,
            metric=ACCURACY if found is None else found.metric,
            is_whole=learner.format.is_whole and not learner.turns.has_pieces,
            num_pieces=learner.turns.count,
            own_accuracy=learner.measured.own,
            has_common_test=learner.measured.common is not None,
            privacy=self.privacy_status(),
            saved=writer.status() if resumed and writer.saved != CheckpointId() else None,
            data=learner.data.status,
            layout=described(learner.model, learner.space),
            features=learner.method.features,
        )
        for part in self._parts:
            opened = part.opened(opened)
        return opened

    # Local steps ----------------------------------------------------------------------------------------------------

    def train(self, gossip_step: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        """Run the local steps before `gossip_step`, unless they are done, and write a snapshot.

        A due checkpoint of the round's start is on disk when this returns, so the snapshot can be reproduced.
        Only a large script with pieces does not wait for it.
        """
        self.train_once(gossip_step, site)
        round = gossip_step // self.learner.config.gossip_steps
        may_defer = self.learner.config.defers_snapshots
        trained = self._write_snapshot(*self.learner.outgoing(), self._unmixed_accuracy(round), may_defer=may_defer)
        trained = msgspec.structs.replace(trained, repeats_accuracy=self._unmixed is None or self._unmixed[0] != round)
        with self.saver.stops:
            saved = self.saver.settled()
        steps_s, self._steps_s = self._steps_s, 0.0
        return msgspec.structs.replace(trained, saved=saved, steps_s=steps_s, saving_s=self.saver.stops.take())

    def train_from(self, path: Path, gossip_step: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        """Load the model in `path`, then do the same as `train`."""
        self.start_from(path, gossip_step)
        return self.train(gossip_step, site)

    def start_from(self, path: Path, gossip_step: int) -> None:
        """Replace the model with the one in `path`, for the local steps before `gossip_step`."""
        self.saver.forget_copy()
        self.learner.x.copy_(self.learner.read_mean([path]))
        self.learner.state.begin(gossip_step)

    def begin(self, gossip_step: int) -> None:
        """Start `gossip_step`. A device that joins in the middle of a round skips that round's local steps."""
        learner = self.learner
        self._num_hops = 0
        has_no_steps = gossip_step % learner.config.gossip_steps > 0 or learner.is_over(gossip_step)
        learner.state.begin(gossip_step, trained=has_no_steps)

    def advance_to(self, gossip_step: int, site: Weighting) -> None:
        """Follow the daemon to `gossip_step`. It is ahead if the trainer has crashed since its checkpoint."""
        learner, state = self.learner, self.learner.state
        learner.site = site
        per_round = learner.config.gossip_steps
        if gossip_step != state.gossip_step:
            self._is_behind = gossip_step > state.gossip_step + per_round
            was_trained = state.trained and gossip_step // per_round == state.gossip_step // per_round
            state.begin(gossip_step, trained=was_trained or learner.is_over(gossip_step))
            if self._is_behind and learner.turns.has_pieces:
                self._fall_behind()

    def _fall_behind(self) -> None:
        """Let the neighbours' pieces replace the local ones, each in its turn."""
        self.saver.writer.wait()
        self._is_behind = False
        self.learner.init_method(self.learner.state.gossip_step, is_behind=True)

    def prepare_steps(self) -> None:
        """Copy the state for `undo_steps`. A source whose steps begin before `train` calls this itself."""
        if self._before is None and not self.learner.turns.has_pieces:
            self._before = self.saver.copy_before_steps()
            self.steps.before_steps(self._before)

    @property
    def before_steps(self) -> TrainerState | None:
        """The copy of `prepare_steps`, until the steps are done."""
        return self._before

    def undo_steps(self) -> None:
        """Return to the state of `prepare_steps`, unless the steps are done."""
        before, self._before = self._before, None
        if before is not None:
            self.saver.restore(before)

    def train_once(self, gossip_step: int, site: Weighting) -> None:
        """Run the local steps before `gossip_step`, unless they are done. Undo them if they fail."""
        state = self.learner.state
        self.advance_to(gossip_step, site)
        if state.trained:
            return
        if self.learner.turns.has_pieces:  # the steps have a model of their own, and the source drops failed ones
            self._take_steps(gossip_step)
            state.trained = True
            return
        self.prepare_steps()
        before = self._before
        assert before is not None
        try:
            self._run_steps(gossip_step, before)
        except BaseException:
            self.undo_steps()
            raise
        self._before = None
        state.trained = True
        self.saver.release(before)

    def _take_steps(self, gossip_step: int) -> int:
        """Run the local steps, and return their number."""
        state, began = self.learner.state, time.monotonic()
        state.loss, num_steps = self.steps.run(gossip_step, state.store)
        self._steps_s = self.steps.duration(time.monotonic() - began)
        state.steps += num_steps
        return num_steps

    def _run_steps(self, gossip_step: int, before: TrainerState) -> None:
        learner, state = self.learner, self.learner.state
        num_steps = self._take_steps(gossip_step)
        if math.isfinite(learner.norm) and math.isfinite(norm(learner.x, learner.judged.spans("buffer"))):
            learner.note_steps(before.store)
        else:  # neighbours would reject this model, and it would never recover; the next mix may help
            learner.note_divergence(gossip_step, learner.x)
            self.saver.restore(before)
            state.loss = math.nan
        if self._privacy is not None and num_steps:
            self._privacy.hide(before.store["x"], state.store["x"], learner.ctx(gossip_step))

    def _unmixed_accuracy(self, round: int) -> float:
        """Evaluate the model after its local steps if that is due, or else return the last such result."""
        learner = self.learner
        every = learner.config.evaluate_local_every
        if learner.turns.has_pieces:  # x has only one piece of the local model
            return learner.last_accuracy
        if self._num_hops and self._unmixed is not None:
            return self._unmixed[1]
        if every == 1 or learner.state.is_alone or self._unmixed is None or not 0 <= round - self._unmixed[0] < every:
            self._unmixed = round, learner.accuracy()
        return self._unmixed[1]

    # Snapshots ------------------------------------------------------------------------------------------------------

    def snapshot(self) -> SnapshotWritten:
        """Write a snapshot of the current model."""
        return self._write_snapshot(*self.learner.outgoing(), self.learner.accuracy())

    def write_whole(self, snapshot: bytes) -> OutgoingFile:
        """Return the file of a deferred snapshot. Any thread may call this. Raises `StoreError`."""
        return self.deferred.write(snapshot)

    def average(self, paths: Sequence[Path], weights: Sequence[float] = ()) -> SnapshotWritten:
        """Write the mean of the models in `paths` as a snapshot. Without `weights` it is uniform."""
        learner = self.learner
        mean_D = learner.read_mean(paths, weights)
        return self._write_snapshot(mean_D[None], learner.ctx(learner.state.gossip_step), learner.accuracy(mean_D))

    def admit(self, path: Path, manifest: Manifest | None = None) -> SnapshotVerdict:
        """Check a received file. Invalid content gives a `SnapshotVerdict` with a reason, never an exception."""
        del manifest  # the daemon has checked its signature, swarm, space, age and hash
        reason, received = self.look(path)
        return SnapshotVerdict(reason or ("norm_too_large" if received > self.learner.norm_cap else ""))

    def look(self, path: Path) -> tuple[str, float]:
        """Return the reason to reject a received file, or else "" and the norm of its model."""
        with heartbeats(self.learner.heartbeat, "looking at a model"):
            return self.learner.format.look(path, self.learner.judged)

    def _write_snapshot(
        self, message: Tensor, ctx: Ctx, accuracy: float, *, may_defer: bool = False
    ) -> SnapshotWritten:
        """Write `message` [1, W] as a snapshot. With `may_defer`, one that has a change stays in memory."""
        learner, state = self.learner, self.learner.state
        self.deferred.make_room()
        content = learner.format.written(state.store, learner.as_sent(message, ctx), ctx)
        deferred = self.deferred.keep(content) if may_defer and learner.format.change is not None else b""
        path, sha256, chunks = Path(), deferred, b""
        if not deferred:
            snapshot = self.saver.writer.write_snapshot(content, state)
            path, sha256, chunks = snapshot.path, bytes.fromhex(snapshot.header.sha256), snapshot.chunks
        has_gain = task_traits(learner.config.task.name).has_gain
        written = SnapshotWritten(
            path=path,
            sha256=sha256,
            size_bytes=content.size_bytes,
            steps=state.steps,
            loss=state.loss,
            accuracy=accuracy,
            chunks=chunks,
            deferred=deferred,
            own_accuracy=learner.measured.own,
            privacy=self.privacy_status(),
            is_alone=state.is_alone and learner.can_measure_others and not has_gain,
            learning_rate=self.steps.rate,
            gradients=learner.gradients.health,
            features=learner.method.features,
        )
        for part in self._parts:
            written = part.written(written)
        return written

    # Mixing ---------------------------------------------------------------------------------------------------------

    def mix(
        self,
        gossip_step: int,
        next_step: int,
        degree: int,
        slots: Sequence[Slot],
        site: Weighting = UNWEIGHTED,
        has_more_hops: bool = False,
        keeps_model: bool = False,
    ) -> Mixed:
        """Mix `slots` into the model and start `next_step`. A due checkpoint is written in the background.

        If this device skipped rounds without `keeps_model`, or lost them in a crash, the neighbours' models replace the
        local one. If the trainer is already at `next_step`, the previous answer was lost in a pause, and it only
        answers again.
        """
        learner = self.learner
        if learner.state.gossip_step == next_step and not has_more_hops:
            return self._finish_mix(slots)
        self.train_once(gossip_step, site)  # does nothing, unless the trainer has crashed since `train`
        skips_rounds = next_step > gossip_step + 1 and not keeps_model
        if learner.turns.has_pieces and not has_more_hops:
            if final := [slot for slot in slots if learner.is_over(min(next_step, slot.manifest.round))]:
                return self.adopt(final[0].path, next_step)
            if skips_rounds and any(slot.manifest.round > gossip_step for slot in slots):
                self._fall_behind()
                slots = ()
        slots = [slot for slot in slots if learner.format.can_read(slot.path)]
        slots = sorted(slots, key=lambda slot: slot.manifest.author)  # the sum must not depend on the order of arrival
        received = self._mixing.read(slots)
        disagreement = self._mixing.disagreement(received)
        learner.format.note_sent(learner.state.store, *learner.outgoing())
        catching_up = self._is_behind or skips_rounds
        weights = self._mix(MixInput(gossip_step, degree, slots, received, disagreement, catching_up, has_more_hops))
        heard_enough = len(weights) == len(slots)
        if slots and heard_enough:
            self._is_behind = False
            learner.state.is_alone = False
        outliers = self._mixing.outliers
        if has_more_hops:
            self._num_hops += 1
            self.saver.writer.keep_sums(self._num_hops)
            self.deferred.keep_sums(self._num_hops)
            return Mixed(gossip_step, len(slots), math.nan, disagreement, weights=weights, outliers=outliers)
        self.begin(next_step)
        mixed = self._finish_mix(slots, disagreement, heard_enough=heard_enough)
        return msgspec.structs.replace(mixed, weights=weights, outliers=outliers)

    def adopt(self, path: Path, gossip_step: int) -> Mixed:
        """Replace the model with the one in `path`, start `gossip_step`, and write a checkpoint.

        A new member does this before its first local step, and all members do it after the final merge. The rest of the
        method's state, such as momentum, is reset.
        """
        learner, state = self.learner, self.learner.state
        if (state.steps or state.trained) and not learner.is_over(gossip_step):
            raise TrainerError("a model that was trained is not replaced before the rounds are over")
        learner.x.copy_(learner.read_mean([path]))
        self.restart(gossip_step)
        self.saver.writer.begin(state)
        accuracy = learner.accuracy()
        return Mixed(gossip_step, 1, accuracy, 0.0, self.saver.writer.settled(), own_accuracy=learner.measured.own)

    def restart(self, gossip_step: int) -> None:
        """Start `gossip_step` and the method's state anew, because another model has replaced the local one."""
        self.saver.forget_copy()
        self.steps.restarted()
        self.learner.state.is_alone = False
        self.begin(gossip_step)
        self.learner.init_method(gossip_step)

    def _mix(self, mix: MixInput) -> dict[PeerId, ModelWeight]:
        for part in self._parts:
            mix = part.before_mix(mix)
        weights = self._mixing.apply(mix, is_behind=self._is_behind)
        for part in self._parts:
            part.after_mix(mix, has_mixed=bool(weights))
        return weights

    def _finish_mix(self, slots: Sequence[Slot], disagreement: float = 0.0, *, heard_enough: bool = True) -> Mixed:
        """Evaluate the mixed model, start a due checkpoint, and return the answer to `Mix`."""
        learner = self.learner
        mixed = Mixed(
            round=learner.state.gossip_step,
            num_mixed=len(slots) if heard_enough else 0,
            accuracy=learner.accuracy() if learner.begins_cycle else learner.last_accuracy,
            disagreement=disagreement,
            saved=self.save_if_due(),
            saving_s=self.saver.stops.take(),
            heard_enough=heard_enough,
            own_accuracy=learner.measured.own,
            standings=self._mixing.reputations(slots),
            label_doubts=self._mixing.label_suspects,
            rounds_without_progress=rounds_without_progress(learner.state.store),
            neighbours_to_protect=max((one.neighbours_to_protect for one in learner.method.mixers.values()), default=0),
        )
        for part in self._parts:
            mixed = part.mixed(mixed)
        return mixed
