"""Notices: the problems that an operator should know about, which `status` shows until they end."""

import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from peer.advice import Advice
from peer.status.device import Notice
from peer.status.failures import Activity, Failure
from peer.system.atomic import quarantined_in

MAX_NOTICES = 32

log = structlog.get_logger()


class Notices:
    """Current problems that need the operator's attention, one for each topic.

    A notice is logged once. `murmuration status` and `doctor` show it until it ends.
    Any thread may call `say` and `end`. Failures need trio's clock.
    """

    def __init__(self, wall_s: Callable[[], float] = time.time) -> None:
        self.remedies: Mapping[str, str] = {}  # by topic; they replace `do` while a notice has another cause
        self.columns: set[str] = set()  # the topics that name a column of the data
        self._wall_s = wall_s
        self._lock = threading.Lock()
        self._notices: dict[str, Notice] = {}
        self._quarantined: dict[str, Path] = {}  # by topic
        self._failures: dict[Activity, dict[object, Failure]] = {}  # by step

    def say(self, topic: str, says: str, do: str | Advice = "", *, is_blocking: bool = False) -> None:
        """Set the notice of `topic`. A repeated notice is not logged again.

        `says` is one sentence with the cause. `do` is one sentence with the command or setting that helps.
        """
        do = str(do)
        with self._lock:
            known = self._notices.get(topic)
            if known is not None and (known.says, known.do) == (says, do):
                return
            if known is None and len(self._notices) >= MAX_NOTICES:
                del self._notices[next(iter(self._notices))]
            self._notices[topic] = Notice(
                topic=topic, says=says, do=do, since_s=self._wall_s(), is_blocking=is_blocking
            )
        log.warning("notice", topic=topic, says=says, do=self.remedies.get(topic, do))

    def end(self, topic: str) -> None:
        """Remove the notice of `topic`, if there is one."""
        with self._lock:
            ended = self._notices.pop(topic, None)
        if ended is not None:
            log.info("notice_ended", topic=topic, said=ended.says)

    def end_columns(self) -> None:
        """End the notices about columns, because the trainer compares new data again."""
        while self.columns:
            self.end(self.columns.pop())

    def fail(self, activity: Activity, error: Exception, step: object = None) -> None:
        """Note a failure, which gets a notice if it lasts a minute. Each `step` of an activity recovers by itself."""
        steps = self._failures.setdefault(activity, {})
        steps[step] = Failure.of(activity, error, trio.current_time(), steps.get(step))
        self._show_failure(activity)

    def recover(self, activity: Activity, step: object = None) -> None:
        """Note that a step has succeeded, or is no longer needed."""
        if self._failures.get(activity, {}).pop(step, None) is not None:
            self._show_failure(activity)

    def _show_failure(self, activity: Activity) -> None:
        lasting = [one for one in self._failures[activity].values() if one.is_lasting(activity, trio.current_time())]
        if lasting:
            worst = max(lasting, key=lambda one: one.is_blocking)
            self.say(activity.topic, worst.says, worst.do, is_blocking=worst.is_blocking)
        else:
            self.end(activity.topic)

    def all(self) -> tuple[Notice, ...]:
        """Return the notices, the oldest first. The notice of a damaged file ends when the user deletes the file."""
        for activity in self._failures:
            self._show_failure(activity)
        for topic, path in self._quarantined.copy().items():
            if not os.path.lexists(path):
                self._quarantined.pop(topic, None)
                self.end(topic)
        with self._lock:
            return tuple(replace(one, do=self.remedies.get(one.topic, one.do)) for one in self._notices.values())

    def find_quarantined(self, folder: Path) -> None:
        """Add a notice for each damaged file that an earlier run has set aside in `folder`."""
        for path in quarantined_in(folder):
            name = str(path.relative_to(folder))
            if path.name.startswith("checkpoint-"):
                says = "This saved model is damaged. The device uses an earlier one, or catches up with the members."
            else:
                says = "This file is damaged, so the device has renamed it and continues without it."
            self.say(name, says, f"Delete {path} to end this notice. If more files are damaged, check the disk.")
            self._quarantined[name] = path
