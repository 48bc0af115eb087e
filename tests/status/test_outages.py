"""The sentences about outages and repeated epochs."""

from peer.core.run.course import Course, Outage, Repeat
from peer.status.outages import missed_rounds_note, outage_note, repeat_notes
from peer.status.script_flaws import HAS_STATISTICS, flaw_notes
from tests.wording import mentions

NAMES = {1: "north", 2: "south"}


def test_sites_that_have_gone_back_together_share_a_sentence():
    courses = {
        "east": Course(repeats=(Repeat(3.0, 17.0, frozenset({1, 2})),)),
        "west": Course(repeats=(Repeat(3.0, 18.0, frozenset({1, 2})),)),
        "north": Course(),
    }
    (note,) = repeat_notes(courses, NAMES)
    assert mentions(note, "3 to 18 … east, west … north, south")


def test_the_note_names_the_epochs_of_each_site_and_the_command_for_a_new_run():
    note = outage_note([Outage(1, 0.25, 2.5, 12.0), Outage(7, 0.25, 14.0)], 20.0, NAMES)
    assert mentions(note, "north … 2.5 to 12 … --new-run")
    assert mentions(note, "a lost site … 14 to 20")


def test_a_short_outage_gets_no_note():
    assert outage_note([Outage(1, 0.25, 5.0, 6.0)], 20.0, NAMES) == ""


def test_the_note_for_a_task_counts_each_round_once_and_names_the_setting_that_adds_rounds():
    outages = [Outage(1, 0.25, 5, 20), Outage(1, 0.25, 6, 21), Outage(1, 0.25, 30), Outage(2, 0.25, 3, 6)]
    note = missed_rounds_note(outages, 40, NAMES, is_last=True)
    assert mentions(note, "north in 26 of the last 40 rounds … swarm set rounds.total")
    assert "south" not in note
    assert "rounds.version_patience" in missed_rounds_note(outages, 40, NAMES, is_last=False)


def test_after_an_outage_a_poor_version_gets_no_advice_on_layers():
    sites = [("north", "far worse"), ("north", HAS_STATISTICS)]
    assert "BatchNorm" in flaw_notes(sites)[0]
    assert "BatchNorm" not in flaw_notes(sites, had_outage=True)[0]
