"""Measured speeds decide on the local steps and the leaves of a round."""

import pytest

from aggregation.sites import Weighting
from peer.core.rounds.pace import Pace, SpeedMeter, Speeds
from topology.families.hops import Hops

FAMILY = Hops(Hops.Config())
NAMES = [f"m{number:02}" for number in range(12)]
SITE = Weighting(typical=320, rows=320, cap=320)  # an epoch has 10 steps


def pace_with(transfers_s, step_s=0.05):
    pace = Pace(FAMILY, max_growth=6.0, has_leaves=True)
    for name, transfer_s in zip(NAMES, transfers_s, strict=True):
        pace.note(name, Speeds(step_s, transfer_s))
    return pace


def steps_of(pace, own_step_s, others=320):
    site = pace.paced(SITE, pace.tempo(NAMES, 0), own_step_s, lambda: dict.fromkeys(NAMES, others) | {"m00": 320})
    return site.shortened(site.common_steps(10, 1, 32))


@pytest.mark.parametrize(("transfer_s", "steps"), [(0.02, 10), (0.125, 10), (0.5, 40), (8.0, 60)])
def test_steps_take_as_long_as_the_exchange_within_bounds(transfer_s, steps):
    assert steps_of(pace_with([transfer_s] * 12), 0.05) == (steps, 1.0)


def test_steps_do_not_grow_while_all_wait_for_one_slow_device():
    pace = pace_with([0.5] * 12)
    pace.note("m00", Speeds(2.5, 0.5))
    assert steps_of(pace, 0.05) == (10, 1.0)
    assert steps_of(pace, 2.5) == (1, 10.0)


def test_fast_steps_do_not_grow_on_loopback():
    assert steps_of(pace_with([0.05] * 12, step_s=0.001), 0.001) == (10, 1.0)


@pytest.mark.parametrize(("step_s", "expected"), [(0.1, (40, 1.0)), (0.4, (10, 4.0)), (2.5, (3, 40 / 3))])
def test_a_slow_device_makes_the_same_progress_in_fewer_steps(step_s, expected):
    assert steps_of(pace_with([0.5] * 12), step_s) == expected


def test_a_slow_device_keeps_half_its_steps_if_it_has_most_rows_and_all_if_others_wait_for_a_line():
    assert steps_of(pace_with([0.5] * 12), 2.5, others=1)[0] == 20
    assert steps_of(pace_with([8.0] * 12), 0.4) == (60, 1.0)


@pytest.mark.parametrize(
    ("transfers_s", "hosts"),
    [
        ([0.4] * 12, {}),
        ([0.02] * 11 + [0.1], {}),
        ([0.4] * 11 + [0.5], {}),
        ([0.4] * 10 + [0.2, 8.0], {"m11": "m10"}),
        ([8.0, 4.0] + [0.4] * 9 + [0.2], {"m00": "m11", "m01": "m02"}),
    ],
)
def test_only_members_that_delay_all_become_leaves(transfers_s, hosts):
    assert pace_with(transfers_s).tempo(NAMES, 0).hosts == hosts


def test_a_member_that_has_measured_nothing_is_neither_leaf_nor_host():
    assert pace_with([0.0] + [0.4] * 10 + [8.0]).tempo(NAMES, 0).hosts == {"m11": "m01"}


@pytest.mark.parametrize(("num_relayed", "num_leaves"), [(1, 1), (6, 6), (9, 9), (10, 0), (12, 0)])
def test_relayed_members_are_leaves_two_rounds_later_if_the_others_can_host_them(num_relayed, num_leaves):
    pace, meter = pace_with([0.5] * 12), SpeedMeter()
    meter.note_transfer(0.5, is_upload=False)
    meter.speeds(0)
    for name in NAMES[:num_relayed]:
        pace.note(name, meter.speeds(5, is_relayed=True))
    assert not pace.tempo(NAMES, 6).hosts
    hosts = pace.tempo(NAMES, 7).hosts
    assert sorted(hosts) == NAMES[:num_leaves]
    assert set(hosts.values()) <= set(NAMES[num_relayed:])


def test_all_change_their_plan_two_rounds_after_a_line_has_slowed():
    pace, meter = pace_with([0.4] * 12), SpeedMeter()
    meter.note_transfer(0.4, is_upload=False)
    meter.note_transfer(8.0, is_upload=True)
    pace.note("m11", meter.speeds(5))
    assert [set(pace.tempo(NAMES, round).hosts) for round in (5, 6, 7)] == [set(), set(), {"m11"}]


def test_published_speeds_are_coarse_and_ignore_noise():
    meter, published = SpeedMeter(), set()
    for round in range(40):
        meter.note_steps(10, 0.53 + 0.1 * (round % 3) + 5 * (round % 10 == 9))
        meter.note_transfer(1.1 + 0.01 * round, is_upload=False)
        published.add(meter.speeds(round))
    assert published == {Speeds(0.0625, 1.0, 2)}
