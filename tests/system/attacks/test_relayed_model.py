"""Honest peers of the stage exchange a model through a relay."""

from peer.core.routing.relaying import RelayLimits
from peer.net.content.protocol import TransferDeadlines
from peer.net.transport import Limits
from tests.net.stack.relay.conftest import reserve, start
from tests.system.attacks.conftest import DATA, Peer
from tests.waiting import until

__all__ = ["start"]


async def test_a_model_goes_through_a_relay(start, nursery, tmp_path):
    """Links, and everything that rests on them, need not know how their bytes travel."""
    relay = await start(relays=RelayLimits(bytes_per_s=0))
    one, other = Peer(tmp_path, Limits()), Peer(tmp_path, Limits())
    one.fetcher._pace = other.server.pace = TransferDeadlines()  # that of real peers: this is no attack
    for peer in (one, other):
        await nursery.start(peer.run)
    await reserve(other.transport, relay)
    one.links.set_wanted({other.peer_id: other.transport.reservations.addresses()})
    await until(lambda: one.links.is_linked(other.peer_id) and other.links.is_linked(one.peer_id))
    await one.get(other.peer_id)
    assert relay.hop.relayed_bytes > len(DATA)
    one.links.set_wanted({other.peer_id: [other.address]})
    await until(lambda: other.links._links[one.peer_id].path == "direct")
    before = relay.hop.relayed_bytes
    await one.get(other.peer_id)
    assert relay.hop.relayed_bytes - before < 10_000
    for peer in (one, other):
        assert peer.faults == {}
        peer.close()
