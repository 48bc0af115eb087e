"""Devices and a simulation of released versions go on with this one, and nothing of them is lost."""

import hashlib
import json
import re
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest

from netsim.local_swarm import LocalDaemon
from tests.waiting import OTHERS_GUARD_S

COMMAND = [sys.executable, "-m", "peer.cli.main"]


@pytest.fixture(params=["0.1.0", "0.2.0"])
def released(request, tmp_path):
    """The folder as a released version left it: device a was stopped, device b was killed."""
    with tarfile.open(Path(__file__).parents[2] / "released" / f"state-{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def does(folder, *words):
    done = subprocess.run(
        [*COMMAND, *words], cwd=folder, capture_output=True, text=True, timeout=OTHERS_GUARD_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def until(look, daemon):
    end = time.monotonic() + OTHERS_GUARD_S
    while not (found := look()):
        assert daemon.is_running, daemon.log_tail(20)
        assert time.monotonic() < end, daemon.log_tail(20)
        time.sleep(0.2)
    return found


def values(folder, name):
    return {row["key"]: row["value"] for row in json.loads(does(folder, "kv", "list", "--json", name))["keys"]}


@pytest.mark.quick_cases(1)
@pytest.mark.processes
@pytest.mark.usefixtures("forked_commands")
def test_devices_go_on_with_their_key_values_model_and_files(released):
    expected = json.loads((released / "expected.json").read_text())
    daemons = {name: LocalDaemon(0, released / name, expected["ids"][name]) for name in "ab"}
    settings = {name: released / name / "peer.toml" for name in "ab"}
    for path in settings.values():
        path.write_text(re.sub(r"(?m)^(listen = .*/tcp/)\d+", r"\g<1>0", path.read_text()))
    try:
        for name, daemon in daemons.items():
            daemon.start()
            status = until(daemon.status, daemon)
            assert (status.peer, status.swarm_id) == (daemon.peer_id, expected["swarm_id"])
            assert until(lambda name=name: values(released, name), daemon) == expected["kv"]
            going_on = until(lambda daemon=daemon: (now := daemon.status()) and now.round and now, daemon)
            assert going_on.round >= expected["rounds"][name]
            if name == "a":
                places = json.dumps(going_on.addresses)
                old = settings["b"].read_text().splitlines()
                new = [f"bootstrap = {places}" if line.startswith("bootstrap = ") else line for line in old]
                settings["b"].write_text("\n".join(new))
        until(lambda: any(row.mixed_last for row in daemons["b"].status().neighbours), daemons["b"])
        for verb, words in expected.get("tells", {}).items():
            assert [word for word in words for name in "ab" if word not in does(released, "swarm", verb, name)] == []
        does(released, "fetch", expected["cid"], "b", "-o", "got.bin")
        assert hashlib.sha256((released / "got.bin").read_bytes()).hexdigest() == expected["sha256"]
        assert expected["cid"] in does(released, "models", "--json", "a")
        does(released, "store", "verify", "a")
        does(released, "kv", "set", "later", "1", "b")
        until(lambda: values(released, "a").get("later") == 1, daemons["a"])
        ticket = next(
            word for word in does(released, "swarm", "ticket", "--no-qr", "a").split() if word[:6] == "murmur"
        )
        own = expected.get("join", [])
        does(released, "join", ticket, "c", "--no-run", "--listen", "/ip4/127.0.0.1/tcp/0", *own)
        for daemon in daemons.values():
            daemon.ask_to_stop()
        assert [daemon.process.wait(OTHERS_GUARD_S) for daemon in daemons.values()] == [0, 0]
    finally:
        for daemon in daemons.values():
            if daemon.is_running:
                daemon.kill()
    assert not list(released.rglob("*.damaged"))


@pytest.mark.parametrize("released", ["0.1.0"], indirect=True)
def test_a_finished_simulation_counts_as_done_and_is_reported(released):
    """The hash of a scenario is in the name of its results: another one would compute them again."""
    before = {path: path.read_bytes() for path in (released / "runs").rglob("*") if path.is_file()}
    does(released, "sim", "small.toml", "--out", "runs", "--no-report", "--workers", "1")
    assert {path: path.read_bytes() for path in (released / "runs").rglob("*") if path.is_file()} == before
    does(released, "report", "runs", "--out", "report.html")
    page = (released / "report.html").read_text()
    assert "small" in page
    assert "<img" in page
