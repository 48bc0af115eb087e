"""A volley on loopback: what the client does when the server's SYN meets its listener instead of its own SYN."""

import random
import socket

import trio
from libp2p.peer.id import ID

from peer.core.routing.hole_punching import PunchRole, targets
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.punch_attempt import PunchAttempt, PunchedConnection, near_networks
from peer.net.stack.tcp import open_socket

GUARD_S = 20


async def test_a_client_is_the_client_also_of_what_its_listener_accepts(nursery):
    client = Libp2pTransport((71).to_bytes(32, "big"), ["/ip4/127.0.0.1/tcp/0"])
    server = Libp2pTransport((72).to_bytes(32, "big"), ["/ip4/127.0.0.1/tcp/0"])
    await nursery.start(client.run)
    await nursery.start(server.run)
    sock = open_socket(socket.AF_INET, is_shared=True)
    await sock.bind(("127.0.0.1", 0))  # no listener: the client's own SYNs are refused
    target = f"/ip4/127.0.0.1/tcp/{sock.getsockname()[1]}"
    aims = targets([target], client.addresses(), near_networks([target]))
    host, port = client.addresses()[0].split("/")[2:5:2]

    async def punch() -> None:
        await sock.connect((host, int(port)))
        raw = PunchedConnection(trio.SocketStream(sock), is_initiator=False)
        await server.swarm.upgrade_outbound_raw_conn(raw, ID.from_string(client.peer_id))

    volley, server_id = PunchAttempt(client.swarm, random.Random(1)), ID.from_string(server.peer_id)
    with trio.fail_after(GUARD_S), volley.accepting(server_id, aims):
        await punch()  # before the client has heard the go
        found = await volley.fire(server_id, aims, PunchRole.CLIENT)
    assert found is not None
    assert not found.is_inbound
    assert not client.faults
    assert not client.swarm.crossings
