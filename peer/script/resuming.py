"""Saves a script's state with each checkpoint of its model, and loads it in the next process. Imports torch.

A script that is edited while its daemon runs counts as changed after its next crash, pause or repeat of epochs.
"""

import contextlib
import hashlib
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from msgspec.structs import replace
from torch import nn

from peer.advice import train_again
from peer.core.run.position import Restart
from peer.errors import StoreError
from peer.script.description import ScriptDescriber
from peer.script.files import FIRST_MODEL, ScriptFiles, ScriptLayout, copy_layout, script_hash
from peer.script.loop import ScriptLoop
from peer.script.process import ScriptProcess
from peer.script.saved_states import SavedState
from peer.script.trainer import ScriptTrainer
from peer.system.atomic import atomic_write
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.requests import TrainerOpened
from peer.train.failures import describe_error
from peer.train.tensors import tensor_file
from peer.train.trainer.checkpoint import heartbeats


class SavedLoop:
    """Continues where an earlier process of this script has stopped. `end` is the saved one."""

    def __init__(self, trainer: ScriptTrainer, site: ScriptProcess, opened: TrainerOpened) -> None:
        self.opened = opened
        config, notice = trainer.learner.config, trainer.learner.on_notice
        self._site, self._notice, self._heartbeat = site, notice, trainer.learner.heartbeat
        self.files = files = ScriptFiles(config.folder, _name_of_files(trainer))
        if files.open(has_checkpoint=opened.resumed):
            says = "the script or its arguments have changed; it has a new optimizer and the saved model"
            notice("script_changed", says)
        keeps_layers = any(isinstance(part, nn.Module) for part in site.state.parts)
        self._layout = replace(trainer.layout, keeps_layers=keeps_layers)
        self._exported_buffers = trainer.exported_buffers
        self._loop = cast(ScriptLoop, trainer.learner.oracle)
        try:
            files.name_attempt(is_trained=bool(opened.steps or opened.round))
            files.write_layout(self._layout)
            copy_layout(config.folder)
            if (first := trainer.learner.setup.first_model) is not None:
                atomic_write(files.folder / FIRST_MODEL, tensor_file({"x": first}).write)
        except StoreError as error:
            notice("script_not_saved", str(error))
        self._describer = ScriptDescriber(files.about, site.optimizers.working_or_waiting)
        if problem := self.load():
            notice("script_not_resumed", f"{problem}; the script starts at step 0")
        self._revision, self.end = site.state.revision, files.read_end(config.total_rounds)
        if trainer.only_measures:  # each start gives its last lines the current version
            self.end = ScriptEndRecord(has_loop_ended=True)
        self.waypoint = files.read_waypoint()  # its steps
        site.state.wants_encores = files.encores.exists()
        if self.end.has_exited:
            site.state.cursor.place.steps = self.end.steps  # the saved state may be older
            remedy = train_again("To train again, change it or use `run --new-run`.")
            sys.stdout.write(f"This script has finished before. {remedy}\n")

    def load(self) -> str:
        """Give the script its saved state, if it has one. Return why that has failed, or ""."""
        try:
            with heartbeats(self._heartbeat, "resuming"):
                if states := self.files.read_states():
                    self._site.load_states(states)
        except Exception as error:  # a damaged file, or another optimizer
            return f"{self.files.folder}: {describe_error(error)}"
        return ""

    def go_back(self, restart: Restart, *, may_stay: bool) -> bool:
        """Replace the saved state with an earlier one. Return whether the running phase can continue there."""
        cursor, to_waypoint = self._site.state.cursor, restart is Restart.FROM_WAYPOINT
        is_in_phase = to_waypoint and (self.waypoint or 0) > cursor.schedules.start.steps
        self.waypoint = None
        if may_stay and not is_in_phase and self.files.go_back_to_start_of(cursor.place.phase):
            return True
        self.files.go_back(to_waypoint=to_waypoint)
        return may_stay and is_in_phase

    def save_phase_start(self) -> None:
        """Call this after each step."""
        if not self._site.state.has_phase_start:
            return
        try:
            with heartbeats(self._heartbeat, "saving"):
                self.files.write_phase_start(self._site.state.cursor.place.phase, self._site.dump_phase_starts())
        except StoreError as error:
            self._notice("script_not_saved", str(error))

    def request_encores(self) -> None:
        """Note that the restarted script has failed before a step, perhaps by reading a variable of an empty loop."""
        with contextlib.suppress(OSError):
            self.files.encores.touch()

    def follow_waypoint(self, keeps_one: bool | None) -> bool:
        """Write or remove the waypoint, after a step. Return whether it has changed."""
        if keeps_one is None or keeps_one == (self.waypoint is not None):
            return False
        steps = self._site.state.steps - 1
        try:
            with heartbeats(self._heartbeat, "saving"):
                if keeps_one:
                    self.files.write_waypoint(steps, self._site.dump_states())
                else:
                    self.files.remove_waypoint()
        except StoreError as error:
            self._notice("script_not_saved", str(error))
            return False
        self.waypoint = steps if keeps_one else None
        return True

    def copy(self, end: ScriptEndRecord, *, with_state: bool) -> Callable[[], None]:
        """Copy the script's state for a checkpoint of the model. Return the function that writes it, in any thread."""
        revision = self._site.state.revision
        with heartbeats(self._heartbeat, "saving"):
            states = self._site.dump_states_later() if with_state and revision != self._revision else []
            layout = replace(self._layout, losses=self._exported_buffers()) if with_state else self._layout
        layout = replace(layout, unmixed=self._loop.statistics.unmixed, masks=tuple(self._loop.masks))
        return partial(self._write, states, revision, layout, end)

    def _write(self, states: Sequence[SavedState], revision: int, layout: ScriptLayout, end: ScriptEndRecord) -> None:
        try:
            if states:
                self.files.write_states(states)
                self._revision = revision
            is_news = end != self.end and not self.end.has_exited
            if is_news and (end.has_loop_ended or end.has_exited or end.has_failed):
                self.files.write_end(end)
                self.end = end
            if layout != self._layout:
                self.files.write_layout(layout)
                self._layout = layout
        except StoreError as error:
            self._notice("script_not_saved", str(error))


def _name_of_files(trainer: ScriptTrainer) -> bytes:
    """A script that has only measured has not finished its training."""
    return hashlib.sha256(b"measures" + script_hash()).digest() if trainer.only_measures else script_hash()
