"""The hybrid logical clock, and the vote on the time."""

from itertools import combinations, pairwise

import msgspec
import pytest

from peer.core.hybrid_clock import (
    LATEST_MS,
    LOGICAL_BITS,
    MAX_HOPS,
    MAX_SKEW_MS,
    TOLERANCE_MS,
    ClockFault,
    ClockReport,
    HybridClock,
    unix_ms,
)
from peer.core.messages import Count, PeerId

YEAR_MS = 365 * 24 * 3600 * 1000


class Wall:
    def __init__(self, ms: int) -> None:
        self.ms = ms

    def __call__(self) -> int:
        return self.ms


def test_times_grow_when_the_wall_clock_stands_still_or_goes_back_a_little() -> None:
    wall = Wall(1_000_000)
    clock = HybridClock(wall)
    times = [clock.timestamp() for _ in range(5000)]
    wall.ms -= 10_000
    times += [clock.timestamp() for _ in range(5)]
    assert times == sorted(set(times))
    assert unix_ms(times[0]) == 1_000_000
    assert unix_ms(times[-1]) - 1_000_000 <= 3, "it stays close to the wall clock"


def test_an_answer_is_later_than_its_question_whatever_the_wall_clocks_say() -> None:
    ahead, behind = HybridClock(Wall(50_000)), HybridClock(Wall(1))
    question = ahead.timestamp()
    assert behind.observe(question)
    assert behind.timestamp() > question


def test_a_time_years_ahead_moves_nobody() -> None:
    clock = HybridClock(Wall(1_000_000))
    before = clock.timestamp()
    assert not clock.observe((1_000_000 + YEAR_MS) << LOGICAL_BITS)
    assert clock.timestamp() == before + 1


def test_who_was_years_ahead_goes_back_when_its_clock_is_set_right() -> None:
    wall = Wall(1_000_000 + YEAR_MS)
    clock = HybridClock(wall)
    clock.timestamp()
    wall.ms = 1_000_000
    assert unix_ms(clock.timestamp()) == 1_000_000


def test_a_new_life_says_later_times_than_the_one_before() -> None:
    last = HybridClock(Wall(1_000_000)).timestamp()
    clock = HybridClock(Wall(999_990))
    clock.resume(last)
    assert clock.timestamp() > last


def test_times_fit_a_count_for_a_lifetime() -> None:
    assert HybridClock(Wall(4_102_444_800_000)).timestamp() < 2**53  # the year 2100


A, B, C = map(PeerId, "abc")
TRUE_MS = 1_700_000_000_000
HOUR_MS = 3600 * 1000


def says(wall_ms: int) -> ClockReport:
    """What a linked peer tells that sees no others."""
    return ClockReport(wall_ms, time_ms=wall_ms, num_clocks=1)


@pytest.mark.parametrize("wrong_ms", [0, TRUE_MS + YEAR_MS, TRUE_MS - 120_000])
def test_a_wrong_clock_is_corrected_when_more_than_half_agree(wrong_ms: int) -> None:
    clock = HybridClock(Wall(wrong_ms), Wall(77))
    clock.compare(A, says(TRUE_MS))
    clock.compare(B, says(TRUE_MS + 50))
    assert abs(unix_ms(clock.timestamp()) - TRUE_MS) <= 100
    assert clock.observe(TRUE_MS << LOGICAL_BITS)
    assert clock.fault() == ClockFault(pytest.approx(wrong_ms - TRUE_MS, abs=100), is_sure=True)


def test_one_liar_among_neighbours_moves_nobody() -> None:
    clock = HybridClock(Wall(TRUE_MS))
    clock.compare(B, says(TRUE_MS - 900))
    clock.compare(A, ClockReport(TRUE_MS + YEAR_MS, True, TRUE_MS + YEAR_MS, 10**6))
    assert unix_ms(clock.timestamp()) == TRUE_MS
    assert clock.fault() is None


@pytest.mark.parametrize("told_ms", [0, LATEST_MS, LATEST_MS + 1, 2**53])
def test_an_only_neighbour_cannot_make_a_clock_say_what_does_not_fit_the_wire(told_ms: int) -> None:
    wall = Wall(20_000)
    clock = HybridClock(wall, Wall(0))
    clock.compare(PeerId("b"), ClockReport(told_ms, is_set=True, time_ms=told_ms, num_clocks=9))
    for wall.ms in (20_000, 0):
        assert msgspec.convert(clock.timestamp(), Count) > 0
        assert msgspec.convert(clock.own_report().time_ms, Count) == clock.now_ms()


def test_who_is_right_to_some_seconds_keeps_its_own_time() -> None:
    clock = HybridClock(Wall(TRUE_MS))
    for peer in (A, B, C):
        clock.compare(peer, says(TRUE_MS + 5000))
    assert unix_ms(clock.timestamp()) == TRUE_MS


@pytest.mark.parametrize("wrong_ms", [0, TRUE_MS + HOUR_MS, TRUE_MS - HOUR_MS])
@pytest.mark.parametrize("is_linked", [True, False])
def test_a_wall_clock_that_is_set_right_counts_again_and_time_does_not_jump(wrong_ms: int, is_linked: bool) -> None:
    wall = Wall(wrong_ms)
    clock = HybridClock(wall, Wall(77))
    clock.compare(A, says(TRUE_MS))
    clock.compare(B, says(TRUE_MS))
    stepped_ms = clock.stepped_ms
    if not is_linked:
        clock.forget(A)
        clock.forget(B)
        assert unix_ms(clock.timestamp()) == TRUE_MS, "what was agreed on holds without links"
        assert clock.fault() is not None
    wall.ms = TRUE_MS + 3
    assert unix_ms(clock.timestamp()) == TRUE_MS + 3
    assert clock.fault() is None
    assert abs(clock.stepped_ms - stepped_ms) <= 3, "nothing has to be dated anew"


