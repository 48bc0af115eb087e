"""js-libp2p from the npm registry and our transport, on loopback: who speaks the specifications, understands the other.

Skipped, with the reason, where node or the packages are missing.
"""

import hashlib
import random
import time

import pytest
import trio

from peer.core.routing.kademlia_records import (
    NAMESPACE,
    PointerValidator,
    SwarmPointer,
    Validators,
    encode_pointer,
    pointer_key,
)
from peer.errors import NetError
from peer.identity import Identity, peer_id_of, signed, verify
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.dht.dht import Dht
from peer.net.dht.settings import PROTOCOL, DhtSettings
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability, ReachConfig
from peer.net.public.dht import PublicDht
from peer.net.public.network import PublicNetwork
from peer.net.websocket.tls import self_signed_pem
from peer.release import AGENT
from tests.system.interop.javascript import Javascript, why_not
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from tests.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.skipif(bool(why_not()), reason=why_not())]

IPFS_PROTOCOL = "/ipfs/kad/1.0.0"
ECHO = "/test/echo/1"
DIGEST = hashlib.sha256(b"a model").digest()
VALIDATORS = Validators({NAMESPACE: PointerValidator(peer_id_of, verify)})


class Ours:
    """Our transport and a DHT of ours on it."""

    def __init__(self, number: int, protocol: str = PROTOCOL, *, serves: bool = True, suffix: str = ""):
        self.identity = Identity(number.to_bytes(32, "big"))
        self.transport = Libp2pTransport(self.identity.seed, [f"/ip4/127.0.0.1/tcp/0{suffix}"])
        self.dht = Dht(
            self.transport, random.Random(number), DhtSettings(protocol), VALIDATORS, ip_of=self.transport.ip_of
        )
        if serves:
            self.dht.set_mode("server")

    @property
    def address(self):
        return self.transport.addresses()[0]

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.dht.run)
            task_status.started()

    def pointer(self, round: int) -> tuple[bytes, bytes]:
        pointer = SwarmPointer(bytes(32), DIGEST, self.identity.public_key, round, round, int(time.time()) + 3600)
        return pointer_key(bytes(32), self.identity.peer_id), encode_pointer(signed(self.identity, pointer))


@pytest.fixture
async def join(nursery):
    """Start peers of either kind."""

    async def join(peer):
        await nursery.start(peer.run)
        return peer

    return join


async def echoed(transport, peer) -> bytes:
    stream = await transport.open_stream(peer, ECHO)
    await stream.send_all(b"hello")
    await stream.send_eof()
    received = b""
    while data := await stream.receive_some(100):
        received += data
    await stream.aclose()
    return received


async def answer(stream):
    while data := await stream.receive_some(1000):
        await stream.send_all(data)
    await stream.aclose()


async def test_either_end_dials_identifies_and_talks(join):
    js = await join(Javascript())  # one process for both directions, because its start takes seconds
    await js_dials(await join(Ours(1)), js)
    await we_dial(ours := await join(Ours(2)), js)
    await large_frames_are_echoed(ours, js)


@pytest.mark.parametrize("suffix", ["/tls/ws", pytest.param("/ws", marks=pytest.mark.slow)])
async def test_either_end_dials_by_websocket(join, suffix):
    js = await join(Javascript(listen=[f"/ip4/127.0.0.1/tcp/0{suffix}"], pem=self_signed_pem(["127.0.0.1"]).decode()))
    assert js.addresses[0].partition("/p2p/")[0].endswith(suffix)
    await js_dials(listener := await join(Ours(1, suffix=suffix)), js)
    await large_frames_are_echoed(listener, js)
    await we_dial(dialer := await join(Ours(2, suffix=suffix)), js)
    await large_frames_are_echoed(dialer, js)


