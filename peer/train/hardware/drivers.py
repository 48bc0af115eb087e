"""Finds a GPU's driver without torch, and names the build of torch that suits it.

`deploy/install.py` imports this file before any package is installed, so it may use only the standard library.
"""

import importlib.util
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

TOOLS = {"nvidia-smi": "NVIDIA", "rocm-smi": "AMD", "xpu-smi": "Intel"}  # programs that come with a driver
INDEX = "https://download.pytorch.org/whl"
ALL_BUILDS = "https://pytorch.org/get-started"
JETSONS = (53, 62, 72, 87)  # compute capabilities of the Jetsons up to the Orin
OLDEST_TORCH = "2.15.0" if sys.version_info >= (3, 15) else "2.9.0"  # PyPI has no older one for this Python
QUERY_S = 10.0
SUITS = "That build suits this GPU. Check that this user or container may use the GPU."


class UnusedGpu(NamedTuple):
    """A GPU that torch does not use, and the remedy."""

    says: str
    do: str


class Card(NamedTuple):
    """A GPU of NVIDIA."""

    driver: int
    capability: int  # 86 means 8.6; 0: the driver is too old to report it


class Build(NamedTuple):
    """A build of torch on PyTorch's index, and the releases that are known to have it."""

    name: str
    oldest: str
    newest: str
    driver: int = 0  # the oldest one of NVIDIA
    kernels: Mapping[str, tuple[int, ...]] = {}  # the compute capabilities, for each kind of processor
    runs_on_jetsons: bool = False

    @property
    def index_url(self) -> str:
        return f"{INDEX}/{self.name}"

    def supports(self, capability: int) -> bool:
        """Return whether it has kernels for a card. They also run on later cards of the same generation."""
        built = self.kernels.get(platform.machine(), ())
        has_kernels = any(one // 10 == capability // 10 and one <= capability for one in built)
        return has_kernels and (self.runs_on_jetsons or capability not in JETSONS)

    def suits(self, card: Card) -> bool:
        """Return whether it works with a card and its driver."""
        return self.supports(card.capability) and card.driver >= self.driver

    @property
    def exists_for_this_python(self) -> bool:
        return numbers(self.newest) >= numbers(OLDEST_TORCH)

    def release_for(self, installed: str) -> str:
        """Return the `installed` release if it has this build, or else the newest one that has it."""
        release = installed.partition("+")[0]
        is_final = re.fullmatch(r"\d+\.\d+\.\d+", release) is not None
        return release if is_final and numbers(self.oldest) <= numbers(release) <= numbers(self.newest) else self.newest


# Sources: `PYTORCH_RELEASES_CODE_CC` in torch.cuda, and PyTorch's issues 178665 and 190385 and pull request 175253.
KERNELS_13 = {"x86_64": (75, 80, 90, 100, 120), "aarch64": (80, 90, 100, 110, 120)}
CUDA_13_2 = Build("cu132", "2.12.0", "2.16.0", 580, KERNELS_13, runs_on_jetsons=True)  # PyPI's since 2.15
CUDA_13_0 = Build("cu130", "2.9.0", "2.15.0", 580, KERNELS_13)
CUDA_12_6 = Build("cu126", "2.9.0", "2.14.1", 525, {"x86_64": (50, 60, 70, 80, 90), "aarch64": (80, 90)})
CUDA_12_8 = Build("cu128", "2.9.0", "2.11.0", 570, {"x86_64": (100, 120), "aarch64": (100, 120)})  # for Blackwell
CUDA_BUILDS = (CUDA_13_2, CUDA_13_0, CUDA_12_6, CUDA_12_8)  # the best one first
INTEL = Build("xpu", "2.9.0", "2.16.0")


def unused_gpu() -> UnusedGpu | None:
    """Describe the GPU of a machine on which torch finds none. None: there is no driver, or the user hides the GPU."""
    maker = next((maker for tool, maker in TOOLS.items() if shutil.which(tool)), "")
    if not maker or os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    return UnusedGpu(f"this machine has {maker}'s driver, but torch {version('torch')} finds no GPU", remedy(maker))


def remedy(maker: str) -> str:
    """Return the sentence that tells how to get a torch for this machine's GPU."""
    if maker == "AMD":
        return f"Install torch for this GPU: {ALL_BUILDS}"
    if maker == "Intel":
        return SUITS if installed_build() == INTEL.name else _install(INTEL)
    card = nvidia_card()
    if card is None:
        return "nvidia-smi finds no GPU either. Check the driver, and restart the machine after an update."
    if any(one.name == installed_build() and one.suits(card) for one in CUDA_BUILDS):
        return SUITS
    build = build_for(card)
    return why_no_build(card) if build is None else _install(build)


def installed_build() -> str:
    """Return the name of the installed torch's build, such as cu132. The metadata of PyPI's wheels lack it."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return ""
    text = Path(spec.origin).with_name("version.py").read_text(encoding="utf-8")
    found = re.search(r"^__version__ = .*\+(\w+)", text, re.MULTILINE)
    return found[1] if found else ""


def build_for(card: Card) -> Build | None:
    """Return the best build for this Python that works with this card and its driver."""
    return next((one for one in CUDA_BUILDS if one.suits(card) and one.exists_for_this_python), None)


def why_no_build(card: Card) -> str:
    """Return the remedy for a card without a build."""
    if card.capability in JETSONS:
        return "PyTorch's builds do not suit this Jetson. Install the torch that NVIDIA makes for its JetPack."
    for_card = [one for one in CUDA_BUILDS if not card.capability or one.supports(card.capability)]
    if drivers := [one.driver for one in for_card if one.exists_for_this_python]:
        other_way = ", or use Python 3.14" if any(one.suits(card) for one in for_card) else ""
        return f"Update the driver from {card.driver} to {min(drivers)} or newer{other_way}."
    if for_card:
        return "Use Python 3.14, because the builds of torch for this card end before Python 3.15."
    return f"No known build of torch has kernels for compute capability {card.capability / 10}; see {ALL_BUILDS}"


def numbers(release: str) -> tuple[int, ...]:
    """Return a version such as 2.9.1+rocm6.4 for comparisons."""
    return tuple(map(int, re.findall(r"\d+", release.partition("+")[0])[:3]))


def _install(build: Build) -> str:
    wanted = f"{build.release_for(version('torch'))}+{build.name}"
    command = f"{shlex.quote(sys.executable)} -m pip install torch=={wanted} --index-url {build.index_url}"
    return f"Install the build of torch for this GPU: `{command}`"


def nvidia_card() -> Card | None:
    """Return the first card. A driver that cannot report its capability is too old for any build."""
    for fields in ("driver_version,compute_cap", "driver_version"):
        command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=QUERY_S, check=False)  # noqa: S603
        except OSError, subprocess.TimeoutExpired:
            return None
        if found := re.match(r"(\d+)[\d.]*(?:, (\d+\.\d+))?", done.stdout):
            return Card(int(found[1]), round(10 * float(found[2] or 0)))
    return None
