"""The virtual time to 77 % on slow and unequal lines, with the settings of `swarm new` and with those of 0.5.0.

    python -m benchmarks.pace --fashion FOLDER [--cases good tail ...] [--seeds 1 2 3] [--what time version rare]

The sites are those of `benchmarks.gossip`, and a local step takes 50 ms. `swarm new` chooses the settings for a
perceptron of 1 MB. To save processor time, one of 26.6 kB is trained, on lines that are 38 times slower.
Members measure their speeds. Both settings get the same sites, speeds, events and initial model.

    good       12 members with 20 Mbit/s
    tail       lognormal speeds and lines (sigma 1; median 10 Mbit/s up, 40 down); tail-48 has 48 members
    line       one line has 0.5 Mbit/s
    device     one device is 50 times slower
    sessions   devices stay three minutes on average, and are offline as long
    freezes    each device freezes for two minutes, once in ten minutes

    time       seconds to 77 %, and the share of them in which devices train; also FedAvg with momentum on a server
               with 100 Mbit/s, if no device fails. Its transfers share the server's line equally, and have no latency
    version    the accuracy of the first version
    rare       its recall of class 9, if only the slowest device has that class
"""

import argparse
import dataclasses
import json
import random
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks import gossip
from benchmarks.fedavg import Rows
from benchmarks.gossip import Settings
from benchmarks.tasks import gossip_task
from netsim.results.run_folder import RunWriter, TotalsRow
from netsim.virtual.exchanges import rounds
from netsim.virtual.run import Recorder, learning_of
from netsim.virtual.world import World
from peer.core.rounds.snapshots import ExchangeConfig

TARGET, UNTIL_S, SEEDS = 0.77, 8000.0, (1, 2, 3)
HIDDEN, SCALE = 1216, 38  # that many hidden units give 1 MB, which is `SCALE` times the trained model
MBIT = 125e3 / SCALE  # bytes a second
STEP_S, SERVER_MBIT = 0.05, 100
RARE = 9
VERSION: Settings = {"stop.version": True, "stop.time_s": 100 * UNTIL_S, "measure.every_rounds": 10}
OF_0_5_0: Settings = {"max_growth": 0.0}
LIMITS = {"good": 0.8, "tail": 0.25, "tail-48": 0.25, "line": 0.2, "device": 0.2, "sessions": 0.8, "freezes": 0.8}
"""The aim for each case: the most time, relative to that of 0.5.0."""

SLOW = {"name": "slow", "who": {"name": "random", "count": 1}}


def constant(value: float) -> Settings:
    """Return the distribution that has only this value."""
    return {"name": "constant", "value": value}


def freezes(count: int, seed: int) -> Iterator[Settings]:
    """Yield the events of the case `freezes`."""
    rng, at_s = random.Random(seed), 0.0
    while (at_s := at_s + rng.expovariate(count / 600)) < UNTIL_S:
        yield {"at_s": round(at_s, 1), "event": {"name": "freeze", "who": SLOW["who"], "for_s": 120.0}}


def surroundings(case: str, count: int, seed: int) -> Settings:
    """Return the devices, lines and events of a case."""
    minutes = {"name": "exponential", "mean": 180.0}
    tail = {
        "world.spread": 1.0,
        "links.up_bytes_s": {"name": "lognormal", "median": 10 * MBIT, "sigma": 1.0},
        "links.down_bytes_s": {"name": "lognormal", "median": 40 * MBIT, "sigma": 1.0},
    }
    cases: dict[str, Settings] = {
        "good": {},
        "tail": tail,
        "tail-48": tail,
        "line": {"peers.classes": [{**SLOW, "up_bytes_s": constant(MBIT / 2), "down_bytes_s": constant(MBIT / 2)}]},
        "device": {"peers.classes": [{**SLOW, "speed": 1 / 50}]},
        "sessions": {"churn": {"name": "renewal", "session": minutes, "absence": minutes, "start": "settled"}},
        "freezes": {"timeline": list(freezes(count, seed))},
    }
    return {
        "world.step_s": constant(STEP_S),
        "links.silence_s": 30.0,
        "links.up_bytes_s": constant(20 * MBIT),
        "links.down_bytes_s": constant(20 * MBIT),
        "topology.upkeep": "overlay",
        "rounds.total": 0,
        "stop.time_s": UNTIL_S,
        "measure.peers": 24,
        "measure.merged": False,
        **cases[case],
    }


def of_0_5_0(settings: Settings) -> Settings:
    """Return the settings that version 0.5.0 wrote."""
    method = {name: value for name, value in settings["method"].items() if name != "codec"}
    return {**settings, "method": method | OF_0_5_0, "rounds.leaves": False}


@contextmanager
def as_for_large_model() -> Iterator[None]:
    """Give transfers the timeouts of 1 MB, and all settings the same initial model."""
    config_of = rounds.config_of

    def scaled(*args: Any) -> ExchangeConfig:
        config = config_of(*args)
        return dataclasses.replace(config, min_rate_bytes_s=config.min_rate_bytes_s / SCALE)

    with patch.object(rounds, "config_of", scaled), patch("netsim.virtual.world.swarm_of", lambda _: bytes(32)):
        yield


class TimedWorld(World):
    """Records when devices train."""

    def __init__(self, folder: Path, settings: Settings, seed: int) -> None:
        self.trainings: list[tuple[float, float]] = []  # start and duration
        self.rows: list[TotalsRow] = []
        super().__init__(gossip.run_of(folder, settings, seed).scenario, seed, lambda world: learning_of(world, 1))

    def training_time(self, peer: int, round: int) -> float:
        duration_s = super().training_time(peer, round)
        self.trainings.append((self.queue.now, duration_s))
        return duration_s

    def played(self) -> TimedWorld:
        with tempfile.TemporaryDirectory() as out, RunWriter(Path(out, "run")) as writer:
            recorder = Recorder(self, writer)
            recorder.on_row = self.rows.append
            self.play()
            recorder.measure()
        self.rows.sort(key=lambda row: row.at_s)
        return self


