"""Rounds to 95 % and processor time per round, beside Flower's FedAvg, with real processes on loopback.

    python -m benchmarks.fedavg --mnist FOLDER --flower PYTHON [--seeds 3] [--rounds 20] [--split unequal]

FOLDER has MNIST's `t10k` files. PYTHON is an interpreter with flwr and torch; its telemetry is turned off. Four sites
train the same CNN, and each evaluates every mean on the same 2,000 images. Our swarm is the one that `swarm new -y`
writes, with only the seed, the number of rounds and `start_members` changed. The splits:

    dirichlet   8,000 images; each label is dealt out by Dirichlet shares (alpha 0.3)
    unequal     one site of 5,000 images, and three of 100 with Dirichlet shares of labels

The processor time is that of all processes, also Flower's server, from the end of round 2 until the end of the last
round but one. `daemons_share` is the part of our time that the daemons take, without their trainers. Accuracy is the
mean over the sites.
"""

import argparse
import contextlib
import gzip
import hashlib
import json
import re
import shutil
import socket
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import psutil

from benchmarks.launcher import LISTEN, MURMURATION, Processes, output_of, processes
from netsim.local_swarm import round_lines
from peer.config.template import change_setting
from peer.train.client.liveness import usage_of

TASK = Path(__file__).parent / "tasks" / "fedavg_task.py"
FLOWER = Path(__file__).with_name("fedavg_flower.py")
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}

SITES, TESTS, ALPHA = 4, 2000, 0.3
TARGET = 0.95
FIRST_COUNTED = 2  # rounds that include the start
LOOK_S, DEADLINE_S = 0.02, 1800.0

Rows = npt.NDArray[np.int64]


class Result(NamedTuple):
    """One run. `rounds` is None if it has not reached `TARGET`."""

    rounds: int | None
    cpu_s: float
    accuracies: list[float]
    parents_cpu_s: float  # the part of `cpu_s` without child processes, which is that of the daemons in our swarm


def write_splits(mnist: Path, out: Path) -> None:
    """Write `site0.npz` to `site3.npz` and `test.npz` into a folder for each split."""
    images, labels = read_mnist(mnist)
    rng = np.random.default_rng(1)
    test, train = np.split(rng.permutation(len(labels)), [TESTS])
    splits = {"dirichlet": _by_label(train, labels, rng), "unequal": _one_large(train, labels, rng)}
    for name, sites in splits.items():
        (out / name).mkdir()
        files = {"test": test} | {f"site{number}": rng.permutation(rows) for number, rows in enumerate(sites)}
        for stem, rows in files.items():
            np.savez(out / name / stem, x=images[rows], y=labels[rows])


def read_mnist(folder: Path) -> tuple[npt.NDArray[np.uint8], Rows]:
    """Return the 10,000 test images [N, 1, 28, 28] and their labels."""
    images = _read_idx(folder / "t10k-images-idx3-ubyte.gz", 16).reshape(-1, 1, 28, 28)
    return images, _read_idx(folder / "t10k-labels-idx1-ubyte.gz", 8).astype(np.int64)


def _read_idx(path: Path, header_bytes: int) -> npt.NDArray[np.uint8]:
    return np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8, offset=header_bytes)


def _by_label(train: Rows, labels: Rows, rng: np.random.Generator) -> list[Rows]:
    pieces = []
    for label in range(10):
        rows = train[labels[train] == label]
        ends = np.cumsum(rng.dirichlet([ALPHA] * SITES))[:-1] * len(rows)
        pieces.append(np.split(rows, ends.astype(int)))
    return [np.concatenate(of_site) for of_site in zip(*pieces, strict=True)]


def _one_large(train: Rows, labels: Rows, rng: np.random.Generator) -> list[Rows]:
    small = []
    for _ in range(SITES - 1):
        chance = rng.dirichlet([ALPHA] * 10)[labels[train]] + 1e-9
        small.append(rng.choice(train, 100, replace=False, p=chance / chance.sum()))
        train = np.setdiff1d(train, small[-1])
    return [rng.permutation(train)[:5000], *small]


def _wait_for(run: Processes, logs: Sequence[Path], rounds: int) -> None:
    run.until(lambda: all(len(list(round_lines(log))) >= rounds for log in logs), LOOK_S)


def cpu_s_after(run: Processes, logs: Sequence[Path], rounds: int) -> tuple[float, float]:
    """Wait until all `logs` have this many rounds. Return the processor time so far, with and without children."""
    _wait_for(run, logs, rounds)
    parents = [psutil.Process(process.pid).cpu_times() for process in run.running]
    return sum(usage_of(process.pid).cpu_s for process in run.running), sum(one.user + one.system for one in parents)


def result_of(run: Processes, logs: Sequence[Path], field: str, rounds: int) -> Result:
    """Measure the run. `field` has the accuracy in the logs."""
    began_s = cpu_s_after(run, logs, FIRST_COUNTED)
    ended_s = cpu_s_after(run, logs, rounds - 1)
    cpu_s, parents_cpu_s = np.subtract(ended_s, began_s) / (rounds - 1 - FIRST_COUNTED)
    _wait_for(run, logs, rounds)
    by_site = [[line[field] for line in round_lines(log)] for log in logs]
    accuracies = [statistics.fmean(of_round) for of_round in zip(*by_site, strict=True)]
    reached = (number for number, accuracy in enumerate(accuracies, 1) if accuracy >= TARGET)
    return Result(next(reached, None), cpu_s, accuracies, parents_cpu_s)


