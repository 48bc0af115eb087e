"""Both ends of a script's cues, and the events that its progress triggers."""

import pytest

from netsim.emulation.rehearsal.progress import ProgressTimeline, SiteProgress
from netsim.scenario.scenario_file import ScheduledEvent
from peer.script import rehearsal
from peer.script.rehearsal import Cue, StepRecord, rehearsed_loop
from topology.registry import ComponentSpec


class Site:
    """A loop with four steps in each epoch and round."""

    def __init__(self, folder, heartbeat=lambda: None):
        folder.mkdir(exist_ok=True)
        self.progress = SiteProgress(folder)
        self.loop = rehearsed_loop(folder / "state" / "snapshots", heartbeat)

    def takes(self, *steps, is_end=False):
        for step in steps:
            self.loop.record(StepRecord(step, step / 4, (step - 1) // 4, is_end))
        self.progress.look()


def test_a_real_device_has_no_cues(tmp_path):
    assert rehearsed_loop(tmp_path / "state" / "snapshots", lambda: None) is None


def test_skipped_steps_are_missed_and_steps_after_a_crash_are_repeated(tmp_path):
    site = Site(tmp_path)
    site.takes(*range(1, 8), *range(5, 9), *range(17, 21))
    assert (site.progress.missed_epochs, site.progress.repeated_epochs) == (2, 0.75)
    site.takes(32, is_end=True)
    assert (site.progress.epochs, site.progress.missed_epochs, site.progress.has_ended) == (8, 5, True)


def test_a_script_waits_in_the_epoch_of_its_cue_until_that_changes(tmp_path):
    beats = []

    def heartbeat():
        beats.append(site.progress.look() or site.progress.epochs)
        site.progress.give(Cue())

    site = Site(tmp_path, heartbeat)
    site.progress.give(Cue(epoch=2))
    site.loop.end_step(StepRecord(8, 2.0, 1))
    assert not beats
    site.loop.end_step(StepRecord(9, 2.25, 2))
    assert beats == [2.25]


def test_a_slow_site_rests_in_proportion_to_its_step(tmp_path, monkeypatch):
    class Clock:
        now = 0.0

        def monotonic(self):
            return self.now

        def sleep(self, duration_s):
            self.now += duration_s

    monkeypatch.setattr(rehearsal, "time", clock := Clock())
    site = Site(tmp_path)
    site.progress.give(Cue(slowdown=3))
    site.loop.begin_step()
    clock.sleep(0.5)
    site.loop.end_step(StepRecord(1, 0.25, 0))
    assert clock.now == pytest.approx(1.5)


@pytest.mark.parametrize(
    ("time", "cues", "site", "first_step"),
    [
        ({"at_epoch": 2}, [Cue(epoch=2)] * 2, 1, 9),
        ({"at_round": 2}, [Cue(round=2)] * 2, 0, 9),
        ({"at_share": 0.3}, [Cue(epoch=3), Cue(epoch=6)], 1, 25),
        ({"at_epoch": 1, "site": "a"}, [Cue(epoch=1), Cue()], 0, 5),
    ],
)
def test_an_event_happens_once_at_the_step_where_a_script_waits(tmp_path, time, cues, site, first_step):
    sites, fired = [Site(tmp_path / name) for name in "ab"], []
    timeline = ProgressTimeline("ab", [one.progress for one in sites], [10, 20])
    entry = ScheduledEvent(event=ComponentSpec("heal"), **time)
    timeline.add(entry, lambda: fired.append(1))
    assert [timeline.cue_of(0), timeline.cue_of(1)] == cues
    if "site" in time:
        sites[1].takes(100)
    sites[site].takes(first_step - 1)
    assert not timeline.fire_next()
    sites[site].takes(first_step)
    assert [timeline.fire_next(), timeline.fire_next(), fired] == [entry, None, [1]]
    assert timeline.cue_of(0) == Cue()


def test_a_loop_that_ends_early_has_done_all_shares_but_not_all_epochs(tmp_path):
    site = Site(tmp_path)
    timeline = ProgressTimeline("a", [site.progress], [10])
    entries = [ScheduledEvent(event=ComponentSpec("heal"), **time) for time in ({"at_epoch": 6}, {"at_share": 1})]
    for entry in entries:
        timeline.add(entry, lambda: None)
    site.takes(20, is_end=True)
    assert [timeline.fire_next(), timeline.fire_next(), timeline.waiting] == [entries[1], None, entries[:1]]
