"""A relay used beyond its limits: data, time, rate, places, and circuits that lead in circles."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer

from peer.core.routing.relaying import BURST_BYTES, RelayLimits
from peer.errors import NetError
from peer.net.stack import circuits
from tests.system.attacks.conftest import ECHO, echo
from tests.waiting import until

from .conftest import VICTIM_IP, Peer, Stage

LIMITS = RelayLimits(circuits_per_peer=16, data_bytes=0, duration_s=0, bytes_per_s=0)


class Scene:
    """The victim relays; `hidden` can only be reached through it, and the friend does."""

    def __init__(self, stage: Stage):
        self.stage = stage
        self.hop = stage.victim.transport.hop
        self.hidden = Peer("25.2.2.2")
        self.hidden.transport.set_handler(ECHO, echo)

    async def begin(self) -> None:
        await self.stage.nursery.start(self.hidden.run)
        await self.stage.connect(self.hidden)
        self.hop.set_limits(LIMITS)
        self.hidden.transport.reservations.set_candidates([self.relay_address])
        await until(self.hidden.transport.reservations.addresses)
        await self.stage.friend.transport.dial(f"{self.relay_address}/p2p-circuit/p2p/{self.hidden.peer_id}")
        self.link = await self.stage.friend.transport.open_stream(self.hidden.peer_id, ECHO)

    @property
    def relay_address(self) -> str:
        return f"/ip4/{VICTIM_IP}/tcp/4001/p2p/{self.stage.victim.peer_id}"

    async def ask(self, peer: Peer, message: HopMessage):
        stream = await peer.transport.open_stream(self.stage.victim.peer_id, circuits.HOP)
        await circuits.send(stream, message)
        return (await circuits.receive(stream, HopMessage)).status, stream

    async def reserve(self, peer: Peer):
        return (await self.ask(peer, HopMessage(type=HopMessage.RESERVE)))[0]

    async def connect(self, peer: Peer, target: str):
        wanted = NamedPeer(id=ID.from_string(target).to_bytes())
        return await self.ask(peer, HopMessage(type=HopMessage.CONNECT, peer=wanted))

    async def target(self, ip: str = "25.9.8.8") -> Peer:
        """The attacker's other end: it takes any circuit and reads what comes."""
        target = await self.stage.attacker(ip)

        async def drain(stream):
            await circuits.receive(stream, circuits.StopMessage)
            await circuits.send(stream, circuits.stop_status(Status.OK))
            while await stream.receive_some(65536):
                pass

        target.transport.set_handler(circuits.STOP, drain)
        assert await self.reserve(target) == Status.OK
        return target

    async def honest_circuit_goes_on(self) -> None:
        """Between friend and hidden through the relay; and what the relay itself does."""
        assert self.stage.friend.transport.path(self.hidden.peer_id) == "relayed"
        stream = await self.stage.friend.transport.open_stream(self.hidden.peer_id, ECHO)
        await stream.send_all(bytes(50_000))
        got = 0
        while got < 50_000:
            got += len(await stream.receive_some(65536))
        await stream.aclose()
        await self.stage.honest_peer_goes_on()


@pytest.fixture
async def scene(stage):
    scene = Scene(stage)
    await scene.begin()
    await scene.honest_circuit_goes_on()
    return scene


async def pour(stream) -> None:
    with suppress(NetError):
        while True:
            await stream.send_all(bytes(16 * 1024))


async def test_a_circuit_carries_what_it_may_and_no_more(autojump_clock, scene):
    scene.hop.set_limits(replace(LIMITS, data_bytes=500_000))
    target, attacker = await scene.target(), await scene.stage.attacker()
    before = scene.hop.relayed_bytes
    status, stream = await scene.connect(attacker, target.peer_id)
    assert status == Status.OK
    await pour(stream)
    assert scene.hop.relayed_bytes - before <= 500_000
    await until(lambda: scene.hop.num_circuits == 1)  # both ends hear of the end in their own time
    await scene.honest_circuit_goes_on()


async def test_a_circuit_ends_with_its_time(autojump_clock, scene):
    scene.hop.set_limits(replace(LIMITS, duration_s=60.0))
    target, attacker = await scene.target(), await scene.stage.attacker()
    _, stream = await scene.connect(attacker, target.peer_id)
    began = trio.current_time()
    with pytest.raises(NetError):  # noqa: PT012
        while await stream.receive_some(1):
            pass
    assert trio.current_time() - began <= 61
    await scene.honest_circuit_goes_on()


