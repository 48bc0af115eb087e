"""Lets `murmuration emulate` follow a script's loop, slow it down, and hold it. Imports no torch.

The two share a folder beside the trainer's, which real devices do not have:

    cue          the emulation writes it, and the script reads it after each step (`Cue`)
    steps        the script appends a line of JSON for each step, and for the end of its loop (`StepRecord`)
    last-lines   the script makes this empty file when it has its final model
    last-model   the script's model after its last line (`peer.script.last_model`)
    to-score/    the emulation adds the last models of all sites
    scores       the script's score for each of these files, by its name, as JSON
"""

import math
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from peer.system.atomic import atomic_write

FOLDER, CUE, STEPS = "rehearsal", "cue", "steps"
LAST_LINES, LAST_MODEL, TO_SCORE, SCORES = "last-lines", "last-model", "to-score", "scores"
LOOK_S = 0.05


class StepRecord(msgspec.Struct, frozen=True, array_like=True):
    """The position of a loop after a step. The steps and epochs include those that the loop has skipped."""

    steps: int
    epochs: float
    round: int
    is_end: bool = False


class Cue(msgspec.Struct, frozen=True):
    """A script waits after each step in `epoch` or `round`, or later. Its steps take `slowdown` times as long."""

    epoch: float = math.inf
    round: float = math.inf
    slowdown: float = 1.0

    def holds(self, step: StepRecord) -> bool:
        return step.epochs > self.epoch or step.round >= self.round


class RehearsedLoop:
    """The script's side of `folder`. It calls `heartbeat` while it waits, and passes on its exceptions."""

    def __init__(self, folder: Path, heartbeat: Callable[[], None]) -> None:
        self.last_model = folder / LAST_MODEL
        self._folder = folder
        self._heartbeat = heartbeat
        self._began_s = math.inf  # the present step; a process's first one is not slowed down

    def begin_step(self) -> None:
        self._began_s = time.monotonic()

    def end_step(self, step: StepRecord) -> None:
        """Rest if this site is slow. Then record the step, and wait as long as the cue holds it."""
        now_s = time.monotonic()
        rested_s = now_s + max(0.0, now_s - self._began_s) * (self._cue().slowdown - 1)
        while (left_s := rested_s - time.monotonic()) > 0:
            self._sleep(min(LOOK_S, left_s))
        self.record(step)
        while self._cue().holds(step):
            self._sleep(LOOK_S)

    def record(self, step: StepRecord) -> None:
        with (self._folder / STEPS).open("ab") as file:
            file.write(msgspec.json.encode(step) + b"\n")

    def note_last_lines(self) -> None:
        (self._folder / LAST_LINES).touch()

    def score_last_models(self, score: Callable[[Path], float | None]) -> None:
        """Wait for the files of all sites, and write their scores."""
        while not (self._folder / TO_SCORE).exists():
            time.sleep(LOOK_S)
        scores = {path.name: score(path) for path in sorted((self._folder / TO_SCORE).iterdir())}
        atomic_write(self._folder / SCORES, msgspec.json.encode(scores), durable=False)

    def _cue(self) -> Cue:
        return msgspec.msgpack.decode((self._folder / CUE).read_bytes(), type=Cue)

    def _sleep(self, duration_s: float) -> None:
        time.sleep(duration_s)
        self._heartbeat()


def rehearsed_loop(trainer_folder: Path, heartbeat: Callable[[], None]) -> RehearsedLoop | None:
    """Return None unless an emulation has made this device."""
    folder = trainer_folder.parent / FOLDER
    return RehearsedLoop(folder, heartbeat) if (folder / CUE).exists() else None
