"""Real swarms of four sites with other classes. Their network is cut, or one site returns near the end.

    python -m benchmarks.gallery.disturbed.reunions --fashion FOLDER [adam/halves/101 'sgd/*' ...]

The table has the mean of each case and event over its seeds, and its difference from the undisturbed runs of these
seeds. The exit code is 1 if a run fails, or if the mean of the exports or the last models loses more than two points.
Each finished run stays in --logs, so the same command resumes after a kill. Delete that folder to measure again.

The sites train a perceptron on 3,200 images for 30 epochs. Two have 30 % of the samples each, and the others 21 and
19 %. The case `adam` has `OneCycleLR`, and `sgd` has momentum and a cosine schedule. During a partition, the other
sites take 20 times as long for a step. No epochs pass while all loops wait, so the site then returns after seconds.

    fast-site            the smallest site is cut off from epoch 3 to its epoch 25
    finishes-alone       the same, but it returns after its loop
    halves               the two small sites are cut off from epoch 3 to their epoch 25
    two-cuts             two sites are cut off from epoch 3 to 15, and another pair from 16 to 28
    stopped              a large site is stopped from epoch 3 to 27; small-site-stopped: the smallest one
    late-join            a large site joins at epoch 27, so the others repeat epochs and train longer
"""

import argparse
import math
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import msgspec
import safetensors.torch
import torch

from benchmarks.gallery.__main__ import SEEDS, mean_of
from benchmarks.gallery.data import Sources
from benchmarks.gallery.disturbed.__main__ import CASES, chosen_runs, emulated
from benchmarks.gallery.disturbed.cases import MAIN
from benchmarks.gallery.disturbed.events import EPOCHS, Disturbance, Entry
from benchmarks.gallery.misses import report_misses
from benchmarks.gallery.runs import Figures, Run
from netsim.emulation.rehearsal.results import RunResult
from netsim.local_swarm import SwarmError
from peer.system.atomic import atomic_write

SITES, ROWS = ("0", "1", "2", "3"), 3200
LARGE, SMALL = ("1",), ("3",)  # they have three and two classes, or 30 and 19 % of the rows
NINE_TENTHS = 9 * EPOCHS // 10
LIMIT = 0.02
USUAL_RUNS = ("adam/*", "sgd/*", "modest/*", "dadao/*")
RESULT_FILE = "result.json"
SLOWER = 20  # the factor of the slow side's steps during a cut
SETTINGS = (
    f"peers.count={len(SITES)}",
    "rounds.deadline_s=0.5",  # a site that is alone waits so long in each round
    "world.step_s.value=0.005",
)
HEAD = """\
| case | event | exports | mean: last model, export | difference | time, wait | most missed, repeated | not ready |
|---|---|--:|--:|--:|--:|--:|--:|"""


def _listed(sites: tuple[str, ...]) -> Entry:
    return {"name": "listed", "peers": list(sites)}


def _cut(fast: tuple[str, ...], first: int, last: int) -> tuple[Entry, ...]:
    """Return a cut from the epoch `first` until the `fast` sites reach `last`. The others are slower during it."""
    slow = tuple(site for site in SITES if site not in fast)
    slowed, usual = ({"name": "slow-down", "factor": factor, "who": _listed(slow)} for factor in (SLOWER, 1))
    return (
        {"at_epoch": first, "site": slow[0], "event": {"name": "partition", "who": _listed(fast)}},
        {"at_epoch": first, "site": slow[0], "event": slowed},
        {"at_epoch": last, "site": fast[0], "event": {"name": "heal"}},
        {"at_epoch": last, "site": fast[0], "event": usual},
    )


def _stopped(sites: tuple[str, ...]) -> tuple[Entry, ...]:
    leave = {"at_epoch": 3, "site": sites[0], "event": {"name": "leave", "who": _listed(sites)}}
    return leave, {"at_epoch": NINE_TENTHS, "event": {"name": "return"}}


EVENTS: dict[str, tuple[Entry, ...]] = {
    "none": (),
    "fast-site": _cut(SMALL, 3, 25),
    "finishes-alone": _cut(SMALL, 3, EPOCHS),
    "halves": _cut(SITES[2:], 3, 25),
    "stopped": _stopped(LARGE),
    "small-site-stopped": _stopped(SMALL),
    "late-join": ({"at_epoch": NINE_TENTHS, "event": {"name": "join", "who": _listed(LARGE)}},),
    "two-cuts": (*_cut(SITES[2:], 3, 15), *_cut(SITES[1::2], 16, 28)),
}


