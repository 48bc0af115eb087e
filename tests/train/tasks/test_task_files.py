"""The files of a task, and the facts that are read from a Python file without running it."""

import hashlib
import re
from pathlib import Path

import pytest

from peer.config.peer_file import DataSettings, PeerFile, SwarmSettings, TrainSettings
from peer.config.reading import read_peer_file
from peer.config.swarm_file import SwarmFile
from peer.config.template import change_setting, peer_toml
from peer.errors import ConfigError
from peer.train.team.task_files import (
    MAX_BYTES,
    check_local_data,
    check_name,
    consent_needed,
    content_to_send,
    dependencies_of,
    imports_of,
    matches_hash_prefix,
    missing_for,
    task_files,
    with_absolute_paths,
)
from tests.wording import mentions
from topology.registry import ComponentSpec

CODE = b"def model(): ...\ndef data(path): ...\n"
SHA256 = hashlib.sha256(CODE).hexdigest()


def task(**changes: object) -> ComponentSpec:
    return ComponentSpec("file", {"file": "x.py", "sha256": SHA256, **changes})


ODD = (
    "",
    "..",
    "../x.py",
    "/etc/x.py",
    "a/b.py",
    "a\\b.py",
    "x\n.py",
    "x.py ",
    "x.",
    "-x.py",
    ".x",
    "\u202ex.py",
    "x" * 101,
)
OWN = ("peer.toml", "Swarm.TOML", "identity.key", "membership.json", "state", "control.sock")


@pytest.mark.parametrize("name", [*ODD, *OWN])
def test_names_that_nobody_may_send(name: str) -> None:
    with pytest.raises(ConfigError):
        check_name(name)


@pytest.mark.parametrize("name", ["patients.py", "Prüfung 2.csv", "a-b_c+1.txt"])
def test_plain_names(name: str) -> None:
    check_name(name)


def test_only_what_was_agreed_on_is_sent(tmp_path: Path) -> None:
    test = bytes(MAX_BYTES["test"] + 1)
    (tmp_path / "t.csv").write_bytes(test)
    with_test = task(test="t.csv", test_sha256=hashlib.sha256(test).hexdigest())
    assert content_to_send(with_test, tmp_path) == (b"", b""), "one is missing, one too large"
    (tmp_path / "x.py").write_bytes(CODE)
    assert content_to_send(with_test, tmp_path) == (CODE, b"")
    (tmp_path / "x.py").write_bytes(CODE + b"#")
    assert content_to_send(task(), tmp_path) == (b"",)


def test_parameters_of_other_packages_are_left_alone(tmp_path: Path) -> None:
    theirs = ComponentSpec("of-another-package", {"file": "relative/to/whatever"})
    assert not list(task_files(theirs))
    assert with_absolute_paths(theirs, tmp_path) == theirs


@pytest.fixture
def device(tmp_path: Path) -> PeerFile:
    (tmp_path / "x.py").write_bytes(CODE)
    (tmp_path / "own data.csv").touch()
    return PeerFile(
        swarm=SwarmSettings(file=tmp_path / "swarm.toml"),
        train=TrainSettings(trusts=(SHA256,)),
        data=DataSettings(path=tmp_path / "own*.csv"),
    )


def fault(device: PeerFile, **changes: object) -> str:
    """Return what is said before a start, without the folder."""
    try:
        check_local_data(device, SwarmFile(name="x", task=task(**changes)), device.swarm.file.parent / "peer.toml")
    except ConfigError as error:
        return str(error).replace(f"{device.swarm.file.parent}/", "")
    return ""


def test_all_is_there(device: PeerFile) -> None:
    assert fault(device) == ""


def test_everything_is_said_before_a_start(device: PeerFile) -> None:
    folder = device.swarm.file.parent
    assert mentions(fault(device, file="y.py"), "y.py: no such file … another member")
    assert fault(device, sha256="") == f'swarm.toml: task.sha256 is missing; write "{SHA256}"'
    assert fault(device, test="t.csv", test_sha256=SHA256).startswith("t.csv: no such file")
    (folder / "x.py").write_bytes(CODE + b" ")
    assert fault(device).startswith("x.py: has changed: its SHA-256 is ")
    assert "\n" not in fault(device)


