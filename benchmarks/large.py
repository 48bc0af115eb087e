"""The cost of a round beyond training, with a large model.

    python -m benchmarks.large [--side 2500] [--rounds 4] [--devices 2] [--checkpoint-every-s 60] [--hivemind PYTHON]

Daemons on loopback, founded by `murmuration swarm new` as a user would, average a model of four times `side`²
parameters (25 M, 100 MB) after each local step. The first round does not count. In the same run, before and after,
`large_floor` measures what the local step and the exchange cost in plain code. All is per device and round:

    cpu_per_floor      CPU seconds of daemon and trainer, without the local step, of those of the plain exchange
    wall_per_floor     seconds of a round, of those of the plain local step and exchange together
    cpu_per_hivemind   CPU seconds as above, of those that hivemind's averager needs (see `large_hivemind`)
    hash_per_hivemind  CPU seconds of SHA-256 alone, for the sent and the received model, of those of hivemind
    peak_per_model     most memory that the trainer had, without that of an idle one, in models (float32)
    change_per_half    bytes of a change without its squares, of those of the whole model in half precision
    written_per_model  bytes written to files, in models (float32); it lacks mapped files
    disk_per_model     bytes that have reached the machine's disks, in models; it includes other programs

With `--adam`, the step is that of `swarm new`, so every fourth round shares squares. The plain local step is then
that of torch's fused Adam, which is its fastest.
With `--checkpoint-every-s 0`, each round has a checkpoint, as rounds of a minute or more have by default.
Prints a table and one JSON line. `--side 5000` is a model of 100 M parameters, with 4 GB of memory and 8 GB of disk.
"""

import argparse
import hashlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from threading import Barrier
from typing import NamedTuple

import psutil
import torch
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table

from benchmarks.disk_written import written_to_disks
from benchmarks.large_hivemind import measure_hivemind
from benchmarks.launcher import LISTEN, joined, on_loopback, output_of, wait_for_rounds
from benchmarks.tasks import large_task
from netsim.local_swarm import LocalDaemon
from peer.config.reading import read_swarm_file
from peer.config.template import swarm_toml
from topology.registry import ComponentSpec

# The floor is the least that a round can cost: the same bytes, moved by as little code as possible.
#
#     local step    forward, backward, one step of the optimizer in plain torch
#     exchange      hash, write, read, encrypt and send the local model; receive, decrypt, hash and write the other
#                   one; compute its norm and the mean of both
#
# One process sends float32 to itself over TCP on loopback, so it pays for one model sent and one received. Nothing
# waits for the disk. One such process runs for each device, because devices share the machine, too.

REPEATS = 3
PIECE = 1 << 20  # hashed and written while it is in the cache
MESSAGE = 65_519  # of the Noise protocol, without its tag
TAG = 16
KEY = ChaCha20Poly1305(bytes(32))


class Cost(NamedTuple):
    """Seconds by the clock, and of processors."""

    wall_s: float
    cpu_s: float


def measure_floor(side: int, folder: Path, devices: int, *, has_adam: bool = False) -> tuple[Cost, Cost]:
    """Return what a local step and an exchange cost each of `devices` that do them at the same time."""
    spawn = get_context("spawn")
    with (
        spawn.Manager() as manager,
        ProcessPoolExecutor(devices, mp_context=spawn) as pool,
    ):
        one = partial(_measure_one, side, manager.Barrier(devices), has_adam=has_adam)
        steps, exchanges = zip(*pool.map(one, (folder / f"floor-{n}" for n in range(devices))), strict=True)
    return mean(steps), mean(exchanges)


def mean(costs: Sequence[Cost]) -> Cost:
    """Return the mean of several."""
    return Cost(*(sum(column) / len(costs) for column in zip(*costs, strict=True)))


def _measure_one(side: int, barrier: Barrier, folder: Path, *, has_adam: bool) -> tuple[Cost, Cost]:
    folder.mkdir(exist_ok=True)
    model = large_task.model(side)
    batch = torch.randn(32, side), torch.randn(32, side)
    new_optimizer = partial(torch.optim.Adam, fused=True) if has_adam else torch.optim.SGD
    optimizer = new_optimizer(model.parameters(), lr=1e-6)

    def step() -> None:
        optimizer.zero_grad()
        large_task.loss(model, batch).backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()

    x = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    return _cost(step, barrier), _cost(lambda: exchange(x, folder), barrier)


def _cost(work: Callable[[], None], barrier: Barrier) -> Cost:
    """Return the mean of three times, after one that does not count; all devices begin together."""
    work()
    barrier.wait()
    began, began_cpu = time.perf_counter(), time.process_time()
    for _ in range(REPEATS):
        work()
    return Cost((time.perf_counter() - began) / REPEATS, (time.process_time() - began_cpu) / REPEATS)


