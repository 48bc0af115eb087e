"""A dial that fails late says nothing about a link that has opened meanwhile."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from peer.core.membership.swim import Ping
from tests.node.harness import memory_swarm


@pytest.mark.slow
async def test_a_failed_probe_of_a_linked_member_does_not_stop_the_exchange(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async def silent_path(*_: object) -> bool:
        await trio.sleep(10)
        return False

    async with memory_swarm(tmp_path) as swarm:
        a, b = await swarm.start(swarm.make("a")), swarm.make("b")
        a.node.probes._reach = silent_path
        a.node.probes.send(b.identity.peer_id, Ping(1), ())
        await swarm.start(b)
        await swarm.until(lambda: bool(a.exchange.linked_neighbours()), within_s=9)
        await trio.sleep(200)
        assert a.exchange.linked_neighbours() == (b.identity.peer_id,)
        assert b.learning.progress.mixed.num_mixed == 1
