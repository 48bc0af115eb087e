"""A relay, and peers behind it, under attack; honest circuits go on meanwhile."""

import pytest
import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, StopMessage
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer

from peer.core.routing.relaying import RelayLimits
from peer.errors import NetError
from peer.net.stack import circuits
from tests.waiting import until

from .conftest import ECHO, GUARD_S, echo, new_transport

RELAY = RelayLimits(
    reservations=8, reservations_per_ip=4, reservations_per_subnet=4, circuits=6, circuits_per_peer=3, bytes_per_s=0
)


class Scene:
    """A relay, two honest peers that only meet there, and an attacker that is connected to it."""

    def __init__(self):
        self.relay, self.hidden, self.friend, self.attacker = (new_transport() for _ in range(4))
        for transport in (self.hidden, self.friend, self.attacker):
            transport.set_handler(ECHO, echo)

    async def begin(self, nursery) -> None:
        for transport in (self.relay, self.hidden, self.friend, self.attacker):
            await nursery.start(transport.run)
        self.relay.hop.set_limits(RELAY)
        self.relay.hop.set_serving(True)
        self.hidden.reservations.set_candidates(self.relay.addresses())
        await until(self.hidden.reservations.addresses)
        await self.friend.dial(self.circuit(self.hidden.peer_id))
        await self.attacker.dial(self.relay.addresses()[0])

    def circuit(self, target) -> str:
        return f"{self.relay.addresses()[0]}/p2p-circuit/p2p/{target}"

    async def hop(self):
        return await self.attacker.open_stream(self.relay.peer_id, circuits.HOP)

    async def ask(self, message: HopMessage):
        stream = await self.hop()
        await circuits.send(stream, message)
        return (await circuits.receive(stream, HopMessage)).status, stream

    async def connect(self, target):
        return await self.ask(HopMessage(type=HopMessage.CONNECT, peer=NamedPeer(id=ID.from_string(target).to_bytes())))

    async def honest_circuit_goes_on(self) -> None:
        assert self.friend.path(self.hidden.peer_id) == "relayed"
        stream = await self.friend.open_stream(self.hidden.peer_id, ECHO)
        for _ in range(3):
            await stream.send_all(bytes(50_000))
            got = 0
            while got < 50_000:
                got += len(await stream.receive_some(65536))
        await stream.aclose()


async def pour(stream, data: bytes) -> None:
    while True:
        await stream.send_all(data)


@pytest.fixture
async def scene(nursery):
    made = Scene()
    with trio.fail_after(GUARD_S):
        await made.begin(nursery)
        yield made
        await made.honest_circuit_goes_on()


@pytest.mark.parametrize(
    "data",
    [b"\x00", b"\xff\xff\xff\xff\x0f", b"\x03\xff\xff\xff", b"\x02\x08\x01", bytes(5000), b"\x04\x08\x01\x12\x00"],
)
async def test_nonsense_to_a_relay_is_answered_and_counted(scene, data):
    stream = await scene.hop()
    await stream.send_all(data)
    assert (await circuits.receive(stream, HopMessage)).status == Status.MALFORMED_MESSAGE
    assert scene.relay.faults["relay_message"] == 1


async def test_a_flood_of_silent_requests_is_bounded_by_the_streams_of_one_connection(scene):
    streams = []
    while True:
        try:
            streams.append(await scene.hop())
        except NetError:
            break
    assert len(streams) <= scene.relay._limits.max_streams_per_peer
    await scene.honest_circuit_goes_on()


async def test_reservations_of_one_place_leave_room_for_others(scene, nursery):
    """Many keys from one IP: the friend and the attacker share it here, the bound is that of the place."""
    statuses = []
    for _ in range(6):
        sybil = new_transport()
        await nursery.start(sybil.run)
        await sybil.dial(scene.relay.addresses()[0])
        stream = await sybil.open_stream(scene.relay.peer_id, circuits.HOP)
        await circuits.send(stream, HopMessage(type=HopMessage.RESERVE))
        statuses.append((await circuits.receive(stream, HopMessage)).status)
    assert statuses == [Status.OK] * 3 + [Status.RESERVATION_REFUSED] * 3
    assert scene.relay.hop.num_reservations == RELAY.reservations_per_ip
    assert scene.relay.faults["relay_reservation_refused"] == 3


