"""Whole peers in memory that end with the mean of all models, though some of them were alone before."""

import random
from functools import partial
from pathlib import Path

import trio
from trio.testing import MockClock

from peer.learning.parts.endings import Freeze
from peer.learning.protocols.merge import GroupMergeShell
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.requests import TrainerOpened
from tests.node.harness import InProcessPeer, MemorySwarm, ScriptedExecutor


def merging(swarm: MemorySwarm, folder: Path, name: str, value: float) -> InProcessPeer:
    """Return a peer that does a round alone, and then merges with those whom it knows."""
    (folder / name).mkdir()
    peer = swarm.make(name, executor=ScriptedExecutor(folder / name, value=value))

    def make_merge(supervisor: TrainerSupervisor, opened: TrainerOpened, freeze: Freeze) -> GroupMergeShell:
        rng = random.Random(name)
        transfers = ModelTransfers(peer.node, supervisor, size_bytes=opened.model_bytes, rng=rng, purpose="merge")
        return GroupMergeShell(
            peer.node, transfers, partial(freeze, transfers), record=folder / name / "merge", rng=rng
        )

    peer.change_loop(make_merge=make_merge)
    return peer


def is_done(peer: InProcessPeer) -> bool:
    return bool(peer.learning.progress.state == "done")


async def test_who_was_alone_at_the_end_merges_with_those_who_come(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        swarm = MemorySwarm(tmp_path, nursery, total_rounds=1, exchanges=lambda round: False)
        peers = [
            merging(swarm, tmp_path, name, value) for name, value in zip("abcd", (1.0, 2.0, 3.0, 10.0), strict=True)
        ]
        await swarm.start(peers[0])
        await swarm.until(lambda: is_done(peers[0]))
        assert peers[0].executor.value == 1.0
        for peer in peers[1:]:
            await swarm.start(peer)
        await swarm.until(lambda: {peer.executor.value for peer in peers} == {4.0})
        await swarm.until(lambda: all(map(is_done, peers)))
        nursery.cancel_scope.cancel()
