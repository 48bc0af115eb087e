"""Real swarms in which a site crashes, sleeps or joins late, beside FedAvg with a server and the same absences.

    python -m benchmarks.gallery.disturbed --fashion FOLDER --book FILE [adam/outage/101 'sgd/*' ...]

A run's name is CASE/DISTURBANCE/SEED, and the arguments are patterns for it. The program prints a line for each run,
and then a table with the means of the seeds. The exit code is 1 if a run fails, if `adam` or `sgd` misses the gallery's
limit, or if an outage costs a variant more than five points. Misses that the manual documents are only printed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks.gallery.__main__ import SEEDS, is_within_limit, mean_of
from benchmarks.gallery.data import Sources
from benchmarks.gallery.disturbed.cases import MAIN, VARIANTS
from benchmarks.gallery.disturbed.daemons import export_of_swarm
from benchmarks.gallery.disturbed.events import DISTURBANCES
from benchmarks.gallery.disturbed.pacing import Pacing
from benchmarks.gallery.disturbed.server import FedAvgWithAbsence
from benchmarks.gallery.misses import report_misses
from benchmarks.gallery.runs import HIGHER_IS_BETTER, Figures, Run, processor_time_s
from netsim.local_swarm import SwarmError

CASES = MAIN | VARIANTS
NOTABLE = 0.05  # of a variant: points of accuracy, or a share of the loss
HEAD = """\
| case | disturbance | seeds | swarm: last, export | FedAvg | undisturbed swarm: last, export |
|---|---|--:|--:|--:|--:|"""


class Result(NamedTuple):
    """The figures of one run."""

    swarm: Figures
    fedavg: Figures | None


def all_runs() -> Iterator[tuple[str, str, int]]:
    """Yield the case, the disturbance and the seed of each run."""
    for name in MAIN:
        yield from ((name, event, seed) for event, one in DISTURBANCES.items() for seed in SEEDS[: one.num_seeds])
    yield from ((name, event, SEEDS[0]) for name in VARIANTS for event in ("none", "outage"))


def measured(name: str, event: str, seed: int, given: argparse.Namespace) -> Result:
    """Run the swarm and FedAvg, and print their line. Raises `SwarmError`."""
    variant, disturbance, case = CASES[name], DISTURBANCES[event], CASES[name].case
    folder = given.logs.absolute() / f"{name}-{event}-{seed}"
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "fedavg").mkdir(parents=True)
    data = case.data(Sources(given.fashion, given.book, Path()))
    sites = case.sites_in(folder, data, seed)
    if disturbance.stops:
        sites[-1] = sites[-1]._replace(stops_at=disturbance.missed.start)
    run, began_s = Run(case, sites, data.test), processor_time_s()
    result = Result(run.figures(sites, export_of_swarm(variant, disturbance, sites)), None)
    if variant.has_fedavg:
        clients = [site._replace(folder=folder / "fedavg") for site in sites]
        last_mean = FedAvgWithAbsence(clients, disturbance.missed).run(case.module.train)
        result = result._replace(fedavg=run.figures(clients, last_mean))
    epochs = [round(Pacing(site).steps_by_epoch().total() / site.epoch_steps, 1) for site in sites]
    line = {"run": f"{name}/{event}/{seed}", **result._asdict(), "trained_epochs": epochs}
    print(json.dumps(line | {"processor_s": round(processor_time_s() - began_s)}), flush=True)
    return result


def mean_if_known(runs: Sequence[Figures | None]) -> Figures | None:
    """Return the means over the seeds, unless one is missing."""
    return mean_of([one for one in runs if one]) if all(runs) else None


def is_fine(name: str, swarm: Figures, fedavg: Figures | None, undisturbed: Figures | None) -> bool:
    """Return whether the last model and the export meet their limit."""
    score, other = CASES[name].case.score, fedavg if name in MAIN else undisturbed
    pairs = [(swarm.last, other.last), (swarm.export, other.export)] if other else []
    if name in MAIN:
        return all(is_within_limit(score, *pair) for pair in pairs)
    return all((goal - own if score in HIGHER_IS_BETTER else own / goal - 1) <= NOTABLE for own, goal in pairs)


def cell(name: str, *values: float) -> str:
    """Return accuracies in per cent, or losses."""
    is_share = CASES[name].case.score in HIGHER_IS_BETTER
    return ", ".join(f"{100 * value:.1f}" if is_share else f"{value:.3f}" for value in values)


def print_table(results: dict[tuple[str, str], dict[int, Result]]) -> list[str]:
    """Print the means, and return the rows that miss their limit."""
    print("", HEAD, sep="\n")
    missed = []
    for (name, event), by_seed in results.items():
        calm = results.get((name, "none"), {})
        swarm = mean_of([one.swarm for one in by_seed.values()])
        fedavg = mean_if_known([one.fedavg for one in by_seed.values()])
        undisturbed = mean_if_known([calm[seed].swarm if seed in calm else None for seed in by_seed])
        cells = [name, event, str(len(by_seed)), cell(name, swarm.last, swarm.export)]
        cells += [cell(name, fedavg.last) if fedavg else ""]
        cells += [cell(name, undisturbed.last, undisturbed.export) if undisturbed else ""]
        print(f"| {' | '.join(cells)} |")
        if not is_fine(name, swarm, fedavg, undisturbed):
            missed.append(f"{name}/{event}")
    return missed


def main() -> None:
    """Play the chosen runs, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", default=["*"], help=f"of {', '.join(CASES)}, and {', '.join(DISTURBANCES)}")
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--book", type=Path, required=True, help="a long text")
    parser.add_argument("--logs", type=Path, default=Path("runs/disturbed"), help="gets the devices of each run")
    given = parser.parse_args()
    named = {"/".join(map(str, run)): run for run in all_runs()}
    chosen = {title: run for pattern in given.runs for title, run in named.items() if fnmatch(title, pattern)}
    if not chosen:
        parser.error("no run has such a name; try adam/outage/101")
    torch.set_num_threads(1)
    results: dict[tuple[str, str], dict[int, Result]] = defaultdict(dict)
    failed = []
    for title, (name, event, seed) in chosen.items():
        try:
            results[name, event][seed] = measured(name, event, seed, given)
        except SwarmError as error:
            print(json.dumps({"run": title, "failure": str(error)}), flush=True)
            failed.append(title)
    sys.exit(report_misses(failed + print_table(results)))


if __name__ == "__main__":
    main()
