"""`make setup` installs only what the README names, and all that the project requires but two packages."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from deploy import install
from tests.manual import ROOT, text_of


def test_all_requirements_but_the_unused_ones_are_installed() -> None:
    names = set(map(install.name_of, install.requirements(["demo"])))
    assert {"click", "pandas", "pyarrow", "torch", "noiseprotocol"} <= names  # also of included extras, and of libp2p
    assert not names & {"coincurve", "fastecdsa", "libp2p", "murmuration-swarm", "transformers", "pytest"}


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A laptop with Linux and an unconfigured pip. The CPU index is this folder, served on loopback."""
    for name in list(os.environ):
        if name.startswith("PIP_") or name.upper() in ("TORCH_INDEX", "HTTP_PROXY"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_CACHE_DIR", "1")
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(install, "has_gpu", lambda: False)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        monkeypatch.setattr(install, "CPU_INDEX", f"http://127.0.0.1:{server.server_port}")
        serving = threading.Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        yield tmp_path
        server.shutdown()
        serving.join()


def test_laptop_gets_the_cpu_build_and_sees_its_size(index: Path, capsys: pytest.CaptureFixture[str]) -> None:
    version = re.search(r"^torch==(.*)", text_of("constraints.txt"), re.MULTILINE)[1] + "+cpu"
    about = f"torch-{version}.dist-info"
    (index / "torch").mkdir()
    with zipfile.ZipFile(index / "torch" / f"torch-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr("torch/library", bytes(12_000_000))
        wheel.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\nRequires-Dist: x")
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any")
        wheel.writestr(f"{about}/RECORD", "")
    install.install_torch("--target", str(index / "installed"))
    assert (index / "installed" / about).is_dir()
    assert re.search(r"torch: 0 of 12 MB.*torch: 12 of 12 MB", capsys.readouterr().out, re.DOTALL)


def test_failing_index_is_asked_once(
    index: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimpleHTTPRequestHandler, "do_GET", lambda handler: handler.send_error(503))
    install.install_torch("--target", str(index / "installed"))
    printed = capsys.readouterr()
    assert "usual source" in printed.out
    assert printed.err.count("GET /torch/") == 1


@pytest.mark.parametrize("source", ["PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_FIND_LINKS", "PIP_NO_INDEX"])
def test_pip_with_own_sources_chooses_torch(index: Path, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(source, "1")
    assert install.torch_index() == ""


def test_gpu_keeps_the_usual_torch_unless_an_index_is_named(index: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(install, "has_gpu", lambda: True)
    assert install.torch_index() == ""
    monkeypatch.setenv("TORCH_INDEX", index.as_uri())
    assert install.torch_index() == index.as_uri()


def test_unknown_extra_is_named() -> None:
    with pytest.raises(SystemExit, match=r"no extra 'table'; choose from .*tables"):
        install.main("sim,table")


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