def time_to_target(world: TimedWorld) -> Settings:
    """Return the figures of `time`. A run that misses the target counts with its whole length."""
    rows = world.rows
    last = next((row for row in rows if (row.accuracy_mean or 0.0) >= TARGET), rows[-1])
    online_s = sum((b.at_s - a.at_s) * b.num_alive for a, b in pairwise(rows) if b.at_s <= last.at_s)
    training_s = sum(min(duration_s, last.at_s - at_s) for at_s, duration_s in world.trainings if at_s < last.at_s)
    figures = {"s": round(last.at_s, 1), "rounds": last.round_median, "training": round(training_s / online_s, 3)}
    return figures | {"reached": (last.accuracy_mean or 0.0) >= TARGET}


def time_of_server(folder: Path, world: World, method: Settings, seed: int) -> float | None:
    """Return the seconds that FedAvg needs with the same devices and lines, in float32."""
    accuracies = gossip.fedavg(folder, method, seed, gossip.SERVER_MOMENTUM)
    num_rounds = next((number for number, accuracy in enumerate(accuracies, 1) if accuracy >= TARGET), None)
    sizes, lines = [world.learning.samples(peer) for peer in world.everybody()], world.population
    steps_per_row, share = gossip.steps_of_all(sizes, method) / sum(sizes), SERVER_MBIT * MBIT / len(sizes)
    model_bytes = 4 * sum(one.numel() for one in gossip_task.model().parameters())
    round_s = max(
        max(1, round(steps_per_row * rows)) * world.step_time(peer, 0)
        + sum(model_bytes / min(share, rate[peer]) for rate in (lines.up_bytes_s, lines.down_bytes_s))
        for peer, rows in enumerate(sizes)
    )
    return num_rounds and round(num_rounds * round_s, 1)


def with_rare_class(fashion: Path, folder: Path, sites: Sequence[Rows], slowest: int) -> Path:
    """Write sites of which only `slowest` has the class `RARE`, and a test set of that class alone."""
    _, labels = gossip.read_images(fashion, "train")
    rare = np.concatenate([rows[labels[rows] == RARE] for rows in sites])
    kept = [rows[labels[rows] != RARE] for rows in sites]
    kept[slowest] = np.concatenate([kept[slowest], rare])
    gossip.write_sites(fashion, folder, kept)
    images, labels = gossip.read_images(fashion, "t10k")
    np.savez(folder / "test", x=images[labels == RARE], y=labels[labels == RARE])
    return folder


def compare(fashion: Path, folder: Path, ours: Settings, case: str, seed: int, what: Sequence[str]) -> Settings:
    """Return the figures of one case and seed."""
    count = 48 if case == "tail-48" else 12
    sites = gossip.unequal_sites(gossip.read_images(fashion, "train")[1], count, seed)
    usual, around = gossip.write_sites(fashion, folder / "usual", sites), surroundings(case, count, seed)
    both = {"new": ours | around, "0.5.0": of_0_5_0(ours) | around}
    unplayed = TimedWorld(usual, both["new"], seed)
    figures: Settings = {}
    if "time" in what:
        stop = {"stop.accuracy": TARGET}
        figures |= {name: time_to_target(TimedWorld(usual, both[name] | stop, seed).played()) for name in both}
        if case not in ("sessions", "freezes"):
            figures["server_s"] = time_of_server(usual, unplayed, ours["method"], seed)
    folders = {"version": usual}
    if "rare" in what:
        slowest = max(unplayed.everybody(), key=lambda peer: unplayed.step_time(peer, 0))
        folders["rare"] = with_rare_class(fashion, folder / "rare", sites, slowest)
    for kind in folders.keys() & what:
        worlds = {name: TimedWorld(folders[kind], both[name] | VERSION, seed) for name in both}
        figures[kind] = {name: round(world.played().rows[-1].accuracy_mean or 0, 4) for name, world in worlds.items()}
    return figures


def main() -> None:
    """Print one JSON line for each case and seed, and one with the geometric means of each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--cases", nargs="+", choices=LIMITS, default=list(LIMITS))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--what", nargs="+", choices=("time", "version", "rare"), default=["time"])
    parser.add_argument("--growth", type=float, help="method.max_growth, in place of that of `swarm new`")
    given = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="pace-") as name, as_for_large_model():
        data = gossip.write_sites(given.fashion, Path(name, "founder"), [np.arange(gossip.TESTS)]) / "site-000.npz"
        ours = gossip.founded(Path(name, "ours"), data, "--param", f"hidden={HIDDEN}")
        if given.growth is not None:
            ours["method"]["max_growth"] = given.growth
        for case in given.cases:
            found = []
            for seed in given.seeds:
                (folder := Path(name, f"{case}-{seed}")).mkdir()
                found.append(compare(given.fashion, folder, ours, case, seed, given.what))
                print(json.dumps({"case": case, "seed": seed, **found[-1]}), flush=True)
            if "time" in given.what:
                new, old = (geometric_mean(one[key]["s"] for one in found) for key in ("new", "0.5.0"))
                means = {"s": round(new), "s_of_0.5.0": round(old), "ratio": round(new / old, 3), "aim": LIMITS[case]}
                print(json.dumps({"case": case, **means}), flush=True)


if __name__ == "__main__":
    main()
