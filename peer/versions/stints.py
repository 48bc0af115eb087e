"""Records in the ledger how this device trains for the next version: its script, libraries, features and traffic.

A stint is saved with its first steps. So a version keeps its command, even if another script runs when it arrives.
"""

import contextlib
from pathlib import Path

import trio
from msgspec.structs import replace

from peer.config.components import PRETRAINED_TASKS, SCRIPT_TASK, has_flower_app
from peer.config.features import SCRIPT_HAS_ENDED, features_of
from peer.config.swarm_file import SwarmFile
from peer.core.versions.lineage import base_of
from peer.errors import StoreError
from peer.learning.shell import LearningLoop
from peer.learning.trainer_supervisor import LearningProgress
from peer.node.device_parts import DeviceParts
from peer.script.files import read_description
from peer.status.stints import ScriptAndLibraries, Stint
from peer.system.libraries import versions_of
from peer.train.team.task_files import imports_of, task_files
from peer.versions.files import VersionFiles
from peer.versions.posts import PostBoard

MAX_STINTS = 200
SAVE_S = 600.0  # a daemon that is killed loses the count of its bytes since the last save


class StintRecorder:
    """Follows the learning loops of one device. A failed write never stops the training."""

    def __init__(self, device: DeviceParts, board: PostBoard, files: VersionFiles) -> None:
        self._device = device
        self._board = board
        self._files = files
        self._counted_bytes = 0  # of the transport; the later ones are in no stint yet

    async def follow(self, learning: LearningLoop, swarm: SwarmFile) -> None:
        """Record the loop `learning` with the settings `swarm`, until cancelled."""
        if not swarm.rounds.versions:
            return
        self._counted_bytes = self._device.transport.traffic.bytes_out
        progress = learning.progress
        first_step = await self._until_steps(progress, None)
        await self._record(learning, swarm, progress.first_round, first_step)
        while True:  # some versions do not end the loop
            first_round = learning.round
            first_step = await self._until_steps(progress, progress.trained.steps if progress.trained else None)
            await self._record(learning, swarm, first_round, first_step)

    async def _until_steps(self, progress: LearningProgress, known: int | None) -> int:
        """Wait for more steps than `known`, by default than the trainer had at its start. Return that number."""
        while True:
            survey = self._board.survey()
            first = progress.opened.steps if known is None and progress.opened else known
            must_restore = survey.restart_point not in ((), self._files.ledger.restored)  # that discards its steps
            if first is not None and progress.trained and progress.trained.steps > first and not must_restore:
                return first
            if survey.is_resting or not survey.has_news:
                self._counted_bytes = self._device.transport.traffic.bytes_out
            await self._board.changed()

    async def _record(self, learning: LearningLoop, swarm: SwarmFile, first_round: int, first_step: int) -> None:
        """Record one stint, until the next version or rollback."""
        log = self._board.log
        stint = Stint(base_of(log), first_round, first_step)
        save_at, newest = trio.current_time(), log.newest
        try:
            with trio.CancelScope(shield=True):
                program = await self._device.node.offload(self._program, swarm)
                stint = self._continued(replace(stint, script=program.script, libraries=program.libraries))
            while base_of(log) == stint.base:
                stint = replace(stint, features=stint.features | _features_in(learning, swarm))
                if trio.current_time() >= save_at or log.newest != newest:  # a provisional version has a report too
                    save_at, newest = trio.current_time() + SAVE_S, log.newest
                    stint = await self._saved(stint, is_last=False)
                await self._board.changed()
        finally:
            with trio.CancelScope(shield=True):
                await self._saved(stint, is_last=True)

    def _continued(self, new: Stint) -> Stint:
        """Return the saved stint that `new` continues after a restart, or else `new`."""
        return next((last for last in self._files.ledger.stints[-1:] if _are_one(last, new)), new)

    async def _saved(self, stint: Stint, *, is_last: bool) -> Stint:
        stints = self._files.ledger.stints
        others = stints[:-1] if stints and _are_one(stints[-1], stint) else stints
        with trio.CancelScope(shield=True), contextlib.suppress(StoreError):
            sent_bytes = self._device.transport.traffic.bytes_out
            newer = replace(stint, sent_bytes=stint.sent_bytes + sent_bytes - self._counted_bytes)
            written = newer if is_last else replace(newer, lacks_bytes=True)
            await self._files.update_ledger(stints=(*others, written)[-MAX_STINTS:])
            stint, self._counted_bytes = newer, sent_bytes
        return stint

    def _program(self, swarm: SwarmFile) -> ScriptAndLibraries:
        """A Flower app runs in a process of its own, so the description of its trainer says nothing about it."""
        peer = self._device.peer
        if swarm.task.name != SCRIPT_TASK:
            return ScriptAndLibraries(libraries=versions_of(_imports_of_task(swarm, peer.swarm.file.parent)))
        with contextlib.suppress(StoreError):
            if not has_flower_app(swarm) and (found := read_description(peer.store.folder / "snapshots")):
                return found
        return ScriptAndLibraries()


def _are_one(first: Stint, second: Stint) -> bool:
    return (first.base, first.script, first.libraries) == (second.base, second.script, second.libraries)


def _imports_of_task(swarm: SwarmFile, folder: Path) -> set[str]:
    names = {"torch", "numpy", *(("transformers", "peft") if swarm.task.name in PRETRAINED_TASKS else ())}
    for file in task_files(swarm.task):
        with contextlib.suppress(OSError, ValueError):
            names.update(imports_of(file.path_in(folder).read_bytes()) if file.is_code else ())
    return names


def _features_in(learning: LearningLoop, swarm: SwarmFile) -> dict[str, float]:
    """Return the features that the trainer uses. A short script may have ended before the first look."""
    reports = (learning.progress.trained, learning.progress.opened)
    features = next((one.features for one in reports if one and one.features), None) or features_of(swarm)
    return {one.name: float(one.asked) for one in features.asked() if one.why_off in ("", SCRIPT_HAS_ENDED)}
