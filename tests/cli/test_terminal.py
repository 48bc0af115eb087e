"""Consent to a swarm's code, and the sources of a passphrase."""

import os
import shutil
from pathlib import Path

import pytest

from peer.cli.consent import with_consent
from peer.cli.main import exit_code_of
from peer.cli.passphrases import CREDENTIAL, VARIABLE, new_passphrase, passphrase_for
from peer.cli.terminal import peer_file_in
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import MembershipSettings, SwarmFile
from peer.config.template import change_setting, swarm_toml
from peer.errors import ConfigError, IdentityError
from peer.identity import Identity
from peer.train.team.task_files import consent_needed, file_without_consent
from tests.cli.clinic import SHA256, write_clinic
from tests.cli.conftest import Says
from topology.registry import ComponentSpec

FOUNDER = "12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"


@pytest.fixture
def device(says: Says, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A device to which somebody has copied a swarm file and what it names."""
    monkeypatch.setenv("MARK", str(tmp_path / "mark"))
    write_clinic(Path())
    task = ComponentSpec("file", {"file": "patients.py", "sha256": SHA256})
    swarm = SwarmFile(name="clinic", task=task, membership=MembershipSettings(founder=FOUNDER))
    Path("given.toml").write_text(swarm_toml(swarm))
    says("init", "bob", "--swarm", "given.toml")
    return Path("bob")


def asked(device: Path, monkeypatch: pytest.MonkeyPatch, *answers: str, trust: str = "") -> PeerFile:
    """Go through the question on a terminal, with these answers."""
    left = list(answers)
    monkeypatch.setattr("peer.cli.consent.is_terminal", lambda: bool(answers))
    monkeypatch.setattr("click.prompt", lambda *_args, **_options: left.pop(0))
    peer = with_consent(peer_file_in(device), read_swarm_file(device / "swarm.toml"), device, trust)
    assert not left, "each answer was asked for"
    return peer


def may_run(device: Path) -> bool:
    return file_without_consent(peer_file_in(device), read_swarm_file(device / "swarm.toml")) is None


def test_init_copies_the_file_beside_the_swarm_file(device: Path) -> None:
    assert (device / "patients.py").read_bytes() == Path("patients.py").read_bytes()


def test_yes_is_remembered(device: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert asked(device, monkeypatch, "maybe", "y", "s", "YES ").train.trusts == (SHA256,)
    said = capsys.readouterr().out
    for fact in (FOUNDER, SHA256, "patients.py, 15 lines", "imports  os, pathlib, torch", "15      return torch.utils"):
        assert fact in said
    assert may_run(device)
    assert asked(device, monkeypatch).train.trusts == (SHA256,), "nobody is asked again"
    assert not Path("mark").exists()


@pytest.mark.parametrize("answers", [("no",), ("s", "n"), ()], ids=["no", "seen, no", "nobody there"])
def test_without_a_yes_nothing_runs(device: Path, monkeypatch: pytest.MonkeyPatch, answers: tuple[str, ...]) -> None:
    peer = asked(device, monkeypatch, *answers)
    advice = consent_needed(peer, read_swarm_file(device / "swarm.toml"))
    assert advice == f"consent to run patients.py: murmuration run {device.absolute()} --trust {SHA256[:16]}"
    assert not may_run(device)
    assert not Path("mark").exists()


def test_a_script_names_the_hash(device: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="the file was not run"):
        asked(device, monkeypatch, trust="0" * 16)
    assert not may_run(device)
    asked(device, monkeypatch, trust=SHA256[:16])
    assert may_run(device)


def test_a_device_that_does_not_train_can_trust_the_file_for_its_exports(device, monkeypatch) -> None:
    change_setting(device / "peer.toml", "train", "enabled", False)
    assert asked(device, monkeypatch).train.trusts == ()
    asked(device, monkeypatch, trust=SHA256[:16])
    assert peer_file_in(device).train.trusts == (SHA256,)


def test_a_changed_byte_is_refused(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with (device / "patients.py").open("a") as file:
        file.write("#")
    capsys.readouterr()
    for trust in ((), ("--trust", SHA256)):
        assert exit_code_of(["run", str(device), *trust]) == 2
        line = capsys.readouterr().err
        assert (
            line.startswith("murmuration: bob/patients.py: has changed: ") or "/bob/patients.py: has changed: " in line
        )
        assert line.count("\n") == 1
    assert not Path("mark").exists()


def test_what_would_hide_code_is_shown(
    device: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Escape codes of terminals, and characters that turn the direction of writing."""
    source = "x = 1 \x1b[8m; import os\x1b[0m  # \u202e\n"
    Path("patients.py").write_text(source)
    swarm = read_swarm_file(Path("given.toml"))
    shutil.rmtree(device)
    import hashlib

    task = ComponentSpec("file", {"file": "patients.py", "sha256": hashlib.sha256(source.encode()).hexdigest()})
    Path("given.toml").write_text(swarm_toml(SwarmFile(name="x", task=task, membership=swarm.membership)))
    assert exit_code_of(["init", "bob", "--swarm", "given.toml"]) == 0
    asked(device, monkeypatch, "s", "no")
    said = capsys.readouterr().out
    assert r"x = 1 \x1b[8m; import os\x1b[0m  # \u202e" in said
    assert "\x1b" not in said


@pytest.fixture
def key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("peer.identity.SCRYPT_LOG2_N", 1)
    Identity.create(tmp_path / "key", "secret")
    return tmp_path / "key"


@pytest.fixture(autouse=True)
def _nothing_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    monkeypatch.setattr("sys.stdin.isatty", lambda: False, raising=False)


def test_the_variable_is_taken_out_of_the_environment(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "secret")
    assert passphrase_for(key) == "secret"
    assert VARIABLE not in os.environ


def test_also_when_the_key_needs_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Identity.create(tmp_path / "clear")
    monkeypatch.setenv(VARIABLE, "secret")
    assert passphrase_for(tmp_path / "clear") is None
    assert VARIABLE not in os.environ


def test_a_systemd_credential(key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert passphrase_for(key) is None  # no such credential: the key file says what is missing
    (tmp_path / CREDENTIAL).write_text("secret\n")
    assert passphrase_for(key) == "secret"
    (tmp_path / CREDENTIAL).write_bytes(b"\xff")
    with pytest.raises(IdentityError, match=f"{CREDENTIAL}:1: not UTF-8 text"):
        passphrase_for(key)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path / ("x" * 300)))  # root is never denied a folder
    with pytest.raises(IdentityError, match="cannot be read"):
        passphrase_for(key)


def test_a_terminal_is_asked(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("click.prompt", lambda *_args, **_options: "typed")
    assert passphrase_for(key) == "typed"
    assert new_passphrase() == "typed"


def test_nobody_to_ask(key: Path) -> None:
    assert passphrase_for(key) is None
    with pytest.raises(IdentityError, match="no passphrase given"):
        new_passphrase()


def test_the_unit_hands_over_the_credential_that_is_read() -> None:
    unit = (Path(__file__).parents[2] / "deploy" / "murmuration.service").read_text()
    assert f"LoadCredential={CREDENTIAL}:" in unit
    assert "murmuration run " in unit