async def large_frames_are_echoed(ours, js):
    """The frames of a fast connection span several Noise records."""
    data, received = hashlib.shake_256(b"frames").digest(1 << 20), bytearray()
    with trio.fail_after(GUARD_S), pytest.MonkeyPatch.context() as patched:
        patched.setattr("peer.net.stack.yamux_stream.FAST_BYTES_PER_S", 0)
        stream = await ours.transport.open_stream(js.peer_id, ECHO)
        for number in range(1, 5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.send_all, data)
                while len(received) < number * len(data):
                    received += await stream.receive_some(len(data))
        await stream.aclose()
    assert received == 4 * data
    assert not ours.transport.faults


async def js_dials(ours, js):
    ours.transport.set_handler(ECHO, answer)
    with trio.fail_after(GUARD_S):
        assert (await js("dial", address=ours.address))["peer"] == ours.transport.peer_id
        seen = await js("identified", peer=ours.transport.peer_id)
        assert seen["agent"] == AGENT
        assert {ECHO, PROTOCOL, "/ipfs/ping/1.0.0", "/ipfs/id/1.0.0"} <= set(seen["protocols"])
        assert seen["observed"].startswith("/ip4/127.0.0.1/tcp/")
        assert [address.partition("/p2p/")[0] for address in seen["addresses"]] == [ours.address.partition("/p2p/")[0]]
        assert (await js("ping", address=ours.address))["ms"] >= 0
        assert (await js("echo", address=ours.address, text="hello"))["text"] == "hello"
    assert not ours.transport.faults


async def we_dial(ours, js):
    with trio.fail_after(GUARD_S):
        assert await ours.transport.dial(js.addresses[0]) == js.peer_id
        assert await echoed(ours.transport, js.peer_id) == b"hello"
        await until(lambda: ours.transport.host.agents)
        assert next(iter(ours.transport.host.agents.values())).startswith("js-libp2p/")
    assert not ours.transport.faults


@pytest.mark.parametrize("protocol", [PROTOCOL, pytest.param(IPFS_PROTOCOL, marks=pytest.mark.slow)])
async def test_kademlia_between_ours_and_js(join, protocol):
    """Three kinds of work, both ways, over js and our servers: providers, values, peers."""
    one, other = await join(Ours(3, protocol)), await join(Ours(4, protocol))
    js, js_other = [await join(Javascript(kad=protocol, serves=True)) for _ in range(2)]
    with trio.fail_after(GUARD_S):
        await js("dial", address=one.address)
        await js_other("dial", address=js.addresses[0])
        one.dht.bootstrap([js.addresses[0]])
        await js("table", size=2)
        await until(lambda: js.peer_id in {c.peer for c in one.dht.table})  # `other` searches only once
        other.dht.bootstrap([one.address])
        await other.dht.wait_joined()
        await until(lambda: {js.peer_id, js_other.peer_id} <= {c.peer for c in other.dht.table})
        await js("table", size=2)

        # Providers
        assert await one.dht.provide(DIGEST)
        (found,) = (await js_other("providers", digest=DIGEST.hex()))["found"]
        assert found["peer"] == one.transport.peer_id
        assert one.address.partition("/p2p/")[0] in found["addresses"][0]
        theirs = hashlib.sha256(b"another").digest()
        await js_other("provide", digest=theirs.hex())
        providers = await other.dht.find_providers(theirs)
        assert [contact.peer for contact in providers] == [js_other.peer_id]
        assert providers[0].addresses

        # Values
        key, value = one.pointer(1)
        assert await one.dht.put(key, value)
        assert (await js_other("get", key=key.hex()))["value"] == value.hex()
        key, value = other.pointer(2)
        assert (await js("put", key=key.hex(), value=value.hex()))["stored"] > 0
        assert await one.dht.get(key) == value

        # Peers
        (found,) = (await js_other("peer", peer=other.transport.peer_id))["found"]
        assert found["peer"] == other.transport.peer_id
    assert not one.dht.faults
    assert not other.dht.faults
    assert not one.transport.faults
    assert not other.transport.faults


