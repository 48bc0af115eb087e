"""The small files of the state folder: address book, incarnation, lock and owner."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from peer.core.messages import Manifest, PeerId
from peer.errors import ConfigError, StoreError
from peer.identity import Identity
from peer.store.address_book import MAX_MEMBERS, AddressBook
from peer.store.incarnation import MAX_INCARNATION, SEQ_PER_INCARNATION, next_incarnation
from peer.store.ownership import FILE, Owner, claim, only_one_daemon, owner_of, release
from tests.core.harness import manifest

A, B = PeerId("a"), PeerId("b")


def test_what_was_written_is_read_by_the_next_life(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    AddressBook(path).write({A: ("/one", "/two"), B: ()})
    assert AddressBook(path).read() == ["/one", "/two"]


def test_no_book_is_no_complaint(tmp_path: Path) -> None:
    assert AddressBook(tmp_path / "addresses.json").read() == []


@pytest.mark.parametrize("content", [b"", b"{", b'{"a": 1}', b'["a"]', b"\xff" * 10, b'{"a": ["\xff"]}'])
def test_damaged_book_is_an_empty_one(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "addresses.json"
    path.write_bytes(content)
    assert AddressBook(path).read() == []
    assert path.with_name("addresses.json.damaged").read_bytes() == content


def test_an_address_of_nobody_is_left_out(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    peer = Identity(b"a" * 32).peer_id
    AddressBook(path).write({A: (f"/ip4/1.2.3.4/tcp/1/p2p/{peer}", f"/ip4/1.2.3.4/tcp/1/p2p/{peer[:-1]}!")})
    assert AddressBook(path).read() == [f"/ip4/1.2.3.4/tcp/1/p2p/{peer}"]


def test_the_same_is_written_once(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    book = AddressBook(path)
    book.write({A: ("/one",)})
    path.unlink()
    book.write({A: ("/one",)})
    assert not path.exists()
    book.write({A: ("/other",)})
    assert AddressBook(path).read() == ["/other"]


def test_book_is_bounded(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    AddressBook(path).write({PeerId(f"p{i:04}"): (f"/{i}",) for i in range(1000)})
    assert len(AddressBook(path).read()) == MAX_MEMBERS


def test_disk_that_refuses_costs_the_book_only(tmp_path: Path) -> None:
    AddressBook(tmp_path / "missing" / "addresses.json").write({A: ("/one",)})


def test_each_start_has_a_larger_number(tmp_path: Path) -> None:
    path = tmp_path / "incarnation"
    assert [next_incarnation(path) for _ in range(3)] == [1, 2, 3]


def test_number_is_above_what_others_have_seen(tmp_path: Path) -> None:
    path = tmp_path / "incarnation"
    assert next_incarnation(path, above=41) == 42
    assert next_incarnation(path, above=7) == 43


DAMAGED = [b"", b"x", b"-1", b"1.5", b"\xff", b"9" * 5000, str(MAX_INCARNATION + 1).encode()]


@pytest.mark.parametrize("content", DAMAGED)
def test_one_of_two_copies_is_enough(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "incarnation"
    for used, damaged in enumerate((path, path.with_name("incarnation.copy")) * 2, start=1):
        assert next_incarnation(path) == used
        damaged.write_bytes(content)
        assert next_incarnation(path) == used + 1
        assert damaged.with_name(damaged.name + ".damaged").read_bytes() == content
        path.write_text(f"{used}\n")  # as the next turn expects it
        path.with_name("incarnation.copy").write_text(f"{used}\n")


def test_no_flipped_bit_brings_a_number_back(tmp_path: Path) -> None:
    path = tmp_path / "incarnation"
    written = b"1290\n"
    for bit in range(8 * len(written)):
        flipped = (int.from_bytes(written, "big") ^ 1 << bit).to_bytes(len(written), "big")
        path.write_bytes(flipped)
        path.with_name("incarnation.copy").write_bytes(written)
        assert next_incarnation(path) > 1290


@pytest.mark.parametrize("content", [None, *DAMAGED])
def test_when_all_is_lost_the_clock_gives_a_number_that_was_never_used(tmp_path: Path, content: bytes | None) -> None:
    """So it is with what the first released program has left: it wrote one file."""
    path = tmp_path / "incarnation"
    (tmp_path / "state.sqlite").touch()
    if content is not None:
        path.write_bytes(content)
    assert next_incarnation(path, wall_s=lambda: 1.8e9) == 500_001
    assert next_incarnation(path, wall_s=lambda: 1.8e9) == 500_002


def test_a_device_begins_with_one(tmp_path: Path) -> None:
    for name in ("daemon.lock", "owner.json"):
        (tmp_path / name).touch()
    assert next_incarnation(tmp_path / "incarnation", wall_s=lambda: 1.8e9) == 1


def test_largest_sequence_number_fits_the_wire_format(tmp_path: Path) -> None:
    path = tmp_path / "incarnation"
    path.write_text(str(MAX_INCARNATION))
    with pytest.raises(StoreError, match="more than the format allows"):
        next_incarnation(path)
    largest: Manifest = manifest("a", seq=MAX_INCARNATION * SEQ_PER_INCARNATION + SEQ_PER_INCARNATION - 1)
    assert largest.seq < 2**53


HOLDER = """
import sys, time
from pathlib import Path
from peer.store.ownership import only_one_daemon
with only_one_daemon(Path(sys.argv[1]), "store.folder"):
    print("held", flush=True)
    sys.stdin.read()
