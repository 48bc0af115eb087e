"""The sides of a cut decide which model stays, and which number a device takes."""

from dataclasses import replace

import pytest

from peer.core.messages import Side
from peer.core.rounds.attendance import Attendance, CatchUp, lead_in_sites
from peer.core.rounds.snapshots import MAX_CATCH_UP_STEP, ExchangeConfig

CONFIG = ExchangeConfig(bytes(32), bytes(32), 100, quorum=1.0, max_wait_s=60.0, weighs_sides=True)
OWN_STEP, LATEST = 10, 30
ANY_ROUNDS = pytest.mark.parametrize("settings", [{}, {"quorum": 0.5}, {"total_rounds": 100}], ids=str)


def after_mixing_with(mates, *, lead=lead_in_sites, **settings):
    """Return the record of a device that has trained with `mates` since the first round."""
    attendance = Attendance(replace(CONFIG, **settings), lead, 0)
    attendance.note_mix(OWN_STEP - 1, set(mates), set(), None)
    return attendance


def catch_up(attendance, own_step=OWN_STEP, **steps):
    return attendance.catch_up(own_step, steps, own_step + 2)


@ANY_ROUNDS
def test_a_stopped_device_drops_its_model_even_for_a_small_side(settings):
    attendance = after_mixing_with("bc", lead=lambda *_: -1000, **settings)
    attendance.note_restart(OWN_STEP)
    assert catch_up(attendance, x=LATEST) == CatchUp(LATEST, False, frozenset(), frozenset("x"))


@ANY_ROUNDS
def test_a_side_drops_its_model_for_a_larger_one(settings):
    found = catch_up(after_mixing_with("b", **settings), b=OWN_STEP, x=LATEST - 1, y=LATEST, z=LATEST)
    assert found == CatchUp(LATEST, False, frozenset("b"), frozenset("xyz"))


@pytest.mark.parametrize("quorum", [1.0, 0.5])
@pytest.mark.parametrize("others", ["x", "xy"])
def test_a_side_keeps_its_model_against_a_smaller_or_equal_one(others, quorum):
    found = catch_up(after_mixing_with("b", quorum=quorum), b=OWN_STEP, **dict.fromkeys(others, LATEST))
    assert found == CatchUp(LATEST, True, frozenset("b"), frozenset(others))


def test_a_side_keeps_its_model_once_more_if_the_other_one_is_ahead_before_they_have_mixed():
    attendance = after_mixing_with("bxy", quorum=0.5)
    attendance.last_catch_up = CatchUp(OWN_STEP, True, frozenset("b"), frozenset("xy"))
    steps = {"b": OWN_STEP, "x": OWN_STEP + 1, "y": OWN_STEP + 1}
    attendance.last_catch_up = attendance.catch_up(OWN_STEP, steps, in_reach=OWN_STEP)
    assert attendance.last_catch_up.keeps_model
    assert not attendance.catch_up(OWN_STEP, steps, in_reach=OWN_STEP).keeps_model


@pytest.mark.parametrize(("own_rows", "keeps_model"), [(199, False), (200, True)])
def test_rows_decide_and_not_the_number_of_sites(own_rows, keeps_model):
    attendance = after_mixing_with("", lead=lambda others, _: 100 * len(others) - own_rows)
    assert catch_up(attendance, x=LATEST, y=LATEST).keeps_model == keeps_model


def test_an_announced_side_counts_before_its_other_links_are_up():
    attendance = after_mixing_with("b")
    attendance.note_side("x", Side(LATEST, ("x", "y", "z")))
    assert catch_up(attendance, b=OWN_STEP, x=LATEST) == CatchUp(LATEST, False, frozenset("b"), frozenset("xyz"))
    attendance.link_down("x", is_neighbour=True)
    assert catch_up(attendance, b=OWN_STEP, x=LATEST).keeps_model


@ANY_ROUNDS
def test_a_slow_device_takes_the_median_of_its_mates(settings):
    assert catch_up(after_mixing_with("bcd", **settings), b=OWN_STEP, c=20, d=LATEST) == CatchUp(20)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, CatchUp(LATEST, True, frozenset("bc"), frozenset("d"))),
        ({"quorum": 0.5}, None),
        ({"total_rounds": 100}, None),
    ],
)
def test_a_few_fast_mates_never_cost_the_model(settings, expected):
    assert catch_up(after_mixing_with("bcd", **settings), b=OWN_STEP, c=OWN_STEP, d=LATEST) == expected


