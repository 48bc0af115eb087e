"""The relay client: circuits between real hosts on loopback, and reservations, also in virtual time."""

import random
from contextlib import suppress

import pytest
import trio
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status
from multiaddr import Multiaddr

from peer.core.routing.relaying import RelayLimits
from peer.errors import NetError
from peer.identity import Identity
from peer.net.libp2p_host import Libp2pTransport
from peer.net.stack import circuits
from peer.net.stack.circuits import Reservations
from peer.net.stack.relay import RelayServer
from peer.net.transport import FaultLog, Limits
from tests.doubles.memory_transport import MemoryNetwork
from tests.waiting import until

from .conftest import ECHO, circuit, reserve, say
from .stage import UNIX


@pytest.fixture
async def trio_of_hosts(start):
    """A relay, a peer that reserved there, and one that can dial."""
    relay, hidden, dialing = await start(relays=RelayLimits()), await start(), await start()
    await reserve(hidden, relay)
    return relay, hidden, dialing


async def test_a_hidden_peer_publishes_the_way_through_its_relay_and_is_dialed_there(trio_of_hosts):
    relay, hidden, dialing = trio_of_hosts
    assert hidden.reservations.addresses() == [circuit(relay, hidden)]
    assert await dialing.dial(hidden.reservations.addresses()[0]) == hidden.peer_id
    assert dialing.path(hidden.peer_id) == "relayed"
    await until(lambda: hidden.path(dialing.peer_id) == "relayed")
    for here, there in ((dialing, hidden), (hidden, dialing)):
        stream = await here.open_stream(there.peer_id, ECHO)
        assert stream.path == "relayed"
        assert await say(stream, b"through the relay") == b"through the relay"
        await stream.aclose()
    assert relay.hop.num_circuits == 1
    assert relay.hop.relayed_bytes > 2 * len(b"through the relay")
    assert relay.traffic.bytes_in == relay.traffic.bytes_out == 0, "what is relayed is no payload of the relay's"
    assert dialing.traffic.bytes_out == 2 * len(b"through the relay"), "nor is what goes below the streams"
    assert not relay.faults
    assert not hidden.faults
    assert not dialing.faults


async def test_the_relay_learns_of_the_end(trio_of_hosts):
    relay, hidden, dialing = trio_of_hosts
    await dialing.dial(circuit(relay, hidden))
    await dialing.disconnect(hidden.peer_id)
    await until(lambda: not relay.hop.num_circuits)
    await until(lambda: dialing.peer_id not in hidden.connected_peers())
    assert relay.peer_id in hidden.connected_peers()
    await dialing.dial(circuit(relay, hidden))


async def test_the_remote_proves_its_id_through_the_relay(trio_of_hosts, monkeypatch):
    """A relay that connects us to somebody else is found out by the handshake."""
    relay, hidden, dialing = trio_of_hosts
    wanted = Libp2pTransport(bytes(32), [])
    stop = relay.hop._stop
    relay.hop._book.reserve(wanted.peer_id, "127.0.0.1", trio.current_time())
    monkeypatch.setattr(relay.hop, "_stop", lambda source, target: stop(source, hidden.peer_id))  # by position
    relay.hop._host.path = lambda peer: "direct"  # whatever it is asked
    with pytest.raises(NetError, match="another peer"):
        await dialing.dial(circuit(relay, wanted))
    assert list(dialing.connected_peers()) == [relay.peer_id]


