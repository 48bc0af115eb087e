"""The findings of `doctor` about the GPU. Its functions load torch."""

import importlib.util
import os
from collections.abc import Iterator
from importlib.metadata import version

from peer.config.peer_file import TrainSettings
from peer.errors import TrainerError, need
from peer.status.device import Finding, Status
from peer.train.client.prewarming import environment_for
from peer.train.failures import describe_error
from peer.train.hardware.drivers import unused_gpu

TOPIC = "GPU"
REPAIR = 'Check the driver, and whether your build of torch supports this GPU. Or set train.device = "cpu".'


def gpu_findings(train: TrainSettings, status: Status | None) -> list[Finding]:
    """Return whether the GPU of a device works. A GPU on which its trainer runs is left alone."""
    if not train.enabled or train.device == "cpu" or importlib.util.find_spec("torch") is None:
        return []
    in_use = "" if status is None or status.trainer.failures else status.trainer.device
    if in_use not in ("", "cpu"):
        return [Finding(TOPIC, "fine", f"The trainer computes on {in_use}.")]
    return list(_tried(train.device, trains_on_cpu=bool(in_use)))


def _tried(name: str, *, trains_on_cpu: bool = False) -> Iterator[Finding]:
    from peer.train.hardware.devices import GPU_NAMES, choose_device, num_gpus

    if name == "auto" and not any(map(num_gpus, GPU_NAMES)):
        yield _without_gpu()
        return
    failures: list[str] = []
    try:
        device = choose_device(name, lambda _event, detail: failures.append(detail))
    except TrainerError as error:
        yield Finding(TOPIC, "problem", f"{error}.", REPAIR)
        return
    for failure in failures:
        yield Finding(TOPIC, "note", f"Training skips a GPU. {failure}.", REPAIR)
    if device.type != "cpu" and trains_on_cpu:
        yield Finding(TOPIC, "note", f"{device} works. But the running trainer uses the CPU.", "Restart the device.")
    elif device.type != "cpu":
        yield Finding(TOPIC, "fine", f"{device} works.")


def _without_gpu() -> Finding:
    unused = unused_gpu()
    if unused is None:
        return Finding(TOPIC, "fine", "torch finds no GPU, so training uses the CPU.")
    return Finding(TOPIC, "note", f"Training uses the CPU, because {unused.says}.", unused.do)


def compared_with_cpu(name: str) -> Iterator[Finding]:
    """Yield whether training on the torch device `name` gives the CPU's model. Raises `ConfigError` without torch."""
    need("torch")
    os.environ.update(environment_for(1))
    from peer.train.doctor.check import LIMITS, ROUNDS, STEPS, comparisons
    from peer.train.hardware.devices import choose_device

    name = "auto" if name == "cpu" else name
    found = list(_tried(name))
    yield from found
    if found[-1].level == "problem":
        return
    device = choose_device(name)
    if device.type == "cpu":
        yield Finding(TOPIC, "problem", "There is no working GPU to compare with the CPU.")
        return
    report = f'Set train.device = "cpu". Report this output, with the name of your GPU and torch {version("torch")}.'
    try:
        for one in comparisons(device):
            says = (
                f"After {ROUNDS * STEPS} steps in {one.precision} and a restart, the model differs from the CPU's by "
                f"{one.difference:.2%} of its progress. The limit is {LIMITS[one.precision]:.0%}."
            )
            yield Finding(TOPIC, "fine", says) if one.agrees else Finding(TOPIC, "problem", says, report)
    except Exception as error:  # a driver may cause any error
        yield Finding(TOPIC, "problem", f"Training on {device} fails: {describe_error(error)}.", report)
