"""Which sites still train, by the steps in their manifests."""

from peer.core.rounds.step_counts import StepCounts


def test_a_restarted_device_takes_no_ended_site_for_a_training_one():
    counts = StepCounts()
    assert counts.trainers(set("AB"), 9, {"A": 90, "B": 40}) is None
    assert counts.trainers(set("AB"), 10, {"A": 99, "B": 40}) == {"A"}


def test_a_snapshot_that_is_read_twice_ends_no_loop():
    counts = StepCounts()
    for round, steps in [(1, 10), (2, 20), (2, 20)]:
        counts.note("A", round, steps)
    assert counts.trains("A")


def test_steps_in_one_of_several_rounds_do_not_show_a_running_loop():
    """Otherwise ended sites could each wait for the next round of another one."""
    counts = StepCounts()
    counts.note("A", 18, 46)
    counts.note("A", 21, 50)
    assert counts.trains("A") is None


def test_steps_from_before_an_outage_say_nothing():
    counts = StepCounts()
    counts.note("A", 1, 90)
    counts.note("A", 9, 90, max_gap=2)
    assert counts.trains("A") is None
    counts.note("A", 10, 90, max_gap=2)
    assert counts.trains("A") is False
