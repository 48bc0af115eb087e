"""`make setup` chooses a Python and a build of torch, and installs only system packages that the manual names."""

import importlib.machinery
import os
import platform
import re
import shutil
import subprocess
import sys
import threading
import venv
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from deploy import install
from tests.gpu import nvidia_driver
from tests.manual import ROOT, text_of

PROJECT = """
build-system = { requires = [], build-backend = "backend", backend-path = ["."] }
[project]
name = "empty"
version = "1"
dependencies = []
optional-dependencies = { train = ["torch>=2.9"], onnx = ["empty[train]", "solver"] }
"""


def test_torch_is_installed_only_for_the_extras_that_need_it() -> None:
    assert [extra for extra in install.EXTRAS if not install.needs_torch(extra)] == ["optimal", "curves"]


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
    monkeypatch.setenv("TORCH_INDEX", install.CPU_INDEX)
    monkeypatch.setenv("PIP_INDEX_URL", index.as_uri())
    with pytest.raises(SystemExit, match="finds no torch"):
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


@pytest.mark.parametrize(
    ("driver", "capability", "build"),
    [
        ("580.65.06", "8.6", ""),
        ("550.163.01", "8.6", "cu126"),
        ("580.65.06", "7.0", "cu126"),
        ("570.133.07", "12.0", "cu128"),
        ("540.4.0", "8.7", ""),
    ],
)
def test_an_older_driver_or_card_gets_a_build_for_cuda_12(index, monkeypatch, driver, capability, build):
    monkeypatch.setattr(install, "has_gpu", lambda: True)
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr("peer.train.hardware.drivers.OLDEST_TORCH", "2.9.0")
    monkeypatch.setenv("PATH", nvidia_driver(index, driver, capability)["PATH"])
    assert install.torch_index().rpartition("/")[2] == build