def hash_cpu_s(size_bytes: int) -> float:
    """Return the CPU seconds of SHA-256 for so many bytes that are in the cache."""
    piece, began = os.urandom(PIECE), time.process_time()
    for _ in range(size_bytes // PIECE):
        hashlib.sha256(piece)
    return time.process_time() - began


def exchange(x: torch.Tensor, folder: Path) -> None:
    """Send the model `x` [D] to this process, and average it with the received copy."""
    own, other = folder / "own", folder / "other"
    _write(own, x.numpy().data.cast("B"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        sender = threading.Thread(target=_send, args=(own, server.getsockname()))
        sender.start()
        connection, _ = server.accept()
        with connection:
            _receive(connection, other, 4 * len(x))
        sender.join()
    theirs = torch.from_file(str(other), size=len(x))
    assert torch.linalg.vector_norm(theirs).isfinite()
    x.lerp_(theirs, 0.5)
    for path in (own, other):
        path.unlink()


def _write(path: Path, data: memoryview) -> None:
    digest = hashlib.sha256()
    with path.open("wb", buffering=0) as file:
        for start in range(0, len(data), PIECE):
            digest.update(data[start : start + PIECE])
            file.write(data[start : start + PIECE])


def _send(path: Path, address: tuple[str, int]) -> None:
    nonce = 0
    with path.open("rb", buffering=0) as file, socket.create_connection(address) as connection:
        while piece := file.read(16 * MESSAGE):
            sealed = []
            for start in range(0, len(piece), MESSAGE):
                sealed.append(KEY.encrypt(nonce.to_bytes(12, "big"), piece[start : start + MESSAGE], None))
                nonce += 1
            connection.sendall(b"".join(sealed))


def _receive(connection: socket.socket, path: Path, size_bytes: int) -> None:
    digest, nonce = hashlib.sha256(), 0
    buffer = memoryview(bytearray(16 * (MESSAGE + TAG)))
    with path.open("wb", buffering=0) as file:
        while size_bytes:
            num_messages = min(16, -(-size_bytes // MESSAGE))
            length = min(size_bytes, 16 * MESSAGE) + num_messages * TAG
            _fill(connection, buffer[:length])
            opened = []
            for start in range(0, length, MESSAGE + TAG):
                sealed = buffer[start : min(start + MESSAGE + TAG, length)]
                opened.append(KEY.decrypt(nonce.to_bytes(12, "big"), sealed, None))
                nonce += 1
            piece = b"".join(opened)
            digest.update(piece)
            os.write(file.fileno(), piece)
            size_bytes -= len(piece)


def _fill(connection: socket.socket, buffer: memoryview) -> None:
    while buffer:
        count = connection.recv_into(buffer)
        assert count, "the sender is gone"
        buffer = buffer[count:]


IDLE_TRAINER = "import peer.train.trainer.kinds, psutil; print(psutil.Process().memory_info().rss)"
MB = 1e6


class Usage(NamedTuple):
    """The resources that a device's daemon and trainer have used so far."""

    daemon_cpu_s: float
    trainer_cpu_s: float
    written_bytes: int
    peak_bytes: int  # of the trainer


class Round(NamedTuple):
    """Means per device and round."""

    wall_s: float
    daemon_cpu_s: float
    trainer_cpu_s: float
    written_bytes: float
    peak_bytes: int
    change_bytes: int  # of the first round; 0: the swarm sends whole models
    disk_bytes: float


class Choices(NamedTuple):
    """The settings that differ from those of `swarm new`."""

    codec: str = ""
    sampler: str = ""
    checkpoint_every_s: float | None = None
    has_adam: bool = False


def measure(side: int, rounds: int, devices: int, folder: Path, choices: Choices) -> Round:
    """Have `devices` daemons do `rounds` rounds, after one that does not count."""
    daemons = _founded(side, devices, folder, choices)
    with on_loopback(daemons):
        wait_for_rounds(daemons, 1)
        change_bytes = max((path.stat().st_size for path in daemons[0].folder.rglob("changes/newest")), default=0)
        before, began = [_usage(daemon) for daemon in daemons], time.monotonic()
        disk_before = written_to_disks()
        wait_for_rounds(daemons, 1 + rounds)
        disk_bytes = (written_to_disks() - disk_before) / len(daemons) / rounds
        after, wall_s = [_usage(daemon) for daemon in daemons], time.monotonic() - began
    spent = [[b - a for a, b in zip(*pair, strict=True)] for pair in zip(before, after, strict=True)]
    daemon_s, trainer_s, written, _ = (sum(column) / len(daemons) / rounds for column in zip(*spent, strict=True))
    peak_bytes = max(usage.peak_bytes for usage in after)
    return Round(wall_s / rounds, daemon_s, trainer_s, written, peak_bytes, change_bytes, disk_bytes)


def _founded(side: int, count: int, folder: Path, choices: Choices) -> list[LocalDaemon]:
    """Return `count` devices of a new swarm, which exchange after each local step."""
    codec, sampler, every_s, has_adam = choices
    data = folder / "side.txt"
    data.write_text(str(side))
    devices = [folder / str(number) for number in range(count)]
    first = devices[0]
    task = ["--task", large_task.__file__, "--param", f"side={side}", "--data", str(data)]
    output_of("swarm", "new", first, *task, "--admission", "open", *LISTEN, "-y")
    swarm = read_swarm_file(first / "swarm.toml")
    method = replace(swarm.method, local_steps=1, batch_size=32)
    if not has_adam:
        method = replace(method, step=ComponentSpec("sgd", {"lr": 0.1}), squares_every=0)
    if codec:
        method = replace(method, codec=ComponentSpec(codec) if codec != "none" else None)
    rounds = replace(swarm.rounds, start_members=count, quorum=1.0, interval_s=0.0, versions=False)
    partners = ComponentSpec(sampler) if sampler else swarm.sampler
    (first / "swarm.toml").write_text(swarm_toml(replace(swarm, method=method, rounds=rounds, sampler=partners)))
    return joined(devices, data, every_s)


def _usage(daemon: LocalDaemon) -> Usage:
    assert daemon.process is not None
    process = psutil.Process(daemon.process.pid)
    (trainer,) = process.children()
    written = sum(one.io_counters().write_chars for one in (process, trainer))
    status = Path(f"/proc/{trainer.pid}/status").read_text().splitlines()
    peak = next(1024 * int(line.split()[1]) for line in status if line.startswith("VmHWM"))
    return Usage(sum(process.cpu_times()[:2]), sum(trainer.cpu_times()[:2]), written, peak)


def ratios(found: Round, step: Cost, exchange: Cost, side: int, hivemind_cpu_s: float | None) -> dict[str, float]:
    """Return the figures by name."""
    beyond_training_s = found.daemon_cpu_s + found.trainer_cpu_s - step.cpu_s
    model_bytes = 4 * large_task.LAYERS * (side * side + side)
    beside = {}
    if hivemind_cpu_s:
        beside["cpu_per_hivemind"] = beyond_training_s / hivemind_cpu_s
        beside["hash_per_hivemind"] = hash_cpu_s(model_bytes) / hivemind_cpu_s  # two models in half precision
    idle = int(subprocess.run([sys.executable, "-c", IDLE_TRAINER], check=True, capture_output=True).stdout)
    return {
        "cpu_per_floor": beyond_training_s / exchange.cpu_s,
        "wall_per_floor": found.wall_s / (step.wall_s + exchange.wall_s),
        **beside,
        "peak_per_model": (found.peak_bytes - idle) / model_bytes,
        "change_per_half": found.change_bytes / (model_bytes / 2),
        "written_per_model": found.written_bytes / model_bytes,
        "disk_per_model": found.disk_bytes / model_bytes,
        "transfer_mb_per_cpu_s": 2 * model_bytes / MB / found.daemon_cpu_s,
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--side", type=int, default=2500, help="of the four matrices of the model")
    parser.add_argument("--rounds", type=int, choices=range(1, 9), default=4, help="that count; the log tells of nine")
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--hivemind", default="", help="Python interpreter that can import hivemind")
    parser.add_argument("--sampler", default="", help="whom a device exchanges with; default: as a new swarm")
    parser.add_argument("--codec", default="", help="of snapshots; default: what a new swarm has; none: float32")
    parser.add_argument("--checkpoint-every-s", type=float, help="seconds; default: as a new device")
    parser.add_argument("--adam", action="store_true", help="keep the local step and the squares of a new swarm")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory(prefix="murmuration-bench-") as name:
        folder = Path(name)
        before = measure_floor(arguments.side, folder, arguments.devices, has_adam=arguments.adam)
        choices = Choices(arguments.codec, arguments.sampler, arguments.checkpoint_every_s, arguments.adam)
        found = measure(arguments.side, arguments.rounds, arguments.devices, folder, choices)
        after = measure_floor(arguments.side, folder, arguments.devices, has_adam=arguments.adam)
    step, exchange = (mean(pair) for pair in zip(before, after, strict=True))
    width = large_task.LAYERS * (arguments.side**2 + arguments.side)
    given = arguments.hivemind
    hivemind = Cost(*measure_hivemind(given, width, arguments.devices)) if given else None
    table = Table(title=f"A round with {large_task.LAYERS * arguments.side**2 / 1e6:.0f} M parameters, per device")
    for title in ("", "seconds", "CPU seconds"):
        table.add_column(title, justify="right" if title else "left")
    rows = {"plain local step": step, "plain exchange": exchange}
    if hivemind:
        rows["hivemind's averager"] = hivemind
    for title, cost in rows.items():
        table.add_row(title, f"{cost.wall_s:.2f}", f"{cost.cpu_s:.2f}")
    table.add_row("round", f"{found.wall_s:.2f}", f"{found.daemon_cpu_s + found.trainer_cpu_s:.2f}")
    table.add_row("  daemon", "", f"{found.daemon_cpu_s:.2f}")
    table.add_row("  trainer", "", f"{found.trainer_cpu_s:.2f}")
    Console().print(table)
    figures = ratios(found, step, exchange, arguments.side, hivemind and hivemind.cpu_s)
    load = os.getloadavg()[0]
    print(json.dumps({"benchmark": "large", **{n: round(v, 2) for n, v in figures.items()}, "load": round(load, 1)}))


if __name__ == "__main__":
    main()