async def test_js_relays_for_us(join):
    """One of ours is reached through a relay of js-libp2p: by another one of ours, and by js."""
    js, js_other = await join(Javascript(relays=True)), await join(Javascript())
    one, other = await join(Ours(11)), await join(Ours(12))
    one.transport.set_handler(ECHO, answer)
    with trio.fail_after(GUARD_S):
        one.transport.reservations.set_candidates(js.addresses)
        await until(one.transport.reservations.addresses)
        circuit = one.transport.reservations.addresses()[0]
        assert circuit == f"{js.addresses[0]}/p2p-circuit/p2p/{one.transport.peer_id}"
        assert await other.transport.dial(circuit) == one.transport.peer_id
        assert other.transport.path(one.transport.peer_id) == "limited"
        assert await echoed(other.transport, one.transport.peer_id) == b"hello"
        assert (await js_other("dial", address=circuit))["limited"]
        assert (await js_other("echo", address=circuit, text="hello"))["text"] == "hello"
    assert not one.transport.faults
    assert not other.transport.faults


async def test_members_meet_through_a_public_node_and_go_on_directly(join, nursery):
    js = await join(Javascript(kad=IPFS_PROTOCOL, serves=True, relays=True))
    anna, ben = (await join(Ours(21))).transport, (await join(Ours(22))).transport
    anna.set_handler(CONTENT_PROTOCOL, answer)
    reaches = [Reachability(one, ReachConfig(maps_ports=False), random.Random(1)) for one in (ben, anna)]
    dhts = [await join(PublicDht(js.addresses, random.Random(number))) for number in range(2)]
    network = PublicNetwork(reaches[1], dhts[1], random.Random(2))
    nursery.start_soon(network.keep_relay)
    nursery.start_soon(network.keep_notes, lambda: [b"secret"])
    with trio.fail_after(GUARD_S):
        while not (found := await dhts[0].read(b"secret", anna.peer_id)):  # noqa: ASYNC110  # the DHT raises no event
            await trio.sleep(0.1)
        assert found == {anna.peer_id: [f"{js.addresses[0]}/p2p-circuit"]}
        assert network.state == "ready"
        assert not await dhts[0].read(b"another secret", anna.peer_id)

        circuit = f"{found[anna.peer_id][0]}/p2p/{anna.peer_id}"
        await ben.dial(circuit)
        with pytest.raises(NetError, match="too small for models"):
            await ben.open_stream(anna.peer_id, CONTENT_PROTOCOL)

        await ben.disconnect(anna.peer_id)
        await until(lambda: anna.path(ben.peer_id) is None)
        for reach in reaches:  # now they can punch
            await join(reach)
        ben.swarm.limited.addresses_changed()
        await ben.dial(circuit)
        await until(lambda: ben.path(anna.peer_id) == "direct")
        assert (await ben.open_stream(anna.peer_id, CONTENT_PROTOCOL)).path == "direct"


async def test_we_relay_for_js(join):
    """A js peer is reached through our relay: by another js peer, and by one of ours."""
    relay, ours = await join(Ours(13)), await join(Ours(14))
    relay.transport.hop.set_serving(True)
    js, js_other = await join(Javascript(listen=[f"{relay.address}/p2p-circuit"])), await join(Javascript())
    with trio.fail_after(GUARD_S):
        circuits = [address for address in (await js("circuits"))["addresses"] if "/p2p-circuit" in address]
        assert (await js_other("dial", address=circuits[0]))["limited"]
        assert (await js_other("echo", address=circuits[0], text="hello"))["text"] == "hello"
        assert await ours.transport.dial(circuits[0]) == js.peer_id
        assert ours.transport.path(js.peer_id) == "relayed"
        assert await echoed(ours.transport, js.peer_id) == b"hello"
    assert not relay.transport.faults
    assert not ours.transport.faults
