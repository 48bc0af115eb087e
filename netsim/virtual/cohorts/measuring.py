"""Chooses how much is measured, so that measuring takes at most a third of a run.

The choice follows from counts of samples and never from a clock, so a run stays repeatable.
A large model or test set first gets fewer measurements, then fewer test samples, and then fewer measured peers.
"""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from netsim.scenario.scenario_file import ONE_PLACE, MeasureSettings, Scenario
from netsim.virtual.population import distribution
from netsim.virtual.workload import passes_of, samples_in
from peer.config.sites import sample_size

TESTS_PER_GRADIENT = 0.8  # testing a sample costs up to half a gradient
MIN_TESTS = 1000
CHEAP_PRODUCT = 2e7  # parameters × test samples; a smaller evaluation takes about a millisecond
MIN_PEERS = 4
WANTED_ROWS = 5
USUAL_ROUNDS = 100  # of a run whose length is unknown


def affordable_measure(scenario: Scenario, sizes: Sequence[int], num_tests: int, width: int) -> MeasureSettings:
    """Return the settings with fewer rows, then fewer test samples, then fewer peers. `sizes` count samples by peer."""
    settings = scenario.measure
    tests = min(num_tests, settings.test_samples or num_tests)
    is_cheap = tests <= MIN_TESTS and tests * width <= CHEAP_PRODUCT
    if not settings.adaptive or settings.every_s or settings.every_rounds > 1 or is_cheap:
        return settings
    rounds, gradients = _expected_work(scenario, sizes)
    budget = TESTS_PER_GRADIENT * gradients
    has_one_model = sample_size(scenario) or scenario.variant == ONE_PLACE
    peers = 1 if has_one_model else min(len(sizes), settings.peers or len(sizes))

    def rows() -> float:
        """Return the affordable rows. Each is measured by round and by time, and the two share half of the models."""
        return budget / (tests * ((1.5 + settings.trained) * peers + 2 * settings.merged)) - 1

    wanted = min(WANTED_ROWS, rounds)
    if rows() < wanted and tests > MIN_TESTS and not settings.test_samples:
        tests = max(MIN_TESTS, int(tests * (rows() + 1) / (wanted + 1)))
        settings = replace(settings, test_samples=tests)
    while (
        rows() < wanted
        and peers > MIN_PEERS
        and not (scenario.measure.peers or settings.save_model or scenario.stop.version)
    ):
        peers -= 1
        settings = replace(settings, peers=peers)
    return replace(settings, every_rounds=math.ceil(rounds / max(1, int(rows()))))


def _expected_work(scenario: Scenario, sizes: Sequence[int]) -> tuple[int, float]:
    """Return about how many rounds and gradients the run has."""
    method, stop = scenario.method, scenario.stop
    steps = [method.local_steps or method.local_epochs * math.ceil(size / method.batch_size) for size in sizes]
    samples = sum(samples_in(count, size, method.batch_size) for count, size in zip(steps, sizes, strict=True))
    share = min(1.0, sample_size(scenario) / len(sizes)) or 1.0
    gradients = passes_of(scenario) * samples * share
    round_s = max(steps) * distribution(scenario.world.step_s).mean + distribution(scenario.links.latency_s).quantile(
        0.5
    )
    limits = (
        scenario.rounds.total,
        stop.gradients / gradients,
        stop.time_s / max(round_s, scenario.rounds.interval_s, 1e-9),
    )
    rounds = math.ceil(min(filter(None, limits), default=USUAL_ROUNDS))
    return rounds, rounds * gradients
