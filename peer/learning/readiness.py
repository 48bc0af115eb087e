"""Decides when this device is *starting*, so that members which train already do not wait for it.

    the daemon starts, or the trainer is lost ─▶ starting ─▶ the trainer takes part in a round ─▶ ready

An open trainer is not enough, because a script may load its data after `join`.
"""

from collections.abc import Callable

from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.train.client.script_executor import ScriptExecutor


class Readiness:
    """Follows the trainer of one learning loop. `node` keeps the result, because the next loop may get that trainer.

    `on_restart()` is called when the trainer is lost before the last round has ended.
    """

    def __init__(
        self, node: Node, supervisor: TrainerSupervisor, on_restart: Callable[[], None] = lambda: None
    ) -> None:
        self._node = node
        self._supervisor = supervisor
        self._on_restart = on_restart
        supervisor.on_loss = self._note_loss
        if isinstance(supervisor.executor, ScriptExecutor):
            supervisor.executor.on_position = node.announce_ready

    def note_work(self, *, has_steps: bool) -> None:
        """Record that the trainer has answered a request of a round. A script in its loop must have made steps."""
        if has_steps or not self._supervisor.is_script_in_loop:
            self._node.announce_ready()

    def note_end(self) -> None:
        """Record that no round is left. Late members can then fetch the final model, also after a crash."""
        self._supervisor.on_loss = lambda: None
        self._node.announce_ready()

    def _note_loss(self) -> None:
        self._node.announce_starting()
        self._on_restart()
