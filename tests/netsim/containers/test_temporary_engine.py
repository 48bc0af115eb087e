"""Finding or starting an engine, with stand-ins for Docker's programs. The system tests start a real one."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from netsim.containers import temporary_engine
from netsim.containers.temporary_engine import HOST, found_or_started
from netsim.namespaces.spaces import LabError
from peer.errors import ConfigError
from tests.waiting import GUARD_S

TOOLS = {
    "docker": '[ "$1" = --host ] && [ -e "${2#unix://}" ]',
    "unshare": 'shift 8; exec "$@"',
    "dockerd": 'echo $$ > "$0.pid"; touch "${1#--host=unix://}"; exec sleep 600',
    "containerd": "",
    "iptables": "",
}


@pytest.fixture
def install(tmp_path, monkeypatch):
    def put(**changed):
        for name, script in (TOOLS | changed).items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)

    put()
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv(HOST, raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return put


def folder_of(host):
    return Path(host.removeprefix("unix://")).parent


def test_a_running_engine_is_used(install, tmp_path):
    install(docker="true")
    with found_or_started(pytest.fail, keeps=True):
        assert HOST not in os.environ
    assert not (tmp_path / "dockerd.pid").exists()


@pytest.mark.usefixtures("install")
def test_a_missing_engine_starts_and_ends_with_the_command(tmp_path):
    lines = []
    with found_or_started(lines.append):
        folder = folder_of(os.environ[HOST])
        assert (folder / "docker.sock").exists()
    assert (len(lines), folder.exists(), HOST in os.environ) == (1, False, False)
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "dockerd.pid").read_text()), 0)


@pytest.mark.usefixtures("install")
def test_the_engine_of_a_killed_command_ends():
    code = f"import {temporary_engine.__name__} as e\nwith e.started() as host: print(host, flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        folder = folder_of(command.stdout.readline().decode().strip())
        assert (folder / "docker.sock").exists()
        command.kill()
    deadline = time.monotonic() + GUARD_S
    while folder.exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_each_obstacle_is_one_line_with_advice(install, monkeypatch, tmp_path):
    def rejected(message, error=ConfigError, **options):
        with pytest.raises(error, match=message) as caught, found_or_started(print, **options):
            pass
        assert "\n" not in str(caught.value)

    rejected("--keep needs one that stays; start one with `sudo systemctl start docker`", keeps=True)
    install(dockerd="echo first; echo no cgroups; exit 1")
    rejected("did not start: no cgroups; start one with", LabError)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    rejected("only root can start one; start one with")
    monkeypatch.setenv(HOST, f"unix://{tmp_path}/none.sock")
    rejected("no Docker engine answers at DOCKER_HOST=.*none.sock; start it, or unset")
    install(docker="echo permission denied >&2; exit 1")
    rejected("usermod -aG docker")
