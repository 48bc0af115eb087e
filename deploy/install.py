"""Installs this checkout for the Python that runs this file: `python deploy/install.py EXTRAS [PIP_OPTION...]`.

The result is that of `pip install -c constraints.txt -e '.[EXTRAS]'` without two packages that libp2p requires and
Murmuration never imports. pip has no option to leave a requirement out, so this file names all others.

PyPI's torch for Linux brings gigabytes of CUDA. So a machine without a GPU gets the CPU build from the index in the
variable TORCH_INDEX, by default PyTorch's. An empty value leaves the choice to pip.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import itertools
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
UNUSED = ("coincurve", "fastecdsa")  # the first cannot be built for Python 3.14; the second needs a compiler and GMP
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
LARGE_BYTES = 10**7  # a log shows only downloads of this size


def name_of(requirement: str) -> str:
    """Return the package that a requirement names."""
    return re.split(r"[^\w.-]", requirement)[0]


def of_extras(extras: Iterable[str]) -> Iterator[str]:
    """Yield the requirements of these extras, and of the extras that they include."""
    for extra in extras:
        for requirement in PROJECT["optional-dependencies"][extra]:
            if name_of(requirement) == PROJECT["name"]:
                yield from of_extras(re.findall(r"\w+", requirement.partition("[")[2]))
            else:
                yield requirement


def requirements(extras: Iterable[str]) -> list[str]:
    """Return all that the project and the installed libp2p need, but neither libp2p itself nor `UNUSED`."""
    of_libp2p = [line for line in importlib.metadata.requires("libp2p") or [] if "extra ==" not in line]
    wanted = {*PROJECT["dependencies"], *of_extras(extras), *of_libp2p}
    return sorted(line for line in wanted if name_of(line) not in ("libp2p", *UNUSED))


def has_gpu() -> bool:
    """Return whether NVIDIA's driver is installed. PyPI's torch for Linux can use no other GPU."""
    return shutil.which("nvidia-smi") is not None or Path("/dev/nvidiactl").exists()


def has_own_sources() -> bool:
    """Return whether pip's files or variables name where packages come from."""
    listed = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True, check=True)  # noqa: S603  pip
    return bool(re.search(r"\.(index-url|extra-index-url|find-links|no-index)='[^']", listed.stdout))


def torch_index() -> str:
    """Return the index to try first for torch, or "" to leave the choice to pip."""
    if "TORCH_INDEX" in os.environ:
        return os.environ["TORCH_INDEX"]
    return "" if sys.platform != "linux" or has_gpu() or has_own_sources() else CPU_INDEX


def install_torch(*pip_options: str) -> None:
    """Try once to install torch alone from `torch_index`. If that fails, it comes with the other packages."""
    index = torch_index()
    if not index:
        return
    show("Installing torch from its own index")
    if pip_install("--no-deps", "--index-url", index, "--retries", "0", "--timeout", "5", "torch", *pip_options):
        show("That failed, so torch comes from pip's usual source. With CUDA, this can be about 3 GB.")


def show(text: str, *, stays: bool = True) -> None:
    """Print a line. One that does not stay appears only on a terminal, where the next one replaces it."""
    if sys.stdout.isatty():
        sys.stdout.write(f"\033[K{text}\n" if stays else f"\033[K{text[:79]}\r")
    elif stays:
        sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def show_progress(lines: Iterable[str]) -> None:
    """Shorten pip's output to the size and the progress of its downloads."""
    package, shown_quarter = "", -1
    for line in lines:
        match line.split():
            case ["Collecting" | "Processing", requirement, *_]:
                show(f"  finding {name_of(Path(requirement).name)}", stays=False)
            case ["Downloading", file, *_]:
                package, shown_quarter = Path(file).name.partition("-")[0], -1
            case ["Progress", done, "of", total] if int(total):
                quarter = 4 * int(done) // int(total)
                is_due = quarter > shown_quarter and (quarter == 4 or not sys.stdout.isatty())
                text = f"  {package}: {int(done) / 1e6:.0f} of {int(total) / 1e6:.0f} MB"
                show(text, stays=is_due and int(total) >= LARGE_BYTES)
                shown_quarter = quarter
            case ["WARNING:", "Retrying", *_]:
                show("  the package index does not answer; pip tries again")
            case ["Installing", "collected", "packages:", *names]:
                show(f"  unpacking {len(names)} package{'s' * (len(names) > 1)}")


def pip_install(*arguments: str) -> str:
    """Run pip, and show its progress. Return its complaints if it fails, and otherwise ""."""
    options = ["--progress-bar", "raw", "--no-compile", "--no-warn-conflicts", "--constraint", "constraints.txt"]
    command = [*PIP, "install", "--no-input", *options, *arguments]
    with subprocess.Popen(  # noqa: S603  our own arguments
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as pip:
        shown, kept = itertools.tee(pip.stdout)
        show_progress(shown)
        return f"{''.join(kept)}pip failed with status {pip.returncode}" if pip.wait() else ""


def main(extras: str, *pip_options: str) -> None:
    """Install the project and libp2p alone, then torch, and then all other requirements."""
    chosen = extras.replace(",", " ").split()
    known = PROJECT["optional-dependencies"]
    if unknown := [extra for extra in chosen if extra not in known]:
        sys.exit(f"EXTRAS: there is no extra {unknown[0]!r}; choose from {', '.join(known)}")
    # `requires-python` excludes 3.14 only because of coincurve.
    if complaints := pip_install("--no-deps", "--ignore-requires-python", "libp2p", "--editable", "."):
        sys.exit(complaints)
    importlib.invalidate_caches()
    wanted = requirements(chosen)
    if "torch" in map(name_of, wanted) and importlib.util.find_spec("torch") is None:
        install_torch()
    if complaints := pip_install(*wanted, *pip_options):
        sys.exit(complaints)


if __name__ == "__main__":
    main(*sys.argv[1:])
