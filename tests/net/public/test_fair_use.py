"""When a device contacts public nodes, and how often. No test here opens a connection to one."""

import random

import dns.asyncresolver
import dns.message
import dns.rrset
import pytest
import trio
import trio.testing

from peer.admission.keyring import MembershipCard, write_card
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import ControlSettings, PeerFile, StoreSettings, SwarmSettings, TrainSettings
from peer.core.admission.messages import MemberAddress
from peer.core.admission.ticket import PublicEntry, Ticket
from peer.core.routing.addresses import split_peer
from peer.core.routing.relaying import LimitedCircuits
from peer.daemon import Daemon
from peer.errors import NetError
from peer.identity import Identity
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability, ReachConfig
from peer.net.public import dht
from peer.net.public.joining import request_admission
from peer.net.public.network import PublicNetwork
from peer.net.public.notes import DAY_S
from peer.node.member_search import BURST, LOOKUP_S, LookupScheduler
from tests.admission.house import FOUNDER, swarm_file
from tests.waiting import GUARD_S

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
PEERS = [Identity(bytes([number]) * 32).peer_id for number in range(1, 101)]
NODE = f"/ip4/192.0.2.1/tcp/4001/p2p/{PEERS[0]}"


@pytest.fixture
def asked(monkeypatch):
    """The calls of the function that lists the well-known nodes. It lists none."""
    calls = []
    monkeypatch.setattr(dht, "well_known_nodes", lambda: calls.append(trio.current_time()) or ())
    return calls


@pytest.fixture(autouse=True)
def _fewer_steps(monkeypatch):
    monkeypatch.setattr("peer.net.public.network.LOOK_S", 5.0)


def reach_of(identity=FOUNDER, listen=()):
    return Reachability(Libp2pTransport(identity.seed, listen), ReachConfig(maps_ports=False), random.Random(1))


@pytest.mark.parametrize(
    ("listen", "agrees", "state"), [(LOOPBACK, True, "off"), ((), False, "off"), ((), True, "silent")]
)
async def test_well_known_nodes_need_consent_and_more_than_loopback(asked, tmp_path, nursery, listen, agrees, state):
    peer = PeerFile(
        swarm=SwarmSettings(file=tmp_path / "swarm.toml", card=tmp_path / "card"),
        net=NetSettings(listen=listen),
        discovery=DiscoverySettings(mdns="off", public_network=agrees),
        store=StoreSettings(folder=tmp_path / "state"),
        train=TrainSettings(enabled=False),
        control=ControlSettings(socket=tmp_path / "control.sock"),
    )
    write_card(peer.swarm.card, MembershipCard(door_key=bytes(32)))
    reach = reach_of(listen=listen)
    daemon = Daemon(peer, swarm_file(), FOUNDER, reach.transport, None, reach)
    await nursery.start(daemon.run)
    await trio.testing.wait_all_tasks_blocked()
    assert bool(asked) == (state != "off")
    assert daemon.reporting.status().reach.public_network == state


@pytest.mark.parametrize(
    ("listen", "nodes", "error"),
    [(LOOPBACK, (), "cannot be reached"), ((), None, "cannot be reached"), ((), (), "public network does not answer")],
)
async def test_so_does_a_newcomer(asked, autojump_clock, listen, nodes, error):
    ticket = Ticket(bytes(32), "birds", (MemberAddress(FOUNDER.public_key, ()),), public=PublicEntry())
    with pytest.raises(NetError, match=error):
        await request_admission(Identity.generate(), ticket, lambda line: None, listen=listen, public_nodes=nodes)
    assert bool(asked) == ("public" in error)


async def test_a_newcomer_takes_free_ports_if_a_daemon_has_its_own(nursery):
    running = Libp2pTransport(FOUNDER.seed, LOOPBACK)
    await nursery.start(running.run)
    listen = [split_peer(running.addresses()[0])[0]]
    with pytest.raises(NetError, match="names no member"):
        await request_admission(Identity.generate(), Ticket(bytes(32), "birds", ()), lambda line: None, listen=listen)


async def test_a_silent_network_is_tried_with_growing_pauses(asked, autojump_clock):
    client = dht.PublicDht((), random.Random(1))
    with trio.move_on_after(600):
        while not await client.random_nodes():  # noqa: ASYNC110  # the DHT raises no event
            await trio.sleep(1)
    assert client.is_silent
    assert 10 <= len(asked) <= 25


