"""Plain installers give an installation that works outside the checkout. A git address gives the last commit."""

import os
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

import pytest

from tests.manual import ROOT
from tests.processes.devices import LISTEN, TICKET

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DEPENDENT = """
build-system = {{ requires = ["hatchling"], build-backend = "hatchling.build" }}
project = {{ name = "mine", version = "1", requires-python = ">=3.14", dependencies = ["murmuration-swarm @ {}"] }}
tool.hatch.metadata.allow-direct-references = true
"""
INSTALLERS = {  # the commands, and the folder with the command `murmuration`
    "uv pip": ("uv venv env && uv pip install --python env $PACKAGE", "env/bin"),
    "uv tool": ("UV_TOOL_DIR=tools UV_TOOL_BIN_DIR=bin uv tool install $PACKAGE", "bin"),
    "uv add": ("uv init --bare project && cd project && uv add $PACKAGE", "project/.venv/bin"),
    "pipx": ("PIPX_HOME=tools PIPX_BIN_DIR=bin PIPX_MAN_DIR=man pipx install $PACKAGE", "bin"),
    "dependent package": ("python -m venv env && env/bin/pip install ./mine", "env/bin"),
}


def shell(command):
    done = subprocess.run(command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:]
    return done.stdout


@pytest.fixture
def environment(tmp_path, monkeypatch):
    """A new, activated environment. It is on a disk, because torch can have several GB."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        venv.create(folder, with_pip=True, symlinks=True)
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("PYTHONPATH", raising=False)
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setenv("PATH", f"{folder}/bin", prepend=os.pathsep)
        yield Path(folder)


@pytest.fixture(params=["wheel", "git"])
def package(request, tmp_path):
    if request.param == "git":
        return f"git+file://localhost{ROOT}"
    subprocess.run([sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", tmp_path, ROOT], check=True)
    return str(next(tmp_path.glob("*.whl")))


@pytest.mark.usefixtures("environment")
@pytest.mark.parametrize("installer", INSTALLERS)
def test_a_relay_runs(installer, package, devices, tmp_path, monkeypatch):
    shell("pip install uv pipx")
    monkeypatch.setenv("PACKAGE", package)
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    Path("mine").mkdir()
    Path("mine/pyproject.toml").write_text(DEPENDENT.format(package if "://" in package else Path(package).as_uri()))
    Path("mine/mine").mkdir()
    Path("mine/mine/__init__.py").touch()
    commands, folder = INSTALLERS[installer]
    shell(commands)

    monkeypatch.setattr("tests.processes.devices.COMMAND", [str(tmp_path / folder / "murmuration")])
    devices.starts("a", "swarm", "new", "a", "--no-train", "--run", "-y", *LISTEN)
    devices.starts("b", "join", devices.printed("a", TICKET), "b", "--no-train", "-y", *LISTEN)
    devices.until(lambda: all((status := devices.status(name)) and status.num_links for name in "ab"))


def test_the_demo_runs_and_two_sites_reach_a_version(environment, package, devices, tmp_path, monkeypatch):
    """The user follows the advice for the packages that are missing."""
    shell(f"pip install {package}")
    monkeypatch.setattr("tests.processes.devices.COMMAND", [str(environment / "bin/murmuration")])
    shutil.copytree(environment / "share/murmuration/examples/heart", "heart")

    new = ("swarm", "new", "a", "--data", "heart/cleveland.csv", "--start-members", "2", "--run", "-y", *LISTEN)
    (advice,) = devices.does(*new).stderr.splitlines()
    shell(advice.partition("run: ")[2])
    devices.starts("a", *new)
    devices.starts("b", "join", devices.printed("a", TICKET), "b", "--data", "heart/budapest.csv", "-y", *LISTEN)
    devices.until(lambda: all((status := devices.status(name)) and status.round >= 10 for name in "ab"))
    assert devices.does("swarm", "finish", "a").returncode == 0
    devices.until(lambda: all(devices.status(name).version.state == "ready" for name in "ab"))
    assert devices.does("report", "b").returncode == 0
    assert devices.status("a").version.current.hash in (tmp_path / "report.html").read_text()
    assert "alone " in devices.does("evaluate", "b", "heart/test.csv").stderr
    assert "No module named" not in devices.log("a") + devices.log("b")
    devices.kill()

    shell("murmuration demo --data heart --by file --test heart/test.csv --kill-one")
    assert (tmp_path / "demo-output/report.html").exists()