@contextlib.contextmanager
def _empty_run() -> Iterator[Processes]:
    with (
        tempfile.TemporaryDirectory(prefix="fedavg-") as folder,
        processes(Path(folder), DEADLINE_S, FLWR_HOME=folder, **ENVIRONMENT) as run,
    ):
        yield run


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


def with_flower(python: str, split: Path, seed: int, rounds: int) -> Result:
    """Train with Flower's server and four clients."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with _empty_run() as run:
        for file in (FLOWER, TASK):  # beside this file, `codecs.py` would hide Python's module
            shutil.copy(file, run.folder)
        log = run.start("server", python, FLOWER.name, "server", f"127.0.0.1:{port}", SITES, rounds)
        run.until(lambda: _listens(port), 0.2)
        for site in range(SITES):
            files = split / f"site{site}.npz", split / "test.npz"
            run.start(f"site{site}", python, FLOWER.name, "client", f"127.0.0.1:{port}", seed, *files)
        return result_of(run, [log], "accuracy", rounds)


def with_murmuration(split: Path, seed: int, rounds: int) -> Result:
    """Train with four daemons."""
    with _empty_run() as run:
        call = partial(output_of, prefix=("env", "OMP_NUM_THREADS=1"))
        call("swarm", "new", run.folder / "site0", "--task", TASK, "--data", split / "site0.npz", "-y", *LISTEN)
        swarm_file = run.folder / "site0" / "swarm.toml"
        swarm_file.write_text(re.sub(r"(?m)^seed = .*$", f"seed = {seed}", swarm_file.read_text()))
        change_setting(swarm_file, "rounds", "total", rounds)
        change_setting(swarm_file, "rounds", "start_members", SITES)
        logs = [_start_site(run, "site0", split)]
        run.until(lambda: "daemon_started" in logs[0].read_text())
        ticket = call("swarm", "ticket", run.folder / "site0", "--uses", 3).strip()
        trusted = hashlib.sha256(TASK.read_bytes()).hexdigest()[:16]
        for name in (f"site{site}" for site in range(1, SITES)):
            options = "--data", split / f"{name}.npz", "--trust", trusted, "--no-run", "-y", *LISTEN
            call("join", ticket, run.folder / name, *options)
            logs.append(_start_site(run, name, split))
        return result_of(run, logs, "accuracy_mixed", rounds)


def _start_site(run: Processes, name: str, split: Path) -> Path:
    """Start a device that evaluates on the whole test set, and logs every round."""
    peer_file = run.folder / name / "peer.toml"
    change_setting(peer_file, "data", "test", str(split / "test.npz"))
    change_setting(peer_file, "data", "measured", TESTS)
    change_setting(peer_file, "log", "rounds_every_s", 0)
    return run.start(name, *MURMURATION, "run", name)


def mean_rounds(results: Sequence[Result]) -> float | None:
    """Return the mean number of rounds to `TARGET`, or None if a run has not reached it."""
    rounds = [one.rounds for one in results if one.rounds is not None]
    return statistics.fmean(rounds) if len(rounds) == len(results) else None


def cost_of_same_accuracy(ours: Result, theirs: Result) -> float:
    """Return the ratio of the processor times to the best accuracy that both runs reach."""
    goal = min(max(ours.accuracies), max(theirs.accuracies))

    def cpu_s(run: Result) -> float:
        return run.cpu_s * next(number for number, accuracy in enumerate(run.accuracies, 1) if accuracy >= goal)

    return cpu_s(ours) / cpu_s(theirs)


def main() -> None:
    """Print a line for each run, and one JSON line with the means."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mnist", type=Path, required=True, help="folder with MNIST's t10k files")
    parser.add_argument("--flower", required=True, help="Python interpreter that can import flwr and torch")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--split", action="append", choices=("dirichlet", "unequal"))
    given = parser.parse_args()
    figures = {}
    with tempfile.TemporaryDirectory(prefix="fedavg-data-") as data:
        write_splits(given.mnist, Path(data))
        for name in given.split or ("dirichlet", "unequal"):
            theirs, ours = [], []
            for seed in range(1, given.seeds + 1):
                theirs.append(with_flower(given.flower, Path(data, name), seed, given.rounds))
                ours.append(with_murmuration(Path(data, name), seed, given.rounds))
                for who, result in (("Flower", theirs[-1]), ("Murmuration", ours[-1])):
                    curve = " ".join(f"{100 * accuracy:.1f}" for accuracy in result.accuracies)
                    print(f"{name:<9} {seed} {who:<11} {result.cpu_s:.2f} s a round: {curve}", flush=True)
                print(f"{name:<9} {seed} The daemons take {100 * ours[-1].parents_cpu_s / ours[-1].cpu_s:.1f} %.")
            figures[name] = {
                "rounds": mean_rounds(ours),
                "rounds_of_flower": mean_rounds(theirs),
                "accuracy": statistics.fmean(one.accuracies[-1] for one in ours),
                "accuracy_of_flower": statistics.fmean(one.accuracies[-1] for one in theirs),
                "cpu_to_same_accuracy": statistics.fmean(map(cost_of_same_accuracy, ours, theirs, strict=False)),
                "cpu_per_flower": sum(one.cpu_s for one in ours) / sum(one.cpu_s for one in theirs),
                "daemons_share": statistics.median(one.parents_cpu_s / one.cpu_s for one in ours),
            }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
