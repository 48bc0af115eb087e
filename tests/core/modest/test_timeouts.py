"""The timeouts follow the measured times, within the configured ones."""

import pytest

from peer.core.modest.messages import ModestConfig
from peer.core.modest.timeouts import Timeouts


def measured(round_trip_s, *rounds_s, **config):
    timeouts = Timeouts(ModestConfig(**{"adaptive": True} | config))
    timeouts.note_ping("a", 7, 100.0)
    timeouts.note_pong("a", 6, 100.0)  # of an earlier search
    timeouts.note_pong("a", 7, 100.0 + round_trip_s)
    for round_s in rounds_s:
        timeouts.note_round(round_s)
    return timeouts.ping_s, timeouts.aggregation_s, timeouts.watchdog_s


@pytest.mark.parametrize(
    ("round_trip_s", "rounds_s", "expected"),
    [
        (0.04, (1.5, 9.0, 8.0), (1.0, 1.5, 3.0)),  # two rounds had a crash
        (0.6, (1.5,), (2.4, 2.4, 4.8)),
        (3.0, (60.0,), (5.0, 20.0, 30.0)),
        (0.04, (), (1.0, 1.0, 10.0)),
    ],
)
def test_timeouts_follow_the_times(round_trip_s, rounds_s, expected):
    assert measured(round_trip_s, *rounds_s) == pytest.approx(expected)


def test_settings_of_earlier_releases_keep_their_timeouts():
    assert measured(0.04, 1.5, adaptive=False) == (5.0, 20.0, 30.0)


def test_a_timeout_that_is_off_stays_off():
    assert measured(0.04, 1.5, aggregation_timeout_s=0.0, watchdog_s=0.0) == (1.0, 0.0, 0.0)
