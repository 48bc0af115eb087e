"""Chooses a build of torch, and then runs `pip install -c constraints.txt -e '.[EXTRAS]'` for this Python.

    python deploy/install.py EXTRAS [--strict] [PIP_OPTION...]

PyPI's torch for Linux brings gigabytes of CUDA. So a machine without a GPU gets the CPU build from the index in the
variable TORCH_INDEX, by default PyTorch's. An empty value leaves the choice to pip. That torch is built for CUDA 13,
so an older driver or card of NVIDIA gets a build for CUDA 12.

An installed torch stays if `pyproject.toml` admits it. A source that lacks the pinned one supplies an admitted one.

An extra that pip cannot install is left out with one line. With `--strict`, it is an error.
"""

import argparse
import importlib.metadata
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))  # the project is not installed yet
from peer.train.hardware.drivers import CUDA_13_2, build_for, numbers, nvidia_card, why_no_build  # noqa: E402

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"]
LEAST_TORCH = next(line.removeprefix("torch>=") for line in EXTRAS["train"] if line.startswith("torch>="))
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
PINS = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
PINNED_TORCH = next(line.removeprefix("torch==") for line in PINS if line.startswith("torch=="))
ONE_TRY = ("--retries", "0", "--timeout", "5")
LARGE_BYTES = 10**7  # a log shows only downloads of this size


def name_of(requirement: str) -> str:
    """Return the package that a requirement names."""
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")


def needs_torch(extra: str) -> bool:
    """Return whether an extra is `train`, or includes it."""
    included = re.findall(rf"{PROJECT['name']}\[(\w+)]", " ".join(EXTRAS[extra]))
    return extra == "train" or any(map(needs_torch, included))


def has_gpu() -> bool:
    """Return whether NVIDIA's driver is installed. PyPI's torch for Linux can use no other GPU."""
    return shutil.which("nvidia-smi") is not None or Path("/dev/nvidiactl").exists()


def index_for_gpu() -> str:
    """Return the index with a torch for this machine's NVIDIA GPU, or "" for the usual one. Say if that is unusable."""
    card = nvidia_card()
    if card is None or (build := build_for(card)) is CUDA_13_2:
        return ""
    if build is None:
        show(f"The usual torch cannot use this GPU. {why_no_build(card)}")
        return ""
    show(f"With NVIDIA's driver {card.driver}, this GPU needs a torch that is built for CUDA 12.")
    index = build.index_url
    if not has_own_sources():
        return index
    show(f"pip has its own sources here. If their torch finds no GPU, uninstall it and set TORCH_INDEX={index}")
    return ""


def has_own_sources() -> bool:
    """Return whether pip's files or variables name where packages come from."""
    listed = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True, check=True)  # noqa: S603  pip
    return bool(re.search(r"\.(index-url|extra-index-url|find-links|no-index)='[^']", listed.stdout))


def torch_index() -> str:
    """Return the index to try first for torch, or "" to leave the choice to pip."""
    if "TORCH_INDEX" in os.environ:
        return os.environ["TORCH_INDEX"]
    if sys.platform != "linux":
        return ""
    if has_gpu():
        return index_for_gpu()
    return "" if has_own_sources() else CPU_INDEX


def installed_torch() -> str:
    """Return the version of the installed torch, or ""."""
    importlib.invalidate_caches()
    return next((one.version for one in importlib.metadata.distributions(name="torch")), "")


def needs_of_torch() -> list[str]:
    """Return the requirements of the installed torch, without those of its extras."""
    return [line for line in importlib.metadata.requires("torch") or [] if "extra ==" not in line]


def offered_torch(*source: str) -> str:
    """Return the admitted version for this machine that is nearest to the pinned one, or ""."""
    command = [*PIP, "index", "versions", "torch", *source]
    listed = subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603  pip
    newest_first = "".join(re.findall(r"Available versions: (.*)", listed)).split(", ")
    admitted = [one for one in newest_first if numbers(one) >= numbers(LEAST_TORCH)]
    older = [one for one in admitted if numbers(one) <= numbers(PINNED_TORCH)]
    return next(iter(older or reversed(admitted)), "")


