"""Dials use the listening port, unless that fails or would block a later punch."""

import random
import socket

import pytest
import trio
import trio.testing
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint
from peer.core.routing.hole_punching import PacketBudget, PunchRole
from peer.errors import ConfigError, NetError
from peer.net.dialing import Dialer
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import LinkSettings
from peer.net.nat.punch_attempt import Opener
from peer.net.stack.tcp import Tcp, TcpConnection, connect, connect_from, drop, is_crossed, open_socket
from tests.waiting import until

from .stage import ME, THEM

LOOPBACK = Multiaddr("/ip4/127.0.0.1/tcp/0")


class Listening:
    """A transport that listens, and who has come."""

    def __init__(self) -> None:
        self.tcp = Tcp()
        self.came: list[TcpConnection] = []
        self.listener = self.tcp.create_listener(self._keep)

    async def _keep(self, connection: TcpConnection) -> None:
        self.came.append(connection)
        await trio.sleep_forever()

    async def run(self, address: Multiaddr = LOOPBACK, task_status=trio.TASK_STATUS_IGNORED) -> None:
        await self.listener.listen(address)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.listener.serve, nursery)
                task_status.started()
        finally:
            self.listener.close_now()
            for connection in self.came:
                connection._stream.socket.close()

    @property
    def address(self) -> Multiaddr:
        return self.listener.get_addrs()[0]

    @property
    def port(self) -> int:
        return self.listener.endpoints()[0][1]


@pytest.fixture
async def two(nursery):
    one, other = Listening(), Listening()
    await nursery.start(one.run)
    await nursery.start(other.run)
    return one, other


async def source_port(other: Listening, number: int) -> int:
    await until(lambda: len(other.came) == number)
    remote = other.came[-1].get_remote_address()
    assert remote is not None
    return remote[1]


async def test_a_dial_leaves_from_the_port_listened_on(two):
    one, other = two
    dialed = await one.tcp.dial(other.address)
    assert await source_port(other, 1) == one.port
    await dialed.close()


async def test_a_second_dial_to_the_same_place_leaves_from_a_fresh_port(two):
    """One pair of endpoints has one connection (EADDRNOTAVAIL)."""
    one, other = two
    dialed = [await one.tcp.dial(other.address) for _ in range(2)]
    assert await source_port(other, 2) != one.port
    for connection in dialed:
        await connection.close()


async def test_a_fresh_dial_leaves_from_a_fresh_port(two):
    one, other = two
    dialed = await one.tcp.dial(other.address, is_fresh=True)
    assert await source_port(other, 1) != one.port
    await dialed.close()


async def test_a_dial_to_ourselves_is_refused(two):
    with pytest.raises(OpenConnectionError, match="our own address"):
        await two[0].tcp.dial(two[0].address)


async def test_a_transport_that_dials_itself_is_told_so(nursery):
    transport = Libp2pTransport(bytes(31) + b"\x01", [str(LOOPBACK)])
    await nursery.start(transport.run)
    with pytest.raises(NetError, match="our own address"):
        await transport.dial(transport.addresses()[0].rpartition("/p2p/")[0])


async def test_the_port_stays_ours_alone(two):
    """Sharing it with our own dials does not share it with another daemon of the same user."""
    with pytest.raises(ConfigError, match="in use"):
        await Libp2pTransport(bytes(31) + b"\x01", [str(two[0].address)]).run()


async def test_nothing_is_dialed_from_a_port_that_is_closed_again(nursery):
    one, other = Listening(), Listening()
    await nursery.start(other.run)
    async with trio.open_nursery() as own:
        await own.start(one.run)
        closed_port = one.port
        own.cancel_scope.cancel()
    dialed = await one.tcp.dial(other.address)
    assert await source_port(other, 1) != closed_port
    await dialed.close()


@pytest.mark.parametrize(
    ("listen", "remote", "is_used"),
    [
        ("/ip4/127.0.0.1/tcp/0", "127.0.0.2", True),
        ("/ip4/127.0.0.1/tcp/0", "25.1.1.1", False),
        ("/ip4/0.0.0.0/tcp/0", "25.1.1.1", True),
        ("/ip4/0.0.0.0/tcp/0", "127.0.0.1", True),
        ("/ip4/0.0.0.0/tcp/0", "2a00::1", False),
        pytest.param("/ip6/::1/tcp/0", "::1", True, marks=pytest.mark.address("::1")),
        pytest.param("/ip6/::1/tcp/0", "127.0.0.1", False, marks=pytest.mark.address("::1")),
    ],
)
async def test_the_source_fits_the_destination(nursery, listen, remote, is_used):
    one = Listening()
    await nursery.start(one.run, Multiaddr(listen))
    family = socket.AF_INET6 if ":" in remote else socket.AF_INET
    assert (one.tcp.source_of(family, remote) is not None) == is_used


