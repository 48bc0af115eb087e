"""The commands `backup`, `restore` and `leave --delete`."""

import os
import re
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from peer import identity
from peer.cli.device.backup import pack_backup
from peer.cli.device.leave import STATE_FILES, _delete
from peer.cli.main import EXIT_CONFIG
from peer.config.peer_file import LogSettings, PeerFile, StoreSettings
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.template import change_setting
from peer.identity import Identity
from peer.state.journal import Journal
from peer.store.backup_note import backup_age_s
from peer.store.state_files import SKETCHES_FILE, SPLIT_FILE
from tests.cli.conftest import Says
from tests.wording import mentions

LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/40404")


@pytest.fixture
def ada(says: Says, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(identity, "SCRYPT_LOG2_N", 1)
    says("swarm", "new", "ada", "--yes", *LISTEN)
    says("swarm", "ticket", "ada", "--for", "bob")
    return Path("ada")


def test_a_backup_has_the_split_but_not_the_sketches_of_the_rows(ada: Path, says: Says) -> None:
    (ada / "state/snapshots").mkdir(exist_ok=True)
    for name in (SPLIT_FILE, SKETCHES_FILE):
        (ada / "state/snapshots" / name).write_text(name)
    says("backup", "ada", "file")
    says("restore", "file", "new")
    assert [path.read_text() for path in Path("new/state/snapshots").iterdir()] == [SPLIT_FILE]


def test_a_device_comes_back_from_its_backup(ada: Path, says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(sqlite3.connect(ada / "state/state.sqlite")) as database:
        database.execute("create table t (x)")
        database.commit()
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "a")
    made = says("backup", "ada", "file", "--passphrase", "--with-model")
    assert "identity.key, membership.json, peer.toml, swarm.toml, state/tickets.json, state/state.sqlite" in made
    assert Path("file").stat().st_mode & 0o777 == 0o600
    assert b"identity" not in Path("file").read_bytes()
    assert "exists already" in says("backup", "ada", "file", code=EXIT_CONFIG)
    assert backup_age_s(ada / "state") < 1e5
    os.utime("file", (0, time.time() - 1e6))  # the date of a copy says nothing

    monkeypatch.setenv("MURMURATION_PASSPHRASE", "b")
    assert "file: wrong passphrase" in says("restore", "file", "new", code=EXIT_CONFIG)
    assert not Path("new").exists(), "it can be repeated"
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "a")
    assert "murmuration run new" in says("restore", "file", "new")
    assert Identity.load(Path("new/identity.key")).peer_id == Identity.load(ada / "identity.key").peer_id
    assert read_swarm_file(Path("new/swarm.toml")) == read_swarm_file(ada / "swarm.toml")
    assert read_peer_file(Path("new/peer.toml")).swarm.start_from == "newest"
    assert Path("new/membership.json").stat().st_mode & 0o777 == 0o600
    assert Path("new/state/tickets.json").read_bytes() == (ada / "state/tickets.json").read_bytes()
    assert Path("new/state").stat().st_mode & 0o777 == 0o700
    assert Path("new/state/backup.json").read_bytes() == (ada / "state/backup.json").read_bytes()
    assert "is not empty" in says("restore", "file", "new", code=EXIT_CONFIG)
    assert mentions(says("restore", "file", "file", code=EXIT_CONFIG), "file: is a file … new folder")


def test_a_restored_device_knows_which_rounds_it_gave_away(ada: Path, says: Says) -> None:
    (ada / "state/snapshots").mkdir()
    (ada / "state/snapshots/privacy").write_bytes(b"of 100 rounds")
    says("backup", "ada", "file")
    says("restore", "file", "new")
    assert Path("new/state/snapshots/privacy").read_bytes() == b"of 100 rounds"


def test_a_backup_without_the_model_has_the_bans_and_the_pause(ada: Path, says: Says) -> None:
    Journal(ada / "state/state.sqlite").close()
    for name in ("banned-founders", "pause.json"):
        (ada / "state" / name).write_text(name)
    assert "personal" not in says("backup", "ada", "file")
    restored = says("restore", "file", "new")
    assert "was paused" in restored
    assert "warning" not in restored
    names = {path.name for path in Path("new/state").iterdir()}
    assert {"restored-statements", "banned-founders", "pause.json"} <= names
    assert "state.sqlite" not in names, "its posts name models that the device lacks"
    (ada / "state/state.sqlite").write_bytes(b"damaged" * 100)
    assert mentions(says("backup", "ada", "second"), "lacks the bans … damaged")


