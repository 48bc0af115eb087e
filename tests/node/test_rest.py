"""A swarm at a plateau rests, all of it in step, and wakes when a member comes."""

import random
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio

from peer.core.progress import ProgressMonitor
from peer.core.rounds.early_stopping import PlateauBackoff
from peer.core.timers import Backoff
from peer.learning.parts.pause import RoundPause
from peer.learning.trainer_supervisor import TrainerSupervisor
from tests.node.harness import InProcessPeer, ScriptedExecutor, memory_swarm


def may_rest(peer: InProcessPeer, *, max_s: float = 600.0) -> None:
    resting = PlateauBackoff(patience=6, interval_s=1.0, max_s=max_s)
    peer.change_loop(interval_s=1.0, backoff=resting)


async def test_a_swarm_rests_in_step_and_a_newcomer_wakes_it(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with memory_swarm(tmp_path, quorum=1.0, deadline_s=20.0) as swarm:
        peers = [swarm.make(name, start_members=2) for name in "ab"]
        for peer, max_s in zip(peers, (30.0, 600.0), strict=True):  # the first one wakes the others
            may_rest(peer, max_s=max_s)
            await swarm.start(peer)
        await swarm.until_round(14)
        round = peers[0].exchange.gossip_step
        await trio.sleep(90)
        assert 2 <= peers[0].exchange.gossip_step - round <= 4, "one in half a minute"
        assert max(peer.exchange.gossip_step for peer in peers) - min(peer.exchange.gossip_step for peer in peers) <= 1
        assert all(peer.learning.progress.ready.met_quorum for peer in peers)
        round = max(peer.exchange.gossip_step for peer in peers)
        newcomer = swarm.make("d")
        may_rest(newcomer)
        await swarm.start(newcomer)
        await swarm.until(lambda: all(peer.exchange.gossip_step >= round + 2 for peer in peers), within_s=15)


async def test_new_data_on_one_device_returns_all_to_the_normal_rate(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with memory_swarm(tmp_path, quorum=1.0, deadline_s=20.0) as swarm:
        peers = [swarm.make(name, start_members=2) for name in "ab"]
        for peer in peers:
            may_rest(peer)
            await swarm.start(peer)
        await swarm.until_round(16)
        assert all(peer.learning.progress.rest_s > 30 for peer in peers)
        peers[0].learning.note_new_data()
        await swarm.until(lambda: all(peer.exchange.gossip_step >= 21 for peer in peers), within_s=15)


def test_devices_that_pause_and_return_do_not_wake_the_others(tmp_path: Path) -> None:
    company = ["a", "b"]
    node = SimpleNamespace(membership=SimpleNamespace(learners=lambda: company))
    supervisor = TrainerSupervisor(ScriptedExecutor(tmp_path), restart=Backoff(1.0, 1.0), rng=random.Random(1))
    rest = RoundPause(
        node, supervisor, 1.0, ProgressMonitor(backoff=PlateauBackoff(patience=6, interval_s=1.0, max_s=600.0))
    )  # type: ignore[arg-type]
    news = []
    for company in (["a", "b"], ["a"], ["a", "b"], ["a", "b", "c"]):  # noqa: B007  `learners` returns it
        news.append(rest._notice_new_members())
    assert news == [True, False, False, True]


class NotingResting(PlateauBackoff):
    """Notes the figures that it is told."""

    def __init__(self, *, is_private: bool = False) -> None:
        super().__init__(patience=6, interval_s=1.0, max_s=600.0, is_private=is_private)
        self.told: list[tuple[float | None, float | None]] = []

    def round_ended(self, accuracy: float | None, loss: float | None, rounds_without: int | None = None) -> None:
        self.told.append((accuracy, loss))


@pytest.mark.parametrize(
    ("is_private", "has_common_test", "told"),
    [(False, False, (0.5, 0.1)), (True, True, (0.5, None)), (True, False, (None, None))],
)
async def test_pauses_of_a_private_swarm_tell_nothing_of_own_data(
    is_private: bool, has_common_test: bool, told: tuple[float | None, float | None], tmp_path: Path
) -> None:
    executor = ScriptedExecutor(tmp_path, train_s=0.0)
    supervisor = TrainerSupervisor(executor, restart=Backoff(1.0, 1.0), rng=random.Random(1))
    supervisor.progress.opened = msgspec.structs.replace(await executor.open(), has_common_test=has_common_test)
    supervisor.progress.trained = msgspec.structs.replace(await executor.train(0), loss=0.1)
    supervisor.progress.accuracy = 0.5
    resting = NotingResting(is_private=is_private)
    RoundPause(SimpleNamespace(), supervisor, 1.0, ProgressMonitor(backoff=resting)).round_ended()  # type: ignore[arg-type]
    assert resting.told == [told]


async def test_patience_counts_rounds_and_not_the_exchanges_in_them(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with memory_swarm(tmp_path, gossip_steps=4) as swarm:
        peer = swarm.make("a")
        resting = NotingResting()
        peer.change_loop(interval_s=1.0, backoff=resting)
        await swarm.start(peer)
        await swarm.until_round(12)
        assert len(resting.told) == peer.exchange.gossip_step // 4
