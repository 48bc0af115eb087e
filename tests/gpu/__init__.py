"""A pretend GPU, which torch takes for `cuda`, `mps` or `xpu`. It needs g++.

Its tensors have real values, CUDA's autocast rules apply, and its memory is counted and can run out. It rejects what
real cards reject: mixed devices, CPU generators, float64 on `mps`, integer products on `cuda`, pinning a
tensor of the card, and the backward pass of a recurrent layer in evaluation mode. With `cuda:1`, every use of card 0
fails. `nvidia_driver` adds the driver of a card that torch cannot use.

The card has no streams, NCCL, rounding or generator of its own, and its times mean nothing.

The card must exist before torch is imported, so it needs another process:

    def test_a_model(gpu, tmp_path): ...        # runs in a process with the card, as "cuda" and as "mps"
    @pytest.mark.parametrize("gpu", ["cuda"])   # only this kind
    def test_a_daemon(add_gpu, devices):
        add_gpu("mps")                          # all processes that the test starts from now on have the card
    python -m tests.gpu cuda COMMAND...         # any command

Such a test and its arguments are pickled, so its fixtures run outside and must return plain values. `monkeypatch`
works. Inside, `import pretend_gpu` gives `used`, `peak` and `limit` (bytes, in `.value`), `counts` and `waits`.
"""

import fcntl
import hashlib
import importlib.metadata
import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

SOURCE = Path(__file__).with_name("pretend_gpu.cpp")
STARTUP = Path(__file__).with_name("startup")


class NoGpuError(Exception):
    """This machine cannot have the pretend GPU."""


def environment(device: str, *, memory_mb: int = 0, has_bfloat16: bool = True) -> dict[str, str]:
    """Return the variables that give a new process the card `device`, such as "mps" or "cuda:1", and no model hub."""
    return {
        "PRETEND_GPU": device if ":" in device else f"{device}:0",
        "PRETEND_GPU_LIBRARY": str(_library()),
        "PRETEND_GPU_MB": str(memory_mb),
        "PRETEND_GPU_BF16": str(int(has_bfloat16)),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(STARTUP), os.environ.get("PYTHONPATH")])),
        "HF_HUB_OFFLINE": "1",
    }


def nvidia_driver(folder: Path, driver: str, capability: str) -> dict[str, str]:
    """Write an `nvidia-smi` into `folder`. Return the variables with which processes find it."""
    tool = folder / "nvidia-smi"
    tool.write_text(f'#!/bin/sh\necho "{driver}, {capability}"\n')
    tool.chmod(0o755)
    return {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}


def _library() -> Path:
    """Compile the C++ part, once for each version of it and of torch."""
    spec = importlib.util.find_spec("torch")
    assert spec is not None
    torch = Path(spec.submodule_search_locations[0])
    if sys.platform != "linux" or any((torch / f"lib/libtorch_{gpu}.so").exists() for gpu in ("hip", "xpu")):
        raise NoGpuError("the pretend GPU needs Linux and a build of torch for the CPU or for CUDA")
    digest = hashlib.sha256(SOURCE.read_bytes() + importlib.metadata.version("torch").encode()).hexdigest()
    library = Path(sys.prefix, "pretend-gpu", f"{digest[:16]}.so")
    library.parent.mkdir(exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            _compile(torch, library)
    return library


def _compile(torch: Path, library: Path) -> None:
    if shutil.which("g++") is None:
        raise NoGpuError("the pretend GPU needs g++")
    unfinished = library.with_suffix(".part")
    paths = [f"-I{torch}/include", f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib"]
    command = ["g++", "-std=c++20", "-shared", "-fPIC", SOURCE, "-o", unfinished, *paths, "-lc10", "-ltorch_cpu"]
    subprocess.run(command, check=True)
    unfinished.replace(library)
