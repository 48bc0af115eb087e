"""The life of a script's process, as a core without I/O."""

from enum import Enum, auto

from peer.train.client.outcome import ScriptEndRecord

SIGNAL_EPOCHS = 2  # a loop that runs for longer after a signal has ignored it
NO_STEP = "the script's loop has ended without a step: call swarm.step(loss) after optimizer.step()"
NO_SAMPLES = (
    f"{NO_STEP}. It has no samples, and neither has another site; to only measure, set train.measure_only in peer.toml"
)


class Phase(Enum):
    """How far a script has run."""

    LOOP = auto()
    WAITING = auto()  # for the final model, after its loop
    LAST_LINES = auto()  # the daemon's commands wait for their end
    SERVING = auto()  # the last lines have run, and the process only answers the daemon
    RELEASED = auto()  # the last lines run, and the daemon no longer needs the process
    INTERRUPTED = auto()  # the last lines run, but the next start resumes the loop
    STOPPED = auto()  # the process must end


class Event(Enum):
    """What moves a script to another phase."""

    LOOP_ENDS = auto()
    MODEL_IS_FINAL = auto()
    SIGNAL_ENDS_LOOP = auto()
    EXITS = auto()  # with code 0
    LEAVES = auto()  # after its whole loop, with a code that only the daemon will see
    FAILS = auto()
    RELEASE = auto()
    STOP = auto()


_ANSWERING = {Event.MODEL_IS_FINAL: Phase.LAST_LINES, Event.RELEASE: Phase.RELEASED, Event.STOP: Phase.STOPPED}
_IN_LOOP = {Event.LOOP_ENDS: Phase.WAITING, Event.SIGNAL_ENDS_LOOP: Phase.INTERRUPTED, Event.FAILS: Phase.STOPPED}

NEXT = {
    Phase.LOOP: {**_ANSWERING, **_IN_LOOP, Event.EXITS: Phase.SERVING, Event.LEAVES: Phase.SERVING},
    Phase.WAITING: {**_ANSWERING, Event.EXITS: Phase.STOPPED, Event.FAILS: Phase.STOPPED},
    Phase.LAST_LINES: {Event.EXITS: Phase.SERVING, Event.FAILS: Phase.SERVING},
    Phase.SERVING: {Event.RELEASE: Phase.STOPPED, Event.STOP: Phase.STOPPED},
}
"""Any other event leaves the phase as it is."""


class Lifecycle:
    """The phase of a script that continues from the end that an earlier process has `saved`."""

    def __init__(self, saved: ScriptEndRecord) -> None:
        self.phase = Phase.SERVING if saved.has_exited else Phase.WAITING if saved.has_loop_ended else Phase.LOOP
        self.has_begun_last_lines = self._has_exited = saved.has_exited
        self._has_loop_ended = saved.has_loop_ended
        self._has_failed = False
        self._signal = "", 0  # its name, and the last step at which it may be the cause of an end

    def note(self, event: Event) -> None:
        before = self.phase
        self.phase = NEXT.get(before, {}).get(event, before)
        self._has_loop_ended |= before is Phase.LOOP and self.phase in (Phase.WAITING, Phase.SERVING)
        self.has_begun_last_lines |= self.phase in (Phase.LAST_LINES, Phase.RELEASED, Phase.SERVING)
        if self.phase is Phase.SERVING and before is not Phase.SERVING:
            self._has_exited, self._has_failed = event is Event.EXITS, event is Event.FAILS

    def note_signal(self, name: str, steps: int, epoch_steps: int) -> None:
        self._signal = name, steps + SIGNAL_EPOCHS * epoch_steps

    def interruption(self, steps: int, missed: int = 0) -> str:
        """Return why a loop that ends after `steps` is unfinished, or "". The `missed` ones do not age a signal."""
        name, last_step = self._signal
        is_cause = name and steps - missed <= last_step and self.phase is Phase.LOOP
        return f"{name} has interrupted the script's loop at step {steps}" if is_cause else ""

    @property
    def answers_daemon(self) -> bool:
        return self.phase in (Phase.LOOP, Phase.WAITING, Phase.SERVING)

    def record(self, steps: int, total_rounds: int) -> ScriptEndRecord:
        return ScriptEndRecord(self._has_loop_ended, self._has_exited, total_rounds, steps, self._has_failed)
