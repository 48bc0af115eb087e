"""The record of the sites in each round, and its queries."""

import msgspec
import pytest

from peer.core.run.roll import (
    MAX_CHANGES,
    RELEARNING,
    TOGETHER,
    Absence,
    Column,
    Gap,
    MixSites,
    Roll,
    SavedRoll,
    last_return,
    relearning,
)
from tests.core.run.rolls import RollWriter, roll_of


@pytest.mark.parametrize(
    ("rounds", "kept", "length"),
    [
        ("ABC ABC abc abc", [], 0),
        ("AB ABC ABC ABC", [], 0),
        ("ABC ABc ABc Abc abc", [1], 3),
        ("ABC AB ABC ABC ABC AC", [1, 5], 1),
        ("AB ab abC abC", [], 1),
        ("ABC AB/C AB/C", [1], 2),
    ],
    ids=["undisturbed", "late join", "early ends", "two outages", "join after the end", "online, but cut off"],
)
def test_a_model_is_kept_only_before_a_gap(rounds, kept, length):
    writer = RollWriter()
    assert [at for at, word in enumerate(rounds.split()) if writer.mix(word).begins_gap(at)] == kept
    assert writer.roll.gap(0).length == length


def test_a_site_that_has_finished_alone_ends_no_gap():
    writer = RollWriter()
    writer.play("AB AB A A A")
    writer.steps["B"] += 15
    assert not any(writer.mix("Ab").begins_gap(round) for round in (5, 6, 7))
    assert writer.roll.gap(2) == Gap(6, {"B"})


def test_steps_count_in_rounds_without_an_exchange():
    writer = RollWriter()
    for writer.round in (0, 4, 8):
        writer.mix("AB")
    assert writer.roll.sites_in(Column.TRAINED) == set("AB")


@pytest.mark.parametrize(("steps", "trainers"), [(2, "AZ"), (1, "")])
def test_a_distant_site_trains_while_a_near_one_does(steps, trainers):
    roll = roll_of("A")
    roll.steps.note("A", 1, steps)
    roll.note_mix(MixSites("A", range(1, 2), set("AZ"), set("AZ")))
    assert roll.sites_in(Column.TRAINED) == set(trainers)


def test_a_device_that_skips_rounds_is_absent_itself():
    writer = RollWriter()
    writer.mix("AB")
    assert writer.mix("AB", passes=10).begins_gap(1)
    writer.mix("AB")
    assert writer.roll.absences("AB", Column.MIXED) == {"A": Absence(1, 11)}


def test_a_restarted_device_takes_no_ended_site_for_a_training_one():
    saved = msgspec.msgpack.decode(msgspec.msgpack.encode(roll_of("AB AB Ab Ab").saved), type=SavedRoll)
    writer = RollWriter(Roll(saved), round=4)
    writer.steps.update(A=4, B=2)
    assert not any(writer.mix("Ab").begins_gap(round) for round in (4, 5))
    assert writer.roll.gap(2) == Gap(4, {"B"})


def test_a_crash_undoes_its_rounds():
    writer = RollWriter()
    writer.play("AB AB A A")
    writer.round = 2
    assert writer.mix("AB").absence("B", Column.MIXED) is None


def test_a_banned_site_lacks_no_more():
    roll = roll_of("ABC ABC AB AB")
    assert roll.lacks_site(3)
    roll.note_members("AB", gone="C")
    assert (roll.lacks_site(3), roll.gap(0).length) == (False, 0)


@pytest.mark.parametrize(
    ("rounds", "since", "lacks"),
    [("AB A AB AB", 1, True), ("AB A AB AB", 2, False), ("AB AB Ab Ab", 0, False), ("Ab Ab A A", 0, False)],
)
def test_only_a_site_that_has_trained_can_lack(rounds, since, lacks):
    assert roll_of(rounds).lacks_site(since) == lacks


