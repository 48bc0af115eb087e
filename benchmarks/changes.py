"""How well and how soon a large model learns, with the settings of `swarm new` and with those of 0.6.0.

    python -m benchmarks.changes --fashion FOLDER --text FILE [--cases unlike-4 ...] [--seeds 1 2 3] [--also whole]

To save processor time, a small network is trained, and its files take as long as those of 25 million parameters. A
local step takes 50 ms, and each line has 20 Mbit/s. All settings get the same sites, initial model and `ROUNDS`.

    unlike-N   a perceptron on Fashion-MNIST; each of N sites has three classes. The figure is the accuracy
    text-N     a language model on alike sites: random places of a text. The figure is exp(−loss)

A figure is that of the mean of all members' models, which a version is. The settings are

    new        those of `swarm new` for 25 million parameters
    0.6.0      one random neighbour a round, in half precision
    small      those of `swarm new` for the true size of the network, whose files then have their true size
    whole      as new, but with whole models in half precision
    growth-F   as new, with `method.max_growth` = F;  squares-R: with `method.squares_every` = R

`s` is the virtual time until the final figure of 0.6.0, and `training` the share of time in local steps.
"""

import argparse
import dataclasses
import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks import gossip
from benchmarks.gossip import Settings
from benchmarks.pace import SEEDS, STEP_S, TimedWorld, constant
from benchmarks.tasks import gossip_task, next_letter
from netsim.virtual.exchanges import rounds
from peer.config.recipes import DEFAULT
from peer.config.toml_text import as_tables
from peer.planning.fitting import draft_settings, fit_settings
from peer.planning.hop_fits import without_hops
from peer.train.client.trial import Trial
from topology.registry import ComponentSpec

LARGE, ROUNDS, LINE_BYTES_S = 25_000_000, 20, 2.5e6
TEXT_ROUNDS = 8  # of 0.6.0; more epochs would overfit. The others may take twice as many, and stop at its figure
IMAGES, PLACES, TESTS = 1000, 8000, 2000  # of each site, and of the test set
CASES = [f"{kind}-{count}" for kind in ("unlike", "text") for count in (4, 16)]


def settings_of(name: str, samples: int, num_parameters: int) -> Settings:
    """Return the settings with this name, as those of a scenario."""
    size = num_parameters if name == "small" else LARGE
    trial = Trial(samples, False, 32, False, False, size, size, 4 * size, STEP_S, "cpu", largest_weight=1.0)
    draft = draft_settings(DEFAULT, ComponentSpec("file"))
    swarm = fit_settings(without_hops(draft) if name == "0.6.0" else draft, trial)
    method = as_tables(swarm.method)
    match name.split("-"):
        case ["0.6.0"]:
            method["codec"] = {"name": "half"}
        case ["whole"]:
            method["changes"] = False
        case ["growth", factor]:
            method["max_growth"] = float(factor)
        case ["squares", every]:
            method["squares_every"] = int(every)
    waits = ("quorum", "deadline_s", "max_wait_s", "leaves")
    return {
        "method": method,
        "topology.family": as_tables(swarm.topology),
        "topology.sampler": as_tables(swarm.sampler),
        **{f"rounds.{wait}": getattr(swarm.rounds, wait) for wait in waits},
        "rounds.total": ROUNDS,
        "world.step_s": constant(STEP_S),
        "links.up_bytes_s": constant(LINE_BYTES_S),
        "links.down_bytes_s": constant(LINE_BYTES_S),
        "measure.every_rounds": 1,
        "measure.peers": 1,
    }


@contextmanager
def files_larger_by(factor: float) -> Iterator[None]:
    """Multiply the size and the timeout of each transfer, and give all settings the same initial model."""
    config_of, transfer_model = rounds.config_of, vars(rounds)["transfer_model"]

    def config(*args: Any) -> Any:
        usual = config_of(*args)
        return dataclasses.replace(usual, min_rate_bytes_s=usual.min_rate_bytes_s / factor)

    def transfer(world: Any, version: int, size_bytes: int, *args: Any) -> None:
        transfer_model(world, version, round(factor * size_bytes), *args)

    with (
        patch.multiple(rounds, config_of=config, transfer_model=transfer),
        patch("netsim.virtual.world.swarm_of", lambda _: bytes(32)),
    ):
        yield