async def test_traffic_moves_to_the_direct_connection_and_the_circuit_is_given_back(start):
    limits = Limits(outdone_s=0.01)
    relay, hidden, dialing = await start(relays=RelayLimits()), await start(limits=limits), await start(limits=limits)
    await reserve(hidden, relay)
    changes = []
    for transport in (hidden, dialing):
        transport.set_path_listener(changes.append)
    await dialing.dial(circuit(relay, hidden))
    old = await dialing.open_stream(hidden.peer_id, ECHO)
    assert await dialing.dial(hidden.addresses()[0]) == hidden.peer_id, "a circuit is no reason not to dial"
    assert dialing.path(hidden.peer_id) == "direct"
    await until(lambda: sorted(changes) == sorted([hidden.peer_id, dialing.peer_id]))
    new = await dialing.open_stream(hidden.peer_id, ECHO)
    assert (old.path, new.path) == ("relayed", "direct")
    dialing.swarm.prune_connections(trio.current_time() + 1)
    assert await say(old, b"still here") == b"still here"
    before = relay.hop.relayed_bytes
    assert await say(new, bytes(100_000)) == bytes(100_000)
    assert relay.hop.relayed_bytes - before < 1000
    await old.aclose()
    await until(lambda: _tended(dialing) and not relay.hop.num_circuits)
    assert await say(new, b"direct") == b"direct"
    assert dialing.path(hidden.peer_id) == "direct"
    assert len(changes) == 2


def _tended(transport) -> bool:
    transport.swarm.prune_connections(trio.current_time() + 1)
    return True


async def test_the_circuit_is_used_again_when_the_direct_connection_dies(trio_of_hosts):
    relay, hidden, dialing = trio_of_hosts
    changes = []
    await dialing.dial(circuit(relay, hidden))
    dialing.set_path_listener(changes.append)
    await dialing.dial(hidden.addresses()[0])
    dialing.swarm.newest(next(p for p in dialing.swarm.connections if str(p) == hidden.peer_id)).abort("cut")
    await until(lambda: len(changes) == 2)
    assert dialing.path(hidden.peer_id) == "relayed"
    stream = await dialing.open_stream(hidden.peer_id, ECHO)
    assert await say(stream, b"back") == b"back"


@pytest.mark.parametrize("is_fresh", [False, True])
async def test_a_dial_in_vain_makes_way_for_a_punch_once_the_two_have_met(trio_of_hosts, nursery, is_fresh):
    """It leaves from the port listened on, where the punch will; one from a fresh port is in nobody's way."""
    relay, hidden, dialing = trio_of_hosts
    full = trio.socket.socket()
    await full.bind(("127.0.0.1", 0))
    full.listen(0)
    waiting = [trio.socket.socket() for _ in range(4)]  # beyond the backlog, SYNs are dropped as by a router
    for sock in waiting:
        nursery.start_soon(connect_quietly, sock, full.getsockname())
    found = []

    async def dial() -> None:
        address = f"/ip4/127.0.0.1/tcp/{full.getsockname()[1]}/p2p/{hidden.peer_id}"
        found.append(await dialing.dial(address, is_fresh=is_fresh))

    nursery.start_soon(dial)
    await until(lambda: dialing.swarm._dialing)
    await dialing.dial(circuit(relay, hidden))
    if is_fresh:
        await trio.sleep(0.1)  # nothing happens; a wait that is too short could only hide a failure
    else:
        await until(lambda: found)
    assert found == ([] if is_fresh else [hidden.peer_id])
    nursery.cancel_scope.cancel()
    for sock in (full, *waiting):
        sock.close()


async def connect_quietly(sock, address) -> None:
    with suppress(OSError):
        await sock.connect(address)


async def test_who_accepts_a_circuit_is_told(trio_of_hosts):
    """Whoever was dialed through a relay starts the hole punching: libp2p specs, relay/DCUtR.md."""
    relay, hidden, dialing = trio_of_hosts
    told = []
    for transport in (hidden, dialing):
        transport.swarm.on_slow_path.append(lambda peer, connection: told.append((str(peer), connection.is_relayed)))
    await dialing.dial(circuit(relay, hidden))
    await until(lambda: bool(told))
    assert told == [(dialing.peer_id, True)]


# What cannot be dialed


async def test_a_peer_without_reservation_cannot_be_dialed(start):
    relay, hidden, dialing = await start(relays=RelayLimits()), await start(), await start()
    await hidden.dial(relay.addresses()[0])
    with pytest.raises(NetError, match="NO_RESERVATION"):
        await dialing.dial(circuit(relay, hidden))