class Result(NamedTuple):
    """The scores of a run, and its course."""

    scores: Figures
    swarm: RunResult


def all_runs() -> Iterator[tuple[str, str, int]]:
    """Yield the case, the event and the seed of each run."""
    for name in CASES:
        events = EVENTS if name in MAIN else () if name in ("unequal", "language") else ("none", "halves")
        yield from ((name, event, seed) for event in events for seed in SEEDS)


def measured(name: str, event: str, seed: int, fashion: Path, logs: Path) -> Result:
    """Run the swarm, unless `logs` has its result. Raises `SwarmError`."""
    folder = logs.absolute() / f"{name}-{event}-{seed}"
    if (folder / RESULT_FILE).exists():
        return msgspec.json.decode((folder / RESULT_FILE).read_bytes(), type=Result)
    case = CASES[name].case._replace(sites=len(SITES), rows=ROWS)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    data = case.data(Sources(fashion, Path(), Path()))
    sites = case.sites_in(folder, data, seed)
    run = Run(case, sites, data.test)
    swarm = emulated(run, folder, Disturbance(EVENTS[event]), (*SETTINGS, *CASES[name].settings))
    export = safetensors.torch.load_file(folder / "swarm" / swarm.folder / "model" / "model.safetensors")
    result = Result(run.figures(sites, export), swarm)
    atomic_write(folder / RESULT_FILE, msgspec.json.encode(result))
    return result


def changes_of(pairs: Sequence[tuple[Result, Result]]) -> tuple[float, float]:
    """Return the mean change of the last model and of the export. A pair has a run and its undisturbed one."""
    own, calm = (mean_of([result.scores for result in results]) for results in zip(*pairs, strict=True))
    return round(own.last - calm.last, 6), round(own.export - calm.export, 6)  # exactly two points are no miss


def cells_of(pairs: Sequence[tuple[Result, Result]]) -> list[str]:
    """Return the figures of a row."""
    scores, swarms = [result.scores for result, _ in pairs], [result.swarm for result, _ in pairs]
    mean, sites = mean_of(scores), [site for swarm in swarms for site in swarm.sites]
    return [
        ", ".join(f"{100 * one.export:.1f}" for one in scores),
        f"{100 * mean.last:.1f}, {100 * mean.export:.1f}",
        ", ".join(f"{100 * change:+z.1f}" for change in changes_of(pairs)),
        f"{fmean(one.seconds for one in swarms):.0f} s, {fmean(one.waits.seconds for one in swarms):.0f} s",
        f"{max(site.missed_epochs for site in sites):.0f}, {max(site.repeated_epochs for site in sites):.0f}",
        str(sum(bool(one.version and one.version.flaw) for one in swarms)),
    ]


def main() -> None:
    """Play the chosen runs, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", default=USUAL_RUNS, help="patterns for CASE/EVENT/SEED; '*' adds more cases")
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--logs", type=Path, default=Path("runs/reunions"), help="gets the report of each run")
    given = parser.parse_args()
    chosen = chosen_runs(all_runs(), given.runs, parser)
    torch.set_num_threads(1)
    rows: dict[tuple[str, str], list[tuple[Result, Result]]] = defaultdict(list)
    missed = {}
    for number, (title, (name, event, seed)) in enumerate(chosen.items(), start=1):
        try:
            result, calm = (measured(name, one, seed, given.fashion, given.logs) for one in (event, "none"))
        except SwarmError as error:
            print(f"{title}: {error}", file=sys.stderr)
            missed[title] = math.inf
            continue
        print(f"Run {number} of {len(chosen)}, {title}: {100 * result.scores.export:.1f} %", file=sys.stderr)
        rows[name, event].append((result, calm))
    print(HEAD)
    for (name, event), pairs in rows.items():
        print(f"| {' | '.join([name, event, *cells_of(pairs)])} |")
        if (lost := -min(changes_of(pairs))) > LIMIT:
            missed[f"{name}/{event}"] = lost
    sys.exit(report_misses(missed))


if __name__ == "__main__":
    main()
