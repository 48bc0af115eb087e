"""The sentences about outages and repeated epochs."""

from peer.core.versions.course import Course, Outage, Repeat
from peer.status.outages import outage_note, repeat_notes
from peer.status.script_flaws import flaw_notes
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
    courses = [Course(outages=(Outage(1, 0.25, 2.5, 12.0),)), Course(outages=(Outage(7, 0.25, 14.0),))]
    note = outage_note(courses, 20.0, NAMES)
    assert mentions(note, "north … 2.5 to 12 … --new-run")
    assert mentions(note, "a lost site … 14 to 20")


def test_a_short_outage_gets_no_note():
    assert outage_note([Course(outages=(Outage(1, 0.25, 5.0, 6.0),))], 20.0, NAMES) == ""


def test_after_an_outage_a_poor_version_gets_no_advice_on_layers():
    sites = [("north", "far worse")]
    assert "BatchNorm" in flaw_notes(sites)[0]
    assert "BatchNorm" not in flaw_notes(sites, had_outage=True)[0]
