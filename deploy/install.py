"""Installs this checkout for the Python that runs this file: `python deploy/install.py EXTRAS [PIP_OPTION...]`.

The result is that of `pip install -c constraints.txt -e '.[EXTRAS]'` without two packages that libp2p requires and
Murmuration never imports. pip has no option to leave a requirement out, so this file names all others.
"""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
UNUSED = ("coincurve", "fastecdsa")  # the first cannot be built for Python 3.14; the second needs a compiler and GMP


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


def pip_install(*arguments: str) -> None:
    """Run pip. If it fails, exit with its status."""
    options = ["--quiet", "--disable-pip-version-check", "--no-compile", "--no-warn-conflicts"]
    command = [sys.executable, "-m", "pip", "install", *options, "--constraint", "constraints.txt", *arguments]
    if status := subprocess.run(command, cwd=ROOT, check=False).returncode:  # noqa: S603  our own arguments
        sys.exit(status)


def main(extras: str, *pip_options: str) -> None:
    """Install the project and libp2p alone, and then their requirements."""
    # `requires-python` excludes 3.14 only because of coincurve.
    pip_install("--no-deps", "--ignore-requires-python", "libp2p", "--editable", ".")
    importlib.invalidate_caches()
    pip_install(*requirements(extras.split(",")), *pip_options)


if __name__ == "__main__":
    main(*sys.argv[1:])
