"""Notes: only the holders of the secret find and read them, and other programs accept them as IPNS records."""

import time

import pytest
from libp2p.records.ipns import IPNSValidator

from peer.core.routing.kademlia_records import RecordError
from peer.identity import Identity
from peer.net.public.notes import DAY_S, Note, NoteValidator, day_of, days_to_read

ANNA, BEN = (Identity(bytes([number]) * 32).peer_id for number in (1, 2))
DAY = 20_000
NOON = (DAY + 0.5) * DAY_S
NOTE = Note(b"secret", ANNA, DAY)
CIRCUIT = f"/ip6/2001:db8:1234:5678:9abc:def0:1234:5678/tcp/40001/p2p/{BEN}/p2p-circuit"


def test_a_note_is_read_back_and_its_bytes_reveal_nothing():
    record = NOTE.seal([CIRCUIT, CIRCUIT.removesuffix("/p2p-circuit")], NOON)
    assert Note(b"secret", ANNA, DAY).read(record) == [CIRCUIT, CIRCUIT.removesuffix("/p2p-circuit")]
    assert len(record) == len(NOTE.seal([], NOON)) == len(NOTE.seal([CIRCUIT] * 9, NOON))
    assert BEN.encode() not in record


def test_secret_member_and_day_each_change_the_name():
    others = Note(b"other", ANNA, DAY), Note(b"secret", BEN, DAY), Note(b"secret", ANNA, DAY + 1)
    assert len({note.key for note in (NOTE, *others)}) == 4
    for other in others:
        with pytest.raises(RecordError, match="not_authentic"):
            other.read(NOTE.seal([CIRCUIT], NOON))


def test_readers_try_the_adjacent_day_around_midnight():
    assert days_to_read(NOON) == [DAY]
    assert days_to_read(DAY * DAY_S + 60) == [DAY, DAY - 1]
    assert days_to_read((DAY + 1) * DAY_S - 60) == [DAY, DAY + 1]


def test_altered_and_expired_notes_are_rejected_and_the_newer_one_wins():
    validator, record = NoteValidator(), NOTE.seal([CIRCUIT], NOON)
    validator.validate(NOTE.key, record, (DAY + 1) * DAY_S + 3600)
    with pytest.raises(RecordError, match="record_expired"):
        validator.validate(NOTE.key, record, NOON + DAY_S)
    for at in range(0, len(record), 37):
        for altered in (record[:at], record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]):
            with pytest.raises(RecordError):
                validator.validate(NOTE.key, altered, NOON)
    newer = NOTE.seal([], NOON + 1)
    assert validator.is_better(NOTE.key, newer, record)
    assert not validator.is_better(NOTE.key, record, newer)


def test_the_library_accepts_a_note_as_an_ipns_record():
    note = Note(b"secret", ANNA, day_of(time.time()))
    IPNSValidator().validate(f"/ipns/{note.key.removeprefix(b'/ipns/').hex()}", note.seal([CIRCUIT], time.time()))
