"""IPv6 all the way: listened on, published, dialed, linked, and models over it; on loopback."""

import random
from contextlib import closing

import pytest

from peer.core.messages import Hello
from peer.net.content.download import Fetcher, FetchSpec
from peer.net.content.protocol import ContentServer
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import LinkSettings
from peer.net.links import Links
from peer.net.nat.reachability import Reachability, ReachConfig
from peer.store.content import ContentStore
from tests.waiting import until

pytestmark = pytest.mark.address("::1")


class Member:
    def __init__(self, seed: int, listen: str) -> None:
        self.transport = Libp2pTransport(seed.to_bytes(32, "big"), [listen])
        self.links = Links(self.transport, Hello(bytes(32)), random.Random(seed), LinkSettings())
        self.reach = Reachability(self.transport, ReachConfig(maps_ports=False), random.Random(seed))

    async def run(self, nursery) -> None:
        await nursery.start(self.transport.run)
        await nursery.start(self.reach.run)
        await nursery.start(self.links.run)


@pytest.mark.parametrize("listen", ["/ip6/::1/tcp/0", "/ip6/::1/udp/0/quic-v1", "/ip6/::/tcp/0"])
async def test_peers_that_speak_ipv6_only(nursery, tmp_path, listen):
    one, other = Member(1, listen), Member(2, listen)
    await one.run(nursery)
    await other.run(nursery)
    published = other.reach.addresses()
    assert published
    assert all(address.startswith("/ip6/") and not address.startswith("/ip6/::/") for address in published)
    one.links.set_wanted({other.transport.peer_id: published})
    await until(lambda: one.links.is_linked(other.transport.peer_id) and other.links.is_linked(one.transport.peer_id))
    (tmp_path / "model").write_bytes(bytes(3_000_000))
    with (
        closing(ContentStore(tmp_path / "one", max_bytes=1 << 30)) as here,
        closing(ContentStore(tmp_path / "other", max_bytes=1 << 30)) as there,
    ):
        ContentServer(there, lambda peer, want: "").register(other.transport)
        digest = there.add_file(tmp_path / "model", in_place=True).digest
        stored = await Fetcher(one.transport, here).fetch(FetchSpec(digest), [other.transport.peer_id])
        assert stored.path.stat().st_size == 3_000_000
    assert not one.transport.faults
    assert not other.transport.faults
