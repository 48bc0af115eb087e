"""Chooses the learning rate of each scenario that is `tuned`.

All get the same effort: five rates around their own, each with the same two seeds. These runs have no events, and are
measured on samples outside the test set. So the choice sees neither the disaster nor the result's seeds and samples.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean

from msgspec.structs import asdict, replace

from aggregation.steps import registry as steps
from netsim.experiments.campaign import RunSpec, folder_name
from netsim.results.run_folder import TUNING, read_run
from netsim.scenario.reading import scenario_hash
from netsim.scenario.scenario_file import HASH_DIGITS, Scenario
from netsim.scenario.twins import twin_of
from peer.errors import ConfigError
from topology.registry import ComponentSpec

FACTORS = (1.0, 1 / 3, 3.0, 1 / 9, 9.0)  # of equally good rates, the first one wins
SEEDS = (1_000_001, 1_000_002)
AT_THE_EDGE = "; that is the {edge} of the five, so a {beyond} method.step.lr in the file may be better still"


class Tuning:
    """The search for the rates of `tasks`, in the folder `out`. Raises `ConfigError` if one cannot be tuned."""

    def __init__(self, tasks: Sequence[RunSpec], out: Path) -> None:
        self._tasks = tasks
        self._out = out
        self._trials: dict[str, dict[float, list[RunSpec]]] = {}  # by the overrides of a task, and by rate
        for task in tasks:
            if task.scenario.tuned and task.overrides not in self._trials:
                self._trials[task.overrides] = _trials_of(task)

    @property
    def runs(self) -> list[RunSpec]:
        """The runs that must be finished before `tuned_tasks`. Scenarios with the same twin share theirs."""
        runs = (run for by_rate in self._trials.values() for of_rate in by_rate.values() for run in of_rate)
        return list({run.folder: run for run in runs}.values())

    def tuned_tasks(self, report: Callable[[str], None]) -> list[RunSpec]:
        """Return the tasks with their best rates. `report` gets a line on each choice."""
        rates = {}
        for overrides, by_rate in self._trials.items():
            scores = {rate: fmean(map(self._score, runs)) for rate, runs in by_rate.items()}
            rates[overrides] = max(scores, key=scores.__getitem__)
            report(f"{overrides}: {_choice(rates[overrides], scores)}".removeprefix(": "))
        tasks = [_with_rate(task, rates[task.overrides]) if task.scenario.tuned else task for task in self._tasks]
        hashes = {_digits(old.scenario): _digits(new.scenario) for old, new in zip(self._tasks, tasks, strict=True)}
        return [replace(task, sweep=tuple(hashes.get(one, one) for one in task.sweep)) for task in tasks]

    def _score(self, task: RunSpec) -> float:
        """Return the mean accuracy in the second half of a run, which varies less than its last measurement."""
        totals = read_run(self._out / task.folder).by_time().totals
        late = [row.accuracy_mean for row in totals if 2 * row.at_s >= totals[-1].at_s]
        return fmean(-math.inf if accuracy is None else accuracy for accuracy in late)


def _trials_of(task: RunSpec) -> dict[float, list[RunSpec]]:
    scenario = task.scenario
    if taken := set(SEEDS).intersection(scenario.seeds):
        raise ConfigError(f"{task.source}: seeds: `tuned` uses {min(taken)}; choose another seed")
    if "method.step.lr" in task.settings:
        raise ConfigError("method.step.lr: `tuned` chooses it; add --set tuned=false")
    step = scenario.method.step
    usual = asdict(steps.check(step.name, step.params)).get("lr")
    if not usual:
        raise ConfigError(f"{task.source}: tuned: the step {step.name!r} has no lr; set tuned = false in its variant")
    rates = [float(f"{factor * usual:.2g}") for factor in FACTORS]
    return {rate: list(_runs_at(rate, task)) for rate in rates}


def _runs_at(rate: float, task: RunSpec) -> Iterator[RunSpec]:
    twin = twin_of(_at_rate(task.scenario, rate))
    trial = replace(
        twin,
        paired=True,  # so all rates begin with the same weights
        data=replace(twin.data, validation=True),
        measure=replace(twin.measure, classes=False, save_model=False),
    )
    settings = {**task.settings, "method.step.lr": rate}
    for seed in SEEDS:
        folder = f"{TUNING}/{folder_name(trial, seed)}"
        yield RunSpec(trial, seed, folder, task.source, settings, task.replay, purpose=TUNING)


def _at_rate(scenario: Scenario, rate: float) -> Scenario:
    step = scenario.method.step
    return replace(
        scenario, method=replace(scenario.method, step=ComponentSpec(step.name, {**step.params, "lr": rate}))
    )


def _with_rate(task: RunSpec, rate: float) -> RunSpec:
    scenario = _at_rate(task.scenario, rate)
    return replace(task, scenario=scenario, folder=folder_name(scenario, task.seed))


def _digits(scenario: Scenario) -> str:
    return scenario_hash(scenario)[:HASH_DIGITS]


def _choice(best: float, scores: dict[float, float]) -> str:
    tried = ", ".join(f"{rate:g}: {100 * scores[rate]:.1f} %" for rate in sorted(scores))
    line = f"the best rate is {best:g} ({tried})"
    if best == min(scores):
        return line + AT_THE_EDGE.format(edge="lowest", beyond="lower")
    if best == max(scores):
        return line + AT_THE_EDGE.format(edge="highest", beyond="higher")
    return line
