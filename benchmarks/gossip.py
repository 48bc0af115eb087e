"""The default method at any size, beside FedAvg on a server and beside the default of version 0.4.0.

    python -m benchmarks.gossip --fashion FOLDER [--members 8 17 48 200] [--seeds 1 2 3] [--what rounds lines churn]

FOLDER has the four files of Fashion-MNIST (Debian: dataset-fashion-mnist). Sites have 200 images on average, sizes that
span a factor of 30, and Dirichlet shares of the classes (alpha 0.3). The settings are those that `swarm new` writes.

    rounds   rounds to 70 %, beside FedAvg without and with server momentum; the mean and the worst member at the end
    lines    bytes and virtual time to 70 % at 20 Mbit/s and 50 ms, beside `--method d-psgd`, the default of 0.4.0
    churn    the mean at the end, if members crash and return so that 20 % are missing, beside FedAvg

FedAvg is plain PyTorch. Its sites together do as many local steps as ours, each in proportion to its rows.
"""

import argparse
import copy
import gzip
import json
import tempfile
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d, cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import murmuration
from aggregation.sites import SiteRule
from benchmarks.fedavg import Rows
from benchmarks.launcher import LISTEN
from benchmarks.real_data import new_swarm
from benchmarks.tasks import gossip_task
from netsim.experiments.campaign import RunSpec, load_scenario, run_specs, run_task

TARGET, ROUNDS, MAX_ROUNDS = 0.70, 80, 200
MEAN_ROWS, SPAN, ALPHA, TESTS = 200, 30, 0.3, 2000
SERVER_MOMENTUM, MISSING = 0.7, 0.2
ABSENCE_S = 10.0

Settings = dict[str, Any]

LINES: Settings = {
    "links.latency_s": {"name": "constant", "value": 0.05},
    "links.up_bytes_s": {"name": "constant", "value": 2.5e6},
    "links.down_bytes_s": {"name": "constant", "value": 2.5e6},
    "world.step_s": {"name": "constant", "value": 0.001},  # fast steps are the hard case for hops
}
CHURN: Settings = {
    "churn": {
        "name": "renewal",
        "session": {"name": "exponential", "mean": ABSENCE_S * (1 - MISSING) / MISSING},
        "absence": {"name": "exponential", "mean": ABSENCE_S},
        "start": "settled",
    },
    "topology.upkeep": "overlay",
}


@cache
def read_images(fashion: Path, part: str) -> tuple[npt.NDArray[np.float32], Rows]:
    """Return the images [N, 196] and the labels of "train" or "t10k"."""
    pixels = np.frombuffer(gzip.decompress((fashion / f"{part}-images-idx3-ubyte.gz").read_bytes())[16:], np.uint8)
    labels = np.frombuffer(gzip.decompress((fashion / f"{part}-labels-idx1-ubyte.gz").read_bytes())[8:], np.uint8)
    return avg_pool2d(torch.tensor(pixels).view(-1, 1, 28, 28) / 255, 2).flatten(1).numpy(), labels.astype(np.int64)


def unequal_sites(labels: Rows, count: int, seed: int, mean_rows: int = 0) -> list[Rows]:
    """Return the rows of each site. All sites together have equal classes, as the test set has."""
    rng = np.random.default_rng(seed)
    sizes = rng.permutation(np.geomspace(1, SPAN, count))
    wanted = rng.dirichlet([ALPHA] * 10, count)
    for _ in range(50):
        wanted /= wanted.sum(axis=0)
        wanted *= ((mean_rows or MEAN_ROWS) * sizes / sizes.mean() / wanted.sum(axis=1))[:, None]
    return dealt(labels, wanted, rng)


def dealt(labels: Rows, wanted: npt.NDArray[np.float64], rng: np.random.Generator) -> list[Rows]:
    """Return distinct rows for each site. `wanted` [sites, classes] has their numbers."""
    ends = wanted.round().astype(int).cumsum(axis=0)
    pieces = [np.split(rng.permutation(np.flatnonzero(labels == label)), ends[:, label])[:-1] for label in range(10)]
    return [rng.permutation(np.concatenate(site)) for site in zip(*pieces, strict=True)]


