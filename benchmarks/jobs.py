"""Ten short jobs at three sites, beside Flower's deployment runtime, with real processes on loopback.

    python -m benchmarks.jobs --flower PYTHON [--jobs 10]
    python -m benchmarks.jobs --endurance 50

PYTHON is an interpreter with flwr and torch. Each job trains a perceptron on scikit-learn's digits for three rounds of
one epoch. The jobs differ in width and rate. They run as a Flower app on a SuperLink with three SuperNodes, as the same
app through `job submit --flower`, and as a plain script. All jobs are submitted in a row, without waiting for results.
The time is from the first submission to the last result. Accuracy is on a fifth of the digits, which no site has.

`--endurance N` runs the script N times at two sites, one job after the other. It compares each daemon after five jobs
and after N.

Flower has its default settings, but no TLS, telemetry or update check. The app declares no dependencies, so Flower
installs nothing.
"""

import argparse
import contextlib
import itertools
import json
import os
import shutil
import socket
import statistics
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import torch
from sklearn.datasets import load_digits

from benchmarks.launcher import LISTEN, MURMURATION, Processes, output_of, processes
from benchmarks.tasks.digits_app.digits_task import accuracy, network, read
from peer.config.template import change_setting

APP = Path(__file__).parent / "tasks" / "digits_app"
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "UV_OFFLINE": "1",
}
SITES = ("north", "south", "west")
FOUNDER, PAIR = SITES[0], SITES[:2]
WIDTHS, RATES, ROUNDS = (16, 32, 64, 128, 256), (0.2, 0.5), 3
FIRST_JOBS = 5  # of an endurance run
REST_S = 5.0  # for the daemons to close what a job has left
LOOK_S, DEADLINE_S = 0.1, 3600.0


class Job(NamedTuple):
    """One experiment."""

    name: str
    width: int
    rate: float

    @property
    def run_config(self) -> str:
        return f"width={self.width} rate={self.rate} rounds={ROUNDS}"

    def as_app(self) -> tuple[object, ...]:
        return "--flower", ".", "--run-config", self.run_config

    def as_script(self) -> tuple[object, ...]:
        return "--", "python", "digits_script.py", "{data}", self.width, self.rate, ROUNDS


class Result(NamedTuple):
    """The time of all jobs, and the accuracy of each."""

    time_s: float
    accuracies: list[float]


class Usage(NamedTuple):
    """What an idle daemon holds."""

    resident_bytes: int
    open_files: int
    threads: int


def write_digits(folder: Path) -> list[Path]:
    """Write every fifth of scikit-learn's digits to `test.npz`. Deal out the others, and return the sites' files."""
    images, labels = load_digits(return_X_y=True)
    rows = np.arange(len(labels))
    shares = np.array_split(np.random.default_rng(1).permutation(rows[rows % 5 > 0]), len(SITES))
    for name, share in zip(("test", *SITES), (rows[::5], *shares), strict=True):
        np.savez(folder / name, x=images[share] / 16, y=labels[share])
    return [folder / f"{site}.npz" for site in SITES]


def accuracy_of(weights: Path, test: Path) -> float:
    """Score a saved perceptron of any width."""
    state = torch.load(weights)
    model = network(len(state["0.bias"]))
    model.load_state_dict(state)
    return accuracy(model, read(str(test)))


@contextlib.contextmanager
def _new_run(**variables: str) -> Iterator[Processes]:
    """Yield a run whose folder has the data, and a copy of the app in `app`."""
    with (
        tempfile.TemporaryDirectory(prefix="jobs-") as folder,
        processes(Path(folder), DEADLINE_S, FLWR_HOME=folder, **ENVIRONMENT, **variables) as run,
    ):
        write_digits(run.folder)
        shutil.copytree(APP, run.folder / "app", ignore=shutil.ignore_patterns("__*"))
        yield run


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


def _wait_for_text(run: Processes, log: Path, text: str) -> None:
    run.until(lambda: text in log.read_text())


def with_flower(python: Path, jobs: Sequence[Job]) -> Result:
    """Run the jobs with `flwr run`. A job's result is the file that its ServerApp saves."""
    with _new_run(PATH=f"{python.parent}:{os.environ['PATH']}", PYTHONPATH="") as run:
        port = _free_port()
        link = f"127.0.0.1:{port}"
        (run.folder / "config.toml").write_text(f'[superlink.sites]\naddress = "{link}"\ninsecure = true\n')
        _wait_for_text(run, run.start("link", "flower-superlink", "--insecure", "--port", port), "Uvicorn running")
        for site in SITES:
            options = "--superlink", link, "--port", _free_port(), "--node-config", f'data="{run.folder / site}.npz"'
            _wait_for_text(run, run.start(site, "flower-supernode", "--insecure", *options), "SuperNode ID")
        models = [run.folder / f"{job.name}.pt" for job in jobs]
        began_s = time.monotonic()
        for job, model in zip(jobs, models, strict=True):
            run.start(job.name, "flwr", "run", "app", "sites", "--run-config", f'{job.run_config} output="{model}"')
            run.running[-1].wait()
        run.until(lambda: all(map(zipfile.is_zipfile, models)), LOOK_S)  # a file that is half written is none
        return Result(time.monotonic() - began_s, [accuracy_of(model, run.folder / "test.npz") for model in models])