async def test_a_relay_that_does_not_serve_refuses(start):
    relay, hidden, dialing = await start(), await start(), await start()
    with pytest.raises(NetError, match="does not speak"):
        await dialing.dial(circuit(relay, hidden))
    relay.hop.set_serving(True)
    await reserve(hidden, relay)
    relay.hop.set_serving(False)
    assert relay.hop.num_reservations == 0
    with pytest.raises(NetError, match="does not speak"):
        await dialing.dial(circuit(relay, hidden))


async def test_a_relay_serves_whom_it_may(start):
    relay, hidden, stranger = await start(relays=RelayLimits()), await start(), await start()
    relay.hop.may_use = lambda peer: peer == hidden.peer_id
    await reserve(hidden, relay)
    with pytest.raises(NetError, match="PERMISSION_DENIED"):
        await stranger.dial(circuit(relay, hidden))


async def test_a_peer_that_left_has_no_reservation_any_more(start, nursery):
    relay, dialing = await start(relays=RelayLimits()), await start()
    async with trio.open_nursery() as own:
        hidden = Libp2pTransport(bytes(31) + b"\x63", [])
        await own.start(hidden.run)
        await reserve(hidden, relay)
        address = circuit(relay, hidden)
        own.cancel_scope.cancel()
    await until(lambda: hidden.peer_id not in relay.connected_peers())
    with pytest.raises(NetError, match="NO_RESERVATION"):
        await dialing.dial(address)
    assert relay.hop.num_reservations == 0


@pytest.mark.parametrize(
    "form",
    [
        "{relay}/p2p-circuit",
        "{relay}/p2p-circuit/p2p/{me}",
        "{relay}/p2p-circuit/p2p/nonsense",
        "{place}/p2p-circuit/p2p/{hidden}",
        "/p2p-circuit/p2p/{hidden}",
        "{relay}/p2p-circuit/p2p/{hidden}/p2p-circuit/p2p/{me}",
        "{relay}/p2p-circuit/ip4/127.0.0.1/tcp/1/p2p/{hidden}",
        "{own}/p2p-circuit/p2p/{hidden}",
        "/ip4/127.0.0.1/tcp/1/p2p/{hidden}/p2p-circuit/p2p/{me}",
    ],
)
async def test_what_is_no_circuit_is_an_error(trio_of_hosts, form):
    relay, hidden, dialing = trio_of_hosts
    address = form.format(
        relay=relay.addresses()[0],
        place=relay.addresses()[0].partition("/p2p/")[0],
        own=dialing.addresses()[0],
        hidden=hidden.peer_id,
        me=dialing.peer_id,
    )
    with pytest.raises(NetError):
        await dialing.dial(address)
    assert hidden.peer_id not in dialing.connected_peers()


async def test_a_relay_that_is_connected_needs_no_address(trio_of_hosts):
    relay, hidden, dialing = trio_of_hosts
    address = f"/p2p/{relay.peer_id}/p2p-circuit/p2p/{hidden.peer_id}"
    with pytest.raises(NetError):
        await dialing.dial(address)
    await dialing.dial(relay.addresses()[0])
    assert await dialing.dial(address) == hidden.peer_id


async def test_relays_are_not_chained(start):
    """Whoever comes through a relay may not reserve or connect on."""
    relay, second, hidden = await start(relays=RelayLimits()), await start(relays=RelayLimits()), await start()
    await reserve(second, relay)
    await hidden.dial(circuit(relay, second))
    hidden.reservations.set_candidates([f"/ip4/127.0.0.1/tcp/1/p2p/{second.peer_id}"])
    stream = await hidden.open_counted_stream(second.peer_id, "/libp2p/circuit/relay/0.2.0/hop", hidden.traffic)
    await stream.send_all(b"\x02\x08\x00")
    assert await stream.receive_some(100) == bytes.fromhex("05 0802 28ca01")  # STATUS, PERMISSION_DENIED = 202
    assert second.hop.num_reservations == 0