@pytest.mark.parametrize("error_ms", [0, 2 * HOUR_MS, -2 * HOUR_MS])
def test_a_sleep_looks_like_no_fault_of_the_clock(error_ms: int) -> None:
    wall = Wall(TRUE_MS + error_ms)
    clock = HybridClock(wall, Wall(77))  # stands while the device sleeps
    clock.compare(A, says(TRUE_MS))
    clock.compare(B, says(TRUE_MS))
    stepped_ms = clock.stepped_ms
    wall.ms += 8 * HOUR_MS
    assert unix_ms(clock.timestamp()) == TRUE_MS + 8 * HOUR_MS
    clock.forget(A)
    clock.forget(B)
    assert unix_ms(clock.timestamp()) - TRUE_MS - 8 * HOUR_MS <= 1
    assert clock.stepped_ms == stepped_ms


def test_a_new_life_goes_on_after_the_last_one_though_the_clock_is_behind_it() -> None:
    last = HybridClock(Wall(TRUE_MS + HOUR_MS)).timestamp()
    clock = HybridClock(Wall(TRUE_MS), Wall(77))
    clock.resume(last)
    assert clock.timestamp() > last
    clock.compare(A, says(TRUE_MS))
    assert abs(unix_ms(clock.timestamp()) - TRUE_MS) <= 1, "until somebody else says that it was ahead"
    assert clock.stepped_ms == -HOUR_MS


# Which time linked peers go by: the same for all, and the right one wherever that can be known.

H_MS = 3_600_000
SINCE_1970 = -TRUE_MS
GRAPHS = {
    "all": lambda n: list(combinations(range(n), 2)),
    "line": lambda n: list(pairwise(range(n))),
    "star": lambda n: [(0, leaf) for leaf in range(1, n)],
}


class Peers:
    """Clocks that are ahead by so much, and tell their links whenever they have news."""

    def __init__(self, ahead_ms: list[int], links: list[tuple[int, int]], kept: set[int] = frozenset()) -> None:
        self.ahead_ms, self.links = ahead_ms, links
        self.clocks = [
            HybridClock(lambda i=i: TRUE_MS + self.ahead_ms[i], lambda: 77, is_set=lambda i=i: i in kept)
            for i in range(len(ahead_ms))
        ]
        for one, other in links:
            own_report = self.clocks[one].own_report(), self.clocks[other].own_report()
            self.clocks[one].compare(PeerId(str(other)), own_report[1])
            self.clocks[other].compare(PeerId(str(one)), own_report[0])

    def settle(self) -> list[int]:
        """Return how far from the truth the times are that all go by, once nobody has news."""
        for _ in range(4 * MAX_HOPS):
            news = [i for i, clock in enumerate(self.clocks) if clock.has_news()]
            own_report = {i: self.clocks[i].own_report() for i in news}
            for one, other in [*self.links, *((b, a) for a, b in self.links)]:
                if one in own_report:
                    self.clocks[other].compare(PeerId(str(one)), own_report[one])
            if not news:
                return [clock.now_ms() - TRUE_MS for clock in self.clocks]
        raise AssertionError("they go on for ever")


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("place", range(4))
@pytest.mark.parametrize("wrong_ms", [2 * H_MS, -2 * H_MS, SINCE_1970, 10**11])
def test_one_wrong_clock_goes_by_the_others_wherever_it_is(graph, place, wrong_ms):
    ahead_ms = [0] * 4
    ahead_ms[place] = wrong_ms
    peers = Peers(ahead_ms, GRAPHS[graph](4))
    assert peers.settle() == [0] * 4
    assert [clock.fault() is not None for clock in peers.clocks] == [i == place for i in range(4)]


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("ahead_ms", [[0, H_MS], [SINCE_1970, 0], [H_MS, 0, -H_MS], [5 * H_MS, 0, SINCE_1970, H_MS]])
def test_all_go_by_one_time_though_all_clocks_differ(graph, ahead_ms):
    errors = Peers(ahead_ms, GRAPHS[graph](len(ahead_ms))).settle()
    assert max(errors) - min(errors) <= MAX_SKEW_MS


@pytest.mark.parametrize("wrong_ms", [2 * H_MS, -2 * H_MS, SINCE_1970])
def test_of_two_the_one_that_is_kept_right_counts(wrong_ms):
    peers = Peers([wrong_ms, 0], [(0, 1)], kept={1})
    assert peers.settle() == [0, 0]
    assert peers.clocks[0].fault() == (wrong_ms, True)
    assert peers.clocks[1].fault() is None


def test_of_two_unknown_ones_both_are_told():
    peers = Peers([0, H_MS], [(0, 1)])
    assert peers.settle() == [H_MS, H_MS]
    assert [clock.fault() for clock in peers.clocks] == [(-H_MS, False), (H_MS, False)]


@pytest.mark.parametrize("graph", GRAPHS)
def test_clocks_that_are_set_right_count_again(graph):
    peers = Peers([H_MS, 0, -H_MS, 2 * H_MS, 5 * H_MS], GRAPHS[graph](5))
    peers.settle()
    peers.ahead_ms[:] = [0] * 5
    assert max(map(abs, peers.settle())) <= TOLERANCE_MS
    assert not any(clock.fault() for clock in peers.clocks)
