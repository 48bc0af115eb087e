"""Follows the loops of the sites' scripts, and times events by them.

A script waits at the point of the next event. So the event hits the same epoch on a machine of any speed.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from netsim.scenario.scenario_file import ScheduledEvent
from peer.config.peer_file import StoreSettings
from peer.script.rehearsal import CUE, FOLDER, LAST_LINES, STEPS, Cue, StepRecord
from peer.system.atomic import atomic_write

EVERY_STEP = Cue(round=0)
RETURNS = ("heal", "return")  # the events that end an outage
_DECODER = msgspec.json.Decoder(StepRecord)


class SiteProgress:
    """The loop of the script in the device's `folder`. It waits after its first step, until it gets another cue."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / StoreSettings().folder / FOLDER
        self.last: StepRecord | None = None
        self.num_steps = 0  # that the script has taken, over all its starts
        self._taken = bytearray()  # 1 for each step of the loop that it has taken
        self._read_bytes = 0
        self.folder.parent.mkdir(mode=0o700)
        self.folder.mkdir()
        (self.folder / STEPS).touch()
        self._cue: Cue | None = None
        self.give(EVERY_STEP)

    @property
    def epochs(self) -> float:
        return 0.0 if self.last is None else self.last.epochs

    @property
    def has_ended(self) -> bool:
        return self.last is not None and self.last.is_end

    @property
    def has_begun_last_lines(self) -> bool:
        return (self.folder / LAST_LINES).exists()

    @property
    def missed_epochs(self) -> float:
        """The epochs before the loop's position that the script has never trained."""
        return 0.0 if self.last is None else self._in_epochs(self.last.steps - self._taken[: self.last.steps].count(1))

    @property
    def repeated_epochs(self) -> float:
        return self._in_epochs(self.num_steps - self._taken.count(1))

    def give(self, cue: Cue) -> None:
        if cue != self._cue:
            self._cue = cue
            atomic_write(self.folder / CUE, msgspec.msgpack.encode(cue), durable=False)

    def look(self) -> None:
        """Read the script's new steps."""
        with (self.folder / STEPS).open("rb") as file:
            file.seek(self._read_bytes)
            whole, line_break, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(whole + line_break)
        for record in _DECODER.decode_lines(whole):
            self.last = record
            if not record.is_end:
                self.num_steps += 1
                self._taken += bytes(max(0, record.steps - len(self._taken)))
                self._taken[record.steps - 1] = 1

    def _in_epochs(self, steps: int) -> float:
        return steps * self.last.epochs / self.last.steps if self.last and self.last.steps else 0.0


class _Trigger(NamedTuple):
    entry: ScheduledEvent
    action: Callable[[], None]
    cues: Mapping[int, Cue]  # by the sites whose progress counts


class ProgressTimeline:
    """The events that wait for the scripts of `sites`. `lengths` has each site's epochs in the undisturbed run."""

    def __init__(self, sites: Sequence[str], progress: Sequence[SiteProgress], lengths: Sequence[float]) -> None:
        self._sites = sites
        self._progress = progress
        self._lengths = lengths
        self._waiting: list[_Trigger] = []
        self._early: list[_Trigger] = []

    @property
    def waiting(self) -> list[ScheduledEvent]:
        """The events that have not happened."""
        return [trigger.entry for trigger in self._waiting if trigger not in self._early]

    def add(self, entry: ScheduledEvent, action: Callable[[], None]) -> None:
        peers = [peer for peer, site in enumerate(self._sites) if entry.site in ("", site)]
        self._waiting.append(_Trigger(entry, action, {peer: self._cue_for(entry, peer) for peer in peers}))

    def cue_of(self, peer: int) -> Cue:
        """Return the point of the next event that this site's progress can trigger."""
        cues = [trigger.cues[peer] for trigger in self._waiting if peer in trigger.cues] or [Cue()]
        return Cue(min(cue.epoch for cue in cues), min(cue.round for cue in cues))

    def fire_next(self) -> ScheduledEvent | None:
        """Apply the first event of the timeline that is due, and return its entry."""
        trigger = next(filter(self._is_due, self._waiting), None)
        if trigger is None:
            return None
        self._waiting.remove(trigger)
        trigger.action()
        return trigger.entry

    def return_early(self, faults: Callable[[], object]) -> ScheduledEvent | None:
        """Apply the first return that changes the `faults`, and the other events of its time. Return its entry.

        A return also keeps its planned time, because it may have to end an outage that has not begun yet.
        """
        before = faults()
        for trigger in [one for one in self._waiting if one.entry.event.name in RETURNS]:
            trigger.action()
            if faults() != before:
                for other in [one for one in self._waiting if one.cues == trigger.cues and one is not trigger]:
                    other.action()
                    self._note_early(other)
                self._note_early(trigger)
                return trigger.entry
        return None

    def _note_early(self, trigger: _Trigger) -> None:
        if trigger.entry.event.name in RETURNS:
            self._early.append(trigger)
        else:
            self._waiting.remove(trigger)

    def _cue_for(self, entry: ScheduledEvent, peer: int) -> Cue:
        if entry.at_round is not None:
            return Cue(round=entry.at_round)
        if entry.at_share is not None:
            return Cue(epoch=round(entry.at_share * self._lengths[peer], 9))  # 0.3 of 10 is not below 3
        return Cue(epoch=math.inf if entry.at_epoch is None else entry.at_epoch)

    def _is_due(self, trigger: _Trigger) -> bool:
        """A loop that has ended has done all its shares, even if it was shorter than the undisturbed one."""
        for peer, cue in trigger.cues.items():
            last = self._progress[peer].last
            if last is not None and cue.holds(last):
                return True
            if last is not None and last.is_end and (trigger.entry.at_share is not None or last.epochs >= cue.epoch):
                return True
        return False


def time_of(entry: ScheduledEvent) -> str:
    """Return the time of an event as in its scenario, such as "at_epoch = 4"."""
    times = {"at_s": entry.at_s, "at_round": entry.at_round, "at_epoch": entry.at_epoch, "at_share": entry.at_share}
    return next(f"{key} = {time:g}" for key, time in times.items() if time is not None)
