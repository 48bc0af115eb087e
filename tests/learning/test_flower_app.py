"""The wait of a Flower app for its nodes, with a real `AppServer` at each end."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from peer.core.messages import PeerId
from peer.core.rounds.exchange import Phase
from peer.learning.parts.flower_app import AppServer
from peer.learning.trainer_supervisor import LearningProgress
from peer.train.client.app_requests import AppState
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport

NEW, OLD = PeerId("new"), PeerId("old")


async def advance(transport: MemoryTransport, folder: Path, round: int, min_nodes: int, state: str) -> None:
    """Run a site until its next round. Its trainer is "open", "closed" or "ended"."""

    async def answer(_: object) -> AppState:
        return AppState(min_nodes=min_nodes if transport.peer_id == NEW else 0)

    parts: Any = SimpleNamespace(
        node=SimpleNamespace(
            membership=SimpleNamespace(learners=lambda: [NEW, OLD]), links=SimpleNamespace(is_linked=lambda _: True)
        ),
        transport=transport,
        notices=None,
        identity=transport,
        peer=SimpleNamespace(store=SimpleNamespace(folder=folder)),
    )
    supervisor: Any = SimpleNamespace(
        is_open=state == "open",
        run=SimpleNamespace(has_loop_ended=state == "ended"),
        progress=LearningProgress(),
        retry_until_done=answer,
    )
    swarm: Any = SimpleNamespace(rounds=SimpleNamespace(start_members=3))
    core: Any = SimpleNamespace(round=round, phase=Phase.TRAINING, neighbours={NEW, OLD} - {transport.peer_id})
    await AppServer(parts, swarm, supervisor).advance(core)


@pytest.mark.parametrize(
    ("round", "state", "min_nodes", "waits"),
    [
        (4, "ended", 2, False),
        (4, "ended", 3, False),
        (4, "open", 3, False),
        (1, "open", 2, False),
        (1, "open", 3, True),
        (0, "open", 2, True),
        (1, "closed", 2, True),
    ],
)
def test_a_site_waits_for_nodes_only_in_a_round_that_is_not_over(tmp_path, round, state, min_nodes, waits):
    async def play() -> None:
        network = MemoryNetwork()
        new, old = network.transport("new", NEW), network.transport("old", OLD)
        async with trio.open_nursery() as nursery:
            await nursery.start(new.run)
            await nursery.start(old.run)
            await new.dial(old.addresses()[0])
            await advance(old, tmp_path, round, min_nodes, state)
            with trio.move_on_after(60.0) as waiting:
                await advance(new, tmp_path, 1, min_nodes, "open")
            assert waiting.cancelled_caught == waits
            nursery.cancel_scope.cancel()

    trio.run(play, clock=MockClock(autojump_threshold=0))
