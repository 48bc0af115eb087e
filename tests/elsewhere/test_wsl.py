"""Linux inside Windows."""

import platform
from pathlib import Path

import pytest

from peer import identity
from peer.config.peer_file import PeerFile
from peer.errors import IdentityError
from peer.monitoring.diagnostics import Evidence, findings
from peer.system.platforms import is_on_windows_drive, is_wsl


@pytest.mark.parametrize(("release", "expected"), [("6.6.87.2-microsoft-standard-WSL2", True), ("6.8.0-45", False)])
def test_drives_of_windows_are_recognised_only_in_wsl(release, expected, monkeypatch):
    monkeypatch.setattr(platform, "release", lambda: release)
    assert is_wsl() == is_on_windows_drive(Path("/mnt/c/Users/ann/identity.key")) == expected
    assert not is_on_windows_drive(Path("/mnt/data/identity.key"))


def test_a_key_on_a_drive_of_windows_must_move(tmp_path, monkeypatch):
    monkeypatch.setattr(identity, "is_on_windows_drive", lambda path: True)
    (tmp_path / "key").touch()
    (tmp_path / "key").chmod(0o777)
    with pytest.raises(IdentityError, match=r"WSL .* Linux home"):
        identity.read_key_file(tmp_path / "key")


def test_doctor_names_the_three_traps():
    found = {one.topic: one for one in findings(Evidence(peer=PeerFile(), status=None, is_wsl=True))}
    assert all(word in found["WSL"].says + found["WSL"].do for word in ("mirrored", "service", "/mnt/c"))
