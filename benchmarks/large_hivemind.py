"""The cost of hivemind's averager for the exchange of `benchmarks.large`.

`measure_hivemind(PYTHON, ...)` runs this file alone with an interpreter in whose environment hivemind is installed. All
devices are in that one process, each with a DHT and an averager of its own, which are processes, too. They average
vectors in half precision, all in one group. What counts is all from the end of the local steps until the mean is in the
model: the copies in and out, matchmaking, and the exchange. hivemind writes nothing to the disk.
"""

import importlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

ROUNDS = 4  # after one that does not count
DEADLINE_S = 600


class Cost(NamedTuple):
    """Seconds by the clock, and of processors: per device and round."""

    wall_s: float
    cpu_s: float


def measure_hivemind(python: str, width: int, devices: int) -> Cost:
    """Return what it costs to average models of `width` parameters. Raises `SystemExit` when hivemind cannot run."""
    command = [python, str(Path(__file__).resolve()), str(width), str(devices)]
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"} | {"OMP_NUM_THREADS": "1"}
    try:
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    except OSError as error:
        raise SystemExit(f"--hivemind: {python} cannot be run: {error.strerror}") from error
    if done.returncode:
        reason = done.stderr.strip().splitlines()[-1:] or ["no reason given"]
        raise SystemExit(f"{python} could not run hivemind: {reason[0]}")
    return Cost(*json.loads(done.stdout.splitlines()[-1]))


def average(width: int, devices: int) -> Cost:
    """Average random models with the hivemind that this interpreter finds; return what a round cost."""
    torch, hivemind = importlib.import_module("torch"), importlib.import_module("hivemind")
    averaging = importlib.import_module("hivemind.averaging")
    compression = importlib.import_module("hivemind.compression")
    models = [torch.randn(width) for _ in range(devices)]
    expected = torch.stack(models).mean(dim=0) if devices * width < 1e8 else None
    on_loopback = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "nat_port_map": False, "start": True}
    first = hivemind.DHT(**on_loopback)
    known = first.get_visible_maddrs()
    others = [hivemind.DHT(initial_peers=known, **on_loopback) for _ in range(devices - 1)]
    averagers = [
        averaging.DecentralizedAverager(
            [torch.zeros(width)],
            dht,
            start=True,
            prefix="large",
            target_group_size=devices,
            min_group_size=devices,
            min_matchmaking_time=1.0,
            request_timeout=1.0,
            compression=compression.Float16Compression(),
            initial_group_bits="",
        )
        for dht in (first, *others)
    ]
    _average_once(models, averagers)
    if expected is not None and not torch.allclose(models[0], expected, atol=0.01):
        raise SystemExit("hivemind did not average all models")
    began, began_cpu = time.perf_counter(), _cpu_s()
    for _ in range(ROUNDS):
        _average_once(models, averagers)
    cost = Cost((time.perf_counter() - began) / ROUNDS, (_cpu_s() - began_cpu) / devices / ROUNDS)
    for part in (*averagers, first, *others):
        part.shutdown()
    return cost


def _average_once(models: list[Any], averagers: list[Any]) -> None:
    for model, averager in zip(models, averagers, strict=True):
        with averager.get_tensors() as (inside,):
            inside.copy_(model)
    for step in [averager.step(wait=False, timeout=DEADLINE_S) for averager in averagers]:
        if step.result(timeout=DEADLINE_S) is None:
            raise SystemExit("hivemind found no group")
    for model, averager in zip(models, averagers, strict=True):
        with averager.get_tensors() as (inside,):
            model.copy_(inside)


def _cpu_s() -> float:
    """Return the CPU seconds of this process and all below it."""
    psutil = importlib.import_module("psutil")
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:2]) for process in (own, *own.children(recursive=True)))


if __name__ == "__main__":
    print(json.dumps(average(int(sys.argv[1]), int(sys.argv[2]))))