def test_data_that_is_not_there(device: PeerFile, tmp_path: Path) -> None:
    without = PeerFile(swarm=device.swarm, train=device.train)
    assert "peer.toml: data.path is missing" in fault(without)
    gone = PeerFile(swarm=device.swarm, train=device.train, data=DataSettings(path=tmp_path / "gone*.csv"))
    assert fault(gone) == "peer.toml: data.path: gone*.csv: no such file or folder"


def test_a_relay_needs_nothing_and_a_device_without_consent_no_data(device: PeerFile) -> None:
    assert fault(PeerFile(swarm=device.swarm, train=TrainSettings(enabled=False)), file="y.py") == ""
    undecided = PeerFile(swarm=device.swarm)
    assert fault(undecided) == ""
    assert f"--trust {SHA256[:16]}" in consent_needed(undecided, SwarmFile(name="x", task=task()))


def test_a_hash_is_named_by_its_beginning() -> None:
    (file,) = task_files(task())
    assert matches_hash_prefix(file, SHA256[:16].upper())
    assert matches_hash_prefix(file, SHA256[:20] + "…")
    assert not matches_hash_prefix(file, "0" * 16)
    for short in (SHA256[:15], "", "yes", "*" * 16):
        with pytest.raises(ConfigError, match="16 digits or more"):
            matches_hash_prefix(file, short)


@pytest.mark.parametrize(
    "text", [peer_toml(PeerFile()), "", "# mine\n[data]\nholdout = 0.2  # a fifth\n", "[data]\npath = 'a'\n"]
)
def test_a_setting_is_changed_and_all_else_stays(tmp_path: Path, text: str) -> None:
    path = tmp_path / "peer.toml"
    path.write_text(text)
    path.chmod(0o640)
    change_setting(path, "data", "path", "/b")
    change_setting(path, "train", "trusts", [SHA256])
    found = read_peer_file(path)
    assert (found.data.path, found.train.trusts) == (Path("/b"), (SHA256,))
    assert path.stat().st_mode & 0o777 == 0o640
    kept = [line for line in text.splitlines() if "path =" not in line and "trusts =" not in line]
    assert [line for line in path.read_text().splitlines() if line in kept] == kept


NEEDY = b"""# /// script
# requires-python = ">=3.11"
# dependencies = [
#   "torch>=1",
#   "no-such-package[extra]>=2",
#   "no-such-either; python_version < '3'",
# ]
# ///
import no_such_module
"""


def test_imports_are_found_wherever_they_stand() -> None:
    source = b"import numpy.linalg, os\ndef f():\n    from torch.nn import Linear\n    from . import beside\n"
    assert imports_of(source) == ["numpy", "os", "torch"]


@pytest.mark.parametrize("prefix", [b"", b"\xef\xbb\xbf"], ids=["plain", "with a byte order mark"])
@pytest.mark.parametrize("end", [b"\n", b"\r\n"], ids=["LF", "CRLF"])
def test_packages_that_are_missing_are_named_with_the_command(prefix: bytes, end: bytes) -> None:
    source = prefix + NEEDY.replace(b"\n", end)
    assert len(dependencies_of(source)) == 3
    assert "pip install 'no-such-package[extra]>=2'" in missing_for(source)


def test_a_version_that_is_too_old_is_missing() -> None:
    newer = missing_for(b"# /// script\n# dependencies = ['Murmuration>=999']\n# ///\n")
    assert ("Murmuration >=999" in newer, "pip install" in newer) == (True, False)
    assert "pip install 'torch>=999'" in missing_for(b"# /// script\n# dependencies = ['torch>=999']\n# ///\n")


def test_without_metadata_the_imports_tell() -> None:
    assert missing_for(b"import torch, no_such_module\n").startswith("imports no_such_module, not installed here")
    assert missing_for(b"try:\n    import no_such_module\nexcept ImportError:\n    pass\n") == ""


@pytest.mark.parametrize(
    ("source", "line"),
    [
        (b"def f(:\n", "not Python in line 1: "),
        (b"\0", "not Python"),
        (b"(" * 1000, "line 1: too many nested"),
        (b"# /// script\n# dependencies = 'torch'\n# ///\n", "no list of dependencies"),
        (
            b"# /// script\n# dependencies = ['?']\n# ///\n",
            "metadata names '?'",
        ),
        (b"# /// script\n# dependencies = [\n# ///\n", "Invalid value"),
    ],
)
def test_what_is_no_python_file(source: bytes, line: str) -> None:
    with pytest.raises(ValueError, match=re.escape(line)):
        missing_for(source)