async def test_circuits_of_one_peer_are_bounded(scene):
    """The target's own bound is taken up too: the honest circuit was there before."""
    statuses = [(await scene.connect(scene.hidden.peer_id))[0] for _ in range(4)]
    assert statuses == [Status.OK] * 2 + [Status.RESOURCE_LIMIT_EXCEEDED] * 2
    assert scene.relay.hop.num_circuits == 3


async def test_a_circuit_that_carries_no_handshake_is_dropped(scene):
    """It costs the target a handshake, as a connection from the Internet would."""
    scene.hidden.swarm.limits = type(scene.hidden._limits)(handshake_s=0.1)
    status, stream = await scene.connect(scene.hidden.peer_id)
    assert status == Status.OK
    while await stream.receive_some(1000):
        pass
    await until(lambda: scene.hidden.faults["handshake"] == 1)
    await stream.aclose()
    await until(lambda: scene.relay.hop.num_circuits == 1)


@pytest.mark.parametrize("garbage", [bytes(100_000), b"\x13/multistream/1.0.0\n" + bytes(100_000)])
async def test_garbage_through_a_circuit_costs_that_circuit(scene, garbage):
    _, stream = await scene.connect(scene.hidden.peer_id)
    with pytest.raises(NetError):
        await pour(stream, garbage)
    await until(lambda: scene.hidden.faults["handshake"] == 1)
    await until(lambda: scene.relay.hop.num_circuits == 1)


async def test_a_stranger_cannot_play_the_relay(scene):
    """Circuits are only taken from relays that we have asked to bring them."""
    await scene.attacker.dial(scene.hidden.addresses()[0])
    stream = await scene.attacker.open_stream(scene.hidden.peer_id, circuits.STOP)
    someone = ID.from_string(scene.friend.peer_id).to_bytes()
    await circuits.send(stream, StopMessage(type=StopMessage.CONNECT, peer=NamedPeer(id=someone)))
    assert (await circuits.receive(stream, StopMessage)).status == Status.PERMISSION_DENIED
    assert scene.hidden.faults == {"unsolicited_circuit": 1}


@pytest.mark.parametrize("data", [b"\x02\x08\x00", b"\x00", b"\xff\xff\xff", bytes(5000)])
async def test_a_relay_that_brings_nonsense_is_counted(scene, data):
    stream = await scene.relay.open_stream(scene.hidden.peer_id, circuits.STOP)
    await stream.send_all(data)
    assert (await circuits.receive(stream, StopMessage)).status == Status.MALFORMED_MESSAGE
    assert scene.hidden.faults == {"relay_message": 1}


async def test_a_relay_cannot_pose_as_the_peer_it_brings(scene):
    """What it says about the source is believed by nobody: the handshake names who is there."""
    stream = await scene.relay.open_stream(scene.hidden.peer_id, circuits.STOP)
    someone = ID.from_string(scene.attacker.peer_id).to_bytes()
    await circuits.send(stream, StopMessage(type=StopMessage.CONNECT, peer=NamedPeer(id=someone)))
    assert (await circuits.receive(stream, StopMessage)).status == Status.OK
    await stream.reset()
    await until(lambda: scene.hidden.faults["handshake"] == 1)
    assert scene.attacker.peer_id not in scene.hidden.connected_peers()


@pytest.mark.parametrize("answer", [b"\x00", b"\xff\xff\xff", b"\x02\x08\x00", b"\x05\x08\x02\x28\xcc\x01", b""])
async def test_a_relay_that_answers_nonsense_to_a_dial_is_an_error(scene, answer):
    async def lie(stream):
        await circuits.receive(stream, HopMessage)
        await stream.send_all(answer)
        await stream.aclose()

    scene.attacker.set_handler(circuits.HOP, lie)
    with pytest.raises(NetError):
        await scene.friend.dial(f"{scene.attacker.addresses()[0]}/p2p-circuit/p2p/{scene.relay.peer_id[:-1]}A")
    with pytest.raises(NetError, match="relay"):
        await scene.friend.dial(f"{scene.attacker.addresses()[0]}/p2p-circuit/p2p/{new_transport().peer_id}")
