"""What all remotes together may leave unread in the victim's memory."""

import pytest
import trio

from peer.errors import NetError
from peer.net.transport import Limits
from tests.waiting import until

MIB = 1024 * 1024


@pytest.fixture
def limits() -> Limits:
    return Limits(max_unread_bytes=2 * MIB)


async def test_unread_bytes_over_all_connections_are_bounded(autojump_clock, stage, limits):
    """Many keys with many streams each, every one of them below its own window."""
    most = 0

    async def never_read(stream):
        await trio.sleep_forever()

    async def flood(peer):
        nonlocal most
        stream = await peer.transport.open_stream(stage.victim.peer_id, "/test/never_read/1")
        while True:
            await stream.send_all(bytes(16 * 1024))
            most = max(most, stage.victim.swarm.upgrader.unread.total_bytes)

    async def flood_until_dropped(peer):
        try:
            async with trio.open_nursery() as floods:
                for _ in range(8):
                    floods.start_soon(flood, peer)
        except* NetError:
            pass

    stage.victim.transport.set_handler("/test/never_read/1", never_read)
    attackers = [await stage.attacker(f"25.9.{number}.1") for number in range(5)]
    async with trio.open_nursery() as flooding:
        for attacker in attackers:
            flooding.start_soon(flood_until_dropped, attacker)
        await until(lambda: stage.victim.faults.get("too_much_unread", 0) >= 2)
        await stage.honest_peer_goes_on()
        flooding.cancel_scope.cancel()
    assert MIB < most <= limits.max_unread_bytes
    assert stage.friend.peer_id in stage.victim.transport.connected_peers()
    await stage.honest_peer_goes_on()
