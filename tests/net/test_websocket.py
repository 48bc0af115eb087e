"""WebSockets on loopback, with a small proxy. `tests/system/namespaces/test_proxy.py` uses Squid."""

import base64
import contextlib
import os
import ssl
from functools import partial
from pathlib import Path

import pytest
import trio
from websockets.client import ClientProtocol
from websockets.frames import CloseCode
from websockets.uri import parse_uri

from peer.core.routing.proxy import ProxyConfig
from peer.errors import ConfigError, NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.websocket.tls import member_context, self_signed_pem
from peer.net.websocket.transport import WebSocketConfig

LISTEN = "/ip4/127.0.0.1/tcp/0/tls/ws"


def port_of(transport: Libp2pTransport) -> int:
    return int(transport.addresses()[0].split("/")[4])


async def start(nursery: trio.Nursery, seed: int, *listen: str, **config) -> Libp2pTransport:
    transport = Libp2pTransport(seed.to_bytes(32, "big"), listen, websockets=WebSocketConfig(**config))
    await nursery.start(transport.run)
    return transport


async def start_proxy(nursery: trio.Nursery, status: int, port: int, requests: list[bytes]) -> ProxyConfig:
    """Start a proxy that answers with `status`, and leads every tunnel to `port`."""

    async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                await sink.send_all(data)

    async def serve(client: trio.SocketStream) -> None:
        requests.append(bytes(await client.receive_some()))
        await client.send_all(b"HTTP/1.1 %d Answer\r\n\r\n" % status)
        if status == 200:
            async with await trio.open_tcp_stream("127.0.0.1", port) as member, trio.open_nursery() as tunnel:
                tunnel.start_soon(copy, client, member)
                tunnel.start_soon(copy, member, client)

    (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
    return ProxyConfig(f"http://ada:s3cret@127.0.0.1:{listener.socket.getsockname()[1]}")


async def test_the_proxy_is_used_only_if_the_direct_path_fails(nursery, monkeypatch):
    monkeypatch.setattr("peer.net.websocket.transport.DIRECT_HEAD_START_S", 60.0)  # a busy machine is no failure
    member, requests = await start(nursery, 1, LISTEN), []
    proxy = await start_proxy(nursery, 200, port_of(member), requests)
    near, far = await start(nursery, 2, proxy=proxy), await start(nursery, 3, proxy=proxy)
    await near.dial(member.addresses()[0])
    assert (near.path(member.peer_id), requests) == ("direct", [])

    await far.dial(f"/dns4/localhost/tcp/1/tls/ws/p2p/{member.peer_id}")
    assert far.path(member.peer_id) == "proxied"
    assert requests[0].startswith(b"CONNECT localhost:1 HTTP/1.1\r\n")
    assert b"Basic " + base64.b64encode(b"ada:s3cret") in requests[0]


async def test_a_proxy_cannot_substitute_another_peer(nursery):
    member, other = await start(nursery, 1, LISTEN), await start(nursery, 2, LISTEN)
    site = await start(nursery, 3, proxy=await start_proxy(nursery, 200, port_of(other), []))
    with pytest.raises(NetError):
        await site.dial(f"/ip4/127.0.0.1/tcp/1/tls/ws/p2p/{member.peer_id}")
    assert site.path(other.peer_id) is None


@pytest.mark.parametrize(
    ("status", "cause"), [(407, "password_rejected"), (403, "host_forbidden"), (503, "member_offline")]
)
async def test_the_answer_of_the_proxy_shows_the_cause(nursery, status, cause):
    site = await start(nursery, 1, proxy=await start_proxy(nursery, status, 0, []))
    addresses = ["/ip4/127.0.0.1/tcp/1/tls/ws"]
    await site.websockets.probe(addresses)
    assert site.websockets.obstacle_to(addresses).cause == cause


async def test_a_given_certificate_is_used_and_renewed(nursery, tmp_path: Path):
    path = tmp_path / "both.pem"
    with pytest.raises(ConfigError, match=r"net\.tls_certificate"):
        await Libp2pTransport(bytes(32), [LISTEN], websockets=WebSocketConfig(certificate=path)).run()
    path.write_bytes(self_signed_pem(["first.test"]))
    member = await start(nursery, 1, LISTEN, certificate=path)
    for modified_s in (1, 2):
        path.write_bytes(self_signed_pem(["renewed.test"]))
        os.utime(path, (modified_s, modified_s))
        stream = await trio.open_ssl_over_tcp_stream("127.0.0.1", port_of(member), ssl_context=member_context())
        await stream.do_handshake()
        assert ssl.DER_cert_to_PEM_cert(stream.getpeercert(binary_form=True)) in path.read_text()
        await trio.aclose_forcefully(stream)


async def test_member_that_stops_sends_a_close_frame():
    client = ClientProtocol(parse_uri("ws://localhost"))
    client.send_request(client.connect())
    async with trio.open_nursery() as running:
        member = await start(running, 1, "/ip4/127.0.0.1/tcp/0/ws")
        stream = await trio.open_tcp_stream("127.0.0.1", port_of(member))
        await stream.send_all(b"".join(client.data_to_send()))
        client.receive_data(await stream.receive_some())
        await trio.testing.wait_all_tasks_blocked()
        running.cancel_scope.cancel()
    async with stream:
        async for data in stream:
            client.receive_data(data)
    assert client.close_rcvd.code == CloseCode.NORMAL_CLOSURE
