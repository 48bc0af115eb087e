"""Finds a GPU's driver without torch, and names the build of torch that suits it.

CUDA 13 needs NVIDIA's driver 580 and a card of compute capability 7.5. `deploy/install.py` has the same rule.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import version
from typing import NamedTuple

TOOLS = {"nvidia-smi": "NVIDIA", "rocm-smi": "AMD", "xpu-smi": "Intel"}  # programs that come with a driver
INDEX = "https://download.pytorch.org/whl"
CUDA_13_DRIVER, CUDA_12_DRIVER = 580, 525
CUDA_13_CAPABILITY = 7.5
CUDA_12_6_CAPABILITY = 9.0  # the newest cards that the build for CUDA 12.6 knows
QUERY_S = 10.0


class UnusedGpu(NamedTuple):
    """A GPU that torch does not use, and the remedy."""

    says: str
    do: str


class _Card(NamedTuple):
    driver: int
    capability: float


def unused_gpu() -> UnusedGpu | None:
    """Describe the GPU of a machine on which torch finds none. None: there is no driver, or the user hides the GPU."""
    maker = next((maker for tool, maker in TOOLS.items() if shutil.which(tool)), "")
    if not maker or os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    return UnusedGpu(f"this machine has {maker}'s driver, but torch {version('torch')} finds no GPU", remedy(maker))


def remedy(maker: str) -> str:
    """Return the sentence that tells how to get a torch for this machine's GPU."""
    if maker != "NVIDIA":
        return _install("xpu") if maker == "Intel" else "Install torch for this GPU: https://pytorch.org/get-started"
    card = _nvidia_card()
    if card is None:
        return "nvidia-smi finds no GPU either. Check the driver, and restart the machine after an update."
    if card.driver >= CUDA_13_DRIVER and card.capability >= CUDA_13_CAPABILITY:
        return _install("cu130")
    if card.driver >= CUDA_12_DRIVER and card.capability <= CUDA_12_6_CAPABILITY:
        return _install("cu126")
    return f"Update the driver from {card.driver} to {CUDA_13_DRIVER} or newer."


def _install(build: str) -> str:
    wanted = f"torch=={version('torch').partition('+')[0]}+{build}"
    command = f"{shlex.quote(sys.executable)} -m pip install {wanted} --index-url {INDEX}/{build}"
    return f"Install the build of torch for this GPU: `{command}`"


def _nvidia_card() -> _Card | None:
    """Return the first card. A driver that cannot report its capability is too old for any build."""
    for fields in ("driver_version,compute_cap", "driver_version"):
        command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=QUERY_S, check=False)  # noqa: S603
        except (OSError, subprocess.TimeoutExpired):
            return None
        if found := re.match(r"(\d+)[\d.]*(?:, (\d+\.\d+))?", done.stdout):
            return _Card(int(found[1]), float(found[2] or 0))
    return None