async def test_who_is_reached_through_relays_dials_others_but_its_relays_from_fresh_ports(start):
    """What its router remembers of a dial in vain must not be about the port that it punches from."""
    relay, hidden, before, after = await start(relays=RelayLimits()), await start(), await start(), await start()

    def leaves_from(peer) -> int:
        connection = hidden.connection_of(peer.peer_id)
        return connection.muxed_conn.get_local_address()[1]

    port = int(hidden.addresses()[0].split("/")[4])
    await hidden.dial(before.addresses()[0])
    await reserve(hidden, relay)
    await until(hidden.reservations.addresses)
    await hidden.dial(after.addresses()[0])
    assert leaves_from(before) == leaves_from(relay) == port
    assert leaves_from(after) != port


LIMITS = RelayLimits(reservation_ttl_s=1000)


class Relay:
    """A relay in a memory network that can be switched off and on."""

    def __init__(self, network: MemoryNetwork, i: int):
        self.network = network
        self.name = f"relay{i}"
        self.peer_id = Identity(bytes([100 + i]) * 32).peer_id
        self.address = f"/memory/{self.name}/p2p/{self.peer_id}"
        self.scope = trio.CancelScope()
        self.asked: list[float] = []
        self.hop: RelayServer | None = None

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        transport = self.network.transport(self.name, self.peer_id)
        self.hop = RelayServer(
            transport,
            LIMITS,
            FaultLog("test"),
            ip_of=lambda peer: None,  # nobody has one
            keep=lambda peer, is_kept: None,  # nothing to keep
            unix_time=lambda: UNIX + trio.current_time(),
        )
        reserve = self.hop._book.reserve

        def count(peer, ip, now):
            self.asked.append(now)
            return reserve(peer, ip, now)

        self.hop._book.reserve = count
        with trio.CancelScope() as self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(transport.run)
                nursery.start_soon(self.hop.run)
                self.hop.set_serving(True)
                task_status.started()


class Client:
    """A peer that wants to be reachable."""

    def __init__(self, network: MemoryNetwork, want: int = 2):
        self.transport = network.transport("client", Identity(bytes(32)).peer_id)
        self.kept: set[str] = set()
        self.changes: list[list[str]] = []
        self.fault_log = FaultLog("test")
        self.reservations = Reservations(
            self.transport,
            random.Random(1),
            self.fault_log,
            connection_of=self.transport.connections.get,
            keep=lambda peer, is_kept: self.kept.add(peer) if is_kept else self.kept.discard(peer),
            want=want,
            unix_time=lambda: UNIX + trio.current_time(),
        )
        self.reservations.set_listener(lambda: self.changes.append(list(self.reservations.addresses())))

    async def run(self, nursery):
        await nursery.start(self.transport.run)
        nursery.start_soon(self.reservations.run)


@pytest.fixture
def network():
    return MemoryNetwork()


@pytest.fixture
async def relays(network, nursery):
    made = [Relay(network, i) for i in range(3)]
    for relay in made:
        await nursery.start(relay.run)
    return made


def published(client, *relays) -> list[str]:
    return [f"{relay.address}/p2p-circuit/p2p/{client.transport.peer_id}" for relay in relays]


async def test_two_relays_are_asked_and_published_and_told(autojump_clock, network, relays, nursery):
    client = Client(network)
    client.reservations.set_candidates(relay.address for relay in relays)
    await client.run(nursery)
    await trio.sleep(1)
    assert client.reservations.addresses() == published(client, *relays[:2])
    assert client.changes[-1] == published(client, *relays[:2])
    assert client.kept == set(client.reservations.relays()) == {relay.peer_id for relay in relays[:2]}
    assert relays[2].asked == []


async def test_reservations_are_renewed_for_as_long_as_it_takes(autojump_clock, network, relays, nursery):
    client = Client(network)
    client.reservations.set_candidates([relays[0].address])
    await client.run(nursery)
    for _ in range(30):
        await trio.sleep(100)
        assert relays[0].hop._book.open("somebody", client.transport.peer_id, trio.current_time()) == "ok"
        relays[0].hop._book.close("somebody", client.transport.peer_id)
    assert len(relays[0].asked) == 4, "3000 s, each time after 750"
    assert len(client.changes) == 1


