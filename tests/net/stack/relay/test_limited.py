"""A relay that is too small for models carries only a punch, and a member's relay replaces it."""

import random

import pytest
import structlog.testing
import trio

from peer.core.messages import Hello
from peer.core.routing.relaying import LIMITED_BYTES, RelayLimits
from peer.errors import NetError
from peer.net.link import LINK_PROTOCOL
from peer.net.links import Links
from tests.net.stack.relay.conftest import circuit, echo, reserve
from tests.waiting import until

SMALL = RelayLimits(data_bytes=LIMITED_BYTES, duration_s=120)


async def test_neither_end_speaks_our_protocols_on_a_limited_path(start):
    relay, anna, ben = await start(relays=SMALL), await start(), await start()
    anna.set_handler(LINK_PROTOCOL, echo)
    await reserve(anna, relay)
    await ben.dial(circuit(relay, anna))
    await until(lambda: anna.path(ben.peer_id) == ben.path(anna.peer_id) == "limited")
    with pytest.raises(NetError, match="too small for models"):
        await ben.open_stream(anna.peer_id, LINK_PROTOCOL)

    async def as_an_older_version():
        stream = await ben.open_stream(anna.peer_id, LINK_PROTOCOL)
        await stream.send_all(b"model")
        await stream.receive_some(5)

    ben.path = lambda peer: "relayed"
    with pytest.raises(NetError):
        await as_an_older_version()


async def test_a_closed_circuit_is_not_opened_again_at_once(start):
    relay, anna, ben = await start(relays=SMALL), await start(), await start()
    await reserve(anna, relay)
    for _ in range(2):  # the second pause is ten minutes
        ben.swarm.limited.opened(anna.peer_id, trio.current_time())
    await ben.dial(circuit(relay, anna))  # the relay's limit is not known yet
    await ben.disconnect(anna.peer_id)
    with pytest.raises(NetError, match="hole punching has failed lately"):
        await ben.dial(circuit(relay, anna))


async def test_a_link_opens_when_a_larger_relay_replaces_the_limited_one(start, nursery):
    small, large = await start(relays=SMALL), await start(relays=RelayLimits())
    anna, ben = await start(), await start()
    await reserve(anna, small, large)
    links = [Links(one, Hello(bytes(32)), random.Random(1)) for one in (anna, ben)]
    for one in links:
        await nursery.start(one.run)
    links[1].set_wanted({anna.peer_id: [circuit(small, anna)]})
    await until(lambda: ben.path(anna.peer_id) == "limited")
    assert links[1].missing() == [anna.peer_id]
    links[1].set_wanted({anna.peer_id: [circuit(small, anna), circuit(large, anna)]})
    await until(lambda: links[1].is_linked(anna.peer_id))
    assert ben.path(anna.peer_id) == "relayed"
    assert not ben.swarm.limited.wait_s(anna.peer_id, trio.current_time())


async def test_the_dialer_and_the_member_search_open_one_link(start, nursery):
    anna, ben = await start(), await start()
    links = [Links(one, Hello(bytes(32)), random.Random(1)) for one in (anna, ben)]
    for one in links:
        await nursery.start(one.run)
    await ben.dial(anna.addresses()[0])
    with structlog.testing.capture_logs() as logs:
        async with trio.open_nursery() as both:
            for _ in range(2):
                both.start_soon(links[1].open_link, anna.peer_id)
    assert {entry["event"] for entry in logs} == {"link_up"}


async def test_a_public_relay_is_used_only_if_it_is_limited(start):
    large, small, anna = await start(relays=RelayLimits()), await start(relays=SMALL), await start()
    anna.public_reservations.set_candidates([large.addresses()[0], small.addresses()[0]])
    await until(anna.public_reservations.addresses)
    assert anna.public_reservations.addresses() == [circuit(small, anna)]
