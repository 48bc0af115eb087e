"""The caretaker and the daemons of containers, against a fake `docker`."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from netsim.containers import compose_file, engine
from netsim.containers.engine import ContainerDaemon
from netsim.namespaces.spaces import LabError
from tests.waiting import GUARD_S

RUN = """
import sys
from pathlib import Path
from netsim.containers.engine import Project
project = Project("mur-1", Path(sys.argv[1]))
project.make("services: {}")
print("made", flush=True)
if sys.stdin.readline():
    project.close(keeps=True)
"""


@pytest.mark.parametrize("is_kept", [False, True], ids=["killed", "kept"])
def test_a_killed_run_is_tidied_up_and_a_kept_one_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_kept: bool
) -> None:
    """With a stand-in for Docker, which writes down what it is told."""
    said, tools, home = tmp_path / "said", tmp_path / "bin", tmp_path / "home"
    tools.mkdir()
    home.mkdir()
    (tools / "docker").write_text(f'#!/bin/sh\necho "$@" >> {said}\n')
    (tools / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    with subprocess.Popen([sys.executable, "-c", RUN, home], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == b"made\n"
        if is_kept:
            run.communicate(b"keep\n")
        else:
            run.kill()
    deadline = time.monotonic() + GUARD_S
    while not is_kept and home.exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert home.exists() == is_kept
    assert ("down --volumes" in said.read_text()) != is_kept


DOCKER = """#!/bin/sh
echo "$@" >> {said}
case $1 in
    start) echo $$ > {client}; exec sleep 600;;
    kill) [ "$2" = --signal ] || kill -9 $(cat {client});;
    exec) exec cat >> {heard};;
esac
"""


def test_signals_go_through_docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said, heard, tools = tmp_path / "said", tmp_path / "heard", tmp_path / "bin"
    tools.mkdir()
    (tools / "docker").write_text(DOCKER.format(said=said, heard=heard, client=tmp_path / "client"))
    (tools / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    daemon = ContainerDaemon(0, tmp_path, "id", container="mur-1", prepare=lambda: said.write_text("prepared\n"))
    daemon.start()
    while not (tmp_path / "client").exists():
        assert daemon.is_running
    daemon.signal_trainer(12, signal.SIGSTOP)
    daemon.signal_trainer(12, signal.SIGCONT)
    daemon.freeze()
    daemon.thaw()
    daemon.ask_to_stop()
    daemon.close()
    assert daemon.is_running
    daemon.cut_power()
    assert not daemon.is_running
    assert heard.read_text().splitlines() == ["STOP 12", "CONT 12"]
    verbs = [line for line in said.read_text().splitlines() if not line.startswith("exec")]
    assert verbs == [
        "prepared",
        "start --attach mur-1",
        "pause mur-1",
        "unpause mur-1",
        "kill --signal TERM mur-1",
        "kill mur-1",
    ]


def answer_with(text: str, tools: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `docker` print a text. Like Podman's, it rejects the fields of Docker's templates."""
    (tools / "docker").write_text(f"#!/bin/sh\ncase $* in *--format*) exit 125;; esac\ncat <<'END'\n{text}\nEND\n")
    (tools / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)


@pytest.mark.parametrize(
    ("info", "user", "parent"),
    [
        (" Cgroup Driver: cgroupfs\n Cgroup Version: 1\n Name: rootless", "1000:100", "/"),
        (" Cgroup Driver: systemd\n Security Options:\n  seccomp\n  rootless", "0:0", ""),
        ("  rootlessNetworkCmd: pasta\n  security:\n    rootless: false", "1000:100", ""),
        ("  security:\n    rootless: true", "0:0", ""),
    ],
    ids=["docker", "rootless docker", "podman", "rootless podman"],
)
def test_devices_run_as_the_owner_of_their_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, info: str, user: str, parent: str
) -> None:
    answer_with(info, tmp_path, monkeypatch)
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    monkeypatch.setattr(os, "getgid", lambda: 100)
    assert (engine.user(), engine.cgroup_parent()) == (user, parent)


def test_an_engine_that_drops_the_option_of_the_networks_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_docker = '"Subnet": "198.18.1.0/24", "Subnet": "fd00::/64", "com.docker.network.bridge.inhibit_ipv4": "true"'
    answer_with(of_docker, tmp_path, monkeypatch)
    assert str(*engine.free_networks(1)) == "198.18.2.0/24"
    engine.check_isolation()
    answer_with('"subnet": "198.18.1.0/24"', tmp_path, monkeypatch)
    assert str(*engine.free_networks(1)) == "198.18.2.0/24"
    with pytest.raises(LabError, match=r"Podman.*--in namespaces"):
        engine.check_isolation()


def test_each_link_on_the_way_to_python_stays_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The layout of uv, which also has a link to the folder of the newest patch release."""
    root = tmp_path.resolve()
    for folder in ("env/bin", "local/bin", "uv/3.12.1/bin"):
        (root / folder).mkdir(parents=True)
    (root / "uv/3.12.1/bin/python").touch()
    (root / "uv/3.12").symlink_to("3.12.1")
    (root / "local/bin/python").symlink_to(root / "uv/3.12/bin/python")
    (root / "env/bin/python").symlink_to("../../local/bin/python")
    for name, path in {"executable": "env/bin/python", "prefix": "env", "base_prefix": "uv/3.12.1"}.items():
        monkeypatch.setattr(sys, name, str(root / path))
    monkeypatch.setattr(sys, "path", [])
    mounted = {str(path.relative_to(root)) for path in compose_file.needed() if path.is_relative_to(root)}
    assert mounted == {"env", "local/bin", "uv/3.12", "uv/3.12.1"}
