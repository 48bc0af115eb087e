"""Has the trainer reload this device's data when the files have changed and are complete.

    files change ─▶ no change for `data.reload_after_s` ─▶ no writer ─▶ Reload ─▶ rounds at the normal rate

The trainer keeps its old samples until it has read the new ones. So training continues if the new files are unusable.

A file that is open for writing delays the reload by up to an hour, and a trainer's start by up to five minutes. That
check needs Linux, and files of the daemon's user. Streams and images are read during training, so their files must be
replaced by renaming. Above 64 GiB, the content is not compared, so each written file counts as new data.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import structlog
import trio

from peer.advice import change_setting
from peer.config.peer_file import DataSettings
from peer.errors import StoreError, TrainerError
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.transport import Offload
from peer.status.failures import RELOADING
from peer.status.notices import Notices
from peer.system.file_changes import Stamps, is_open_for_writing, stamps_of, version_of
from peer.train.client.data_requests import Reload

LOOK_S = 5.0
IDLE_FACTOR = 100  # the pause after a look is at least this multiple of its duration, because folders may be huge
WRITER_S = 3600.0  # an unchanged file is complete after this time, even if it is open; databases never close theirs
TOPIC = "new data"

log = structlog.get_logger()


class DataWatcher:
    """Watches the files in `settings`. `state` is the device's state folder. `on_new()` is called after a reload."""

    def __init__(
        self, settings: DataSettings, state: Path, notices: Notices, offload: Offload, on_new: Callable[[], None]
    ) -> None:
        self._settings, self._state = settings, state
        self._notices, self._offload, self._on_new = notices, offload, on_new
        self._loaded = ""  # the version that the trainer has
        self._stamps: Stamps = {}  # of the newest loaded version that a look has found
        self._seen, self._seen_at = "", 0.0  # the version on disk, and since when
        self._rejected = ""  # a version that the trainer cannot use
        self._quiet_s = settings.reload_after_s
        self._pause_s = min(LOOK_S, settings.reload_after_s)

    async def run(self, supervisor: TrainerSupervisor) -> None:
        """Watch until cancelled. It continues with the next supervisor after a change of settings."""
        while self._settings.path is not None and self._settings.reload_after_s:
            await trio.sleep(self._pause_s)
            try:
                await self._look(supervisor)
            except (TrainerError, StoreError) as error:  # a new trainer reads the files
                self._notices.fail(RELOADING, error)
            else:
                self._notices.recover(RELOADING)

    async def _look(self, supervisor: TrainerSupervisor) -> None:
        opened = supervisor.progress.opened
        if opened is None or opened.data is None or not opened.data.version:
            return
        self._note_loaded(opened.data.version)  # a restarted trainer has read the files too
        if supervisor.progress.state != "done" and self._seen == self._loaded:
            self._notices.end(TOPIC)
        stamps, version = await self._offload(self._read)
        now = trio.current_time()
        is_other = version != self._seen
        if is_other:
            self._seen, self._seen_at = version, now
            self._notices.end(TOPIC)
        if version == self._loaded:
            self._stamps = stamps
        elif version != self._rejected and now - self._seen_at >= self._quiet_s:
            changed = [file for file, stamp in stamps.items() if stamp != self._stamps.get(file)]
            if problem := await self._offload(self._why_incomplete, changed, now - self._seen_at):
                self._notices.say(TOPIC, *problem)
            else:
                await self._reload(supervisor, version)

    def _read(self) -> tuple[Stamps, str]:
        began = time.monotonic()
        stamps = stamps_of(self._settings.files, self._state)
        version = version_of(stamps)
        self._pause_s = max(min(LOOK_S, self._settings.reload_after_s), IDLE_FACTOR * (time.monotonic() - began))
        return stamps, version

    def _why_incomplete(self, changed: Sequence[str], unchanged_s: float) -> tuple[str, str] | None:
        """Return the cause and the remedy if one of the `changed` files may be half-written."""
        if unchanged_s < WRITER_S and (file := next(filter(is_open_for_writing, changed), None)):
            return f"A program has opened {file} for writing.", "The file is loaded when that program closes it."
        return None

    async def _reload(self, supervisor: TrainerSupervisor, version: str) -> None:
        answer = await supervisor.call(Reload(version))
        progress = supervisor.progress
        if answer.error:
            self._rejected = version
            says = f"The changed data is unusable, so training continues with the earlier samples: {answer.error}"
            self._notices.say(TOPIC, says, "Correct the file. It is loaded without a restart.")
        elif answer.data is None:
            self._quiet_s = min(2 * self._quiet_s, max(WRITER_S, self._quiet_s))
            log.info("data_changed_while_loading", next_try_s=self._quiet_s)
        elif progress.opened is not None:
            progress.opened = msgspec.structs.replace(progress.opened, data=answer.data, samples=answer.data.samples)
            log.info("data_loaded", samples=answer.data.samples, held_out=answer.data.held_out)
            self._note_loaded(version)
            if answer.changes:
                log.warning("data_changed_sharply", changes=list(answer.changes))
            if progress.state == "done":
                do = f"A founder can add rounds with {change_setting('rounds.total', 'NUMBER', 'FOUNDER_DIR')}."
                self._notices.say(TOPIC, "The data has changed, but all rounds are done.", do)

    def _note_loaded(self, version: str) -> None:
        before, self._loaded = self._loaded, version
        if before not in ("", version):
            self._quiet_s = self._settings.reload_after_s
            self._notices.end(TOPIC)
            self._on_new()
