"""Real swarms of four sites with other classes. Their network is cut, or one site returns near the end.

    python -m benchmarks.gallery.disturbed.reunions --fashion FOLDER [adam/halves/101 'sgd/*' ...]

Each run is compared with the undisturbed one of its case and seed, and gets a row of the table. The exit code is 1 if a
run fails, or if the export or a script's last model loses more than two points. The further cases may lose three.
"""

import argparse
import math
import shutil
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import safetensors.torch
import torch

from benchmarks.gallery.__main__ import SEEDS
from benchmarks.gallery.data import Sources
from benchmarks.gallery.disturbed.__main__ import CASES, chosen_runs, emulated
from benchmarks.gallery.disturbed.cases import MAIN, VARIANTS
from benchmarks.gallery.disturbed.events import EPOCHS, Disturbance, Entry
from benchmarks.gallery.misses import report_misses
from benchmarks.gallery.runs import Figures, Run
from netsim.emulation.rehearsal.results import RunResult
from netsim.local_swarm import SwarmError

SITES, ROWS = ("0", "1", "2", "3"), 3200
LARGE, SMALL = ("1",), ("3",)  # they have three and two classes, or 30 and 19 % of the rows
NINE_TENTHS = 9 * EPOCHS // 10
MAIN_LIMIT, FURTHER_LIMIT = 0.02, 0.03
SLOWER = 20  # the factor of the slow side's steps during a cut
SETTINGS = (
    f"peers.count={len(SITES)}",
    "rounds.deadline_s=0.5",  # a site that is alone waits so long in each round
    "world.step_s.value=0.005",
)
HEAD = """\
| case | event | seed | last model, export | undisturbed | time, undisturbed | most epochs missed, repeated |
|---|---|--:|--:|--:|--:|--:|"""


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
    """Yield the case, the event and the seed of each disturbed run."""
    for name in MAIN:
        yield from ((name, event, SEEDS[0]) for event in EVENTS if event != "none")
        yield from ((name, "halves", seed) for seed in SEEDS[1:])
    yield from ((name, "halves", SEEDS[0]) for name in VARIANTS if name not in ("unequal", "language"))


@cache
def measured(name: str, event: str, seed: int, fashion: Path, logs: Path) -> Result:
    """Run the swarm. Raises `SwarmError`."""
    case = CASES[name].case._replace(sites=len(SITES), rows=ROWS)
    folder = logs.absolute() / f"{name}-{event}-{seed}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    data = case.data(Sources(fashion, Path(), Path()))
    sites = case.sites_in(folder, data, seed)
    run = Run(case, sites, data.test)
    swarm = emulated(run, folder, Disturbance(EVENTS[event]), (*SETTINGS, *CASES[name].settings))
    export = safetensors.torch.load_file(folder / "swarm" / swarm.folder / "model" / "model.safetensors")
    return Result(run.figures(sites, export), swarm)


def cells_of(result: Result, calm: Result) -> list[str]:
    """Return the figures of a row."""
    sites = result.swarm.sites
    return [
        *(f"{100 * one.scores.last:.1f}, {100 * one.scores.export:.1f}" for one in (result, calm)),
        f"{result.swarm.seconds:.0f} s, {calm.swarm.seconds:.0f} s",
        f"{max(site.missed_epochs for site in sites):.0f}, {max(site.repeated_epochs for site in sites):.0f}",
    ]


def main() -> None:
    """Play the chosen runs, and print their rows."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", default=["*"], help="patterns for CASE/EVENT/SEED")
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--logs", type=Path, default=Path("runs/reunions"), help="gets the report of each run")
    given = parser.parse_args()
    chosen = chosen_runs(all_runs(), given.runs, parser)
    torch.set_num_threads(1)
    print(HEAD)
    missed = {}
    for title, (name, event, seed) in chosen.items():
        try:
            result, calm = (measured(name, one, seed, given.fashion, given.logs) for one in (event, "none"))
        except SwarmError as error:
            print(f"{title}: {error}", file=sys.stderr)
            missed[title] = math.inf
            continue
        print(f"| {' | '.join([name, event, str(seed), *cells_of(result, calm)])} |", flush=True)
        lost = max(calm.scores.last - result.scores.last, calm.scores.export - result.scores.export)
        if lost > (MAIN_LIMIT if name in MAIN else FURTHER_LIMIT):
            missed[title] = lost
    sys.exit(report_misses(missed))


if __name__ == "__main__":
    main()
