"""How surely devices find the one among them whose labels are wrong, and how often they doubt right ones.

    python -m benchmarks.wrong_labels [--seeds 3] [--sites FILE FILE FILE ...]

The trainers of all devices run in this process, with the task `table` and what `swarm new` proposes for it. Each table
is tried as it is, and then once for each device with wrong labels there: two classes are swapped, or amounts have the
other sign. Tables: `--sites`, a CSV file for each device; else those of scikit-learn, sorted by a random column and cut
into four devices. These differ in their inputs and in the shares of their classes.
"""

import argparse
import csv
import json
import random
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import torch

from peer.config.peer_file import DataSettings, TrainSettings
from peer.core.messages import Manifest
from peer.identity import peer_id_of
from peer.planning.fitting import draft_settings
from peer.tasks.table.task import TableTask
from peer.train.client.requests import LabelSuspects, Slot
from peer.train.client.settings import TrainConfig
from peer.train.trainer.label_check import LATE
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

ROUNDS = LATE
Rows = list[list[str]]
"""Rows of a table, the target in the last column."""


def main() -> None:
    """Parse the command line, measure, print a line for each table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.wrong_labels", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--sites", nargs="+", type=Path, default=[], help="CSV files, the target in the last column")
    options = parser.parse_args()
    torch.set_num_threads(1)
    total: Counter[str] = Counter()
    for name in ["sites"] if options.sites else ["breast_cancer", "diabetes", "wine"]:
        counts: Counter[str] = Counter()
        for seed in range(options.seeds):
            header, sites = read(options.sites) if options.sites else cut(name, seed)
            counts.update(measure(header, sites, seed))
        print(f"{name}: {dict(counts)}", flush=True)
        total.update(counts)
    print(json.dumps({"benchmark": "wrong_labels", "seeds": options.seeds, **total}))


def read(paths: Sequence[Path]) -> tuple[list[str], list[Rows]]:
    """Return the header and the rows of each file."""
    tables = [list(csv.reader(path.read_text().splitlines())) for path in paths]
    return tables[0][0], [rows for _, *rows in tables]


def cut(name: str, seed: int, num_sites: int = 4) -> tuple[list[str], list[Rows]]:
    """Return a table of scikit-learn, cut by a random column."""
    from sklearn import datasets

    found = getattr(datasets, f"load_{name}")()
    is_class = hasattr(found, "target_names")
    rows = [[*map(str, x), f"class {y}" if is_class else str(y)] for x, y in zip(found.data, found.target, strict=True)]
    column = random.Random(seed).randrange(len(found.feature_names))
    rows.sort(key=lambda row: float(row[column]))
    bounds = [len(rows) * site // num_sites for site in range(num_sites + 1)]
    header = [*(one.replace(" ", "_") for one in found.feature_names), "target"]
    return header, [rows[begin:end] for begin, end in pairwise(bounds)]


def measure(header: list[str], sites: list[Rows], seed: int) -> Counter[str]:
    """Return how often labels were in doubt, right ones and wrong ones."""
    counts: Counter[str] = Counter(swarms=1, right_labels=len(sites))
    doubted = {one for found in played(header, sites, seed) for one in found}
    counts["right_labels_in_doubt"] += len(doubted)
    for wrong in range(len(sites)):
        changed = [with_wrong_labels(rows, sites) if site == wrong else rows for site, rows in enumerate(sites)]
        found = played(header, changed, seed)
        others = [one for site, one in enumerate(found) if site != wrong]
        counts["wrong_labels"] += 1
        counts["told_itself"] += wrong in found[wrong]
        counts["told_another"] += any(wrong in one for one in others)
        counts["told_any"] += any(wrong in one for one in found)
        counts["another_in_doubt"] += any(one - {wrong} for one in found)
    return counts


def with_wrong_labels(rows: Rows, sites: list[Rows]) -> Rows:
    """Return the rows with the two most frequent classes swapped, or amounts with their sign changed."""
    classes = Counter(row[-1] for site in sites for row in site).most_common()
    if len(classes) > 20:
        return [[*row[:-1], str(-float(row[-1]))] for row in rows]
    (a, _), (b, _) = classes[:2]
    return [[*row[:-1], {a: b, b: a}.get(row[-1], row[-1])] for row in rows]


def played(header: list[str], sites: list[Rows], seed: int) -> list[set[int]]:
    """Return whose labels each device doubts after the first rounds."""
    with tempfile.TemporaryDirectory(prefix="murmuration-labels-") as folder:
        paths = [Path(folder) / f"{site}.csv" for site in range(len(sites))]
        for path, rows in zip([*paths, Path(folder) / "all.csv"], [*sites, list(chain(*sites))], strict=True):
            with path.open("w", newline="") as file:
                csv.writer(file).writerows([header, *rows])
        whole = str(Path(folder) / "all.csv")
        params = dict(TableTask.completed(TableTask.propose(whole, _accept), whole))
        trainers = [Trainer(config(path, params, seed)) for path in paths]
        authors = [bytes([site + 1]) * 32 for site in range(len(sites))]
        number = {peer_id_of(author): site for site, author in enumerate(authors)}
        doubts = list(rounds(trainers, authors))[-1]
        for trainer in trainers:
            trainer.close()
    return [{number[peer] for peer in one.members} | ({site} if one.own else set()) for site, one in enumerate(doubts)]


def _accept(question: str, proposed: str, parameter: str = "") -> str:  # noqa: ARG001  the interface
    return proposed


def config(path: Path, params: dict[str, Any], seed: int) -> TrainConfig:
    """Return the settings of a device with the data in `path`."""
    method = draft_settings("d-psgd", ComponentSpec("table", params)).method
    return TrainConfig(
        swarm=bytes(32),
        seed=seed,
        node=path.stem,
        task=ComponentSpec("table", params),
        step=method.step,
        selector=ComponentSpec("trained"),
        data=DataSettings(path=path),
        batch_size=method.batch_size,
        local_steps=method.local_steps,
        train=TrainSettings(device="cpu", checkpoint_every_s=0.0),
        folder=path.with_suffix(""),
    )


def rounds(trainers: list[Trainer], authors: list[bytes]) -> Iterator[list[LabelSuspects]]:
    """Play rounds on a complete graph. Yield the doubts of each device."""
    opened = [trainer.open() for trainer in trainers]
    for round in range(ROUNDS):
        slots = []
        for trainer, told, author in zip(trainers, opened, authors, strict=True):
            trained = trainer.train(round)
            manifest = Manifest(
                swarm=bytes(32),
                space=told.space,
                author=author,
                seq=round + 1,
                round=round,
                steps=trained.steps,
                samples=told.samples,
                degree=len(trainers) - 1,
                size_bytes=trained.size_bytes,
                sha256=trained.sha256,
            )
            slots.append(Slot(trained.path, manifest, 0))
        yield [
            trainer.mix(round, round + 1, len(trainers) - 1, [slot for slot in slots if slot is not own]).label_doubts
            for trainer, own in zip(trainers, slots, strict=True)
        ]


if __name__ == "__main__":
    main()
