"""Pauses between rounds, the detection of progress, and local steps that wait for exchanges."""

import heapq
import math
import random
from collections.abc import Callable

import pytest

from peer.core.messages import PeerId
from peer.core.rounds.early_stopping import (
    EARLY_PHASE_FACTOR,
    GROWTH,
    MIN_FIGURES,
    USUAL_PATIENCE,
    EarlyStopping,
    PlateauBackoff,
    PlateauDetector,
)
from peer.core.step_throttle import SOON_BEHIND, StepThrottle
from peer.core.timers import UnitTime
from topology.families import registry as families

PATIENCE, MAX_S, STEP_S, WAY_S = 200, 600.0, 0.2, 0.1


def resting(**settings: object) -> PlateauBackoff:
    return PlateauBackoff(**{"patience": PATIENCE, "interval_s": 1.0, "max_s": MAX_S, **settings})  # type: ignore[arg-type]


def rests(accuracy: Callable[[int], float], loss: Callable[[int], float], rounds: int) -> list[float]:
    rest = resting()
    found = []
    for round in range(rounds):
        rest.round_ended(accuracy(round), loss(round))
        found.append(rest.rest_s)
    return found


def test_pauses_grow_at_a_plateau_and_end_with_news() -> None:
    rest = resting()
    for _ in range(PATIENCE - 1):
        rest.round_ended(0.9, 0.1)
        assert rest.rest_s == 0
    rest.round_ended(0.9, 0.1)
    assert rest.rest_s == GROWTH
    rest.round_ended(0.9, 0.1)
    assert rest.rest_s == GROWTH**2
    for _ in range(20):
        rest.round_ended(0.9, 0.1)
    assert rest.rest_s == MAX_S
    rest.reset()
    assert rest.rest_s == 0
    rest.round_ended(0.9, 0.1)
    assert rest.rest_s == 0


@pytest.mark.parametrize(
    ("noise", "gain_per_hour"),  # of accuracy, rounds of a second
    [(0.0, 0.02), (0.002, 0.05), (0.01, 0.25)],
)
def test_slow_learning_is_not_put_to_sleep(noise: float, gain_per_hour: float) -> None:
    rng = random.Random(1)
    found = rests(lambda round: rng.gauss(0.3 + gain_per_hour * round / 3600, noise), lambda _: 1.0, 1000)
    assert sum(rest > 0 for rest in found) <= 0.01 * len(found)


def test_a_loss_that_falls_keeps_awake_while_no_answer_changes() -> None:
    rng = random.Random(1)
    found = rests(lambda _: 0.1, lambda round: 2.3 * math.exp(-round / 5000) * rng.gauss(1, 0.01), 1000)
    assert sum(rest > 0 for rest in found) <= 0.01 * len(found)


def test_figures_that_are_none_change_nothing() -> None:
    rest = resting()
    for _ in range(2 * PATIENCE):
        rest.round_ended(None, math.nan)
    assert rest.rest_s == 0, "who knows nothing does not rest"
    for _ in range(PATIENCE):
        rest.round_ended(None, 0.5)
    assert rest.rest_s > 0


def test_the_common_figure_decides_where_there_is_one() -> None:
    common = PlateauDetector(PATIENCE)
    rest = resting(common=common)
    for round in range(2 * PATIENCE):
        common.note(round, 0.5 + round / 1000)
        rest.round_ended(0.9, 0.1)  # no progress on this device's rows
    assert rest.rest_s == 0
    for round in range(2 * PATIENCE, 2 * EARLY_PHASE_FACTOR * PATIENCE):
        common.note(round, 0.9)
        rest.round_ended(round / 3000, 1 - round / 3000)  # progress here alone
    assert rest.rest_s == MAX_S
    rest.reset()
    assert not common.is_measured
    assert rest.rest_s == 0


def test_a_loss_that_falls_counts_in_the_first_rounds_only() -> None:
    common = PlateauDetector(PATIENCE)
    rest, found = resting(common=common), []
    for round in range(EARLY_PHASE_FACTOR * PATIENCE + 50):
        common.note(round, 0.1)
        rest.round_ended(0.1, 2.3 - round / 1000)
        found.append(rest.rest_s)
    assert common.rounds_without > PATIENCE
    assert found[: EARLY_PHASE_FACTOR * PATIENCE] == [0.0] * EARLY_PHASE_FACTOR * PATIENCE
    assert found[-1] == MAX_S


