"""Two sites reach a version and a report with an ordinary installation, outside the checkout."""

import shutil
import subprocess
import sys
import venv

import pytest

from tests.manual import ROOT
from tests.processes.devices import LISTEN, TICKET

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_two_sites_reach_a_version_and_a_report(source, devices, tmp_path, monkeypatch):
    """The git address gives the last commit. The sites follow the advice for the packages that they lack."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    environment = tmp_path / "environment"
    venv.create(environment, with_pip=True)
    subprocess.run([environment / "bin/pip", "install", "--quiet", "uv"], check=True)
    (tmp_path / "unused.txt").write_text("coincurve\nfastecdsa\n")
    install = [environment / "bin/uv", "pip", "install", "--quiet", "--python", environment]
    install += ["--excludes", "unused.txt", "--constraint", ROOT / "constraints.txt"]
    package = f"murmuration-swarm @ git+{ROOT.as_uri().replace('://', '://localhost')}"
    if source == "wheel":
        subprocess.run([sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", ROOT], check=True)
        (package,) = tmp_path.glob("*.whl")
    subprocess.run([*install, package], check=True)
    monkeypatch.setattr("tests.processes.devices.COMMAND", [str(environment / "bin/murmuration")])
    shutil.copytree(environment / "share/murmuration/examples/heart", "heart")

    new = ("swarm", "new", "a", "--data", "heart/cleveland.csv", "--start-members", "2", "--run", "-y", *LISTEN)
    (advice,) = devices.does(*new).stderr.splitlines()
    subprocess.run([*install, *advice.partition("pip install ")[2].split()], check=True)
    devices.starts("a", *new)
    devices.starts("b", "join", devices.printed("a", TICKET), "b", "--data", "heart/budapest.csv", "-y", *LISTEN)
    devices.until(lambda: all((status := devices.status(name)) and status.round >= 10 for name in "ab"))
    assert devices.does("swarm", "finish", "a").returncode == 0
    devices.until(lambda: all(devices.status(name).version.state == "ready" for name in "ab"))
    assert devices.does("report", "b").returncode == 0
    assert devices.status("a").version.current.hash in (tmp_path / "report.html").read_text()
    assert "alone " in devices.does("evaluate", "b", "heart/test.csv").stderr
    assert "No module named" not in devices.log("a") + devices.log("b")