async def test_all_circuits_together_stay_below_the_rate_and_the_honest_one_gets_through(autojump_clock, scene):
    rate = 200_000.0
    scene.hop.set_limits(replace(LIMITS, bytes_per_s=rate))
    target, attacker = await scene.target(), await scene.stage.attacker()
    before, began = scene.hop.relayed_bytes, trio.current_time()
    async with trio.open_nursery() as pouring:
        for _ in range(8):
            _, stream = await scene.connect(attacker, target.peer_id)
            pouring.start_soon(pour, stream)
        await trio.sleep(10)
        await scene.honest_circuit_goes_on()
        pouring.cancel_scope.cancel()
    assert scene.hop.relayed_bytes - before <= rate * (trio.current_time() - began) + BURST_BYTES


async def test_a_circuit_without_streams_is_freed(autojump_clock, scene):
    await trio.sleep(20)
    assert scene.hop.num_circuits == 1
    await scene.link.reset()
    await trio.sleep(20)
    assert scene.hop.num_circuits == 0


async def test_circuits_of_one_attacker_leave_room_for_others(autojump_clock, scene):
    target, attacker = await scene.target(), await scene.stage.attacker()
    statuses = [(await scene.connect(attacker, target.peer_id))[0] for _ in range(24)]
    assert statuses == [Status.OK] * LIMITS.circuits_per_peer + [Status.RESOURCE_LIMIT_EXCEEDED] * 8
    other = await scene.stage.attacker("25.4.4.4")
    assert (await scene.connect(other, scene.hidden.peer_id))[0] == Status.OK
    await scene.honest_circuit_goes_on()


@pytest.mark.parametrize(
    ("crowd", "most"), [("25.9.9.9", LIMITS.reservations_per_ip), ("25.9.9.{}", LIMITS.reservations_per_subnet)]
)
async def test_one_place_gets_its_share_of_the_reservations(autojump_clock, scene, crowd, most):
    statuses = []
    for number in range(most + 4):
        sybil = await scene.stage.attacker(crowd.format(number))
        statuses.append(await scene.reserve(sybil))
    assert statuses == [Status.OK] * most + [Status.RESERVATION_REFUSED] * 4
    other = await scene.stage.attacker("25.4.4.4")
    assert await scene.reserve(other) == Status.OK
    await scene.honest_circuit_goes_on()


async def test_a_relay_does_not_lead_to_itself_nor_back_to_who_asks(autojump_clock, scene):
    attacker = await scene.target("25.9.9.9")
    assert (await scene.connect(attacker, attacker.peer_id))[0] == Status.PERMISSION_DENIED
    assert (await scene.connect(attacker, scene.stage.victim.peer_id))[0] == Status.NO_RESERVATION
    assert scene.hop.num_circuits == 1
    with pytest.raises(NetError):
        await scene.stage.victim.transport.dial(f"{scene.relay_address}/p2p-circuit/p2p/{Peer('25.4.4.4').peer_id}")
    await scene.honest_circuit_goes_on()


async def test_relays_cannot_be_chained_into_a_loop(autojump_clock, scene):
    """Who came through another relay is served neither a place nor a circuit: a loop needs both."""
    attacker = await scene.stage.attacker(is_relayed=True)
    assert await scene.reserve(attacker) == Status.PERMISSION_DENIED
    assert (await scene.connect(attacker, scene.hidden.peer_id))[0] == Status.PERMISSION_DENIED
    twice = f"{scene.relay_address}/p2p-circuit/p2p/{attacker.peer_id}/p2p-circuit/p2p/{Peer('25.4.4.4').peer_id}"
    with pytest.raises(NetError, match="not an address"):
        await scene.stage.friend.transport.dial(twice)
    await scene.honest_circuit_goes_on()


async def test_strangers_are_not_relayed_for_when_only_members_may(autojump_clock, scene):
    members = {scene.stage.friend.peer_id, scene.hidden.peer_id}
    scene.hop.may_use = lambda peer: peer in members
    attacker = await scene.stage.attacker()
    assert await scene.reserve(attacker) == Status.PERMISSION_DENIED
    assert (await scene.connect(attacker, scene.hidden.peer_id))[0] == Status.PERMISSION_DENIED
    await scene.honest_circuit_goes_on()