@contextlib.contextmanager
def _sites(sites: Sequence[str]) -> Iterator[tuple[Processes, Callable[..., str]]]:
    """Yield running sites that accept the founder's jobs, and a function that runs a command in the app."""
    with _new_run() as run:
        variables = (f"{name}={value}" for name, value in ENVIRONMENT.items())
        call = partial(output_of, prefix=("env", "-C", str(run.folder / "app"), *variables), limit_s=DEADLINE_S)

        def start(site: str, *words: object) -> None:
            call(*words, "--data", run.folder / f"{site}.npz", "--node-config", "data={data}", "-y", *LISTEN)
            change_setting(run.folder / site / "peer.toml", "reach", "portmap", False)
            _wait_for_text(run, run.start(site, *MURMURATION, "run", site), "daemon_started")

        start(FOUNDER, "swarm", "new", run.folder / FOUNDER, "--jobs")
        ticket = call("invite", run.folder / FOUNDER, "--uses", len(sites) - 1).strip()
        for site in sites[1:]:
            start(site, "join", ticket, run.folder / site, "--approval", "founders", "--no-run")
        logs = [run.folder / f"{site}.log" for site in sites]
        run.until(lambda: all(log.read_text().count("link_up") >= len(sites) - 1 for log in logs))
        yield run, call


def with_murmuration(form: Callable[[Job], tuple[object, ...]], jobs: Sequence[Job]) -> Result:
    """Run the jobs with `job submit`. A job has its result when the founder's `job wait` ends."""
    with _sites(SITES) as (run, call):
        founder = run.folder / FOUNDER
        began_s = time.monotonic()
        for job in jobs:
            call("job", "submit", founder, "--name", job.name, "-y", *form(job))
        for job in jobs:
            call("job", "wait", job.name, founder)
        time_s = time.monotonic() - began_s
        models = [run.folder / f"{job.name}.pt" for job in jobs]
        for job, model in zip(jobs, models, strict=True):
            call("export", founder / "jobs" / job.name, "-o", model)
        return Result(time_s, [accuracy_of(model, run.folder / "test.npz") for model in models])


def compare(python: Path, num_jobs: int) -> dict[str, float]:
    """Print a line for each side, and return the figures."""
    grid = itertools.islice(itertools.cycle(itertools.product(WIDTHS, RATES)), num_jobs)
    jobs = [Job(f"job-{number}", width, rate) for number, (width, rate) in enumerate(grid, 1)]
    sides = {
        "flower": partial(with_flower, python),
        "app": partial(with_murmuration, Job.as_app),
        "script": partial(with_murmuration, Job.as_script),
    }
    figures: dict[str, float] = {}
    for name, side in sides.items():
        time_s, accuracies = side(jobs)
        print(f"{name:<6} {time_s:6.1f} s:", *(f"{100 * one:.1f}" for one in accuracies), flush=True)
        figures |= {f"{name}_s": time_s, f"{name}_accuracy": statistics.fmean(accuracies)}
    return figures | {f"{name}_per_flower": figures[f"{name}_s"] / figures["flower_s"] for name in ("app", "script")}


def _usages(run: Processes, num_jobs: int) -> list[Usage]:
    """Print and return the usage of each daemon."""
    time.sleep(REST_S)
    daemons = [psutil.Process(process.pid) for process in run.running]
    usages = [Usage(one.memory_info().rss, one.num_fds(), one.num_threads()) for one in daemons]
    for site, (size_bytes, files, threads) in zip(PAIR, usages, strict=True):
        print(
            f"{num_jobs:3} jobs: {site:<5} {size_bytes / 1e6:.1f} MB, {files} open files, {threads} threads", flush=True
        )
    return usages


def _size_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def endure(num_jobs: int) -> dict[str, float]:
    """Return the largest growth of a daemon since the fifth job, as ratios, and the largest folder of a job."""
    with _sites(PAIR) as (run, call):
        usages = []
        for number in range(1, num_jobs + 1):
            job = Job(f"job-{number}", WIDTHS[0], RATES[-1])
            call("job", "submit", run.folder / FOUNDER, "--name", job.name, "-y", *job.as_script())
            call("job", "wait", job.name, run.folder / FOUNDER)
            if number in (FIRST_JOBS, num_jobs):
                call("job", "wait", job.name, run.folder / PAIR[1])
                usages.append(_usages(run, number))
        growth = np.divide(usages[-1], usages[0]).max(axis=0).tolist()
        return {f"growth_of_{name}": ratio for name, ratio in zip(Usage._fields, growth, strict=True)} | {
            "largest_job_bytes": max(map(_size_bytes, run.folder.glob("*/jobs/job-*"))),
            "model_bytes": sum(tensor.nbytes for tensor in network(WIDTHS[0]).parameters()),
        }


def main() -> None:
    """Print the single results, and one JSON line with the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choice = parser.add_mutually_exclusive_group(required=True)
    choice.add_argument("--flower", type=Path, help="Python interpreter that can import flwr and torch")
    choice.add_argument("--endurance", type=int, metavar="N", help="compare the daemons after five jobs and after N")
    parser.add_argument("--jobs", type=int, default=10, help="number of jobs beside Flower")
    given = parser.parse_args()
    if given.endurance is not None and given.endurance <= FIRST_JOBS:
        parser.error(f"--endurance must be above {FIRST_JOBS}")
    print(json.dumps(compare(given.flower.absolute(), given.jobs) if given.flower else endure(given.endurance)))


if __name__ == "__main__":
    main()