def install_torch(*pip_options: str) -> str:
    """Install torch alone, from `torch_index` or else from pip's usual source. Return that index if it was used."""
    if index := torch_index():
        show("Installing torch from its own index")
        source = ("--index-url", index, *ONE_TRY)
        version = offered_torch(*source)
        if version and not pip_install("--no-deps", *source, f"torch=={version}", *pip_options, pins=()):
            return index
        show("That failed, so torch comes from pip's usual source. With CUDA, this can be about 3 GB.")
    if not (version := offered_torch()):
        sys.exit(
            f"pip finds no torch {LEAST_TORCH} or newer for this machine and Python (Intel Macs have none);"
            " `make setup EXTRAS=` installs a device that only connects and relays"
        )
    if complaints := pip_install("--no-deps", f"torch=={version}", *pip_options, pins=()):
        sys.exit(complaints)
    return ""


def provide_torch() -> None:
    """Keep the installed torch, or install one with the packages that only its index has."""
    present = installed_torch()
    if numbers(present) >= numbers(LEAST_TORCH):
        show(f"Keeping the installed torch {present}")
        return
    if present.partition("+")[2] not in ("", "cpu"):
        sys.exit(f"torch {present} is too old; install {LEAST_TORCH} or newer for your GPU, or uninstall it")
    index = install_torch()
    show(f"Installed torch {installed_torch()}" + (f" in place of {present}, which is too old" if present else ""))
    pinned = set(map(name_of, PINS))
    for line in needs_of_torch() if index else ():
        if name_of(line) not in pinned:  # if this fails, pip's usual source may have the package
            pip_install("--index-url", index, *ONE_TRY, line, pins=())


def pins_for(torch: str) -> list[str]:
    """Return the pins that keep the installed `torch`. Another release of it chooses its own requirements."""
    freed = {"torch"} if numbers(torch) == numbers(PINNED_TORCH) else {"torch", *map(name_of, needs_of_torch())}
    return [*(line for line in PINS if name_of(line) not in freed), f"torch=={torch}"]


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


def pip_install(*arguments: str, pins: Iterable[str] = PINS) -> str:
    """Run pip, and show its progress. Return its complaints if it fails, and otherwise ""."""
    options = ["--no-input", "--progress-bar", "raw", "--no-compile", "--no-warn-conflicts"]
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".txt") as constraints:
        print(*pins, sep="\n", file=constraints, flush=True)
        return run_pip([*PIP, "install", *options, "--constraint", constraints.name, *arguments])


def run_pip(command: list[str]) -> str:
    """Implement `pip_install`."""
    with subprocess.Popen(  # noqa: S603  our own arguments
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as pip:
        shown, kept = itertools.tee(pip.stdout)
        show_progress(shown)
        return f"{''.join(kept)}pip failed with status {pip.returncode}" if pip.wait() else ""


def install_project(extras: Iterable[str], *pip_options: str) -> str:
    """Install this checkout beside the installed torch. Return pip's complaints if it fails, and otherwise ""."""
    torch = installed_torch()
    listed = ",".join(extras)
    project = f".[{listed}]" if listed else "."
    return pip_install("--editable", project, *pip_options, pins=pins_for(torch) if torch else PINS)


def install_one_by_one(extras: Sequence[str], *pip_options: str) -> None:
    """Install the project with torch, and then each extra that pip can install."""
    essential = ["train"] if any(map(needs_torch, extras)) else []
    if complaints := install_project(essential, *pip_options):
        sys.exit(complaints)
    for extra in extras:
        if complaints := install_project([extra]):
            show(f"Leaving out the extra {extra}, because pip cannot install {failed_package(complaints)} here")


def failed_package(complaints: str) -> str:
    """Return the package that pip could not find or build, as far as its words show that."""
    before = "for your environment:|No matching distribution found for|Failed building wheel for|Failed to build '"
    found = re.search(rf"(?:{before})\s*([\w.-]+)", complaints)
    return found[1] if found else "its packages"


def main(*arguments: str) -> None:
    """Install torch, and then the project with its extras."""
    parser = argparse.ArgumentParser(description="Install this checkout. pip gets other options.", allow_abbrev=False)
    parser.add_argument("extras", metavar="EXTRAS", help="extras of pyproject.toml, with commas")
    parser.add_argument("--strict", action="store_true", help="fail if an extra cannot be installed")
    options, pip_options = parser.parse_known_args(arguments)
    extras = options.extras.replace(",", " ").split()
    if unknown := [extra for extra in extras if extra not in EXTRAS]:
        sys.exit(f"EXTRAS: there is no extra {unknown[0]!r}; choose from {', '.join(EXTRAS)}")
    if any(map(needs_torch, extras)):
        provide_torch()
    complaints = install_project(extras, *pip_options)
    if complaints and (options.strict or not extras):
        sys.exit(complaints)
    if complaints:
        install_one_by_one(extras, *pip_options)


if __name__ == "__main__":
    main(*sys.argv[1:])
