"""Exchanges in pairs between whole peers in memory, whose trainers die at the worst moments, or send nonsense."""

import math
import random
from pathlib import Path
from typing import Any, cast

import pytest
import torch
import trio
from trio.testing import MockClock

from peer.core.pairs.messages import PairConfig
from peer.errors import TrainerError
from peer.learning.protocols.transfers import KEPT_RELEASED
from peer.train.client.requests import AnyRequest
from peer.train.client.settings import TrainConfig
from peer.train.trainer.rounds import Trainer
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.netsim.conformance.drivers import START_S, Outcome
from tests.netsim.conformance.event_drivers import config_of
from tests.netsim.conformance.pair_drivers import TimedPairs, start_peer
from tests.system.simulation.test_pair_drivers import setting

STILL = {"name": "sgd", "lr": 1e-30}
"""Local steps that move nothing: only exchanges do."""


class Mortal(InlineExecutor):
    """A trainer that begins with a model of its own, and dies before or after some of its calls."""

    def __init__(self, config: TrainConfig, first: float, rng: random.Random) -> None:
        super().__init__(config)
        self.dies = 0.0  # with this probability in each call
        self.num_deaths = 0
        self._first = first
        self._rng = rng

    @property
    def trainer(self) -> Trainer:
        return cast(Trainer, self._opened())

    async def open(self):  # type: ignore[no-untyped-def]
        opened = await super().open()
        if not opened.resumed:
            self.trainer.learner.state.store["x"].fill_(self._first)
            self.trainer.saver.save()
        return opened

    async def do(self, request: AnyRequest) -> Any:
        dies, does = self._rng.random() < self.dies, self._rng.random() < 0.5
        answer = await super().do(request) if does or not dies else None
        if answer is None or dies:
            self.num_deaths += 1
            self._trainer = None
            raise TrainerError("killed by signal 9")
        return answer


async def begin(folder: Path, firsts: list[float], nursery: trio.Nursery) -> tuple[list[TimedPairs], list[Mortal]]:
    """Start a peer for each first value; they exchange some three times in a unit of a second."""
    one = setting(folder, speeds=[0.5] * len(firsts), algorithm={"name": "ad-psgd"}, rate=3.0, step=STILL)
    network = MemoryNetwork(lambda *_: 0.01)
    peers, executors, address = [], [], ""
    for index, first in enumerate(firsts):
        executors.append(Mortal(config_of(one, index, "trio"), first, random.Random(index)))
        config = PairConfig(timeout_s=2.0, query_after_s=2.0)
        peer, found = await start_peer(one, index, network, nursery, Outcome(), address, executors[-1], config, 1.0)
        address = address or found
        peers.append(peer)
    return peers, executors


@pytest.mark.slow
async def test_sums_are_kept_whenever_trainers_die(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        peers, executors = await begin(tmp_path, [1.0, 2.0, 4.0], nursery)
        await trio.sleep_until(START_S)
        for executor in executors:
            executor.dies = 0.1
        await trio.sleep(30.0)
        for executor in executors:
            executor.dies = 0.0
        await trio.sleep(20.0)
        assert sum(executor.num_deaths for executor in executors) > 10
        assert all(peer.counters["pairs_committed"] + peer.counters["pairs_answered"] > 10 for peer in peers)
        values = torch.stack([executor.trainer.learner.x for executor in executors]).double()
        assert float((values.mean(dim=0) - 7 / 3).abs().max()) < 1e-5
        assert float((values - 7 / 3).abs().max()) < 1e-3
        assert all(len(peer._node.store.objects()) <= KEPT_RELEASED + 4 for peer in peers), "old models are removed"
        nursery.cancel_scope.cancel()


async def test_who_sends_no_numbers_loses_its_links(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        peers, executors = await begin(tmp_path, [math.nan, 1.0, 2.0], nursery)
        await trio.sleep_until(START_S + 20.0)
        assert all(peer._node.faults.counts["not_finite"] >= 1 for peer in peers[1:])
        assert all(float((executor.trainer.learner.x - 1.5).abs().max()) < 1e-3 for executor in executors[1:])
        nursery.cancel_scope.cancel()
