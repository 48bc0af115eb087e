"""A device that is alone continues at once, but does not run ahead of a member that is offline for a moment."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from peer.core.rounds import early_stopping
from peer.core.rounds.early_stopping import PATIENCE_ALONE
from tests.node.harness import InProcessPeer, MemorySwarm, memory_swarm

ABSENCE_S = 70.0
DEADLINE_S = 20.0
SLOW_S = DEADLINE_S + 1.0  # a round that waits, with its local steps


def improving(swarm: MemorySwarm, name: str, *, until_round: int = 10**6, incarnation: int = 1) -> InProcessPeer:
    peer = swarm.make(name, incarnation=incarnation)
    peer.executor.accuracy_at = lambda round: min(round, until_round) / 1000
    return peer


async def rounds_in(duration_s: float, peer: InProcessPeer) -> int:
    before = len(peer.executor.mixed_values)
    await trio.sleep(duration_s)
    return len(peer.executor.mixed_values) - before


async def test_a_founder_hurries_while_it_improves_and_a_newcomer_ends_the_wait(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with memory_swarm(tmp_path, deadline_s=DEADLINE_S) as swarm:
        founder = await swarm.start(improving(swarm, "a", until_round=9))
        assert await rounds_in(10.5 + PATIENCE_ALONE, founder) == 10 + PATIENCE_ALONE
        assert await rounds_in(2 * SLOW_S + 2, founder) == 2
        assert founder.learning.progress.waiting_for.startswith("other devices to join")
        await swarm.start(swarm.make("b"))
        await swarm.until(lambda: founder.learning.progress.mixed.num_mixed == 1, within_s=5)
        assert await rounds_in(10, founder) >= 9
        assert founder.learning.progress.waiting_for == ""


async def test_a_founder_leaves_most_rounds_to_later_members_but_can_finish_alone(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with memory_swarm(tmp_path, deadline_s=DEADLINE_S, total_rounds=20) as swarm:
        founder = await swarm.start(improving(swarm, "a"))
        assert await rounds_in(DEADLINE_S, founder) == 2
        await swarm.until(lambda: founder.learning.progress.state == "done", within_s=18 * SLOW_S)


@pytest.mark.parametrize("says_goodbye", [False, True])
async def test_it_waits_for_an_offline_member_but_not_for_ever(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, autojump_clock: MockClock, says_goodbye: bool
) -> None:
    monkeypatch.setattr(early_stopping, "ABSENCE_S", ABSENCE_S)
    async with memory_swarm(tmp_path, deadline_s=DEADLINE_S) as swarm:
        founder, other = [await swarm.start(improving(swarm, name)) for name in "ab"]
        await swarm.until_round(5)
        if says_goodbye:
            other.node.leave()
            await trio.sleep(0.5)
        other.scope.cancel()
        await swarm.until(lambda: len(founder.node.membership.learners()) == 1)
        assert await rounds_in(ABSENCE_S - 1, founder) <= ABSENCE_S / SLOW_S + 1
        await trio.sleep(SLOW_S + 1)
        assert await rounds_in(10, founder) >= 9


async def test_a_restarted_device_that_has_not_met_its_members_yet_is_not_alone(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with memory_swarm(tmp_path, deadline_s=DEADLINE_S) as swarm:
        swarm.make("a")  # it never starts
        peer = await swarm.start(improving(swarm, "b", incarnation=2))
        assert await rounds_in(2 * SLOW_S + 1, peer) == 2


async def test_a_founder_does_not_hurry_to_spend_its_privacy(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path, deadline_s=DEADLINE_S) as swarm:
        founder = improving(swarm, "a")
        founder.change_loop(is_private=True)
        assert await rounds_in(2 * SLOW_S + 1, await swarm.start(founder)) == 2


async def test_a_newcomer_with_a_slow_start_gets_the_offer_that_it_missed(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with memory_swarm(tmp_path, deadline_s=200.0) as swarm:
        founder = await swarm.start(swarm.make("a"))
        await swarm.until_round(1 + PATIENCE_ALONE)
        newcomer = swarm.make("b")
        newcomer.executor.open_s = 32  # the founder's offers are then at least 15 s apart
        await swarm.start(newcomer)
        await swarm.until(lambda: founder.learning.progress.mixed.num_mixed == 1, within_s=35)