async def test_a_relay_that_restarts_is_asked_again(autojump_clock, network, relays, nursery):
    client = Client(network, want=1)
    client.reservations.set_candidates([relays[0].address])
    await client.run(nursery)
    await trio.sleep(10)
    relays[0].scope.cancel()
    await trio.sleep(3)
    assert client.reservations.addresses() == []
    assert client.kept == set()
    await nursery.start(relays[0].run)
    await trio.sleep(10)
    assert client.reservations.addresses() == published(client, relays[0])
    assert relays[0].hop.num_reservations == 1
    assert client.changes == [published(client, relays[0]), [], published(client, relays[0])]


async def test_a_connection_that_was_made_anew_by_somebody_else_is_noticed(autojump_clock, network, relays, nursery):
    """The relay has restarted and a link has found it again before we looked: its promise is gone all the same."""
    client = Client(network, want=1)
    client.reservations.set_candidates([relays[0].address])
    await client.run(nursery)
    await trio.sleep(10.5)
    relays[0].scope.cancel()
    await until(lambda: relays[0].name not in network._running)
    await nursery.start(relays[0].run)
    await client.transport.dial(relays[0].address)
    await trio.sleep(3)
    assert relays[0].hop.num_reservations == 1


async def test_another_relay_steps_in_while_one_is_away(autojump_clock, network, relays, nursery):
    client = Client(network)
    client.reservations.set_candidates(relay.address for relay in relays)
    await client.run(nursery)
    await trio.sleep(10)
    relays[0].scope.cancel()
    await trio.sleep(5)
    assert client.reservations.addresses() == published(client, relays[1], relays[2])
    network.cut("client", "relay1")
    await nursery.start(relays[0].run)
    await trio.sleep(300)
    assert client.reservations.addresses() == published(client, relays[0], relays[2])


async def test_a_relay_that_refuses_is_left_alone(autojump_clock, network, relays, nursery):
    client = Client(network)
    relays[0].hop.may_use = lambda peer: False  # nobody
    client.reservations.set_candidates(relay.address for relay in relays)
    await client.run(nursery)
    await trio.sleep(1)
    assert client.reservations.addresses() == published(client, relays[1], relays[2])


async def test_nothing_is_published_when_none_is_wanted(autojump_clock, network, relays, nursery):
    client = Client(network)
    client.reservations.set_candidates(relay.address for relay in relays)
    await client.run(nursery)
    await trio.sleep(1)
    client.reservations.set_want(0)
    await trio.sleep(1)
    assert (list(client.reservations.relays()), list(client.reservations.addresses())) == ([], [])
    assert client.kept == set()
    client.reservations.set_want(1)
    await trio.sleep(1)
    assert len(client.reservations.addresses()) == 1


async def test_what_is_no_relay_is_no_candidate(autojump_clock, network, nursery):
    client = Client(network)
    me = client.transport.peer_id
    client.reservations.set_candidates(
        ["", "/ip4/192.0.2.1/tcp/1", f"/memory/client/p2p/{me}", f"/ip4/192.0.2.1/tcp/1/p2p/r/p2p-circuit/p2p/{me}"]
    )
    await client.run(nursery)
    await trio.sleep(100)
    assert list(client.reservations.addresses()) == []


@pytest.mark.parametrize("answer", [b"\xff\xff\xff", b"\x00", b"\x02\x08\x00", b"\x04\x08\x02\x28\x05", b""])
async def test_a_relay_that_answers_nonsense_is_counted_and_left_alone(autojump_clock, network, nursery, answer):
    liar = network.transport("liar", Identity(bytes([9]) * 32).peer_id)
    await nursery.start(liar.run)
    asked = []

    async def lie(stream):
        asked.append(await circuits.receive(stream, HopMessage))
        await stream.send_all(answer)
        await stream.aclose()

    liar.set_handler(circuits.HOP, lie)
    client = Client(network)
    client.reservations.set_candidates(liar.addresses())
    await client.run(nursery)
    await trio.sleep(600)
    assert 1 < len(asked) < 12
    assert list(client.reservations.addresses()) == []
    assert set(client.fault_log.counts) <= {"relay_message"}