class Swarm:
    """Peers in a graph, each of which begins a round when it is due, or when a neighbour has begun it."""

    def __init__(self, number: int, noise: float) -> None:
        self.names = [f"p{index:03d}" for index in range(number)]
        self.graph = families.build("regular", {"degree": 4}).build(self.names, 1)
        self.resting = {name: resting(patience=30) for name in self.names}
        self.round = dict.fromkeys(self.names, 0)
        self.began = dict.fromkeys(self.names, 0.0)
        self.heard = {name: dict.fromkeys(self.graph.neighbours(name), -1) for name in self.names}
        self.is_in_round = dict.fromkeys(self.names, False)
        self.now, self.accuracy = 0.0, 0.9
        self._noise, self._rng = noise, random.Random(1)
        self._queue: list[tuple[float, int, str, str]] = []
        self._count = 0
        for name in self.names:
            self._at(0.0, "due", name)

    def _at(self, at: float, what: str, name: str) -> None:
        self._count += 1
        heapq.heappush(self._queue, (at, self._count, what, name))

    def run(self, until: Callable[[], bool]) -> None:
        while not until():
            self.now, _, what, name = heapq.heappop(self._queue)
            rest = self.resting[name]
            if what == "due":
                due_at = self.began[name] + max(1.0, rest.rest_s) - 1e-9
                if not self.is_in_round[name] and (self.now >= due_at or self.round[name] == 0):
                    self._begin(name)
            elif what == "trained":
                for near in self.graph.neighbours(name):
                    self.heard[near][name] = self.round[name]
                    self._at(self.now + WAY_S, "offer", near)
                self._at(self.now, "offer", name)
            elif not self.is_in_round[name]:
                is_awaited = any(round >= self.round[name] for round in self.heard[name].values())
                if is_awaited and self.now >= self.began[name] + 1.0:
                    self._begin(name)
                elif is_awaited:
                    self._at(self.began[name] + 1.0, "offer", name)
            elif self.now >= self.began[name] + STEP_S and min(self.heard[name].values()) >= self.round[name]:
                self._end(name)

    def _begin(self, name: str) -> None:
        self.is_in_round[name], self.began[name] = True, self.now
        self._at(self.now + STEP_S, "trained", name)

    def _end(self, name: str) -> None:
        self.is_in_round[name] = False
        self.round[name] += 1
        rest = self.resting[name]
        rest.round_ended(self._rng.gauss(self.accuracy, self._noise), None)
        self._at(self.began[name] + max(1.0, rest.rest_s), "due", name)
        self._at(self.now, "offer", name)

    def until_round(self, round: int) -> None:
        self.run(lambda: min(self.round.values()) >= round)


def test_a_hundred_peers_rest_in_step_and_wake_together() -> None:
    swarm = Swarm(100, noise=0.002)
    swarm.until_round(25)
    began = swarm.now
    assert began < 50, "nobody rests yet"
    swarm.until_round(65)
    assert max(swarm.round.values()) - min(swarm.round.values()) <= 2
    assert swarm.now - began > 3600, "40 rounds in more than an hour"
    first = swarm.round["p007"]
    swarm.resting["p007"].reset()
    swarm._at(swarm.began["p007"] + 1.0, "due", "p007")  # as who has new data begins at once
    before = swarm.now
    swarm.until_round(first + 2)
    assert swarm.now - before < 30, "all are awake within two rounds"


# Progress of a figure that is measured now and then: lines that rise, and how long none has.


def test_rounds_without_progress_count_from_where_the_curve_became_flat() -> None:
    progress = PlateauDetector(100)
    begins = 70 * MIN_FIGURES
    for round in range(0, begins, 70):
        progress.note(round, 0.5 + round / 4000)
        assert progress.rounds_without == 0
    flat = []
    for round in range(begins, 3 * begins, 70):
        progress.note(round, 0.8)
        flat.append(progress.rounds_without)
    first = next(place for place, rounds in enumerate(flat) if rounds)
    assert 1 <= first < MIN_FIGURES
    assert flat[first] == 70 * (MIN_FIGURES - 1)
    assert flat[-1] - flat[first] == 70 * (len(flat) - 1 - first)
    progress.note(3 * begins, 0.99)
    assert progress.rounds_without, "one lucky figure is no progress"


def test_too_few_figures_or_rounds_tell_nothing() -> None:
    for gap, first_known in ((200, MIN_FIGURES - 1), (1, USUAL_PATIENCE)):
        progress = PlateauDetector(0)
        assert not progress.is_measured
        found = []
        for place in range(first_known + 1):
            progress.note(place * gap, 0.9)
            found.append(progress.rounds_without)
        assert found[:-1] == [0] * first_known
        assert found[-1] == first_known * gap
        progress.restart()
        assert not progress.is_measured
        assert progress.rounds_without == 0


def test_figures_of_the_same_round_or_of_later_ones_are_replaced() -> None:
    progress = PlateauDetector(10)
    for _ in range(3):  # the device went back to its checkpoint
        for round in range(10, 10 + MIN_FIGURES - 3):
            progress.note(round, 0.9)
            progress.note(round, 0.9)
    assert progress.rounds_without == 0
    for round in (30, 32, 34):
        progress.note(round, 0.9)
    assert progress.rounds_without == 24


def test_a_jump_for_another_reason_hides_no_progress() -> None:
    progress = PlateauDetector(10)
    for round in range(3 * MIN_FIGURES):
        has_left = round >= 2 * MIN_FIGURES  # the member with the best figures
        jump = -0.3 if round == 2 * MIN_FIGURES else 0.0
        progress.note(round, 0.4 + round / 1000 - 0.3 * has_left, jump)
        assert progress.rounds_without == 0


