"""The wire format: what is said comes back the same, and nothing out of bounds is read."""

import msgspec
import pytest

from peer.core.messages import PeerId
from peer.core.modest.messages import (
    MAX_DOUBTS,
    MAX_ENTRIES,
    MAX_ROUND,
    Advertise,
    AggAck,
    HeaderAck,
    ModelHeader,
    ModelRef,
    ModestMessage,
    ModestPing,
    ModestPong,
    ResultWanted,
    SuspectedMembers,
    ViewDelta,
    ViewEntry,
    ViewRequest,
    ViewStatus,
)

ENTRY = ViewEntry(PeerId("x"), 5, 3, ViewStatus.LEAVE)
DECODER = msgspec.msgpack.Decoder(ModestMessage)
MESSAGES = [
    ModestPing(3, 1, 2**40),
    ModestPong(3, 1, 2**40),
    Advertise(3, 1, ViewStatus.LEAVE),
    AggAck(3, success=False),
    SuspectedMembers((PeerId("x"),)),
    ViewRequest(b"d" * 16),
    ViewDelta((ENTRY,)),
    ModelHeader(ModelRef(3, "trained", PeerId("x"), b"h" * 32), (ENTRY,)),
    HeaderAck(b"h" * 32),
    ResultWanted(),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_what_is_said_is_understood(message):
    assert DECODER.decode(msgspec.msgpack.encode(message)) == message


def test_the_samples_cover_every_message():
    assert {type(message) for message in MESSAGES} == set(ModestMessage.__args__)


@pytest.mark.parametrize(
    "message",
    [
        ModestPing(MAX_ROUND + 1, 1, 1),
        ModestPing(-1, 1, 1),
        ModestPong(1, 2**53 + 1, 1),
        Advertise(1, 1, 7),
        SuspectedMembers(tuple(PeerId("x") for _ in range(MAX_DOUBTS + 1))),
        SuspectedMembers((PeerId("x" * 129),)),
        SuspectedMembers((PeerId(""),)),
        ViewRequest(b"d" * 65),
        ViewDelta((ENTRY,) * (MAX_ENTRIES + 1)),
        ViewDelta((ViewEntry(PeerId("x"), -2),)),
        ModelHeader(ModelRef(1, "stolen", PeerId("x"))),
        ModelHeader(ModelRef(1, "trained", PeerId("x"), b"h" * 65)),
    ],
    ids=repr,
)
def test_out_of_bounds_is_not_read(message):
    with pytest.raises(msgspec.ValidationError):
        DECODER.decode(msgspec.msgpack.encode(message))


def test_a_full_delta_is_small():
    entries = tuple(ViewEntry(PeerId(f"12D3KooW{n:044d}"), 10**6, 10, ViewStatus.JOIN) for n in range(MAX_ENTRIES))
    assert len(msgspec.msgpack.encode(ViewDelta(entries))) < 20_000


def test_a_later_version_may_append_fields():
    longer = msgspec.msgpack.encode(["SamplePing", 3, 1, 9, "new"])
    assert DECODER.decode(longer) == ModestPing(3, 1, 9)