async def test_a_relay_that_never_answers_is_not_waited_for(autojump_clock, network, nursery):
    silent = network.transport("silent", Identity(bytes([9]) * 32).peer_id)
    await nursery.start(silent.run)
    asked = []

    async def wait(stream):
        asked.append(stream)
        await trio.sleep_forever()

    silent.set_handler(circuits.HOP, wait)
    client = Client(network)
    client.reservations.set_candidates(silent.addresses())
    await client.run(nursery)
    await trio.sleep(100)
    assert 2 <= len(asked) <= 6


async def test_addresses_that_a_relay_tells_are_published_if_everybody_can_reach_them(autojump_clock, network, nursery):
    relay = network.transport("relay", Identity(bytes([9]) * 32).peer_id)
    await nursery.start(relay.run)
    told = [
        "/ip4/127.0.0.1/tcp/1",
        "/ip4/192.168.1.1/tcp/1",
        "/ip4/0.0.0.0/tcp/1",
        f"/ip4/198.51.100.9/tcp/1/p2p/{Identity(bytes(32)).peer_id}",
        f"/ip4/198.51.100.7/tcp/1/p2p/{relay.peer_id}",
        "/ip4/198.51.100.8/udp/1/quic-v1",
        "/ip4/198.51.100.9/tcp/1",
    ]

    async def grant(stream):
        await circuits.receive(stream, HopMessage)
        message = HopMessage(type=HopMessage.STATUS, status=Status.OK)
        message.reservation.expire = int(UNIX + 1000)
        message.reservation.addrs.append(b"\xff\xff")
        message.reservation.addrs.extend(Multiaddr(address).to_bytes() for address in told)
        await circuits.send(stream, message)
        await stream.aclose()

    relay.set_handler(circuits.HOP, grant)
    client = Client(network)
    client.reservations.set_candidates(relay.addresses())
    await client.run(nursery)
    await trio.sleep(1)
    tail = f"/p2p/{relay.peer_id}/p2p-circuit/p2p/{client.transport.peer_id}"
    assert client.reservations.addresses() == [
        f"/ip4/198.51.100.7/tcp/1{tail}",
        f"/ip4/198.51.100.8/udp/1/quic-v1{tail}",
    ]


# Over the real network


async def test_a_real_relay_that_restarts_relays_again(start, nursery):
    hidden, dialing = await start(), await start()
    seed = bytes([77]) * 32
    first = Libp2pTransport(seed, ["/ip4/127.0.0.1/tcp/0"])
    async with trio.open_nursery() as own:
        await own.start(first.run)
        first.hop.set_serving(True)
        await reserve(hidden, first)
        address = circuit(first, hidden)
        await dialing.dial(address)
        place = first.addresses()[0].partition("/p2p/")[0]
        own.cancel_scope.cancel()
    await until(lambda: not hidden.reservations.relays())
    again = Libp2pTransport(seed, [place])
    await nursery.start(again.run)
    again.hop.set_serving(True)
    await until(lambda: again.hop.num_reservations == 1 and hidden.reservations.relays())
    assert await dialing.dial(address) == hidden.peer_id
    stream = await dialing.open_stream(hidden.peer_id, ECHO)
    assert await say(stream, b"again") == b"again"


async def test_a_reserved_connection_is_not_idle(start):
    relay, hidden = await start(relays=RelayLimits()), await start()
    await reserve(hidden, relay)
    dialed_us = await start()
    await dialed_us.dial(relay.addresses()[0])
    await until(lambda: len(relay.connected_peers()) == 2)
    await until(lambda: all(not c.muxed_conn.num_streams for c in relay.swarm.all_connections()))
    before = relay.connection_of(hidden.peer_id)
    relay.swarm.limits = type(relay.swarm.limits)(idle_s=0.0, keepalive_s=1e9)
    relay.swarm.prune_connections(trio.current_time() + 1)
    await until(lambda: list(relay.connected_peers()) == [hidden.peer_id])
    assert relay.connection_of(hidden.peer_id) is before
