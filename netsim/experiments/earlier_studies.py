"""Chooses between a bundled study and its setup of release 0.9.0, so that the options of both work.

A whole command gets one setup, so the runs of a sweep stay comparable. Imports no torch, because workers fork later.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from aggregation.algorithms import registry as algorithms
from aggregation.attacks import registry as attacks
from aggregation.attacks.base import Attack
from netsim.experiments.campaign import earlier_study, load_scenario, run_specs
from netsim.scenario.data_by_node import partition_of
from netsim.scenario.reading import warn_once
from netsim.scenario.scenario_file import Scenario
from peer.config.protocols import traits_of
from peer.errors import ConfigError
from peer.tasks.least_squares import PARTS, ROWS

Grid = Mapping[str, Sequence[Any]]


def source_for(source: str, seeds: Sequence[int], grid: Grid) -> str:
    """Return the name of the earlier setup, with a notice, if only that can run the grid. Otherwise return `source`."""
    earlier = earlier_study(source)
    if not earlier or not grid:
        return source
    reason = _why_not(source, seeds, grid)
    if not reason or _why_not(earlier, seeds, grid):
        return source
    warn_once(f"These options select {earlier}, the study of that release. The present one rejects them: {reason}")
    return earlier


def _why_not(source: str, seeds: Sequence[int], grid: Grid) -> str:
    try:
        for run in run_specs(load_scenario(source, seeds, grid), grid, source):
            _check_data(run.scenario)
    except ConfigError as error:
        return str(error)
    return ""


def _check_data(scenario: Scenario) -> None:
    """Raise `ConfigError` for settings that a worker would reject, after it has loaded the task `least-squares`."""
    if scenario.task.name != "least-squares":
        return
    if _needs_labels(scenario):
        raise ConfigError("the task 'least-squares' has no labels")
    if partition := partition_of(scenario):
        partition.samples(scenario.task.params.get("parts", PARTS) * ROWS, {})


def _needs_labels(scenario: Scenario) -> bool:
    method, attack = scenario.method, scenario.attack.attack
    algorithm = algorithms.build(method.algorithm.name, method.algorithm.params)
    splits = scenario.data.how in ("dirichlet", "shards") or any(one.labels for one in scenario.peers.classes)
    poisons = attack is not None and attacks.piece(attack.name).labels is not Attack.labels
    mixes_classes = method.mixer.name == "bristle" and traits_of(scenario.protocol.name).mixes_in_rounds
    return splits or poisons or mixes_classes or algorithm.embeds or algorithm.public is not None