"""


def test_a_second_holder_is_told_who_is_first(tmp_path: Path) -> None:
    path = tmp_path / "state" / "daemon.lock"
    with only_one_daemon(path, "store.folder"), pytest.raises(ConfigError) as caught, only_one_daemon(path, "x"):
        pass
    assert str(caught.value) == f"x: another daemon runs here (pid {os.getpid()}, {path} is locked)"
    with only_one_daemon(path, "store.folder"):  # free again
        pass
    assert path.parent.stat().st_mode & 0o777 == 0o700, "it holds what only this user may read"


def test_the_lock_of_a_killed_process_is_free(tmp_path: Path) -> None:
    path = tmp_path / "daemon.lock"
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"held\n"
        with pytest.raises(ConfigError, match=f"pid {process.pid}"), only_one_daemon(path, "x"):
            pass
        process.send_signal(signal.SIGKILL)
        process.wait()
        with only_one_daemon(path, "x"):
            pass


def test_where_no_lock_can_be(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with (
        pytest.raises(ConfigError, match=r"^store\.folder: .*"),
        only_one_daemon(tmp_path / "file" / "x", "store.folder"),
    ):
        pass
    (tmp_path / "link").symlink_to(tmp_path / "target")
    with pytest.raises(ConfigError), only_one_daemon(tmp_path / "link", "x"):
        pass
    assert not (tmp_path / "target").exists()


# A state folder knows whose it is.


OWNER = Owner(swarm="ab" * 32, name="birds", peer=PeerId("12D3KooWann"))


def test_a_folder_belongs_to_whoever_uses_it_first(tmp_path: Path) -> None:
    claim(tmp_path, OWNER)
    claim(tmp_path, msgspec.structs.replace(OWNER, name="renamed"))
    assert owner_of(tmp_path) == OWNER


@pytest.mark.parametrize(
    ("other", "says"),
    [
        ({"swarm": "cd" * 32, "name": "fish"}, r"'birds' \(abababababababab\), and swarm.toml describes 'fish' \(cdcd"),
        ({"peer": "12D3KooWbob"}, r"12D3KooWann.*12D3KooWbob"),
    ],
)
def test_another_one_is_told_whose_it_is_and_what_to_do(tmp_path: Path, other: dict[str, str], says: str) -> None:
    claim(tmp_path, OWNER)
    with pytest.raises(ConfigError, match=says) as refused:
        claim(tmp_path, msgspec.structs.replace(OWNER, **other))
    assert "name a new folder" in str(refused.value)
    assert "\n" not in str(refused.value)
    release(tmp_path)
    claim(tmp_path, msgspec.structs.replace(OWNER, **other))


@pytest.mark.parametrize("content", [b"", b"{", b'{"swarm": 5}', b"\xff", b'{"swarm": "\xff"}', b'{"a":' + b"[" * 2000])
def test_a_damaged_note_keeps_nobody_out(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    claim(tmp_path, OWNER)
    assert owner_of(tmp_path) == OWNER
