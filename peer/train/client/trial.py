"""Tries a task before a device trains with it: loads its data, runs a few steps and evaluates. Imports no torch.

    command ── TrialRequest on standard input ──▶ spare (`trial_worker`) ── CommandDone | CommandFailed ──▶ command

The trial runs in a separate process (`peer.train.client.prewarming`), because it runs the team's code and torch. Its
output goes to the terminal.
"""

import contextlib
import math
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

from peer.errors import ConfigError, TrainerError
from peer.train.client import protocol
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.client.settings import TrainConfig
from peer.train.failures import describe_exit

STEPS = 2  # the first step is slower, because it allocates memory and compiles kernels
MIN_STEPS = 50  # steps per round that change a small model enough to be worth an exchange
LOOK_S = 0.2  # between two checks whether the process has ended; its children may keep the socket open
EXIT_S = 10.0  # for the exit handlers of the team's code

_prepared: list[PrewarmedTrainer] = []


class TrialRequest(msgspec.Struct, frozen=True):
    """The arguments of `run_trial`."""

    config: TrainConfig
    fits_batches: bool
    temporary: Path
    compares_rates: bool = False


class Trial(msgspec.Struct, frozen=True):
    """The result of a trial."""

    samples: int  # for training; for a stream, those of `STEPS` steps
    is_stream: bool
    batch_size: int
    has_own_batches: bool  # the team's DataLoader sets the batch size
    is_public: bool  # the task provides a public data set
    parameters: int
    trained: int  # and exchanged
    model_bytes: int  # of the largest message
    step_s: float
    device: str
    mean_bytes: tuple[tuple[int, int], ...] = ()  # (first exchange, mean message) of each stage; empty: `model_bytes`
    skipped_gpus: tuple[str, ...] = ()  # the reason for each
    rate: float | None = None  # the learning rate that suits the model; None: no rates were compared
    largest_weight: float = math.inf  # the magnitude of the largest trained parameter
    warnings: tuple[str, ...] = ()  # about the data and the model, each with its remedy
    personal: int = 0  # parameters that are trained and not exchanged
    outputs: str = ""  # as `LocalTask.outputs`
    has_samples_first: bool = True
    labels: str = ""  # as `LocalTask.labels`
    trains_on_logits: bool = False
    exact_share: float = 0.0  # of the exchanged entries, which `method.exact_tensors` leaves in float32
    has_huge_tensors: bool = False  # that half precision would round, and cannot hold
    writes_text: bool = False  # the model has a part from transformers that can generate

    @property
    def conventions(self) -> dict[str, str | bool]:
        """The parameters with which a Python file's swarm records what its model returns."""
        found: dict[str, str | bool] = {"outputs": self.outputs, "labels": self.labels}
        found["trains_on_logits"] = self.trains_on_logits
        return {name: value for name, value in found.items() if value}

    def bytes_in(self, exchanges: float) -> float:
        """Return the bytes of the messages in the first `exchanges`."""
        total = 0.0
        for first, size_bytes in reversed(self.mean_bytes or ((0, self.model_bytes),)):
            total, exchanges = total + size_bytes * max(0.0, exchanges - first), min(exchanges, first)
        return total


def batch_size_for(samples: int) -> int:
    """Return the largest batch size, 32 or 16, that gives `MIN_STEPS` steps per epoch, or else 8."""
    return next((size for size in (32, 16) if samples >= MIN_STEPS * size), 8)


@contextlib.contextmanager
def prewarm_trial(threads: int) -> Iterator[PrewarmedTrainer]:
    """Start the process of the next trial now. It stays after that trial, until the end of the block."""
    with PrewarmedTrainer.start(threads) as prewarmed:
        _prepared.append(prewarmed)
        try:
            yield prewarmed
            if not _prepared:
                dismiss(prewarmed)
        finally:
            _prepared.clear()


def dismiss(prewarmed: PrewarmedTrainer) -> None:
    """End the process after its trial. The exit handlers of the team's code run first."""
    assert isinstance(prewarmed.child, subprocess.Popen), "we have started it"
    with prewarmed, contextlib.suppress(OSError, subprocess.TimeoutExpired):
        prewarmed.connection.sendall(protocol.encode_frame(protocol.Close(1)))
        prewarmed.child.wait(EXIT_S)


def run_trial(
    config: TrainConfig, *, fits_batches: bool = False, compares_rates: bool = False, temporary: Path | None = None
) -> Trial:
    """Try a task in a child process that writes to `config.folder`. Raises `ConfigError` if the task fails.

    If `fits_batches`, the number of samples determines the batch size, unless the team's DataLoader sets it.
    If this process is killed, the child removes `temporary`, which is `config.folder` by default.
    """
    request = TrialRequest(config, fits_batches, temporary or config.folder, compares_rates)
    config.folder.mkdir(parents=True, exist_ok=True)
    with contextlib.nullcontext() if _prepared else prewarm_trial(config.train.threads):
        prewarmed = _prepared.pop()
        try:
            prewarmed.end_input(bytes(protocol.encode_result(request)))
            report = _answer(prewarmed)
        except BaseException:
            prewarmed.end()  # before the caller removes the folder
            raise
        if isinstance(report, protocol.CommandFailed):
            dismiss(prewarmed)
            raise ConfigError("\n".join(filter(None, (report.message, report.traceback.rstrip()))))
    if not isinstance(report, protocol.CommandDone):
        raise TrainerError("the trial process sent an unexpected answer")
    found: Trial = protocol.decode_result(report.result, Trial)
    return found


def _answer(prewarmed: PrewarmedTrainer) -> protocol.AnyReport:
    """Wait for the spare's report. Raises `ConfigError` if the process ends first."""
    assert isinstance(prewarmed.child, subprocess.Popen), "we have started it"
    frames = protocol.FrameDecoder()
    while prewarmed.child.poll() is None:
        if select.select([prewarmed.connection], [], [], LOOK_S)[0]:
            if not (data := prewarmed.connection.recv(1 << 16)):
                break
            for body in frames.feed(data):
                return protocol.decode_report(body)
    ending = describe_exit(prewarmed.child.wait())
    os.set_blocking(prewarmed.output, False)
    with contextlib.suppress(BlockingIOError):
        sys.stderr.write(os.read(prewarmed.output, 1 << 16).decode(errors="replace"))  # if it died before the trial
    raise ConfigError(f"the task ends the process that tries it: {ending}")