@pytest.mark.parametrize("quorum", [1.0, 0.5])
def test_the_rows_also_decide_after_a_cut_that_has_closed_no_link(quorum):
    attendance = after_mixing_with("bcd", quorum=quorum)
    keeps = CatchUp(LATEST, True, frozenset("b"), frozenset("cd"))
    assert catch_up(attendance, b=OWN_STEP, c=LATEST, d=LATEST) == CatchUp(LATEST), "it was slow before"
    attendance.has_kept_pace = True
    assert catch_up(attendance, b=OWN_STEP, c=LATEST, d=LATEST) == keeps
    assert catch_up(attendance, b=LATEST, c=LATEST, d=LATEST) == CatchUp(LATEST)
    attendance.note_side("b", Side(LATEST, ("c", "d")))  # it has taken their number first
    assert catch_up(attendance, b=LATEST, c=LATEST, d=LATEST) == keeps


def test_strangers_within_reach_are_mixed_as_usual():
    assert catch_up(after_mixing_with(""), x=OWN_STEP + 2, y=OWN_STEP + 2) is None


def test_with_limited_rounds_a_small_side_is_left_out_until_its_round_is_reached():
    attendance = after_mixing_with("b", total_rounds=100)
    assert catch_up(attendance, b=OWN_STEP, x=LATEST) is None
    assert attendance.left_out == {"x"}
    assert catch_up(attendance, LATEST - 1, b=LATEST - 1, x=LATEST) is None
    assert attendance.left_out == {"x"}
    assert catch_up(attendance, LATEST, b=LATEST, x=LATEST) is None
    assert not attendance.left_out


@pytest.mark.parametrize(
    ("total_rounds", "side", "waits"), [(100, "xyz", True), (100, "xy", True), (100, "x", False), (0, "xyz", False)]
)
def test_with_limited_rounds_a_side_waits_for_one_that_will_not_skip(total_rounds, side, waits):
    attendance = after_mixing_with("b", total_rounds=total_rounds)
    attendance.note_side("x", Side(1, tuple(side)))
    assert attendance.must_wait_for("x") == waits


def test_under_a_robust_rule_one_stranger_cannot_end_limited_rounds():
    attendance = after_mixing_with("bc", is_robust=True, total_rounds=100)
    attendance.note_side("x", Side(99, tuple("uvwxyz")))
    assert catch_up(attendance, b=OWN_STEP, c=OWN_STEP, x=99) is None


def test_the_number_is_bounded():
    assert catch_up(after_mixing_with(""), x=MAX_CATCH_UP_STEP + 1).gossip_step == MAX_CATCH_UP_STEP


def test_without_sides_only_the_median_counts():
    attendance = after_mixing_with("", weighs_sides=False)
    assert catch_up(attendance, x=OWN_STEP, y=LATEST) is None
    assert catch_up(attendance, x=20, y=LATEST) == CatchUp(20)


def test_distant_members_become_mates_only_if_no_neighbour_is_missing():
    attendance = after_mixing_with("bc")
    attendance.note_mix(OWN_STEP, {"b"}, {"c"}, set("bcd"))
    assert attendance.mates == {"b"}
    attendance.note_mix(OWN_STEP + 1, {"b", "c"}, set(), set("bcd"))
    assert attendance.mates == set("bcd")


@pytest.mark.parametrize("is_announced_first", [True, False])
def test_a_distant_stranger_is_no_mate_because_it_is_online_again(is_announced_first):
    attendance = after_mixing_with("b")
    if is_announced_first:
        attendance.note_side("y", Side(LATEST, ("x", "y", "z")))
    attendance.note_mix(OWN_STEP - 1, {"b"}, set(), {"b", "y"})
    attendance.note_side("y", Side(LATEST, ("x", "y", "z")))
    attendance.note_mix(OWN_STEP - 1, {"b"}, set(), {"b", "y"})
    assert attendance.mates == {"b"}


def test_a_device_far_from_the_cut_follows_the_side_that_a_mate_passes_on():
    attendance = after_mixing_with("bc")
    attendance.note_mix(OWN_STEP - 1, {"b", "c"}, set(), set("bcdxy"))
    attendance.note_side("b", Side(LATEST, ("x", "y")))
    assert catch_up(attendance, b=LATEST, c=OWN_STEP) == CatchUp(LATEST, True, frozenset("bcd"), frozenset("xy"))