def write_images(fashion: Path, folder: Path, count: int, seed: int) -> None:
    """Write the sites of `unlike-N`."""
    rng = np.random.default_rng(seed)
    classes = np.resize(rng.permutation(10), (count, 3))
    wanted = np.stack([np.isin(np.arange(10), own) * IMAGES / 3 for own in classes])
    gossip.write_sites(fashion, folder, gossip.dealt(gossip.read_images(fashion, "train")[1], wanted, rng))


def write_texts(text: Path, folder: Path, count: int, seed: int, places: int = PLACES) -> None:
    """Write the sites of `text-N`. The test set is from the last tenth of the text."""
    folder.mkdir()
    rng = np.random.default_rng(seed)
    letters = np.frombuffer(text.read_bytes(), np.uint8).clip(max=next_letter.LETTERS - 1).astype(np.int64)
    windows = np.lib.stride_tricks.sliding_window_view(letters, next_letter.CONTEXT + 1)
    train, test = np.split(windows, [len(windows) * 9 // 10])
    parts = {f"site-{site:03}": rng.choice(train, places) for site in range(count)} | {"test": rng.choice(test, TESTS)}
    for name, rows in parts.items():
        np.savez(folder / name, x=rows[:, :-1], y=rows[:, -1])


def compare(folder: Path, task: Any, samples: int, seed: int, names: Sequence[str]) -> Settings:
    """Return the figures of each of the settings `names`. The first is the yardstick for the time."""
    size = sum(parameter.numel() for parameter in task.model().parameters())
    figures: Settings = {}
    target = None
    for name in names:
        settings = settings_of(name, samples, size) | {"task": {"name": "file", "file": task.__file__}}
        if task is next_letter:
            until = {"rounds.total": 2 * TEXT_ROUNDS, "stop.accuracy": target}
            settings |= {"rounds.total": TEXT_ROUNDS} if target is None else until
        with files_larger_by(1.0 if name == "small" else LARGE / size):
            world = TimedWorld(folder, settings, seed).played()
        curve = [(row.at_s, row.accuracy_merged) for row in world.rows if row.accuracy_merged is not None]
        ended_s, final = curve[-1]
        reached_s = ended_s if target is None else next((at_s for at_s, one in curve if one >= target), None)
        target = final if target is None else target
        training_s = sum(duration_s for _, duration_s in world.trainings) / len(world.names)
        figures[name] = {
            "figure": round(final, 4),
            "s": reached_s and round(reached_s),
            "training": round(training_s / ended_s, 3),
        }
    return figures


def means(found: Sequence[Settings]) -> Settings:
    """Return the means over the seeds. A time is None if one seed has missed the target."""
    columns = {name: {key: [one[name][key] for one in found] for key in found[0][name]} for name in found[0]}
    return {
        name: {key: None if None in values else round(fmean(values), 4) for key, values in column.items()}
        for name, column in columns.items()
    }


def main() -> None:
    """Print one JSON line for each case and seed, and one with the means of each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--text", type=Path, required=True, help="a text in ASCII of about a megabyte")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--also", nargs="+", default=[], help="further settings")
    given = parser.parse_args()
    torch.set_num_threads(1)
    for case in given.cases:
        kind, count = case.split("-")
        names = ["0.6.0", "new", *(["small"] if kind == "unlike" else []), *given.also]
        found = []
        for seed in given.seeds:
            with tempfile.TemporaryDirectory(prefix="changes-") as parent:
                folder = Path(parent, "sites")
                if kind == "text":
                    write_texts(given.text, folder, int(count), seed)
                    found.append(compare(folder, next_letter, PLACES, seed, names))
                else:
                    write_images(given.fashion, folder, int(count), seed)
                    found.append(compare(folder, gossip_task, IMAGES, seed, names))
            print(json.dumps({"case": case, "seed": seed, **found[-1]}), flush=True)
        print(json.dumps({"case": case, **means(found)}), flush=True)


if __name__ == "__main__":
    main()
