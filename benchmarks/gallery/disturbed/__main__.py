"""Real swarms in which a site crashes, sleeps or joins late, beside FedAvg with a server and the same absences.

    python -m benchmarks.gallery.disturbed --fashion FOLDER --book FILE [adam/outage/101 'sgd/*' ...]

Each swarm runs by `murmuration emulate`. A run's name is CASE/DISTURBANCE/SEED, and the arguments are patterns for it.
The program prints a line for each run, and then a table with the means of the seeds. The exit code is 1 if a run fails,
if `adam` or `sgd` misses the gallery's limit, or if an outage costs a variant more than five points.
A miss that the manual documents has its own limit.

Three sites train for 30 epochs, and repeat none. The third site joins after ten epochs (`late-join`), or leaves its
loop then and stays online (`early-stop`). From epoch 10 to 20, it is stopped (`outage`) or suspended (`freeze`). In the
middle of epoch 10, it is killed (`kill`), or all sites are restarted (`restart`). In the case `unequal`, it has six of
the ten classes. FedAvg is a low bar for Adam, because it shares no second moments. So compare with the undisturbed
swarm too.
"""

import argparse
import json
import math
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

import msgspec
import safetensors.torch
import torch

from benchmarks.gallery.__main__ import SEEDS, is_within_limit, mean_of
from benchmarks.gallery.data import Sources
from benchmarks.gallery.disturbed.cases import MAIN, VARIANTS
from benchmarks.gallery.disturbed.events import DISTURBANCES, Disturbance
from benchmarks.gallery.disturbed.server import FedAvgWithAbsence
from benchmarks.gallery.misses import report_misses, shortfall
from benchmarks.gallery.runs import HIGHER_IS_BETTER, LOG, Figures, Run
from netsim.emulation.rehearsal.results import Results, RunResult
from netsim.local_swarm import SwarmError
from peer.config.toml_text import toml_value

CASES = MAIN | VARIANTS
SKIPPING = ("rounds.repeats=0", "rounds.last_wait_s=0")  # an absent site misses its epochs, as under FedAvg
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


def chosen_runs(
    runs: Iterable[tuple[str, str, int]], patterns: Sequence[str], parser: argparse.ArgumentParser
) -> dict[str, tuple[str, str, int]]:
    """Return the runs that match any pattern, by their names. Exits if there is none."""
    named = {"/".join(map(str, run)): run for run in runs}
    chosen = {title: run for pattern in patterns for title, run in named.items() if fnmatch(title, pattern)}
    if not chosen:
        parser.error(f"no run has such a name; try {next(iter(named))}")
    return chosen


def emulated(run: Run, folder: Path, disturbance: Disturbance, settings: Sequence[str]) -> RunResult:
    """Run the swarm in `folder`. Raises `SwarmError` unless all events happen and all sites end with one version."""
    (folder / "scenario.toml").write_text(f'name = "swarm"\ntimeline = {toml_value(list(disturbance.timeline))}\n')
    if run.command(["emulate", "scenario.toml", "--out", "."], settings):
        raise SwarmError((folder / LOG).read_text()[-2000:])
    (result,) = msgspec.json.decode((folder / "swarm" / "results.json").read_bytes(), type=Results).runs
    if result.warnings or len({site.version for site in result.sites}) > 1:
        raise SwarmError(" ".join(result.warnings) or "the sites export different models")
    return result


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
    run = Run(case, sites, data.test)
    swarm = emulated(run, folder, disturbance, (*SKIPPING, *variant.settings))
    export = safetensors.torch.load_file(folder / "swarm" / swarm.folder / "model" / "model.safetensors")
    result = Result(run.figures(sites, export), None)
    if variant.has_fedavg:
        clients = [site._replace(folder=folder / "fedavg") for site in sites]
        last_mean = FedAvgWithAbsence(clients, disturbance.missed).run(case.module.train)
        result = result._replace(fedavg=run.figures(clients, last_mean))
    epochs = [round(site.epochs - site.missed_epochs + site.repeated_epochs, 1) for site in swarm.sites]
    line = {"run": f"{name}/{event}/{seed}", **result._asdict(), "trained_epochs": epochs}
    print(json.dumps(line | {"processor_s": round(run.processor_s)}), flush=True)
    return result


def mean_if_known(runs: Sequence[Figures | None]) -> Figures | None:
    """Return the means over the seeds, unless one is missing."""
    return mean_of([one for one in runs if one]) if all(runs) else None


def miss_of(name: str, swarm: Figures, fedavg: Figures | None, undisturbed: Figures | None) -> float | None:
    """Return the larger shortfall of the last model and the export, or None if both meet their limit."""
    score, other = CASES[name].case.score, fedavg if name in MAIN else undisturbed
    if other is None:
        return None
    pairs = [(swarm.last, other.last), (swarm.export, other.export)]
    worst = max(shortfall(score, *pair) for pair in pairs)
    is_fine = all(is_within_limit(score, *pair) for pair in pairs) if name in MAIN else worst <= NOTABLE
    return None if is_fine else worst


def cell(name: str, *values: float) -> str:
    """Return accuracies in per cent, or losses."""
    is_share = CASES[name].case.score in HIGHER_IS_BETTER
    return ", ".join(f"{100 * value:.1f}" if is_share else f"{value:.3f}" for value in values)


def print_table(results: dict[tuple[str, str], dict[int, Result]]) -> dict[str, float]:
    """Print the means, and return the rows that miss their limit, each with its shortfall."""
    print("", HEAD, sep="\n")
    missed = {}
    for (name, event), by_seed in results.items():
        calm = results.get((name, "none"), {})
        swarm = mean_of([one.swarm for one in by_seed.values()])
        fedavg = mean_if_known([one.fedavg for one in by_seed.values()])
        undisturbed = mean_if_known([calm[seed].swarm if seed in calm else None for seed in by_seed])
        cells = [name, event, str(len(by_seed)), cell(name, swarm.last, swarm.export)]
        cells += [cell(name, fedavg.last) if fedavg else ""]
        cells += [cell(name, undisturbed.last, undisturbed.export) if undisturbed else ""]
        print(f"| {' | '.join(cells)} |")
        if (size := miss_of(name, swarm, fedavg, undisturbed)) is not None:
            missed[f"{name}/{event}"] = size
    return missed


def main() -> None:
    """Play the chosen runs, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", default=["*"], help=f"of {', '.join(CASES)}, and {', '.join(DISTURBANCES)}")
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--book", type=Path, required=True, help="a long text")
    parser.add_argument("--logs", type=Path, default=Path("runs/disturbed"), help="gets the report of each run")
    given = parser.parse_args()
    chosen = chosen_runs(all_runs(), given.runs, parser)
    torch.set_num_threads(1)
    results: dict[tuple[str, str], dict[int, Result]] = defaultdict(dict)
    failed = {}
    for title, (name, event, seed) in chosen.items():
        try:
            results[name, event][seed] = measured(name, event, seed, given)
        except SwarmError as error:
            print(json.dumps({"run": title, "failure": str(error)}), flush=True)
            failed[title] = math.inf
    sys.exit(report_misses(failed | print_table(results)))


if __name__ == "__main__":
    main()
