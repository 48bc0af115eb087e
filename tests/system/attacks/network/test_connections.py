"""Floods of connections: in all, of one peer, of one place, and of those that never finish their handshake."""

import pytest
import trio
from libp2p.exceptions import BaseLibp2pError

from peer.errors import NetError
from peer.net.transport import Limits
from tests.system.attacks.conftest import ECHO
from tests.waiting import until

from .conftest import Peer


@pytest.fixture
def limits() -> Limits:
    return Limits(max_connections=24, max_inbound=16, max_inbound_per_subnet=4, max_handshakes=8)


async def busy(stage, ip: str) -> None:
    """An attacker from `ip` that keeps a stream open, so that its connection is in use; or is refused."""
    attacker = Peer(ip)
    await stage.nursery.start(attacker.run)
    try:
        await stage.connect(attacker)
        stream = await attacker.transport.open_stream(stage.victim.peer_id, ECHO)
        await stream.send_all(b"x")
        await stream.receive_some(1)
    except BaseLibp2pError, NetError:
        pass
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize(
    ("crowd", "elsewhere"),
    [("25.9.9.{}", "25.9.8.1"), ("2600:9:9::{}", "2600:9:8::1"), ("192.168.9.9", "192.168.9.8")],
)
async def test_one_subnet_gets_its_share_of_the_connections_and_no_more(autojump_clock, stage, crowd, elsewhere):
    """Of a LAN, one address does: its devices are not for rent."""
    prefix = crowd.removesuffix("{}")
    for number in range(1, 13):
        await busy(stage, crowd.format(number))
        assert len(stage.connections_from(prefix)) <= 4
    assert len(stage.connections_from(prefix)) == 4
    assert stage.victim.faults == {"too_many_from_subnet": 8}
    await stage.honest_peer_goes_on()
    await busy(stage, elsewhere)
    assert len(stage.connections_from(elsewhere)) == 1


async def test_idle_connections_of_a_subnet_make_way_for_others_of_it(autojump_clock, stage):
    """Who shares the attacker's network is not shut out by connections that do nothing."""
    for number in range(1, 9):
        await stage.attacker(f"25.9.9.{number}")
        await trio.sleep(1)
    await busy(stage, "25.9.9.200")
    assert len(stage.connections_from("25.9.9.200")) == 1
    assert len(stage.connections_from("25.9.9.")) == 4
    await stage.honest_peer_goes_on()


async def test_one_relay_brings_its_share_and_no_more(autojump_clock, stage):
    for _ in range(8):
        await stage.attacker(is_relayed=True)
    assert sum(connection.is_relayed for connection in stage.victim.swarm.all_connections()) == 4
    assert stage.victim.faults == {"too_many_from_subnet": 4}
    await stage.honest_peer_goes_on()


async def test_strangers_from_everywhere_leave_room_for_our_own_dials_and_for_who_is_in_use(autojump_clock, stage):
    for number in range(40):
        await stage.attacker(f"25.9.{number}.1")
        await trio.sleep(1)
    connections = stage.victim.swarm.all_connections()
    assert sum(connection.is_inbound for connection in connections) == 16
    assert stage.victim.faults == {"too_many_connections": 25}
    assert stage.friend.peer_id in stage.victim.transport.connected_peers()
    await stage.honest_peer_goes_on()


async def test_one_peer_has_four_connections_at_most(autojump_clock, stage):
    attacker = await stage.attacker()
    for _ in range(10):
        await stage.connect(attacker)
    await until(lambda: len(stage.victim.swarm.connections[attacker.id]) <= 4)
    await stage.honest_peer_goes_on()


async def test_silent_connections_end_at_the_deadline(autojump_clock, stage, limits):
    wires = [stage.knock(f"25.9.{number}.1") for number in range(limits.max_handshakes)]
    await stage.honest_peer_goes_on()
    began = trio.current_time()
    for wire in wires:
        await wire.until_closed()
    assert trio.current_time() - began <= limits.handshake_s
    assert stage.victim.faults == {"handshake": limits.max_handshakes}
    await stage.honest_peer_goes_on()


async def test_trickled_handshakes_end_at_the_deadline(autojump_clock, stage, limits):
    """One byte of a sound beginning now and again is no progress."""
    wire = stage.knock("25.9.9.9")
    began = trio.current_time()
    with pytest.raises(BaseLibp2pError):  # noqa: PT012
        for byte in b"\x13/multistream/1.0.0\n\x07/noise\n" + bytes(1000):
            await wire.write(bytes([byte]))
            await trio.sleep(0.5)
    assert trio.current_time() - began <= limits.handshake_s + 1
    await until(lambda: stage.victim.faults == {"handshake": 1})
    await stage.honest_peer_goes_on()


async def test_a_flood_of_handshakes_from_one_subnet_drops_its_own(autojump_clock, stage, limits):
    """A slow honest newcomer keeps its place among the unfinished, however many knock from somewhere else."""
    honest = stage.knock("25.3.3.3")
    for number in range(20 * limits.max_handshakes):
        stage.knock(f"25.9.9.{number % 250}")
        await trio.sleep(0.01)
    await honest.write(b"\x13/multistream/1.0.0\n")
    assert (await honest.read(100)).startswith(b"\x13/multistream")
    assert stage.victim.faults == {"too_many_handshakes": 19 * limits.max_handshakes + 1}
    await stage.honest_peer_goes_on()
