"""Decides when a trainer's state is saved, and keeps the copy that undoes failed local steps. Imports torch.

Both need a copy of the state at the start of a round. So one copy serves both, and its memory is reused.
"""

import contextlib
import time
from collections.abc import Collection
from dataclasses import replace

from torch import nn

from aggregation import vector_pool
from aggregation.algorithms import shared_squares
from peer.errors import StoreError
from peer.store.state_files import PERSONAL_FILE
from peer.train.client.requests import SavedCheckpoint
from peer.train.local_task import LocalTask
from peer.train.tensors import trim_heap
from peer.train.trainer.checkpoint import (
    CheckpointWriter,
    TrainerState,
    is_large,
    lacks_memory,
    load_checkpoint,
    load_personal_layers,
)
from peer.train.trainer.learner import Learner
from peer.train.trainer.migration import sort_inputs


class Stopwatch:
    """Adds up the time inside its `with` blocks."""

    def __init__(self) -> None:
        self._total_s = 0.0

    def __enter__(self) -> None:
        self._total_s -= time.monotonic()

    def __exit__(self, *_: object) -> None:
        self._total_s += time.monotonic()

    def take(self) -> float:
        """Return the seconds since the last call."""
        total_s, self._total_s = self._total_s, 0.0
        return total_s


def is_large_script(learner: Learner) -> bool:
    """Return whether a script takes the local steps, in rounds, and the state is too large for a copy in memory."""
    return not learner.has_own_model and learner.config.takes_turns and is_large(learner.state)


def writes_in_place(learner: Learner) -> bool:
    """Return whether a running checkpoint reads the store itself, so that a change needs `before_changes`.

    With pieces, the next change comes too soon for that.
    """
    return is_large_script(learner) and not learner.turns.has_pieces


class StateSaver:
    """Saves and restores the state of `learner`. Methods raise `StoreError` if the disk fails."""

    def __init__(self, learner: Learner) -> None:
        self.writer = CheckpointWriter(
            learner.config, learner.space.space_hash, on_progress=learner.heartbeat, on_notice=learner.on_notice
        )
        self.stops = Stopwatch()  # of the trainer, for checkpoints
        self._learner = learner
        self._copy: TrainerState | None = None  # of the current state, if one was made for a checkpoint
        self._outdated: TrainerState | None = None  # a copy whose memory can be reused

    def resume(self) -> bool:
        """Load the newest valid checkpoint. Return whether there is one.

        A restored device has none, but it may have its personal layers.
        """
        learner = self._learner
        snapshot = self.writer.newest()
        personal = learner.config.folder / PERSONAL_FILE
        if snapshot is None:
            load_personal_layers(personal, learner.local)
            return False
        has_sorted_inputs = load_checkpoint(snapshot, learner.state)
        with contextlib.suppress(OSError):
            personal.unlink()
        if not has_sorted_inputs and isinstance(learner.task, LocalTask) and learner.config.disclosure.data_may_steer:
            places = learner.task.sorted_places(learner.config.task.params, learner.space)
            if places is not None:
                evaluator = learner.oracle.evaluator(learner.ctx(learner.state.gossip_step).rng(0, "order of inputs"))
                sort_inputs(learner.state.store, places, evaluator.loss)
        return True

    @property
    def is_saved(self) -> bool:
        """Whether the newest checkpoint is from this point of this gossip step."""
        state = self._learner.state
        return self.writer.saved[:2] == (state.gossip_step, state.trained)

    @property
    def is_due(self) -> bool:
        state = self._learner.state
        is_over = self._learner.is_over(state.gossip_step)
        return self.writer.is_due(state, is_over=is_over) and (is_over or not self._spans_rounds)

    @property
    def _spans_rounds(self) -> bool:
        """Whether a checkpoint is under way that may take several rounds. A site can ask for one in each round."""
        learner = self._learner
        may_span = learner.turns.has_pieces or learner.config.train.checkpoint_every_s > 0
        return may_span and self.writer.is_busy and is_large_script(learner)

    def before_changes(self, unchanged: Collection[str] = ()) -> None:
        """Copy the tensors that a running checkpoint still reads, except the `unchanged` ones. Or else wait for it."""
        state = self._learner.state
        if not writes_in_place(self._learner):
            return
        with self.stops:
            if not self._spans_rounds or (self.writer.reading and lacks_memory(state)):
                self.writer.wait()
            for name, tensor in self.writer.reading.items():
                if state.store.get(name) is tensor and name not in unchanged:
                    copy = vector_pool.lasting_copy(tensor)
                    state.store[name] = vector_pool.rest_in_place(copy) if vector_pool.is_resting(tensor) else copy

    def settled(self) -> SavedCheckpoint | None:
        """Do the same as `CheckpointWriter.settled`, but wait for no checkpoint that may span rounds."""
        return None if self._spans_rounds else self.writer.settled()

    def save(self) -> None:
        """Write a checkpoint and wait for it."""
        self.writer.begin(self._learner.state)
        if (saved := self.writer.settled()) and saved.error:
            raise StoreError(saved.error)

    def start_saving(self) -> SavedCheckpoint | None:
        """Start a checkpoint. Return its result if it is complete, or else None.

        A thread writes the copy while the next local steps run. The copy lacks layers that a script trains but does not
        exchange. With such layers, this waits for the write. A script's steps do not change the store, so the thread
        writes a large one without a copy.
        """
        learner, state = self._learner, self._learner.state
        has_local_parameters = any(isinstance(tensor, nn.Parameter) for tensor in state.local.values())
        if learner.is_over(state.gossip_step) or state.trained or (has_local_parameters and not learner.has_own_model):
            self.writer.begin(state)
            return self.writer.settled()
        if writes_in_place(learner):
            self.writer.begin(replace(state, local=learner.local.copied()))
        elif is_large_script(learner):
            self.writer.begin_with_draft(state)
        else:
            self._copy = self.writer.begin_with_copy(state, self._copy or self._outdated)
            if not self._copy.is_mapped:
                self._outdated = None
        return None

    def copy_before_steps(self) -> TrainerState:
        """Return a copy of the state, for `restore` or `release`."""
        state = self._learner.state
        unchanged = () if self._learner.has_own_model else ("x", *shared_squares.RESTING)  # as in `ScriptLoop.step`
        before = self._copy or self.writer.copy(state, self._outdated, unchanged)
        self._copy = None
        before.begin(state.gossip_step, trained=state.trained)
        if not before.is_mapped:
            self._outdated = None
        if lacks_memory(state):  # the local steps of a large model need the most memory
            self._outdated = None
            trim_heap()
        return before

    def restore(self, before: TrainerState) -> None:
        self.writer.wait()  # the checkpoint's thread may still read `before`
        self._learner.state.restore(before)

    def release(self, before: TrainerState) -> None:
        """Let the next copy use the memory of `before`."""
        if self._learner.state.store is not before.store and not (before.is_mapped or self._spans_rounds):
            self._outdated = before

    def forget_copy(self) -> None:
        """Call this when the state changes other than by local steps or a mix."""
        self._copy = None
