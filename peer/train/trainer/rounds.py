"""The trainer: runs one device's local steps and mixes the neighbours' models. Imports torch.

    train(r)        run the local steps of round r, unless they are done; write a snapshot for the neighbours
    admit(file)     check a neighbour's snapshot
    mix(r, next)    mix the admitted snapshots into the model x; write a checkpoint for the start of `next`

The trainer is synchronous and knows nothing about processes or the network. Its public methods answer the requests in
`peer.train.client.requests`. `setup.py` builds the model, the data and the method, and `kinds.py` lists the subclasses
for other protocols. `merges/` has the parts that answer requests about versions and secret merges.

If a round has several exchanges (`gossip_steps`), r counts exchanges. The local steps precede the first of them.

Every random number is derived from (seed, swarm, node, round, purpose). So a trainer that resumes from a checkpoint
gives the same bits as one that never stopped. After a crash between `train` and `mix`, it can repeat the local steps
whose result it has already sent.

Shapes: D exchanged parameters, W entries of a message.
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, Unpack

import msgspec
import torch
from torch import Tensor, nn

from aggregation.algorithms import Algorithm
from aggregation.algorithms import registry as algorithms
from aggregation.best_model import rounds_without_progress
from aggregation.contribution import slot_reputations
from aggregation.neighbourhood import Ctx, Inbox, Meta, block
from aggregation.seeding import derived_seed, peer_number, rows_rng
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.steps import registry as step_registry
from aggregation.steps.gradient_step import LocalStep
from aggregation.store import Store
from aggregation.vector_pool import empty_like
from peer.core.messages import Manifest, PeerId
from peer.core.rounds.influence import ModelWeight
from peer.core.sources import Source
from peer.errors import StoreError, TrainerError
from peer.evaluation.metrics import ACCURACY
from peer.identity import peer_id_of
from peer.status.device import PrivacyStatus
from peer.train.client import data_requests, requests, version_requests
from peer.train.client.requests import (
    A,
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
from peer.train.hardware.devices import has_float64
from peer.train.hardware.steps import StepsOnGpu
from peer.train.local_task import LocalTask
from peer.train.models.layout import described
from peer.train.models.watch import named
from peer.train.oracles.local import LocalOracle
from peer.train.task import task_traits
from peer.train.tensors import PIECE_ENTRIES, distances, mean_of, norm, trim_heap
from peer.train.trainer.checkpoint import CheckpointId, CheckpointWriter, TrainerState, heartbeats, load_checkpoint
from peer.train.trainer.label_check import LabelCheck
from peer.train.trainer.learner import Learner, TrainerOptions
from peer.train.trainer.merges.figures import SiteAlone, VersionFigures
from peer.train.trainer.merges.masking import MaskedFiles
from peer.train.trainer.merges.versions import VersionFiles
from peer.train.trainer.migration import sort_inputs
from peer.train.trainer.privacy import private_rounds
from peer.train.trainer.setup import build_method
from peer.train.trainer.snapshots import PublicCopyFormat, ReceivedMessages, check_file, merged_model

VIEW = "trainer.view"  # store key: a hash of the neighbours in the previous exchange, int64 [1]
STEP_S = "trainer.step_s"
"""Store key: seconds per local step in the previous round, float64 [1]. Only timed step counts use it."""
EXACT = ("identity", "half")  # codecs whose rounding is too small to distort the gain


class _Norm(NamedTuple):
    """The cached norm of a tensor, valid while the tensor has `version`."""

    of: weakref.ref[Tensor]
    version: int
    value: float


class Trainer(Learner):
    """Trains one device's model in synchronous rounds.

    It exists so that the daemon never needs torch: the daemon only tells it when to train and which files to mix.

        trainer = Trainer(config)               # builds the model, loads the data, resumes from the newest checkpoint
        round = trainer.open().round
        snapshot = trainer.train(round)         # the neighbours get `snapshot.path`
        trainer.mix(round, round + 1, degree, slots)
        trainer.close()

    on_progress  is called with (stage, done, total) before every local step and after the last one. It may raise to
                 interrupt the steps, and the trainer then returns to the start of the round
    on_notice    is called with (event, detail) for the log
    setup        replaces the model and the method of the task; a training script passes its own

    Raises `TrainerError` if the task, the data or the checkpoint is unusable.
    """

    def __init__(self, config: TrainConfig, **options: Unpack[TrainerOptions]) -> None:
        super().__init__(config, **options)
        self._cached_norm: _Norm | None = None
        self._state_copy: TrainerState | None = None  # a copy of the current state, if one was made for a checkpoint
        self._reusable_buffer: TrainerState | None = None  # an outdated copy whose memory can be reused
        self._rate: float | None = None  # the learning rate of the last local steps
        self._unmixed: tuple[int, float] | None = None  # round and accuracy of the last evaluation before mixing
        self._site_alone = SiteAlone(self._oracle, self._heartbeat)
        self._has_gain = task_traits(config.task.name).has_gain
        self._num_hops = 0  # that are mixed in this round
        self._has_more_hops = False  # after the current mix
        self._is_behind = False  # the model lacks rounds, because the trainer crashed and the daemon continued
        self._state.is_alone = self._can_measure_others  # a checkpoint overrides this
        try:
            self._checkpoints = CheckpointWriter(
                config, self._space.space_hash, on_progress=self._heartbeat, on_notice=self._on_notice
            )
            self._has_resumed = self._resume()
        except StoreError as error:
            raise TrainerError(str(error)) from error
        self._privacy = private_rounds(config, self._setup, self._state)
        self._labels = self._label_check()
        self._save_split()

    def open(self) -> TrainerOpened:
        """Evaluate the model, and describe it and the data. This is the answer to the daemon's first command."""
        return self._opened(resumed=self._has_resumed)

    def reload(self, version: str) -> data_requests.Reloaded:
        """Train on the data files of `version` from now on. The model and the optimizer are kept."""
        before = self._data
        answer = self._reload(version)
        if self._data is not before:
            self._labels = self._label_check()
            self._site_alone = SiteAlone(self._oracle, self._heartbeat)
            gc.collect()  # frees the earlier samples, and ends their loader processes
        return answer

    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        """Switch to `config` and keep the state. `peer.train.client.settings.can_reconfigure` must allow the change."""
        self._checkpoints.wait()
        were_over = self._is_merging(self._state.round)
        self._config = config
        if were_over:
            self._begin(self._state.round)  # so that local steps resume if rounds were added
        self._method = build_method(config)
        self._check_channels(self._method.algorithm)
        return self._opened(resumed=bool(self._state.round or self._state.steps))

    def _opened(self, *, resumed: bool) -> TrainerOpened:
        accuracy = self._accuracy()
        found = self._measured.common or self._measured.own
        return TrainerOpened(
            space=self._space.space_hash,
            width=self._space.width,
            model_bytes=self._format.size_bytes,
            samples=self._oracle.num_samples,
            round=self._state.round,
            steps=self._state.steps,
            device=str(self._device),
            resumed=resumed,
            accuracy=accuracy,
            metric=ACCURACY if found is None else found.metric,
            is_whole=self._format.is_whole,
            own_accuracy=self._measured.own,
            has_common_test=self._measured.common is not None,
            privacy=self._privacy_status(),
            saved=self._checkpoints.status() if resumed and self._checkpoints.saved != CheckpointId() else None,
            data=self._data.status,
            layout=described(self._model, self._space),
        )

    def train(self, round: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        """Run the local steps of `round`, unless they are done, and write a snapshot.

        A due checkpoint of the round's start is on disk when this returns, so the snapshot can be reproduced.
        """
        self._site = site
        self._train_once(round)
        trained = self._write_snapshot(*self._outgoing(), self._unmixed_accuracy(round // self._config.gossip_steps))
        return msgspec.structs.replace(trained, saved=self._checkpoints.settled())

    def _unmixed_accuracy(self, round: int) -> float:
        """Evaluate the model after its local steps if that is due, or else return the last such result."""
        every = self._config.evaluate_local_every
        if self._num_hops and self._unmixed is not None:
            return self._unmixed[1]
        if every == 1 or self._state.is_alone or self._unmixed is None or not 0 <= round - self._unmixed[0] < every:
            self._unmixed = round, self._accuracy()
        return self._unmixed[1]

    def train_from(self, path: Path, round: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        """Load the model in `path`, then do the same as `train`."""
        self._state_copy = None
        self._x.copy_(self._mean([path]))
        self._state.begin(round)
        return self.train(round, site)

    def average(self, paths: Sequence[Path], weights: Sequence[float] = ()) -> SnapshotWritten:
        """Write the mean of the models in `paths` as a snapshot. Without `weights` it is uniform."""
        mean = self._mean(paths, weights)
        return self._write_snapshot(mean.unsqueeze(0), self._ctx(self._state.round, 0), self._accuracy(mean))

    def snapshot(self) -> SnapshotWritten:
        """Write a snapshot of the current model."""
        return self._write_snapshot(*self._outgoing(), self._accuracy())

    def _write_snapshot(self, x: Tensor, ctx: Ctx, accuracy: float) -> SnapshotWritten:
        """Write the message `x` [1, W] as a snapshot."""
        x = self._apply_attack(x, ctx)
        snapshot = self._checkpoints.write_snapshot(self._format.written(self._state.store, x, ctx), self._state)
        return SnapshotWritten(
            path=snapshot.path,
            sha256=bytes.fromhex(snapshot.header.sha256),
            size_bytes=snapshot.header.size_bytes,
            steps=self._state.steps,
            loss=self._state.loss,
            accuracy=accuracy,
            chunks=snapshot.chunks,
            own_accuracy=self._measured.own,
            privacy=self._privacy_status(),
            is_alone=self._state.is_alone and self._can_measure_others and not self._has_gain,
            learning_rate=self._rate,
            gradients=self._gradients.health,
        )

    def measure(self, path: Path) -> version_requests.SnapshotScore:
        """Check the snapshot in `path`, and evaluate it on the held-out data."""
        if not self._can_measure_others or self.admit(path).reason:
            return version_requests.SnapshotScore()
        own = self._oracle.accuracy(self._mean([path])).own
        return version_requests.SnapshotScore(None if own is None else own.sums)

    def restore_model(self, path: Path, round: int) -> Mixed:
        """Continue from a version, as if it were the initial model. Rounds never go back."""
        config, state = self._config, self._state
        if reason := check_file(path, self._space)[0]:
            raise TrainerError(f"{path}: no model of this swarm ({reason.replace('_', ' ')})")
        round = max(round, -(-(state.round + state.trained) // config.gossip_steps))
        exchange = max(state.round, min(round, config.total_rounds or round) * config.gossip_steps)
        self._checkpoints.wait()
        state.store = Store(x=merged_model([path], self._space.width).unsqueeze(0))
        state.is_alone = False
        self._state_copy = self._reusable_buffer = None
        self._begin(exchange)
        self._init_state(exchange)
        self._save()
        accuracy = self._accuracy()
        return Mixed(exchange, 1, accuracy, 0.0, self._checkpoints.status(), own_accuracy=self._measured.own)

    @property
    def _can_measure_others(self) -> bool:
        """Whether a snapshot is its author's exact model, and measuring it can neither disturb training nor leak."""
        config = self._config
        is_plain = config.takes_turns and config.disclosure.allows(Source.SOLO_MODEL)
        is_shared = self._format.is_whole and not any(t.is_floating_point() for t in self._state.local.values())
        is_exact = not isinstance(self._format, PublicCopyFormat) and (
            config.codec is None or config.codec.name in EXACT
        )
        return is_plain and is_shared and is_exact and self._has_own_model and isinstance(self._oracle, LocalOracle)

    def _apply_attack(self, x: Tensor, ctx: Ctx) -> Tensor:
        """Return the message `x` [1, W]. A simulated attacker returns a forged one."""
        if self._attacker is None:
            return x
        parts = {name: self._attacker.sent(name, x[:, span], ctx) for name, span in self._message.spans.items()}
        return self._message.pack(parts)

    def _write_mean(self, mean: Tensor) -> OutgoingFile:
        """Write the model `mean` [D] as a snapshot, without an evaluation."""
        content = self._format.written(self._state.store, mean.unsqueeze(0), self._ctx(self._state.round, 0))
        snapshot = self._checkpoints.write_snapshot(content, self._state)
        return OutgoingFile(snapshot.path, snapshot.header.size_bytes, snapshot.chunks)

    def admit(self, path: Path, manifest: Manifest | None = None) -> SnapshotVerdict:
        """Check a received file. Invalid content gives a `SnapshotVerdict` with a reason, never an exception."""
        del manifest  # the daemon has checked its signature, swarm, space, age and hash
        with heartbeats(self._heartbeat, "looking at a model"):
            return self._check_snapshot(path)

    def _check_snapshot(self, path: Path) -> SnapshotVerdict:
        reason, received = self._format.look(path, self._judged)
        if not reason and received > self._norm_cap:
            reason = "norm_too_large"
        return SnapshotVerdict(reason)

    @property
    def _norm_cap(self) -> float:
        """The largest norm that a received model may have."""
        return self._config.norm_cap_factor * max(self._own_norm, 1.0)

    @property
    def _own_norm(self) -> float:
        """The norm of the model's parameters, cached until they change."""
        x = self._state.store["x"]
        if self._cached_norm is None or self._cached_norm.of() is not x or self._cached_norm.version != x._version:
            self._cached_norm = _Norm(weakref.ref(x), x._version, norm(self._x, self._judged.parameters))
        return self._cached_norm.value

    def mix(
        self,
        round: int,
        next_round: int,
        degree: int,
        slots: Sequence[Slot],
        site: Weighting = UNWEIGHTED,
        has_more_hops: bool = False,
    ) -> Mixed:
        """Mix `slots` into the model and start `next_round`. A due checkpoint is written in the background.

        If this device skipped rounds or lost them in a crash, the neighbours' models replace the local one. If the
        trainer is already at `next_round`, the previous answer was lost in a pause, and it only answers again.
        """
        self._has_more_hops = has_more_hops
        if self._state.round == next_round and not has_more_hops:
            return self._finish_mix(slots)
        self._site = site
        self._train_once(round)  # does nothing, unless the trainer has crashed since `train`
        slots = sorted(slots, key=lambda slot: slot.manifest.author)  # the sum must not depend on the order of arrival
        received = self._format.read([slot.path for slot in slots], self._x)
        channels = self._message.unpack(received.models)
        if self._attacker is not None:
            for name, vectors in channels.items():
                self._attacker.observe(name, vectors, [slot.manifest.author for slot in slots])
        disagreement = self._disagreement(received)
        self._format.note_sent(self._state.store, *self._outgoing())
        catching_up = self._is_behind or next_round > round + 1
        weights = self._mix(round, degree, slots, received, catching_up=catching_up)
        heard_enough = len(weights) == len(slots)
        if slots and heard_enough:
            self._is_behind = False
            self._state.is_alone = False
        if has_more_hops:
            self._num_hops += 1
            self._checkpoints.keep_sums(self._num_hops)
            return Mixed(round, len(slots), math.nan, disagreement, weights=weights)
        self._begin(next_round)
        mixed = self._finish_mix(slots, disagreement, heard_enough=heard_enough)
        return msgspec.structs.replace(mixed, weights=weights)

    def _disagreement(self, received: ReceivedMessages) -> float:
        """Return the mean distance of the received models from the local one, relative to its norm."""
        if not self._message.has_model:
            return 0.0
        with heartbeats(self._heartbeat, "comparing models"):
            distance = _mean_distance(self._x, received, self._judged.parameters)
        return distance / max(self._own_norm, torch.finfo(self._x.dtype).tiny)

    def _finish_mix(self, slots: Sequence[Slot], disagreement: float = 0.0, *, heard_enough: bool = True) -> Mixed:
        """Evaluate the mixed model, start a due checkpoint, and return the answer to `Mix`."""
        return Mixed(
            round=self._state.round,
            num_mixed=len(slots) if heard_enough else 0,
            accuracy=self._accuracy(),
            disagreement=disagreement,
            saved=self._save_if_due(),
            heard_enough=heard_enough,
            own_accuracy=self._measured.own,
            standings=self._reputations(slots),
            label_doubts=requests.LabelSuspects() if self._labels is None else self._labels.suspects,
            rounds_without_progress=rounds_without_progress(self._state.store),
        )

    def adopt(self, path: Path, round: int) -> Mixed:
        """Replace the model with the one in `path`, start `round`, and write a checkpoint.

        A new member does this before its first local step, and all members do it after the final merge. The rest of the
        method's state, such as momentum, is reset.
        """
        if (self._state.steps or self._state.trained) and not self._is_merging(round):
            raise TrainerError("a model that was trained is not replaced before the rounds are over")
        self._x.copy_(self._mean([path]))
        self._state.is_alone = False
        self._begin(round)
        self._init_state(round)
        self._state_copy = None
        self._checkpoints.begin(self._state, self._num_changes)
        return Mixed(
            round=round,
            num_mixed=1,
            accuracy=self._accuracy(),
            disagreement=0.0,
            saved=self._checkpoints.settled(),
            own_accuracy=self._measured.own,
        )

    def do(self, request: requests.TrainerRequest[A]) -> A:
        """Answer `request`. Raises `TrainerError` if this protocol does not use such requests."""
        handler = self.handlers().get(type(request)) or self._merge_handlers().get(type(request))
        if handler is None:
            raise TrainerError(f"protocol {self._config.protocol!r} does not use the request {type(request).__name__}")
        answer: A = handler(*msgspec.structs.astuple(request))
        return answer

    def handlers(self) -> Handlers:
        """Return the handler for each type of request. Subclasses add the requests of their protocol."""
        return {
            requests.Train: self.train,
            requests.CheckSnapshot: self.admit,
            requests.Mix: self.mix,
            requests.Adopt: self.adopt,
            requests.TrainFrom: self.train_from,
            requests.AverageModels: self.average,
            requests.WriteSnapshot: self.snapshot,
            version_requests.Measure: self.measure,
            data_requests.CountLabels: lambda: data_requests.LabelCounts(self._oracle.label_counts()),
            data_requests.DigestData: self.digest_data,
            version_requests.RestoreModel: self.restore_model,
            requests.Save: self.save,
            data_requests.Reload: self.reload,
        }

    def _merge_handlers(self) -> Handlers:
        """Return the handlers of the parts in `merges/`, for the current state."""
        state = self._state
        attacker = self._attacker
        mixed = self._x if state.mixed is None else state.mixed[0]
        files = VersionFiles(
            folder=self._config.folder,
            space=self._judged,
            heartbeat=self._heartbeat,
            mixed=mixed,
            read_snapshot=lambda path: self._mean([path]),
            norm_cap=lambda: self._norm_cap,
            forge=None if attacker is None else lambda x: attacker.sent("x", x[None], self._ctx(state.round, 0))[0],
        )
        figures = VersionFigures(
            oracle=self._oracle,
            space=self._space,
            disclosure=self._config.disclosure,
            steps=state.steps,
            privacy=self._privacy_status,
            measure=self.measure,
            site_alone=self._site_alone if self._has_gain else None,
            is_attacker=attacker is not None,
        )
        masked = MaskedFiles(
            folder=self._config.folder,
            width=self._space.width,
            heartbeat=self._heartbeat,
            outgoing=lambda: self._apply_attack(*self._outgoing())[0],
            write_snapshot=self._write_mean,
        )
        gain: Handlers = {
            version_requests.CompareWithAlone: lambda: version_requests.Gain(self._site_alone.gain_of(mixed))
        }
        return files.handlers() | figures.handlers() | masked.handlers() | gain

    def save(self) -> TrainerAck:
        """Write a checkpoint now. The trainer stays usable."""
        self.close()
        return TrainerAck()

    def close(self) -> None:
        """Write a checkpoint, unless the newest one is up to date. Raises `StoreError`."""
        self._checkpoints.wait()
        if self._checkpoints.saved[:2] != (self._state.round, self._state.trained):
            self._save()

    def _mean(self, paths: Sequence[Path], weights: Sequence[float] = ()) -> Tensor:
        """Return the mean [D] of the models in `paths`, as `mean_of` computes it."""
        if not self._format.is_whole:
            raise TrainerError("this swarm sends only parts of models, so a device cannot begin with one")
        mean = empty_like(self._x)
        models = self._message.unpack(self._format.read(paths, self._x).models)["x"]
        if self._attacker is not None:
            self._attacker.observe("x", models)
        for start in range(0, len(mean), PIECE_ENTRIES):
            piece = slice(start, min(start + PIECE_ENTRIES, len(mean)))
            mean[piece] = mean_of(block(models, piece, mean.device)[0], weights)
        return mean

    def _resume(self) -> bool:
        """Load the newest valid checkpoint. Return whether there is one."""
        snapshot = self._checkpoints.newest()
        if snapshot is None:
            return False
        has_sorted_inputs = load_checkpoint(snapshot, self._state)
        if not has_sorted_inputs and isinstance(self._task, LocalTask) and self._config.disclosure.data_may_steer:
            places = self._task.sorted_places(self._config.task.params, self._space)
            if places is not None:
                evaluator = self._oracle.evaluator(self._ctx(self._state.round, degree=0).rng(0, "order of inputs"))
                sort_inputs(self._state.store, places, evaluator.loss)
        return True

    def _privacy_status(self) -> PrivacyStatus | None:
        if self._privacy is None:
            return self._oracle.privacy_status()
        return self._privacy.status()

    def _save(self) -> None:
        """Write a checkpoint and wait for it. Raises `StoreError`."""
        self._checkpoints.begin(self._state, self._num_changes)
        if (saved := self._checkpoints.settled()) and saved.error:
            raise StoreError(saved.error)

    @property
    def _num_changes(self) -> int:
        """The number of changes in the state. Only asynchronous protocols have any."""
        return 0

    def _save_if_due(self) -> SavedCheckpoint | None:
        """Start a checkpoint if one is due, and return the result of the previous one.

        The next local steps need a copy of the state anyway, so a thread writes that copy while they run. The copy
        lacks layers that a script trains but does not exchange. With such layers, this waits for the write.
        """
        saved = self._checkpoints.settled()
        is_over = self._is_merging(self._state.round)
        if not self._checkpoints.is_due(self._state, is_over=is_over):
            return saved
        has_moving_layers = not self._has_own_model and any(
            isinstance(tensor, nn.Parameter) for tensor in self._state.local.values()
        )
        if is_over or self._state.trained or has_moving_layers:
            self._checkpoints.begin(self._state, self._num_changes)
            return self._checkpoints.settled()
        self._state_copy = self._checkpoints.begin_with_copy(
            self._state, self._state_copy or self._reusable_buffer, self._num_changes
        )
        self._reusable_buffer = None
        return saved

    def _begin(self, round: int) -> None:
        """Start an exchange. Only the first one of a round has local steps, so a device that joins later skips them."""
        self._num_hops = 0
        self._state.begin(round, trained=round % self._config.gossip_steps > 0 or self._is_merging(round))

    def _is_merging(self, round: int) -> bool:
        """Return whether this exchange comes after the last round, and so belongs to the final merge."""
        config = self._config
        return 0 < config.total_rounds * config.gossip_steps <= round

    def _advance_to_round(self, round: int) -> None:
        state = self._state
        steps = self._config.gossip_steps
        if round != state.round:  # the trainer has crashed since the checkpoint, and the daemon has continued
            self._is_behind = round > state.round + steps
            was_trained = state.trained and round // steps == state.round // steps
            state.begin(round, trained=was_trained or self._is_merging(round))

    def _before_steps(self) -> TrainerState:
        """Return a copy of the state, to restore if the local steps fail."""
        before = self._state_copy
        if before is None:
            before = self._checkpoints.copy(self._state, self._reusable_buffer)
        self._state_copy = None
        self._reusable_buffer = None
        before.begin(self._state.round, trained=self._state.trained)
        if before.is_mapped:  # the local steps of a large model need the most memory
            trim_heap()
        return before

    def _train_once(self, round: int) -> None:
        """Run the local steps of `round`, unless they are done. Undo them if they fail or diverge."""
        self._advance_to_round(round)
        state = self._state
        if state.trained:
            return
        before = self._before_steps()
        try:
            state.loss, num_steps = self._steps_of(round)
            state.steps += num_steps
            if not (math.isfinite(self._own_norm) and math.isfinite(norm(self._x, self._judged.spans("buffer")))):
                # Neighbours would reject this model, and it would never recover. The next mix may help.
                wrong = [one.name for one in self._space.segments if not self._x[one.span].isfinite().all()]
                detail = f"round {round}: the model is not finite; its steps are undone ({named(wrong)})"
                self._on_notice("training_diverged", detail)
                self._checkpoints.wait()
                state.restore(before)
                state.loss = math.nan
                self._gradients.note_undone_steps()
            else:
                self._gradients.note_steps(self._method.algorithm, before.store, state.store)
            if self._privacy is not None and num_steps:
                self._privacy.hide(before.store["x"], state.store["x"], self._ctx(round, degree=0))
        except BaseException:
            self._checkpoints.wait()  # the checkpoint thread may still read `before`
            state.restore(before)
            raise
        state.trained = True
        if state.store is not before.store and not before.is_mapped:
            self._reusable_buffer = before

    def _steps_of(self, round: int) -> tuple[float, int]:
        """Apply the local steps of `round` to the state. Return their mean loss and their number."""
        return self._local_steps(round, self._state.store)

    def _local_steps(self, round: int, store: Store) -> tuple[float, int]:
        """Run the local steps of `round` on `store`. Return their mean loss and their number."""
        config = self._config
        ctx = self._ctx(round, degree=0)
        rule = self._method.step_count
        if self._has_own_model:
            self._rate = float(ctx.lr[0])
        stretch = 1.0

        def count(usual: int) -> int:
            nonlocal stretch
            if not config.local_steps:
                usual = self._site.common_steps(usual, config.local_epochs, self._oracle.batch_size)
            usual = self._method.algorithm.local_steps(store, int(ctx.t[0]), usual, self._space)
            if rule is not None:
                usual = rule.steps(usual, float(ctx.lr[0]), float(store.get(STEP_S, [0.0])[0]))
            fewer, stretch = self._site.shortened(usual)
            return fewer

        num_steps = self._oracle.begin_round(lambda epoch: ctx.rng(0, f"batches of epoch {epoch}"), count)
        method = replace(self._method, step=self._step_on_device())
        began = self._worked_s()
        with self._seeded("training", round=round // config.gossip_steps):  # for dropout and similar layers
            loss = method.train(store, self._oracle, torch.tensor([num_steps]), ctx.stretched([stretch]))
        is_timed = rule is not None and getattr(rule, "is_timed", True)
        if is_timed and num_steps:  # saved in the checkpoint, so that a repeated round has the same number of steps
            store[STEP_S] = torch.tensor([(self._worked_s() - began) / num_steps], dtype=torch.float64)
        self._oracle.end_round()
        self._check_model()
        self._on_progress("training", num_steps, num_steps)
        return float(loss[0]), num_steps

    def _step_on_device(self) -> LocalStep:
        """Return the local step. It stays on the CPU if it may need float64 and the GPU lacks that."""
        config = self._config
        step = self._method.step
        if self._device.type == "cpu" or not self._has_own_model:
            return step
        is_ours = step_registry.is_builtin(config.step.name) and algorithms.is_builtin(config.algorithm.name)
        return StepsOnGpu(step, self._device, uses_state=is_ours) if is_ours or has_float64(self._device) else step

    def _worked_s(self) -> float:
        """Return the clock that times local steps. Subclasses subtract pauses."""
        return self.clock()

    def _outgoing(self) -> tuple[Tensor, Ctx]:
        """Return the message [1, W] for the neighbours, and the context for encoding it.

        The context has new random numbers in each exchange, so that a sparse codec sends other entries each time.
        """
        config = self._config
        number = self._state.round
        ctx = self._ctx(number, degree=0)
        sent = self._pack_message(ctx)
        drawn = rows_rng(config.seed, config.swarm, [config.node], [number])
        return sent, replace(ctx, t=torch.tensor([number]), rng=drawn)

    def _pack_message(self, ctx: Ctx) -> Tensor:
        sent = self._message.pack(self._method.outbox(self._state.store, ctx, torch.tensor([1])))
        level = self._message.level(self._state.round, self._config.total_rounds * self._config.gossip_steps)
        self._message.shorten(sent, torch.tensor([level]))
        return sent

    def _mix(
        self, round: int, degree: int, slots: Sequence[Slot], received: ReceivedMessages, *, catching_up: bool
    ) -> dict[PeerId, ModelWeight]:
        """Apply the mixing rule, and return the weights. With too few models for its guarantee, there are none."""
        ctx = self._ctx(round, degree)
        manifests = [slot.manifest for slot in slots]
        authors = [peer_id_of(manifest.author) for manifest in manifests]
        meta = Meta.single(
            [peer_number(author) for author in authors],
            degree=[m.degree for m in manifests],
            age=[slot.age_rounds for slot in slots],
            steps=[m.steps for m in manifests],
            samples=[m.samples for m in manifests],
            origin_version=[m.seq for m in manifests],
        )
        self._check_view([manifest.author for manifest in manifests], ctx)
        # An evaluator reads local data without noise, so private swarms have none.
        evaluator = None
        if self._config.disclosure.data_may_steer:
            evaluator = self._oracle.evaluator(ctx.rng(0, "samples to judge by"))
        arrived = {}
        if received.arrived is not None:
            arrived["x"] = received.arrived
        inbox = Inbox(meta, self._message.unpack(received.models), arrived, self._hop_weights(slots))
        if self._labels is not None and slots:
            are_sums = any(slot.is_sum for slot in slots)
            neighbours = inbox.neighbourhood("x", self._state.store["x"])
            self._labels.look(neighbours, manifests, ctx.rng(0, "samples to compare labels by"), are_sums=are_sums)
            if self._device.type == "cpu":  # the module has borrowed a neighbour's model, and mixing needs that memory
                self._space.unflatten_(self._model, self._x)
        last = (round + 1) % self._config.gossip_steps == 0 and not (self._is_merging(round) or self._has_more_hops)
        given = self._method.mix(
            self._state.store, inbox, replace(ctx, eval=evaluator), last=last, catching_up=catching_up
        )
        if not self._method.has_enough_models(meta).all():
            return {}
        return dict(zip(authors, map(ModelWeight, given.planned[0].tolist(), given.got[0].tolist()), strict=True))

    def _hop_weights(self, slots: Sequence[Slot]) -> Tensor | None:
        """Return the weights [1, K] of the sums in a hop. A local model that lacks rounds gets no weight."""
        shares = [slot.summand.share for slot in slots if slot.summand is not None]
        if not shares:
            return None
        total = sum(shares) if self._is_behind else 1.0
        return torch.tensor([shares], dtype=torch.float64) / (total or 1.0)

    def _label_check(self) -> LabelCheck | None:
        """Return the check for wrong labels. It needs local data, models in the messages, and no privacy noise."""
        oracle = self._oracle
        is_rare = any(channel.name == "x" for channel in self._message.rare)  # NaN in most messages
        has_models = self._message.has_model and not is_rare and self._config.disclosure.data_may_steer
        return LabelCheck(oracle) if isinstance(oracle, LocalOracle) and has_models else None

    def _reputations(self, slots: Sequence[Slot]) -> dict[PeerId, float]:
        """Return the contribution score of each author in `slots` that has one."""
        if self._method.ledger is None or not slots:
            return {}
        authors = [peer_id_of(slot.manifest.author) for slot in slots]
        meta = Meta.single([peer_number(author) for author in authors])
        found = slot_reputations(self._state.store, meta)[0].tolist()
        return {author: one for author, one in zip(authors, found, strict=True) if not math.isnan(one)}

    def _check_view(self, authors: Sequence[bytes], ctx: Ctx) -> None:
        """Call the algorithm's `on_view` if the neighbours differ from those of the previous exchange."""
        algorithm = self._method.algorithm
        if type(algorithm).on_view is Algorithm.on_view:
            return
        view = torch.tensor([derived_seed(0, b"".join(authors), "", 0, "view") >> 1])
        before = self._state.store.get(VIEW, view)
        self._state.store[VIEW] = view
        if not torch.equal(before, view):
            algorithm.on_view(self._state.store, ctx)


def _mean_distance(own: Tensor, received: ReceivedMessages, parameters: Sequence[slice]) -> float:
    """Return the mean distance between `own` and the received models, or 0 if there are none."""
    finite = [distance for distance in distances(own, received.models, parameters) if math.isfinite(distance)]
    return sum(finite) / len(finite) if finite else 0.0