def test_a_model_relearns_a_site_for_as_long_as_it_has_lacked():
    assert [roll_of("AB A A AB").relearns_site(since) for since in (4, 5)] == [True, False]


def test_the_record_of_a_site_is_bounded():
    changes = roll_of("AB A " * 100).saved.changes[Column.MIXED]["B"]
    assert (len(changes), changes[0], changes[-1]) == (MAX_CHANGES, 0, 199)


@pytest.mark.parametrize(
    ("counts", "trains"),
    [
        ([(1, 10), (2, 20), (2, 20)], True),  # a snapshot that is read twice ends no loop
        ([(18, 46), (20, 50)], None),  # otherwise ended sites could each wait for the next round of another one
        ([(1, 90), (9, 90)], None),  # steps from before an outage say nothing
        ([(1, 90), (9, 90), (10, 90)], False),
    ],
)
def test_a_loop_runs_while_its_steps_grow(counts, trains):
    roll = Roll()
    for round, steps in counts:
        roll.steps.note("A", round, steps)
    assert roll.steps.trains("A", max_gap=2) is trains


@pytest.mark.parametrize(
    ("rounds", "cause", "absence"),
    [
        ("AB A/B A!B A A/B AB", Column.MIXED, Absence(1, 5)),
        ("AB A/B A!B A A/B AB", Column.LINKED, Absence(2, 5)),
        ("AB A/B A!B A A/B AB", Column.ONLINE, Absence(3, 5)),
        ("AB A AB A/B AB", Column.ONLINE, Absence(1, 2)),
        ("AB A/B AB A/B A", Column.ONLINE, Absence(4, None)),
        ("AB A AB A/B", Column.ONLINE, Absence(1, 2)),
        ("AB A A", Column.ONLINE, Absence(1, None)),
        ("AB A/B A/B AB", Column.ONLINE, None),
        ("A A AB", Column.MIXED, None),
    ],
)
def test_an_absence_begins_with_its_cause(rounds, cause, absence):
    assert roll_of(rounds).absence("B", cause) == absence


def test_a_known_site_is_absent_until_its_first_mix():
    writer = RollWriter(round=50)
    writer.roll.note_members("ABC", ())
    for word in ("AC", "AC", "AC", "ABC"):
        writer.mix(word).note_members("ABC", ())
    assert writer.roll.absences("ABC", Column.MIXED) == {"B": Absence(51, 53, is_new=True)}


def test_a_score_lacks_a_newcomer_until_the_scored_model_has_it():
    assert [roll_of("A A AB AB").lacks_site(since) for since in (1, 2)] == [True, False]
    assert not RollWriter(round=50).play("AB AB").lacks_site(48)


@pytest.mark.parametrize(
    ("rounds", "lacks", "relearns"),
    [("AB AB AB AB", False, False), ("A A A A", True, False), ("A A A A AB AB AB", False, True)],
)
def test_a_site_that_is_cut_off_before_the_first_mix_lacks_too(rounds, lacks, relearns):
    writer = RollWriter()
    writer.roll.note_start({"B"})
    for word in rounds.split():
        writer.mix(word).note_members("ABC", ())
    since = writer.roll.round - 1
    assert (writer.roll.lacks_site(since), writer.roll.relearns_site(since)) == (lacks, relearns)


@pytest.mark.parametrize(
    ("rounds", "missed"),
    [
        ("ABCD A A AB ABC ABCD", range(1, 4)),
        (f"ABC A {'AB ' * TOGETHER} ABC", range(0)),
        ("ABC A A", range(0)),
    ],
    ids=["one by one, and once", "at other times", "not yet"],
)
def test_sites_with_an_eighth_of_the_rows_return_together(rounds, missed):
    assert last_return(roll_of(rounds).absences("BCD", Column.ONLINE), lambda sites: len(sites) / 8) == missed


def test_relearning_takes_as_long_as_the_absence():
    assert (relearning(range(5, 8)), len(relearning(range(100)))) == (range(8, 11), RELEARNING)