async def test_a_crossed_connection_is_told_from_a_usual_one(two):
    """A socket connected to itself is the simultaneous open that needs no second machine (RFC 9293 §3.5)."""
    one, other = two
    dialed = await one.tcp.dial(other.address)
    assert not is_crossed(dialed._stream.socket)
    await dialed.close()
    sock = open_socket(socket.AF_INET, is_shared=True)
    await sock.bind(("127.0.0.1", 0))
    await sock.connect(sock.getsockname())
    assert is_crossed(sock)
    drop(sock)


async def test_a_crossed_dial_is_repeated_from_a_fresh_port(two, monkeypatch):
    one, other = two
    crossed = []
    monkeypatch.setattr("peer.net.stack.tcp.is_crossed", lambda sock: crossed.append(sock) is None)
    dialed = await one.tcp.dial(other.address)
    assert await source_port(other, 2) != one.port
    assert len(crossed) == 1
    await dialed.close()


async def test_addresses_of_a_name_are_raced(two, monkeypatch):
    """The first one is dead and the second one answers: the dial does not wait for the end of the first."""
    _, other = two
    dead = trio.socket.socket()
    await dead.bind(("127.0.0.1", 0))
    found = [(socket.AF_INET, 0, 0, "", ("127.0.0.1", port)) for port in (dead.getsockname()[1], other.port)]

    async def resolve(*args, **kwargs):
        return found

    monkeypatch.setattr("trio.socket.getaddrinfo", resolve)
    stream = await connect("name", 1, lambda family, ip: None)
    assert stream.socket.getpeername()[1] == other.port
    await stream.aclose()
    del found[1]
    found.append((*found[0][:4], ("127.0.0.1", 1)))
    with pytest.raises(OSError, match="refused"):
        await connect("name", 1, lambda family, ip: None)
    dead.close()


async def test_a_cancelled_dial_leaves_no_socket():
    full = trio.socket.socket()
    await full.bind(("127.0.0.1", 0))
    full.listen(0)
    waiting = []
    with trio.move_on_after(0.2) as scope:
        while True:  # until the backlog is full and the dial hangs
            waiting.append(await connect_from(socket.AF_INET, full.getsockname(), None))
    assert scope.cancelled_caught
    for stream in waiting:
        await stream.aclose()
    full.close()  # an unclosed socket would warn (and warnings are errors)


async def test_a_punched_connection_frees_its_pair_of_endpoints_and_loses_nothing(nursery, two):
    """It ends by RST: the same two endpoints can connect anew at once, instead of after a minute in TIME_WAIT."""
    one, other = two
    opener = Opener(one.tcp.source_of, PacketBudget(), random.Random(1))
    target = Endpoint("tcp", *other.listener.endpoints()[0])
    for number in (1, 2, 3):
        punched = await opener.open(target, PunchRole.CLIENT)
        assert punched is not None
        assert punched.is_initiator
        assert await source_port(other, number) == one.port
        await punched.write(b"farewell")
        await punched.close()
        assert await other.came[-1].read(100) == b"farewell"
        with pytest.raises(ConnectionClosedError):
            await other.came[-1].read(100)


async def test_an_opener_that_listens_nowhere_gives_up():
    opener = Opener(Tcp().source_of, PacketBudget(), random.Random(1))
    assert await opener.open(Endpoint("tcp", "127.0.0.1", 1), PunchRole.CLIENT) is None


DIRECT = f"/ip4/25.2.0.10/tcp/4001/p2p/{THEM}"
CIRCUIT = f"/ip4/25.3.0.10/tcp/4001/p2p/{ME}/p2p-circuit/p2p/{THEM}"


class Transport:
    """Nobody answers."""

    peer_id = ME

    def __init__(self) -> None:
        self.dialed: list[tuple[str, bool]] = []

    def connected_peers(self) -> list[PeerId]:
        return []

    def addresses(self) -> list[str]:
        return []

    def path(self, peer: PeerId) -> None:
        return None

    def has_answered(self, peer: PeerId) -> bool:
        return False

    async def dial(self, address: str, *, is_fresh: bool = False) -> PeerId:
        self.dialed.append((address, is_fresh))
        raise NetError("nobody answers")


class Linking:
    def is_linked(self, peer: PeerId) -> bool:
        return False

    def has_no_links(self) -> bool:
        return True

    def is_known(self, peer: PeerId) -> bool:
        return False

    async def open_link(self, peer: PeerId) -> bool:
        return False


@pytest.mark.parametrize(("addresses", "is_fresh"), [([DIRECT], False), ([DIRECT, CIRCUIT], True)])
async def test_peers_that_need_a_relay_are_dialed_from_fresh_ports(autojump_clock, nursery, addresses, is_fresh):
    transport = Transport()
    dialer = Dialer(transport, random.Random(1), LinkSettings(), Linking())  # type: ignore[arg-type]  # a fake
    nursery.start_soon(dialer.run)
    await trio.testing.wait_all_tasks_blocked()
    dialer.set_wanted({THEM: addresses})
    await until(lambda: transport.dialed, within_s=1e6)
    assert transport.dialed[0] == (DIRECT, is_fresh)
    nursery.cancel_scope.cancel()
