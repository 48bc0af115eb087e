"""Meeting at a third peer, in virtual time over the network in memory."""

import itertools

import pytest
import trio

from peer.core.routing.rendezvous import DEFAULT_TTL_S
from peer.identity import Identity
from peer.net.discovery.rendezvous import MUTE_S, PROTOCOL, Rendezvous, RendezvousServer, namespace_of
from peer.net.transport import FaultLog
from tests.doubles.memory_transport import MemoryNetwork

SWARM = bytes(32)


class Peer:
    def __init__(self, network: MemoryNetwork, number: int, swarm: bytes = SWARM):
        self.name = f"n{number}"
        self.identity = Identity(number.to_bytes(32, "big"))
        self.id = self.identity.peer_id
        self.transport = network.transport(self.name, self.id)
        self.faults = FaultLog("rendezvous_fault")
        self.server = RendezvousServer(self.transport, number.to_bytes(8, "big"), self.faults)
        self.found: dict[str, tuple[str, ...]] = {}
        self.members: set[str] = set()
        self.points: dict[str, list[str]] = {}
        self.places: list[str] | None = None
        self.client = Rendezvous(
            self.transport,
            self.identity,
            namespace_of(swarm),
            self.faults,
            points=lambda: self.points,
            addresses=lambda: self.places or self.transport.addresses(),
            on_found=self.hear,
            sequence=itertools.count().__next__,
        )

    def hear(self, peer: str, addresses: tuple[str, ...]) -> bool:
        self.found[peer] = addresses
        return peer not in self.members

    @property
    def address(self) -> str:
        return f"/memory/{self.name}/p2p/{self.id}"

    async def run(self, *points: Peer, task_status=trio.TASK_STATUS_IGNORED):
        self.points = {point.id: [point.address] for point in points}
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            nursery.start_soon(self.client.run)
            task_status.started()


@pytest.fixture
def network():
    return MemoryNetwork(lambda one, other: 0.02)


@pytest.fixture
async def point(network, nursery):
    point = Peer(network, 1)
    point.server.set_serving(True)
    await nursery.start(point.run)
    return point


async def test_members_meet_and_strangers_do_not(network, point, autojump_clock, nursery):
    a, b, stranger = Peer(network, 2), Peer(network, 3), Peer(network, 4, b"x" * 32)
    for peer in (a, b, stranger):
        await nursery.start(peer.run, point)
    await trio.sleep(200)
    assert a.found == {b.id: (b.address,)}
    assert b.found == {a.id: (a.address,)}
    assert stranger.found == {}
    assert len(point.server.registrations) == 3
    assert point.faults.counts == {}


async def test_a_registration_is_kept_alive_and_not_repeated_without_need(network, point, autojump_clock, nursery):
    a = Peer(network, 2)
    await nursery.start(a.run, point)
    await trio.sleep(DEFAULT_TTL_S / 3)
    (before,) = point.server.registrations
    assert before.number == 1
    await trio.sleep(3 * DEFAULT_TTL_S)
    (later,) = point.server.registrations
    assert later.expires_at > trio.current_time()
    assert later.number <= 9


async def test_a_point_that_names_only_members_is_asked_seldom(network, point, autojump_clock, nursery):
    """Members hear of each other over their links: thirty that come at once would else keep the meeting points busy."""
    visits = dict.fromkeys(["members", "strangers"], 0)
    newcomers = [Peer(network, number) for number in range(10, 40)]
    for name, number in (("members", 2), ("strangers", 3)):
        peer = Peer(network, number)
        peer.members = {one.id for one in newcomers} if name == "members" else set()

        async def visit(*args, name=name, visit=peer.client._visit):
            visits[name] += 1
            return await visit(*args)

        peer.client._visit = visit
        await nursery.start(peer.run, point)
    for newcomer in newcomers:
        await nursery.start(newcomer.run, point)
        await trio.sleep(2)
    assert visits["strangers"] > 20
    assert visits["members"] <= 6


async def test_a_new_address_is_told_and_takes_the_place_of_the_old_one(network, point, autojump_clock, nursery):
    a, b = Peer(network, 2), Peer(network, 3)
    for peer in (a, b):
        await nursery.start(peer.run, point)
    await trio.sleep(1000)
    a.places = [f"/memory/elsewhere/p2p/{a.id}"]
    a.client.hurry()
    await trio.sleep(200)
    assert b.found[a.id] == (f"/memory/elsewhere/p2p/{a.id}",)


async def test_a_point_that_was_started_anew_is_registered_at_again(network, point, autojump_clock, nursery):
    a, b = Peer(network, 2), Peer(network, 3)
    for peer in (a, b):
        await nursery.start(peer.run, point)
    await trio.sleep(300)
    point.server = RendezvousServer(point.transport, b"another", point.faults)
    point.server.set_serving(True)
    a.found.clear()
    await trio.sleep(300)
    assert len(point.server.registrations) == 2
    assert set(a.found) == {b.id}


async def test_who_does_not_speak_it_is_left_alone_for_a_while(network, point, autojump_clock, nursery):
    point.server.set_serving(False)
    a = Peer(network, 2)
    await nursery.start(a.run, point)
    await trio.sleep(MUTE_S / 2)
    asked = point.transport.faults["unknown_protocol"]
    assert asked == 1
    point.server.set_serving(True)
    await trio.sleep(MUTE_S)
    assert len(point.server.registrations) == 1


async def test_many_members_are_all_found(network, point, autojump_clock, nursery):
    peers = [Peer(network, number) for number in range(2, 42)]
    for peer in peers:
        await nursery.start(peer.run, point)
    await trio.sleep(300)
    assert all(len(peer.found) == len(peers) - 1 for peer in peers)


async def test_a_point_that_answers_nonsense_is_a_fault_and_no_more(network, autojump_clock, nursery):
    liar, a = Peer(network, 1), Peer(network, 2)

    async def lie(stream):
        await stream.receive_some(1)
        await stream.send_all(b"\x03\xff\xff\xff")
        await stream.aclose()

    liar.transport.set_handler(PROTOCOL, lie)
    await nursery.start(liar.run)
    await nursery.start(a.run, liar)
    await trio.sleep(100)
    assert a.faults.counts == {"bad_message": 1}
