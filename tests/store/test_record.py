"""Record files and checksums in JSON files: damage is repaired or noticed."""

import random
import zlib
from pathlib import Path

import msgspec
import pytest

from peer.admission.keyring import MembershipCard, read_card, write_card
from peer.errors import ConfigError
from peer.store.ownership import Owner, claim, owner_of
from peer.store.record import read_record, repair_bit_flip, write_record


class Note(msgspec.Struct, frozen=True, array_like=True):
    number: int = 0
    names: tuple[str, ...] = ()


class LongerNote(Note, frozen=True, array_like=True):
    colour: str = "green"


class OtherNote(msgspec.Struct, frozen=True, array_like=True):
    number: str = "seven"


NOTE = Note(7, ("ada", "bob"))


def test_no_flipped_bit_changes_a_record(tmp_path: Path) -> None:
    path = tmp_path / "note"
    write_record(path, NOTE)
    written = path.read_bytes()
    for bit in range(8 * len(written)):
        path.write_bytes((int.from_bytes(written, "big") ^ 1 << bit).to_bytes(len(written), "big"))
        assert read_record(path, Note) == NOTE


def test_what_is_beyond_repair_is_set_aside(tmp_path: Path) -> None:
    path = tmp_path / "note"
    for content in (b"", b"\xc1", b"\x92\x07", bytes(100), b"\x93\x07\x90" + b"\x91" * 2000):
        path.write_bytes(content)
        assert read_record(path, Note) is None
        assert not path.exists()
        assert path.with_name("note.damaged").read_bytes() == content


def test_records_are_read_by_programs_that_know_other_fields(tmp_path: Path) -> None:
    path = tmp_path / "note"
    write_record(path, NOTE)
    assert read_record(path, LongerNote) == LongerNote(7, ("ada", "bob"), "green")
    assert msgspec.msgpack.decode(path.read_bytes(), type=Note) == NOTE, "as the first released program reads it"
    write_record(path, LongerNote(7, ("ada", "bob"), "blue"))
    assert read_record(path, Note) == NOTE
    path.write_bytes(msgspec.msgpack.encode(NOTE))  # and as that one writes it
    assert read_record(path, Note) == NOTE


def test_a_record_of_a_later_version_is_refused_and_left_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "note"
    write_record(path, OtherNote())
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="written by a later version"):
        read_record(path, Note)
    assert path.read_bytes() == before


def test_one_flipped_bit_is_put_right_and_two_are_not() -> None:
    rng = random.Random(1)
    data = rng.randbytes(300)
    checksum = zlib.crc32(data)
    for _ in range(200):
        one, other = rng.sample(range(8 * len(data)), 2)
        number = int.from_bytes(data, "big") ^ 1 << one
        assert repair_bit_flip(number.to_bytes(len(data), "big"), checksum) == data
        assert repair_bit_flip((number ^ 1 << other).to_bytes(len(data), "big"), checksum) is None


# One changed letter in a small JSON file is noticed, and a released file without a checksum is believed.


CARD = MembershipCard(door_key=b"k" * 32)


def test_a_card_with_another_door_key_is_damaged(tmp_path):
    path = tmp_path / "membership.json"
    write_card(path, CARD)
    assert read_card(path) == CARD
    content = path.read_text()
    path.write_text(content.replace("a2tr", "a2tS", 1))
    assert path.read_text() != content
    with pytest.raises(ConfigError, match=r"damaged.*copy"):
        read_card(path)


def test_a_released_card_has_no_checksum_and_may_have_a_mark(tmp_path):
    path = tmp_path / "membership.json"
    path.touch(mode=0o600)
    path.write_bytes(b'\xef\xbb\xbf{"door_key": "' + b"a2tr" * 10 + b'a2s=", "grants": []}\r\n')
    assert read_card(path) == CARD


def test_a_folder_whose_owner_cannot_be_read_belongs_to_who_uses_it(tmp_path):
    owner = Owner(swarm="ab" * 32, name="s", peer="p")
    claim(tmp_path, owner)
    path = tmp_path / "owner.json"
    path.write_text(path.read_text().replace("abab", "abcb", 1))
    assert owner_of(tmp_path) is None
    claim(tmp_path, owner)
    assert owner_of(tmp_path).swarm == owner.swarm
