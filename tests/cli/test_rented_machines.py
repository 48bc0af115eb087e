"""Devices on clusters and rented machines: shared disks, volumes that ignore chmod, and mapped ports."""

import fcntl
import os
from pathlib import Path

import pytest

from peer.cli.announce import outside_address
from peer.cli.main import EXIT_CONFIG
from peer.core.admission.ticket import read_ticket
from peer.store.ownership import lock_holder, only_one_daemon

NEW = ("swarm", "new", "lab", "--no-train", "--listen", "/ip4/127.0.0.1/tcp/4001", "-y")
LOCK = Path("lab/state/daemon.lock")


def test_commands_name_the_machine_of_the_daemon(says, monkeypatch):
    says(*NEW)
    monkeypatch.setattr("socket.gethostname", lambda: "node7")
    with only_one_daemon(LOCK, "store.folder"):
        for command in ("status", "pause"):
            assert "starting or saving" in says(command, "lab", code=1)
        monkeypatch.setattr("socket.gethostname", lambda: "login")
        for command in ("status", "peers", "stop", "pause", "resume", "doctor", "invite", "kv watch plan/"):
            assert "runs on node7" in says(*command.split(), "lab", code=1)
        assert "runs on node7" in says("models", "lab", code=EXIT_CONFIG)
    assert "is not running" in says("status", "lab", code=1)


def test_a_look_at_the_lock_prevents_no_start(tmp_path, monkeypatch):
    path = tmp_path / "daemon.lock"
    with path.open("w+") as looking:
        fcntl.flock(looking, fcntl.LOCK_SH)
        assert lock_holder(path) is None
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        with only_one_daemon(path, "store.folder"):
            assert lock_holder(path) == (str(os.getpid()), "")


def ignore_chmod(monkeypatch):
    fchmod = os.fchmod
    monkeypatch.setattr(os, "fchmod", lambda descriptor, _mode: fchmod(descriptor, 0o666))


def open_secrets():
    for name in ("identity.key", "membership.json"):
        Path("lab", name).chmod(0o666)


def test_a_volume_that_ignores_chmod_needs_a_passphrase(says, monkeypatch):
    ignore_chmod(monkeypatch)
    assert "add --passphrase" in says(*NEW, code=EXIT_CONFIG)
    assert not Path("lab").exists()
    monkeypatch.setattr("peer.identity.SCRYPT_LOG2_N", 1)
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "correct horse")
    says(*NEW, "--passphrase")
    open_secrets()
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "correct horse")
    assert read_ticket(says("invite", "lab").strip()).invitation


def test_a_plain_key_must_leave_such_a_volume(says, monkeypatch):
    says(*NEW)
    ignore_chmod(monkeypatch)
    open_secrets()
    assert "move the key to another disk" in says("invite", "lab", code=EXIT_CONFIG)


def test_tickets_begin_with_the_outside_address(says):
    def addresses(*options):
        return read_ticket(says("invite", "lab", *options).strip()).places[0].addresses

    says(*NEW, "--announce", "gpu.example.org:40022")
    saved = addresses()
    assert saved == ("/dns4/gpu.example.org/tcp/40022", "/ip4/127.0.0.1/tcp/4001")
    assert addresses("--announce", "10.1.2.3:7") == ("/ip4/10.1.2.3/tcp/7", *saved)
    assert addresses() == saved


def test_other_forms_of_an_outside_address():
    assert outside_address("[fd00::1]:7") == "/ip6/fd00::1/tcp/7"
    for address in ("/ip4/10.1.2.3/udp/7/quic-v1", "/dns4/example.org/tcp/443/tls/ws"):
        assert outside_address(address) == address


@pytest.mark.parametrize("given", ["host", ":7", "host:0", "0.0.0.0:7", "1.2.3:7", "a b:7", "tcp://host:7", "/tcp/7"])
def test_an_address_that_no_device_can_dial_is_rejected(says, given):
    assert "--announce" in says(*NEW, "--announce", given, code=EXIT_CONFIG)