def test_a_backup_omits_the_password_of_the_proxy(ada: Path, says: Says) -> None:
    change_setting(ada / "peer.toml", "net", "proxy", "http://ada:s3cret@proxy:3128")
    with (ada / "peer.toml").open("a") as file:
        file.write('# proxy = "http://ada:s3cret@old-proxy:3128"\n')
    assert "omits the proxy's password" in says("backup", "ada", "file")
    says("restore", "file", "new")
    assert "s3cret" not in Path("new/peer.toml").read_text()
    assert read_peer_file(Path("new/peer.toml")).net.proxy == "http://ada@proxy:3128"


def test_an_older_backup_is_as_old_as_its_file(ada: Path, says: Says) -> None:
    files = ("identity.key", "membership.json", "peer.toml", "swarm.toml")
    Path("file").write_bytes(pack_backup({name: (ada / name).read_bytes() for name in files}, None))
    os.utime("file", (0, time.time() - 1e6))
    assert mentions(says("restore", "file", "new"), "before 0.8.0 … lacks the ban of a stolen founder")
    assert 9e5 < backup_age_s(Path("new/state")) < 2e6


def test_what_is_no_backup(ada: Path, says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "a")
    says("backup", "ada", "sealed", "--passphrase")
    sealed = Path("sealed").read_bytes()
    key = (ada / "identity.key").read_bytes()
    whole = pack_backup({"identity.key": b"", "peer.toml": b"", "x": " ".join(map(str, range(20_000))).encode()}, None)
    for content in (
        b"",
        b"hello",
        sealed[:-1],
        sealed.partition(b"\n\n")[0] + b"\n\n",
        pack_backup({"identity.key": key}, None),
        whole[:20_000] + b"\xff" * 100 + whole[20_100:],
        whole[:-8] + b"\0" * 8,
    ):
        monkeypatch.setenv("MURMURATION_PASSPHRASE", "a")
        Path("bad").write_bytes(content)
        assert mentions(says("restore", "bad", "new", code=EXIT_CONFIG), "bad: not a backup … damaged")
        assert not Path("new").exists()


def test_a_backup_that_is_too_large_for_a_passphrase_says_so(
    ada: Path, says: Says, monkeypatch: pytest.MonkeyPatch
) -> None:
    class TooMuch:
        def __init__(self, key: bytes) -> None: ...

        def encrypt(self, *_: bytes) -> bytes:
            raise OverflowError

    monkeypatch.setenv("MURMURATION_PASSPHRASE", "a")
    monkeypatch.setattr("peer.cli.device.backup.AESGCM", TooMuch)
    assert "2 GiB at most; leave out --with-model" in says("backup", str(ada), "file", "--passphrase", code=EXIT_CONFIG)


@pytest.mark.parametrize("shared", [True, False])
def test_only_the_devices_own_files_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, shared: bool) -> None:
    monkeypatch.chdir(tmp_path)
    state = Path() if shared else Path("state")
    peer = PeerFile(store=StoreSettings(folder=state), log=LogSettings(file=state / "log"))
    (state / "snapshots").mkdir(parents=True)
    (state / "snapshots" / "checkpoint-1").touch()
    own = ["state.sqlite", "state.sqlite-wal", "state.sqlite.damaged", ".tickets.json.0a.tmp", "log", "log.1"]
    for path in [Path("identity.key"), Path("control.sock.lock"), Path("peer.toml"), *(state / name for name in own)]:
        path.touch()
    Path("birds.csv").touch()
    Path("photos").mkdir()
    _delete(peer, Path())
    assert sorted(path.name for path in tmp_path.iterdir()) == ["birds.csv", "photos"]


def test_it_knows_all_files_that_the_manual_names() -> None:
    manual = (Path(__file__).parents[3] / "docs" / "reference" / "files.md").read_text()
    rows = re.findall(r"^\| (`state/.*?) \|", manual, flags=re.MULTILINE)
    named = {name.removeprefix("state/").partition("/")[0] for row in rows for name in re.findall("`(.+?)`", row)}
    assert len(named) > 12
    assert named <= STATE_FILES