async def test_names_of_nodes_are_resolved_to_tcp_addresses(monkeypatch, nursery):
    one, other = PEERS[:2]
    records = {
        "_dnsaddr.all.test": [f"dnsaddr=/dnsaddr/{name}.test/p2p/{peer}" for name, peer in (("a", one), ("b", other))],
        "_dnsaddr.a.test": [
            f"dnsaddr={place}/p2p/{one}"
            for place in (
                "/dns4/127.0.0.9/tcp/1",
                "/ip4/192.0.2.1/tcp/2",
                "/ip4/192.0.2.1/tcp/3/ws",
                "/dnsaddr/loop.test",
            )
        ],
        "_dnsaddr.loop.test": [f"dnsaddr=/dnsaddr/loop.test/p2p/{one}", "other text"],
    }

    async def serve(task_status):
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as server:
            await server.bind(("127.0.0.1", 0))
            task_status.started(server.getsockname()[1])
            while True:
                data, client = await server.recvfrom(512)
                answer = dns.message.make_response(dns.message.from_wire(data))
                name = answer.question[0].name
                texts = [f'"{text}"' for text in records[name.to_text(omit_final_dot=True)]]
                answer.answer.append(dns.rrset.from_text_list(name, 60, "IN", "TXT", texts))
                await server.sendto(answer.to_wire(), client)

    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.port, resolver.timeout, resolver.lifetime = await nursery.start(serve), GUARD_S, GUARD_S
    resolver.nameservers = ["127.0.0.1"]
    monkeypatch.setattr(dns.asyncresolver, "Resolver", lambda: resolver)
    found = await dht.resolve(f"/dnsaddr/all.test/p2p/{one}")
    assert sorted(found) == [f"/ip4/127.0.0.9/tcp/1/p2p/{one}", f"/ip4/192.0.2.1/tcp/2/p2p/{one}"]


class CountingDht:
    is_silent = False

    def __init__(self):
        self.lookups, self.notes = 0, []

    async def random_nodes(self):
        await trio.lowlevel.checkpoint()
        self.lookups += 1
        return [NODE]

    async def write(self, secret, member, addresses):
        await trio.lowlevel.checkpoint()
        self.notes.append(addresses)
        return True


async def test_full_relays_are_asked_again_after_five_minutes(autojump_clock):
    counted = CountingDht()
    network = PublicNetwork(reach_of(), counted, random.Random(1))  # its transport does not run, so it dials nothing
    with trio.move_on_after(1000):
        await network.keep_relay()
    assert (counted.lookups, network.state) == (3, "full")


@pytest.mark.parametrize(("changes_every_s", "num_notes"), [(1e9, 2), (10.0, 6)])
async def test_a_note_is_written_at_midnight_and_seldom_after_changes(autojump_clock, changes_every_s, num_notes):
    counted = CountingDht()
    network = PublicNetwork(reach_of(), counted, random.Random(1), lambda: DAY_S - 900 + trio.current_time())
    network.addresses = lambda: [f"/ip4/192.0.2.1/tcp/{int(trio.current_time() // changes_every_s)}"]
    with trio.move_on_after(1500):
        await network.keep_notes(lambda: [b"secret"])
    assert len(counted.notes) == num_notes


def looked_up(missing, seconds):
    lookups, started = LookupScheduler(random.Random(1)), []
    for now in range(seconds):
        for peer in lookups.start(missing, now):
            started.append((now, peer))
            lookups.end(peer, now)
    return started


def test_lookups_of_a_member_become_rare():
    times = [now for now, _ in looked_up(PEERS[:1], 7200)]
    assert times[2] < 20
    assert 300 <= times[-1] - times[-2] <= 601


def test_many_missing_members_share_one_budget_and_each_gets_a_turn():
    started = looked_up(PEERS, 1800)
    assert len(started) <= BURST + 1800 / LOOKUP_S
    assert {peer for _, peer in started} == set(PEERS)


def test_circuits_without_a_punch_become_rare():
    circuits, peer, times = LimitedCircuits(), PEERS[0], [0.0]
    for _ in range(5):
        circuits.opened(peer, times[-1])
        assert circuits.failed(times[-1]) == [peer] * (len(times) > 1)
        times.append(times[-1] + circuits.wait_s(peer, times[-1]))
    assert times == [0, 20, 620, 2420, 9620, 16_820]
    assert not circuits.failed(times[-1] + 900), "it is offline"
    circuits.improved(peer)
    assert not circuits.wait_s(peer, times[-2])
