"""Pings between peers without a link: dialed when needed, answered on the same stream, bounded, closed when quiet."""

from dataclasses import dataclass, field

import pytest
import trio

from peer.core.membership.swim import Ack, Ping, RecordsWanted
from peer.core.messages import Message, PeerId, Records
from peer.core.reconciliation import RECORDS, RootDigest
from peer.errors import NetError
from peer.net import probes
from peer.net.probes import LINGER_S, PROBE_PROTOCOL, Probes
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport


@dataclass
class House:
    """A peer that answers every ping."""

    transport: MemoryTransport
    can_dial: bool = True
    heard: list[tuple[PeerId, Message]] = field(default_factory=list)
    unreachable: list[PeerId] = field(default_factory=list)
    faults: list[tuple[PeerId, str]] = field(default_factory=list)
    banned: set[PeerId] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.probes = Probes(
            self.transport,
            self._reach,
            may_talk=lambda peer: peer not in self.banned,
            on_message=self._hear,
            on_unreachable=self.unreachable.append,
            on_misbehaviour=lambda peer, kind: self.faults.append((peer, kind)),
        )

    async def _reach(self, peer: PeerId, addresses: object) -> bool:
        if peer in self.transport.connected_peers():
            return True
        if not self.can_dial:
            return False
        try:
            await self.transport.dial(f"/memory/{peer}/p2p/{peer}")
        except NetError:
            return False
        return True

    def _hear(self, peer: PeerId, message: Message) -> None:
        self.heard.append((peer, message))
        if isinstance(message, Ping):
            self.probes.send(peer, Ack(message.number), ())


@pytest.fixture
async def houses(nursery, autojump_clock):
    network = MemoryNetwork(lambda one, other: 0.01)
    built = []
    for name in "ab":
        house = House(network.transport(name, PeerId(name)))
        await nursery.start(house.transport.run)
        await nursery.start(house.probes.run)
        built.append(house)
    return built


async def test_ping_is_dialed_and_answered_on_its_stream(houses, autojump_clock) -> None:
    a, b = houses
    b.can_dial = False  # as behind a router
    a.probes.send(PeerId("b"), Ping(7), ())
    await trio.sleep(1)
    assert b.heard == [("a", Ping(7))]
    assert a.heard == [("b", Ack(7))]


async def test_quiet_stream_is_closed_and_the_next_ping_opens_another(houses, autojump_clock) -> None:
    a, b = houses
    a.probes.send(PeerId("b"), Ping(1), ())
    await trio.sleep(2 * LINGER_S)
    assert not a.probes._lines
    assert not b.probes._lines
    a.probes.send(PeerId("b"), Ping(2), ())
    await trio.sleep(1)
    assert a.heard == [("b", Ack(1)), ("b", Ack(2))]


async def test_only_questions_are_worth_a_dial(houses, autojump_clock) -> None:
    a, b = houses
    a.probes.send(PeerId("b"), Ack(1), ())
    a.probes.send(PeerId("b"), Records(()), ())
    await trio.sleep(1)
    assert not b.heard
    assert not a.transport.connected_peers()


async def test_what_belongs_on_a_link_that_has_just_ended_does_not_pass_for_nonsense(houses, autojump_clock) -> None:
    """Whoever was told it on a stream of its own would take it for a broken rule, and ban us."""
    a, b = houses
    a.probes.send(PeerId("b"), Ping(1), ())
    a.probes.send(PeerId("b"), RecordsWanted(b""), ())
    a.probes.send(PeerId("b"), RootDigest(RECORDS, bytes(8)), ())
    a.probes.send(PeerId("b"), Ping(2), ())
    await trio.sleep(1)
    assert not b.faults
    assert b.heard == [("a", Ping(1)), ("a", Ping(2))]


async def test_peer_that_is_not_there_is_reported_once(houses, autojump_clock) -> None:
    a, _ = houses
    a.probes.send(PeerId("nobody"), Ping(1), ())
    a.probes.send(PeerId("nobody"), Ping(2), ())
    await trio.sleep(1)
    assert a.unreachable == ["nobody"]
    assert not a.probes._lines


async def test_who_calls_while_we_dial_in_vain_gets_its_answer(houses, autojump_clock) -> None:
    a, b = houses
    a.can_dial = False
    reach = a.probes._reach

    async def slow(peer, addresses):
        await trio.sleep(5)
        return await reach(peer, addresses) and False

    a.probes._reach = slow
    a.probes.send(PeerId("b"), Ping(1), ())
    b.probes.send(PeerId("a"), Ping(2), ())
    await trio.sleep(10)
    assert ("a", Ack(2)) in b.heard
    assert ("b", Ack(1)) in a.heard, "what waited for the dial went on the stream of the other one"
    assert not a.unreachable


async def test_banned_peer_is_not_talked_to(houses, autojump_clock) -> None:
    a, b = houses
    b.banned.add(PeerId("a"))
    a.probes.send(PeerId("b"), Ping(1), ())
    await trio.sleep(1)
    assert not a.heard


async def test_number_of_streams_is_bounded(houses, autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr(probes, "MAX_LINES", 3)
    a, _ = houses
    for number in range(10):
        a.probes.send(PeerId(f"nobody{number}"), Ping(1), ())
    assert len(a.probes._lines) == 3


@pytest.mark.parametrize("nonsense", [b"\x00\x00\x00\x01x", b"\xff\xff\xff\xff", b"\x00\x00\x00\x02\x91\xa1"])
async def test_nonsense_costs_its_sender_the_connection_and_us_nothing(houses, autojump_clock, nonsense) -> None:
    a, b = houses
    await a._reach(PeerId("b"), ())
    stream = await a.transport.open_stream(PeerId("b"), PROBE_PROTOCOL)
    await stream.send_all(nonsense)
    await trio.sleep(1)
    assert len(b.faults) == 1
    assert not b.probes._lines
    a.probes.send(PeerId("b"), Ping(3), ())
    await trio.sleep(1)
    assert ("b", Ack(3)) in a.heard
