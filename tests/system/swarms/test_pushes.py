"""Shares that are given away between whole peers in memory, some of whom lie about what a share weighs."""

from pathlib import Path
from typing import Any

import msgspec
import torch
import trio
from trio.testing import MockClock

from peer.system.atomic import atomic_write
from peer.train.client.event_requests import SplitShares
from peer.train.client.requests import AnyRequest
from peer.train.client.settings import TrainConfig
from peer.train.tensors import tensor_file
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Outcome
from tests.netsim.conformance.event_drivers import config_of
from tests.netsim.conformance.push_drivers import start_peer
from tests.system.simulation.test_push_drivers import setting

LIES = [0.0, -1.0, float("nan"), 1e9]


class Liar(InlineExecutor):
    """A trainer whose shares have the weight that it says."""

    def __init__(self, config: TrainConfig, weight: float) -> None:
        super().__init__(config)
        self._weight = weight

    async def do(self, request: AnyRequest) -> Any:
        answer = await super().do(request)
        if isinstance(request, SplitShares):
            share = {"z": self._opened().learner.x.clone(), "pw": torch.tensor([self._weight])}
            atomic_write(answer.path, tensor_file(share).write)
            return msgspec.structs.replace(answer, chunks=b"")
        return answer


async def test_who_lies_about_weights_loses_its_links_and_moves_nothing(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    one = setting(tmp_path, speeds=[0.5] * 6, family="complete", count=5, window=8, is_paced=False)
    outcome, network = Outcome(), MemoryNetwork(lambda *_: 0.01)
    async with trio.open_nursery() as nursery:
        honest = [InlineExecutor(config_of(one, index, "trio")) for index in range(2)]
        liars = [Liar(config_of(one, index, "trio"), weight) for index, weight in enumerate(LIES, start=2)]
        peers, address = [], ""
        for index, executor in enumerate([*honest, *liars]):
            peer, found = await start_peer(one, index, network, nursery, outcome, address, executor, 1.0)
            address = address or found
            peers.append(peer)
        await trio.sleep_until(START_S + 4.0)
        liar_ids = [identity.peer_id for identity in one.identities[2:]]
        for peer, other in ((peers[0], "p1"), (peers[1], "p0")):
            assert peer._node.faults.counts == {"bad_weight": 3, "not_finite": 1}
            assert not any(peer._node.links.is_linked(liar) for liar in liar_ids)
            lines = outcome.transcripts["p0" if other == "p1" else "p1"]
            assert {line.rsplit(" ", 1)[1] for line in lines if " of " in line} == {other}
        weights = [float(executor._opened().learner.state.store["push-sum.p"]) for executor in honest]
        assert 0 < sum(weights) <= 2.0 + 1e-6
        nursery.cancel_scope.cancel()
