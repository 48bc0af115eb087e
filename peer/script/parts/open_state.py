"""Saves a script only after the lines that follow its `swarm.step` (`peer.script.state`). Imports torch.

The trainer works inside `swarm.step`, so it waits for the script's next one, and then saves the state before that step.
A stop lets the script run until then.
"""

from typing import cast

from torch import Tensor

from aggregation.store import ITERATE
from peer.script.process import RankCommand, ScriptProcess
from peer.script.steps import ScriptSteps
from peer.train.hardware.defaults import own_defaults
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.saving import is_large_script


class OpenState(Part):
    """Without `has_later_lines`, the loop in `process` is ours, and nothing waits."""

    def __init__(self, trainer: Trainer, process: ScriptProcess, *, has_later_lines: bool) -> None:
        self._trainer, self._learner = trainer, trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._process, self._has_later_lines = process, has_later_lines
        self._is_deferred = False
        self._had_neighbours = False  # in the last mix
        self._local: dict[str, Tensor] = {}  # the tensors that are not exchanged, before the last step

    def before_mix(self, mix: MixInput) -> MixInput:
        self._had_neighbours = bool(mix.slots)
        return mix

    def defers_checkpoint(self) -> bool:
        """With pieces, the script is ahead of the checkpoint. An asynchronous protocol must save its exchanges now."""
        learner = self._learner
        has_copy = learner.config.takes_turns and not learner.turns.has_pieces
        self._is_deferred = self._is_open and has_copy and not learner.is_over(learner.state.gossip_step)
        return self._is_deferred

    @own_defaults()
    def after_first_step(self) -> None:
        """Save the start of this round, if a checkpoint has waited for that, or has got an open state."""
        saver, before = self._trainer.saver, self._trainer.before_steps
        is_deferred, self._is_deferred = self._is_deferred, False
        if before is None or not self._has_later_lines:
            return
        with saver.stops:
            if is_deferred and saver.is_due:
                saver.writer.begin(before)
                saver.writer.then(self._steps.copy_state())
                if not is_large_script(self._learner):
                    saver.writer.wait()
            elif self._steps.has_saved_open_state:
                self._steps.closed()

    def begin_last_step(self) -> bool:
        """Prepare the step before a stop, and return whether it is needed."""
        if not self._is_open:
            return False
        self._local = self._learner.local.copied()
        if not self._learner.turns.has_pieces:
            self._load_global_model()
        self._process.broadcast(RankCommand.BEGIN_STEPS)
        return True

    def drop_last_step(self) -> None:
        self._learner.local.load(self._local)

    def _load_global_model(self) -> None:
        """A stop may cut an exchange. The script must not validate its unmixed model then, which may score too high."""
        state = self._learner.state
        if state.trained and (self._had_neighbours or self._steps.following.directions.position is not None):
            self._steps.result = state.last_mix
            self._steps.show()
        else:
            self._steps.loop.load(state.store.get(ITERATE, state.store["x"])[0])

    @property
    def _is_open(self) -> bool:
        return self._has_later_lines and self._process.state.is_open and not self._steps.has_loop_ended
