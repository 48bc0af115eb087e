"""`make setup` installs only what the README names, and all that the project requires but two packages."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.manual import ROOT, text_of


def test_all_requirements_but_the_unused_ones_are_installed() -> None:
    install = runpy.run_path(str(ROOT / "deploy" / "install.py"))
    names = set(map(install["name_of"], install["requirements"](["demo"])))
    assert {"click", "pandas", "pyarrow", "torch", "noiseprotocol"} <= names  # also of included extras, and of libp2p
    assert not names & {"coincurve", "fastecdsa", "libp2p", "murmuration-swarm", "transformers", "pytest"}


def check_packages(purpose: str, user: int, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run the script on a system that lacks every package. Its apt-get only prints its arguments."""
    programs = {"id": f"echo {user}", "apt-get": 'echo apt-get "$@"', "python3": "exit 1", "find": ":", "head": ":"}
    for name, body in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)
    command = [str(shutil.which("sh")), str(ROOT / "deploy" / "system-packages.sh"), purpose]
    return subprocess.run(command, env={"PATH": str(folder)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("purpose", ["pip", "setup", "test-all"])
def test_root_gets_only_system_packages_that_the_readme_names(purpose: str, tmp_path: Path) -> None:
    (line,) = re.findall(r"apt-get install -q -y (.*)", check_packages(purpose, 0, tmp_path).stdout)
    packages = line.split()
    assert [name for name in packages if name not in text_of("README.md")] == []
    assert ("nftables" in packages) == (purpose == "test-all")
    assert ("libgmp-dev" in packages) == (purpose == "pip")


def test_another_user_is_told_the_command(tmp_path: Path) -> None:
    done = check_packages("setup", 1000, tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "sudo apt-get install python3-venv" in done.stderr
    assert check_packages("test-all", 1000, tmp_path).returncode == 0
