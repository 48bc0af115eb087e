"""A device that has forgotten how often it was started is trusted as before."""

from pathlib import Path

import pytest
from trio.testing import MockClock

from peer.store.incarnation import next_incarnation
from tests.node.harness import memory_swarm


@pytest.mark.parametrize("left", ["a copy", "nothing"])
async def test_others_go_on_with_a_device_whose_incarnation_was_lost(
    tmp_path: Path, autojump_clock: MockClock, left: str
) -> None:
    path = tmp_path / "incarnation"
    async with memory_swarm(tmp_path, deadline_s=5.0) as swarm:
        for name in "ab":
            await swarm.start(swarm.make(name, start_members=2, incarnation=next_incarnation(path)))
        a, b = swarm.peers["a"], swarm.peers["b"]
        await swarm.until_round(3)
        b.scope.cancel()
        path.write_bytes(b"")
        if left == "nothing":
            path.with_name("incarnation.copy").unlink()
        again = await swarm.start(swarm.make("b", incarnation=next_incarnation(path)))
        admitted = a.exchange.counters["models_admitted"]
        await swarm.until(lambda: a.exchange.counters["models_admitted"] > admitted + 3)
        incarnation = again.node.membership.own_record.incarnation
        assert incarnation == 3 if left == "a copy" else incarnation > 400_000
        assert not a.node.faults.counts
        assert not a.exchange.counters["offers_replayed"], "no number was used before"