def write_sites(fashion: Path, folder: Path, sites: Sequence[Rows], tests: int = 0) -> Path:
    """Write a file for each site and the test set into the new `folder`, and return it."""
    folder.mkdir()
    images, labels = read_images(fashion, "train")
    for number, rows in enumerate(sites):
        np.savez(folder / f"site-{number:03}", x=images[rows], y=labels[rows])
    images, labels = read_images(fashion, "t10k")
    np.savez(folder / "test", x=images[: tests or TESTS], y=labels[: tests or TESTS])
    return folder


def settings_in(founder: Path) -> Settings:
    """Return the settings of a swarm as those of a scenario."""
    swarm = tomllib.loads((founder / "swarm.toml").read_text())
    rounds = {f"rounds.{name}": swarm["rounds"][name] for name in ("quorum", "deadline_s", "max_wait_s", "interval_s")}
    rounds["rounds.leaves"] = swarm["rounds"].get("leaves", False)
    task = {"name": "file", "file": gossip_task.__file__}
    return {"task": task, "method": swarm["method"], "topology.family": swarm["topology"], **rounds}


def founded(folder: Path, data: Path, *options: str) -> Settings:
    """Return the settings that `swarm new` writes for the perceptron."""
    new_swarm(folder, data, ["--task", gossip_task.__file__, *LISTEN, *options])
    return settings_in(folder)


def run_of(folder: Path, settings: Settings, seed: int) -> RunSpec:
    """Return the run of the sites in `folder`."""
    scenario = folder / "sites.toml"
    scenario.write_text(f'name = "sites"\nrounds = {{ total = {ROUNDS} }}\n')
    data = {"path": f"{folder}/site-*.npz", "how": "groups", "test": f"{folder}/test.npz"}
    settings = {
        "measure.adaptive": False,
        "data": data,
        "peers.count": len(list(folder.glob("site-*.npz"))),
        **settings,
    }
    grid = {key: [value] for key, value in {**settings, "seeds": [seed]}.items()}
    (run,) = run_specs(load_scenario(str(scenario)), grid, str(scenario))
    return run


def simulated(folder: Path, settings: Settings, seed: int) -> pd.DataFrame:
    """Simulate the sites in `folder`, and return a row for the start and for each round."""
    run = run_of(folder, settings, seed)
    with tempfile.TemporaryDirectory() as out:
        if failure := run_task(run, Path(out)):
            raise RuntimeError(failure.error)
        return murmuration.results(Path(out, run.folder)).totals().sort_values("at_s").reset_index()


def steps_of_all(sizes: Sequence[int], method: Settings) -> int:
    """Return the local steps that all our sites together do in one round."""
    rule = SiteRule("mix", max_stretch=method["max_stretch"])
    sites = [rule.weighting(size, rule.sizes(sizes), is_complete=True) for size in sizes]
    common = sites[0].common_steps(0, method["local_epochs"], method["batch_size"])
    return sum(site.shortened(min(common, method["step_count"]["most"]))[0] for site in sites)


class Client:
    """A site of FedAvg. It keeps its Adam between rounds, as our sites do."""

    def __init__(self, model: torch.nn.Module, file: Path, method: Settings) -> None:
        self.rows = gossip_task.data(str(file))
        self._model = copy.deepcopy(model)
        self._optimizer = torch.optim.Adam(self._model.parameters(), method["step"].get("lr", 0.001), fused=True)
        self._batches = self._shuffled(method["batch_size"])

    def _shuffled(self, batch_size: int) -> Iterator[Tensor]:
        while True:
            yield from torch.split(torch.randperm(len(self.rows)), batch_size)

    def trained(self, x: Tensor, steps: int) -> Tensor:
        """Return the model after local steps from `x`."""
        vector_to_parameters(x.clone(), self._model.parameters())
        for batch in islice(self._batches, steps):
            images, labels = self.rows[batch]
            self._optimizer.zero_grad()
            torch.autograd.backward(cross_entropy(self._model(images), labels))
            self._optimizer.step()
        return parameters_to_vector(self._model.parameters()).detach()


