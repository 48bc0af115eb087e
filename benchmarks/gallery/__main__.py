"""Training scripts as real swarms with the settings of `swarm new`, beside plain FedAvg and one place.

    python -m benchmarks.gallery --fashion FOLDER --book FILE --texts FOLDER [--cases gan ...] [--set KEY=VALUE]

`--book` is a long text in ASCII. `--texts` has `test.csv` and further files, with ten classes in the columns `text` and
`category`. All three ways have the same first weights. The swarm and FedAvg also have the same batches.

It prints a line for each run, and then a table with the means of the seeds. The exit code is 1 if the swarm misses a
limit, unless the manual documents a miss of that size. Choose settings with other seeds than the default ones.
Delete the cache after a change of a script.

FedAvg takes a mean after each epoch, and one place runs the same epochs on all samples. All scores are on samples that
no site has. *Best* is the worst of the checkpoints that the sites have chosen by their own validation sets. The swarm
may be one point worse than FedAvg, its loss 2 % higher, and the GAN's distance 1.5 times as large.

With the split `classes`, each class is at one site. With `home`, four in five of its images are. The `cameras` differ
in brightness and contrast. The published figures use Shakespeare's plays as the book, and ten classes of BANKING77
(Casanueva et al. 2020, CC BY 4.0) as the texts.
"""

import argparse
import hashlib
import json
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from benchmarks.gallery.cases import CASES
from benchmarks.gallery.data import Sources
from benchmarks.gallery.misses import report_misses, shortfall
from benchmarks.gallery.runs import HIGHER_IS_BETTER, Figures, Run

SEEDS = (101, 102, 103)
POINTS, LOSS_FACTOR, DISTANCE_FACTOR = 0.01, 1.02, 1.5  # by which the swarm may be worse than FedAvg
POINTS_TO_ONE_PLACE = 0.03  # with a site's own statistics
HEAD = """\
| case | sites | rounds | score | swarm: last, best, export | FedAvg: the same | one place: last, best |
|---|---|--:|---|--:|--:|--:|"""


def cached(path: Path, measure: Callable[[], Figures]) -> Figures:
    """Return the figures in `path`. Measure them first if it does not exist."""
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(measure()))
    return Figures(*json.loads(path.read_text()))


def measured(name: str, seed: int, given: argparse.Namespace) -> tuple[Figures, Figures, Figures]:
    """Return the figures of the swarm, of FedAvg and of one place."""
    case = CASES[name]
    data = case.data(Sources(given.fashion, given.book, given.texts))
    stamp = hashlib.sha256(repr((case[:2], case[3:])).encode()).hexdigest()[:8]
    with tempfile.TemporaryDirectory(prefix="gallery-") as folder:
        run = Run(case, case.sites_in(Path(folder), data, seed), data.test)
        swarm = run.as_swarm(given.set)
        fedavg = cached(given.cache / f"{name}-{stamp}-{seed}-fedavg.json", run.with_fedavg)
        one_place = cached(given.cache / f"{name}-{stamp}-{seed}-one-place.json", run.in_one_place)
    ways = {"swarm": swarm, "fedavg": fedavg, "one_place": one_place}
    print(json.dumps({"case": name, "seed": seed, **ways, "processor_s": round(run.processor_s)}), flush=True)
    return swarm, fedavg, one_place


def mean_of(runs: Sequence[Figures]) -> Figures:
    """Return the means over the seeds."""
    lasts, bests, exports = zip(*runs, strict=True)
    return Figures(statistics.mean(lasts), None if None in bests else statistics.mean(bests), statistics.mean(exports))


def is_within_limit(score: str, swarm: float, fedavg: float) -> bool:
    """Return whether the swarm is at most slightly worse than FedAvg."""
    if score in HIGHER_IS_BETTER:
        return swarm >= fedavg - POINTS
    return swarm <= fedavg * (DISTANCE_FACTOR if score == "distance" else LOSS_FACTOR)


def misses(name: str, swarm: Figures, fedavg: Figures, one_place: Figures) -> dict[str, float]:
    """Return the models of a case that miss their limit, each with its shortfall."""
    case, missed = CASES[name], {}
    for model, own, other in zip(Figures._fields, swarm, fedavg, strict=True):
        if own and other and not is_within_limit(case.score, own, other):
            missed[f"{name}: {model}"] = shortfall(case.score, own, other)
    if case.statistics == "local" and swarm.last < one_place.last - POINTS_TO_ONE_PLACE:
        missed[f"{name}: last, beside one place"] = one_place.last - swarm.last
    return missed


def table_row(name: str, swarm: Figures, fedavg: Figures, one_place: Figures) -> str:
    """Return a line of the table in Markdown."""
    case = CASES[name]

    def cell(*values: float | None) -> str:
        form = "{:.1%}" if case.score in HIGHER_IS_BETTER else "{:#.3g}"
        return ", ".join(form.format(value).removesuffix("%") for value in values if value is not None)

    cells = (cell(*swarm), cell(*fedavg), cell(*one_place[:2]))
    return f"| {' | '.join((name, f'{case.sites}, {case.split}', str(case.rounds), case.score, *cells))} |"


def main() -> None:
    """Run the cases, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--book", type=Path, required=True, help="a long text")
    parser.add_argument("--texts", type=Path, required=True, help="folder with labelled texts")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="as in `swarm new`")
    parser.add_argument("--cache", type=Path, default=Path("runs/gallery"), help="for FedAvg and one place")
    given = parser.parse_args()
    torch.set_num_threads(1)
    rows = []
    missed: dict[str, float] = {}
    for name in given.cases:
        runs = [measured(name, seed, given) for seed in given.seeds]
        means = [mean_of(way) for way in zip(*runs, strict=True)]
        rows.append(table_row(name, *means))
        missed |= misses(name, *means)
    print("", HEAD, *rows, sep="\n")
    sys.exit(report_misses(missed))


if __name__ == "__main__":
    main()
