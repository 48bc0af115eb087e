"""Chooses the torch device, and tries it. Imports torch."""

import torch

from aggregation.param_space import GPUS_ON_A_BUS
from peer.errors import TrainerError
from peer.train.client.notices import GPU_NOT_USED, NoticeHook, Topic
from peer.train.failures import Attempt, summary_of
from peer.train.hardware.drivers import remedy, unused_gpu

CPU = torch.device("cpu")
GPU_NAMES = {"cuda": "CUDA", "xpu": "Intel", "mps": "Apple"}
"""The kinds of GPU, in the order in which "auto" tries them. torch calls AMD's GPUs "cuda" too."""


def _ignore(_event: object, _detail: str) -> None:
    pass


def choose_device(name: str, on_notice: NoticeHook = _ignore) -> torch.device:
    """Return the torch device `name`, and make it this thread's current one. Raises `TrainerError` if it fails.

    "auto" is the first GPU that works, or else the CPU. `on_notice` gets the reason for each GPU that it skips.
    """
    if name != "auto":
        return _tried(name)
    names = [f"{kind}:{index}" for kind in GPU_NAMES for index in range(num_gpus(kind))]
    for gpu in names:
        try:
            return _tried(gpu)
        except TrainerError as error:
            on_notice("gpu_not_used", str(error))
    if not names and (unused := unused_gpu()) is not None:
        on_notice("gpu_not_used", f"{unused.says}. {unused.do}")
    return CPU


def with_gpu_notice(on_notice: NoticeHook) -> NoticeHook:
    """Return a hook for `choose_device` and `device_for` that also tells the operator."""

    def report(event: Topic | str, reason: str) -> None:
        on_notice(event, reason)
        on_notice(GPU_NOT_USED, f"Training skips a GPU, because {reason.removesuffix('.')}.")

    return report


def num_gpus(kind: str) -> int:
    """Return how many GPUs of this kind torch finds."""
    module = getattr(torch, kind)
    return int(module.device_count()) if module.is_available() else 0


def _tried(name: str) -> torch.device:
    """Return the device `name` after a small computation. torch also lists GPUs that are full or too old for it."""
    kind, _, number = name.partition(":")
    if kind == "cpu":
        return CPU
    index, count = int(number or 0), num_gpus(kind)
    if index >= count:
        found = f"no {GPU_NAMES[kind]} GPU" if not count else f"only {', '.join(f'{kind}:{n}' for n in range(count))}"
        unused = None if count else unused_gpu()
        otherwise = "" if unused is None else f". {unused.do}"
        raise TrainerError(f'device = {name!r}: torch finds {found} here; set train.device = "auto"{otherwise}')
    device = torch.device(kind, index)
    try:
        make_current(device)
        ones = torch.ones(8, 8, device=device)
        (ones @ ones).sum().item()
    except (RuntimeError, AssertionError) as error:  # torch raises both for a broken installation
        lacks_kernels = kind == "cuda" and "no kernel image" in str(error)  # the card is too old or too new
        do = f". {remedy('NVIDIA')}" if lacks_kernels else ""
        summary = summary_of(error)
        raise TrainerError(f"{device} cannot compute: {summary}{do}", summary.cause) from error
    return device


def device_for(
    model: torch.nn.Module, device: torch.device, name: str, on_notice: NoticeHook = _ignore
) -> torch.device:
    """Return `device`, which `choose_device(name)` gave, unless `model` needs float64 and the device lacks it.

    Then "auto" means the CPU, and any other name raises `TrainerError`.
    """
    if has_float64(device) or all(tensor.dtype != torch.float64 for tensor in (*model.parameters(), *model.buffers())):
        return device
    reason = f"the model has tensors in float64, which {device} lacks"
    if name != "auto":
        raise TrainerError(f'{reason}; set train.device = "cpu"')
    on_notice("gpu_not_used", reason)
    return CPU


def make_current(device: torch.device) -> None:
    """Make `device` the default GPU of this thread. Otherwise torch occupies GPU 0 for queries and pinned memory."""
    if device.type in GPUS_ON_A_BUS:
        getattr(torch, device.type).set_device(device)


def spare_bytes_on(device: torch.device) -> int:
    """Return the memory of a GPU that stays free at this process's peak. It is 0 without a memory of its own."""
    if device.type not in GPUS_ON_A_BUS:
        return 0
    module = getattr(torch, device.type)
    spare_bytes = module.get_device_properties(device).total_memory - module.max_memory_allocated(device)
    with Attempt():  # some drivers cannot count the memory of other programs
        spare_bytes = min(spare_bytes, module.mem_get_info(device)[0])
    return int(spare_bytes)


def has_float64(device: torch.device) -> bool:
    """Return whether the device supports float64. Apple's GPUs and many of Intel's do not."""
    if device.type == "xpu":
        return bool(torch.xpu.get_device_properties(device).has_fp64)
    return device.type != "mps"