class Checkout:
    """The real installer and pins, in an empty project with its own Python. Its indexes are folders."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("deploy/install.py", "constraints.txt", "peer/train/hardware/drivers.py"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
        (folder / "pyproject.toml").write_text(PROJECT)
        built = self.offer("built", "empty", "1", 'torch>=2.9; extra == "train"', 'solver; extra == "onnx"')
        copy = f"os.path.basename(shutil.copy({str(built)!r}, folder))"
        (folder / "backend.py").write_text(f"import os, shutil\nbuild_editable = lambda folder, *_, **__: {copy}")
        venv.create(folder / "env", symlinks=True)
        (self.packages,) = folder.glob("env/lib/*/site-packages")
        (self.packages / "pip").symlink_to(Path(importlib.machinery.PathFinder.find_spec("pip").origin).parent)

    def offer(self, index: str, name: str, version: str, *needs: str, platform: str = "any") -> Path:
        path = self.folder / index / name / f"{name}-{version}-py3-none-{platform}.whl"
        path.parent.mkdir(parents=True, exist_ok=True)
        about = f"{name}-{version}.dist-info"
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
        lines += ["Provides-Extra: train", "Provides-Extra: onnx"]
        with zipfile.ZipFile(path, "w") as wheel:
            wheel.writestr(f"{about}/METADATA", "\n".join([*lines, *(f"Requires-Dist: {one}" for one in needs)]))
            wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
            wheel.writestr(f"{about}/RECORD", "")
        links = (f'<a href="{one.name}">wheel</a>' for one in path.parent.glob("*.whl"))
        path.with_name("index.html").write_text("".join(links))
        return path

    def setup(self, *options: str, **variables: str) -> subprocess.CompletedProcess[str]:
        pip = {
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_CACHE_DIR": "1",
            "PIP_INDEX_URL": (self.folder / "usual").as_uri(),
        }
        command = [self.folder / "env/bin/python", self.folder / "deploy/install.py", "train,onnx", *options]
        return subprocess.run(command, env=pip | variables, capture_output=True, text=True, check=False)

    def installed(self) -> set[str]:
        return {path.stem for path in self.packages.glob("[st]*.dist-info")}


@pytest.mark.slow
def test_a_gpu_build_stays_with_its_own_requirements(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.offer("usual", "torch", install.PINNED_TORCH)
    checkout.offer("usual", "sympy", "1.13.1")
    checkout.offer("amd", "torch", "2.9.0+rocm6.4", "triton==3.2", "sympy==1.13.1")
    checkout.offer("amd", "triton", "3.2")
    for variables in ({"TORCH_INDEX": (tmp_path / "amd").as_uri()}, {}):
        done = checkout.setup(**variables)
        assert checkout.installed() == {"torch-2.9.0+rocm6.4", "triton-3.2", "sympy-1.13.1"}, done.stderr
        assert (done.returncode, "Leaving out the extra onnx" in done.stdout) == (0, True)


@pytest.mark.slow
def test_a_platform_without_the_pinned_torch_gets_an_admitted_one_or_one_line(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.offer("usual", "torch", install.PINNED_TORCH, platform="other_system")
    checkout.offer("usual", "torch", "2.2.2")
    (line,) = checkout.setup().stderr.splitlines()
    assert "no torch 2.9 or newer" in line
    for version in ("2.9.1", "2.11.0"):
        checkout.offer("usual", "torch", version)
    assert (checkout.setup().returncode, checkout.installed()) == (0, {"torch-2.11.0"})


@pytest.mark.slow
def test_an_extra_that_cannot_be_installed_is_left_out_with_one_line(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    checkout.offer("usual", "torch", install.PINNED_TORCH)
    strict = checkout.setup("--strict")
    assert (strict.returncode, "solver" in strict.stderr) == (1, True)
    done = checkout.setup()
    (line,) = [line for line in done.stdout.splitlines() if "solver" in line]
    assert (done.returncode, done.stderr, line.startswith("Leaving out the extra onnx")) == (0, "", True)
    assert list(checkout.packages.glob("empty-*"))
    checkout.offer("usual", "solver", "1")
    assert "Leaving out" not in checkout.setup().stdout
    assert "solver-1" in checkout.installed()


def test_unknown_extra_is_named() -> None:
    with pytest.raises(SystemExit, match=r"no extra 'table'; choose from .*tables"):
        install.main("sim,table")


def write_programs(folder: Path, programs: dict[str, str]) -> None:
    for name, body in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)


@pytest.mark.parametrize(
    ("programs", "chosen"),
    [
        ({"python3.14": "echo old", "python3.15": "echo new", "python3": "echo usual"}, "old"),
        ({"python3.15": "echo new", "python3": "echo usual"}, "new"),
        ({"python3": "echo usual"}, "usual"),
        ({"python3.14": "exit 127", "python3": "[ ! -e .python-version ] && echo usual"}, "usual"),  # as pyenv's do
    ],
)
def test_make_takes_a_python_that_runs(programs: dict[str, str], chosen: str, tmp_path: Path) -> None:
    write_programs(tmp_path, programs | {"cat": "echo 3.14"})
    command = [str(shutil.which("make")), "--dry-run", f"VENV={tmp_path}/env", f"{tmp_path}/env/.created"]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=True)
    assert f"|| {chosen} -m venv" in done.stdout


def check_packages(purpose: str, user: int, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run the script on a system that lacks every package. Its apt-get only prints its arguments."""
    python = "case $2 in *version_info*) echo python3.15;; *) exit 1;; esac"
    write_programs(folder, {"id": f"echo {user}", "apt-get": 'echo apt-get "$@"', "python3": python})
    command = [str(shutil.which("sh")), str(ROOT / "deploy" / "system-packages.sh"), purpose]
    return subprocess.run(command, env={"PATH": str(folder)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("purpose", ["pip", "setup", "test-all"])
def test_root_gets_only_system_packages_that_the_manual_names(purpose: str, tmp_path: Path) -> None:
    (line,) = re.findall(r"apt-get install -q -y (.*)", check_packages(purpose, 0, tmp_path).stdout)
    packages = line.split()
    assert [name for name in packages if name not in text_of("docs/start/installation.md")] == []
    assert ("nftables" in packages) == (purpose == "test-all")
    assert ("gcc" in packages) == (purpose != "test-all")


def test_another_user_is_told_the_command(tmp_path: Path) -> None:
    done = check_packages("setup", 1000, tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "sudo apt-get install python3.15-venv" in done.stderr
    assert check_packages("test-all", 1000, tmp_path).returncode == 0
