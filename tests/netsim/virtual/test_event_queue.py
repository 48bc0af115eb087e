"""Virtual time and the small generator of random numbers."""

import statistics

from hypothesis import given
from hypothesis import strategies as st

from netsim.seeded_random import SeededRandom
from netsim.virtual.event_queue import EventQueue


def test_events_happen_in_the_order_of_their_times_and_of_their_planning():
    queue, seen = EventQueue(), []
    for name, time in (("c", 2.0), ("a", 1.0), ("d", 2.0), ("b", 1.0)):
        queue.at(time, seen.append, name)
    queue.run()
    assert seen == ["a", "b", "c", "d"]
    assert (queue.now, queue.num_played) == (2.0, 4)


@given(st.lists(st.floats(0, 100), max_size=30))
def test_time_never_goes_back(times):
    queue, seen = EventQueue(), []

    def note(delay):
        seen.append(queue.now)
        if len(seen) < 100:
            queue.at(queue.now - delay, note, delay / 2)  # in the past: counts as now

    for time in times:
        queue.at(time, note, time)
    queue.run()
    assert seen == sorted(seen)


def test_run_ends_at_a_time_and_goes_on_from_there():
    queue, seen = EventQueue(), []
    queue.at(1.0, seen.append, "early")
    queue.at(5.0, seen.append, "late")
    queue.run(until=3.0)
    assert (seen, queue.now, len(queue)) == (["early"], 3.0, 1)
    queue.run()
    assert seen == ["early", "late"]


def test_stop_ends_after_the_event_that_is_being_played():
    queue, seen = EventQueue(), []
    queue.at(1.0, queue.stop)
    queue.at(1.0, seen.append, "never")
    queue.run()
    assert seen == []
    assert queue.is_stopped


def test_it_is_splitmix64():
    """The first numbers of the reference implementation from seed 1234567 [Vigna, splitmix64.c]."""
    stream = SeededRandom("x")
    stream.state = 1234567
    assert [stream.bits() for _ in range(3)] == [6457827717110365317, 3203168211198807973, 9817491932198370423]


def test_names_make_streams_of_their_own():
    first = [SeededRandom(seed, name).bits() for seed in range(20) for name in ("a", "b")]
    assert len(set(first)) == 40
    assert first[2] == SeededRandom(1, "a").bits()


def test_numbers_are_uniform():
    stream = SeededRandom(0, "uniform")
    drawn = [stream.random() for _ in range(20_000)]
    assert min(drawn) > 0
    assert max(drawn) < 1
    assert abs(statistics.fmean(drawn) - 0.5) < 0.01
    assert abs(statistics.pvariance(drawn) - 1 / 12) < 0.002


def test_whole_numbers_are_below_their_bound_and_all_occur():
    stream = SeededRandom(0, "below")
    assert {stream.below(7) for _ in range(500)} == set(range(7))
    assert all(2 <= SeededRandom(i).uniform(2, 3) <= 3 for i in range(100))