def test_slow_learning_stands_out_from_the_noise_of_few_rows() -> None:
    rng = random.Random(1)
    progress, flat = PlateauDetector(200), []
    for minute in range(300):  # 60 rounds each; 0.25 more in the first hour, 0.09 in the second one, then less
        progress.note(60 * minute, 0.95 - 0.4 * math.exp(-minute / 60) + rng.gauss(0, 0.002))
        flat.append(progress.rounds_without)
    assert flat[:120] == [0] * 120
    assert flat[-1] > 1000


# When local steps wait for exchanges, and what time it is meanwhile.


def pace_of(least: float, unit_s: float = 1.0) -> StepThrottle:
    pace = StepThrottle(PeerId("a"), seed=1, time=UnitTime(0.0, unit_s), is_needed=True)
    pace.set_least(least)
    return pace


def train(pace: StepThrottle, begin: float, end: float) -> None:
    pace.begins(begin)
    pace.trained(end)


def test_nothing_ever_waits_for_methods_that_only_get_worse() -> None:
    pace = StepThrottle(PeerId("a"), seed=1, time=UnitTime(0.0, 2.0), is_needed=False)
    pace.set_least(9.0)
    for second in range(100):
        assert pace.may_begin(0.0)
        train(pace, second, second + 0.5)
    assert pace.at(1000.0) == 500.0


def test_steps_wait_until_exchanges_have_caught_up_and_none_is_older_than_a_round() -> None:
    pace = pace_of(5.0)
    assert pace.may_begin(0.0)
    train(pace, 0.1, 1.0)
    assert pace.may_begin(math.inf)
    assert pace.may_begin(0.5)
    assert not pace.may_begin(0.0)
    train(pace, 1.0, 2.0)
    assert not pace.may_begin(math.inf), "10 behind"
    pace.exchanged()
    assert not pace.may_begin(math.inf)
    pace.exchanged()
    assert pace.may_begin(math.inf)


def test_extra_exchanges_start_only_for_the_need_of_earlier_rounds() -> None:
    pace = pace_of(5.0)
    train(pace, 0.0, 1.0)
    assert not pace.is_behind
    pace.exchanged()
    train(pace, 1.0, 2.0)
    assert pace.is_behind
    assert pace.extra_partners([PeerId("b")]) == ["b", "b"]  # four are late, and two may be


def test_time_passes_during_local_steps_only() -> None:
    pace = pace_of(0.5, unit_s=2.0)
    assert pace.at(100.0) == 0.0, "however long enough members are waited for"
    pace.begins(100.0)
    assert pace.at(101.0) == 0.5
    pace.trained(102.0)
    assert pace.at(102.0) == pace.at(500.0) == 1.0
    train(pace, 500.0, 504.0)
    assert pace.at(504.0) == 3.0


def test_whoever_has_nobody_to_exchange_with_goes_on_alone() -> None:
    pace = pace_of(10.0)
    train(pace, 0.0, 1.0)
    assert not pace.may_begin(math.inf)
    pace.set_least(0.0)
    assert pace.may_begin(math.inf)
    pace.set_least(10.0)
    assert pace.may_begin(math.inf), "what was due to those who are gone is forgotten"


@pytest.mark.parametrize(("times", "share_held"), [(1.5, (0.0, 0.1)), (0.7, (0.25, 0.35))])
def test_exchanges_at_random_instants_hold_steps_back_only_if_they_are_too_few(
    times: float, share_held: tuple[float, float]
) -> None:
    """DADAO gets a half more than needed."""
    rng, pace, num_held, due = random.Random(1), pace_of(1.4), 0, 0.0
    for second in range(10_000):
        while due < second:
            pace.exchanged()
            due += rng.expovariate(1.4 * times)
        if pace.may_begin(math.inf):
            train(pace, second, second + 1)
        else:
            num_held += 1
    assert share_held[0] < num_held / 10_000 < share_held[1]


def test_a_peer_that_falls_behind_begins_exchanges_itself() -> None:
    pace, neighbours = pace_of(0.9), [PeerId("b"), PeerId("c")]
    met = []
    for second in range(40):
        met.append(pace.extra_partners(neighbours))
        for _ in met[-1]:
            pace.exchanged()
        train(pace, second, second + 1)
    assert met[:2] == [[], []], "not before it is behind"
    assert sum(map(len, met)) == math.ceil(0.9 * 38 - SOON_BEHIND)  # the needs of two rounds were not yet due
    assert {peer for several in met for peer in several} == set(neighbours)
    assert pace.extra_partners([]) == []


def test_a_trainer_that_keeps_the_best_model_decides_on_rest_and_on_hurry() -> None:
    resting, stopping = PlateauBackoff(patience=20, interval_s=0.2, max_s=60.0), EarlyStopping()
    for rounds_without in range(60):
        resting.round_ended(0.5, 0.5, rounds_without)
        stopping.round_ended(0.5, rounds_without)
        assert (resting.rest_s > 0, stopping.improves) == (rounds_without >= 20, rounds_without < 34)
    resting.reset()
    resting.round_ended(0.5, 0.5, 61)
    assert resting.rest_s == 0, "new data gets the whole patience"