def fedavg(folder: Path, method: Settings, seed: int, momentum: float = 0.0, missing: float = 0.0) -> Iterator[float]:
    """Yield the accuracy of the server's model after each round."""
    torch.manual_seed(seed)
    model, (images, labels) = gossip_task.model(), gossip_task.data(f"{folder}/test.npz").tensors
    clients = [Client(model, file, method) for file in sorted(folder.glob("site-*.npz"))]
    sizes = [len(client.rows) for client in clients]
    steps_per_row = steps_of_all(sizes, method) / sum(sizes)
    x = parameters_to_vector(model.parameters()).detach()
    velocity = torch.zeros_like(x)
    for _ in range(MAX_ROUNDS):
        online = [client for client in clients if torch.rand(()) >= missing]
        models = torch.stack([one.trained(x, max(1, round(steps_per_row * len(one.rows)))) for one in online])
        weights = torch.tensor([len(one.rows) for one in online])
        progress = weights / weights.sum() @ models - x
        velocity = momentum * velocity + progress
        x = x + progress + momentum * velocity
        vector_to_parameters(x, model.parameters())
        yield float((model(images).argmax(dim=1) == labels).float().mean())


def rounds_to_target(accuracies: Iterable[float]) -> int | None:
    """Return the first round that reaches `TARGET`, counted from 1."""
    return next((number for number, accuracy in enumerate(accuracies, 1) if accuracy >= TARGET), None)


def compare_rounds(folder: Path, ours: Settings, seed: int) -> Settings:
    """Return the figures of `rounds`."""
    totals = simulated(folder, ours, seed)
    return {
        "rounds": rounds_to_target(totals.accuracy_mean[1:]),
        "rounds_of_fedavg": rounds_to_target(fedavg(folder, ours["method"], seed)),
        "rounds_with_server_momentum": rounds_to_target(fedavg(folder, ours["method"], seed, SERVER_MOMENTUM)),
        "mean": round(totals.accuracy_mean.iloc[-1], 4),
        "worst": round(totals.accuracy_min.iloc[-1], 4),
    }


def cost_on_lines(folder: Path, settings: Settings, seed: int) -> Settings:
    """Return the bytes of a member and the virtual time until the target, or until `MAX_ROUNDS`."""
    totals = simulated(folder, {**settings, **LINES, "rounds.total": MAX_ROUNDS, "stop.accuracy": TARGET}, seed)
    rounds = rounds_to_target(totals.accuracy_mean[1:])
    row = totals.iloc[rounds or -1]
    return {"rounds": rounds, "mb": round(row.bytes_sent / row.num_alive / 1e6, 2), "s": round(row.at_s, 1)}


def compare_churn(folder: Path, ours: Settings, seed: int) -> Settings:
    """Return the figures of `churn`."""
    totals = simulated(folder, {**ours, **CHURN, "measure.every_rounds": 10}, seed)
    *_, theirs = islice(fedavg(folder, ours["method"], seed, missing=MISSING), ROUNDS)
    last = totals.iloc[-1]
    return {"mean": round(last.accuracy_mean, 4), "worst": round(last.accuracy_min, 4), "fedavg": round(theirs, 4)}


def main() -> None:
    """Print one JSON line for each size and seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fashion", type=Path, required=True, help="folder with the files of Fashion-MNIST")
    parser.add_argument("--members", type=int, nargs="+", default=[8, 17, 48, 200])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--what", nargs="+", choices=("rounds", "lines", "churn"), default=["rounds"])
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="of our swarm in `rounds`")
    given = parser.parse_args()
    torch.set_num_threads(1)
    _, labels = read_images(given.fashion, "train")
    with tempfile.TemporaryDirectory(prefix="gossip-") as name:
        data = write_sites(given.fashion, Path(name, "founder"), [np.arange(TESTS)]) / "site-000.npz"
        ours, plain = founded(Path(name, "ours"), data), founded(Path(name, "plain"), data, "--method", "d-psgd")
        for count in given.members:
            for seed in given.seeds:
                folder = write_sites(given.fashion, Path(name, f"{count}-{seed}"), unequal_sites(labels, count, seed))
                figures = (
                    compare_rounds(folder, {**ours, "rounds.total": given.rounds}, seed)
                    if "rounds" in given.what
                    else {}
                )
                if "lines" in given.what:
                    figures["lines"] = cost_on_lines(folder, ours, seed)
                    figures["lines_of_d_psgd"] = cost_on_lines(folder, plain, seed)
                if "churn" in given.what:
                    figures["churn"] = compare_churn(folder, ours, seed)
                print(json.dumps({"members": count, "seed": seed, **figures}), flush=True)


if __name__ == "__main__":
    main()
