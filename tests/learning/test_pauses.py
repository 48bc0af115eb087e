"""A device that must not train: others wait for nobody, nothing is lost, and it comes back where they are."""

import random
import time
from pathlib import Path

import pytest
import trio

from peer.config.peer_file import WhenSettings
from peer.core.timers import Backoff
from peer.errors import StoreError
from peer.learning.conditions import MachineState
from peer.learning.pauses import LOOK_S, STEADY_S, TrainingPauses
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.store.pause import Pause, PauseFile
from tests.node.harness import InProcessPeer, ScriptedExecutor, memory_swarm


def wall_s() -> float:
    return 1e9 + trio.current_time()


def pauses_of(peer: InProcessPeer, folder: Path, when: WhenSettings, seen: list[MachineState]) -> TrainingPauses:
    return TrainingPauses(folder, when, look=lambda _: seen[0], wall_s=wall_s)


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time would not wait for them."""

    async def here(work: object, *arguments: object) -> object:
        await trio.lowlevel.checkpoint()
        return work(*arguments)  # type: ignore[operator]

    monkeypatch.setattr("peer.learning.pauses.trio.to_thread.run_sync", here)


async def test_a_pause_costs_the_others_nothing(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with memory_swarm(tmp_path, quorum=1.0, deadline_s=60.0) as swarm:
        resting, *others = await swarm.start_all("abc", interval_s=10)
        pauses = pauses_of(resting, tmp_path, WhenSettings(), [])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.run, resting.node, lambda: resting.learning.supervisor)
            await swarm.until_round(2)
            pauses.set_pause(Pause(until_s=wall_s() + 100))
            assert pauses.reason.startswith("the end of the pause at ")
            await trio.sleep(5)
            assert resting.executor.calls[-1] == "aclose"
            assert all(resting.identity.peer_id not in peer.exchange.neighbours for peer in others)
            before = min(peer.exchange.gossip_step for peer in others)
            stood_at = resting.exchange.gossip_step
            await trio.sleep(50)
            assert min(peer.exchange.gossip_step for peer in others) >= before + 4, "a round takes 10 s, as ever"
            assert resting.exchange.gossip_step == stood_at
            assert PauseFile(tmp_path).read() is not None
            await trio.sleep(50)
            assert not pauses.reason
            await swarm.until_round(before + 14)
            assert resting.executor.calls.count("train") <= others[0].executor.calls.count("train") - 8
            nursery.cancel_scope.cancel()


async def test_a_device_has_its_neighbours_again_after_a_pause_in_which_the_members_have_changed(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    async with memory_swarm(tmp_path) as swarm:
        resting, _ = await swarm.start_all("ab", interval_s=10)
        pauses = pauses_of(resting, tmp_path, WhenSettings(), [])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.run, resting.node, lambda: resting.learning.supervisor)
            await swarm.until_round(2)
            pauses.set_pause(Pause())
            await swarm.start(swarm.make("c", interval_s=10))
            await trio.sleep(60)
            pauses.set_pause(None)
            await trio.sleep(30)
            assert len(resting.exchange.neighbours) == 2
            nursery.cancel_scope.cancel()


async def test_conditions_hold_at_once_and_end_when_they_are_steady(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    plugged, unplugged = MachineState(on_mains=True), MachineState(on_mains=False)
    seen = [plugged]
    async with memory_swarm(tmp_path) as swarm:
        (peer,) = await swarm.start_all("a")
        pauses = pauses_of(peer, tmp_path, WhenSettings(power="mains"), seen)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.run, peer.node, lambda: peer.learning.supervisor)
            await trio.sleep(LOOK_S)
            assert not pauses.reason
            seen[0] = unplugged
            await trio.sleep(LOOK_S + 1)
            assert pauses.reason == "mains power"
            assert not peer.node.membership.own_record.trains
            for _ in range(10):  # a loose plug
                seen[0] = plugged if seen[0] is unplugged else unplugged
                await trio.sleep(LOOK_S + 1)
            assert peer.executor.calls.count("open") == 1
            seen[0] = plugged
            await trio.sleep(LOOK_S + STEADY_S + 1)
            assert peer.executor.calls.count("open") == 2
            assert peer.node.membership.own_record.trains
            nursery.cancel_scope.cancel()


async def test_others_hear_of_the_end_also_when_settings_change_shortly_before(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    """Another learning takes the place of the one that is held back, and no condition holds any more."""
    seen = [MachineState(on_mains=False)]
    async with memory_swarm(tmp_path) as swarm:
        (peer,) = await swarm.start_all("a")
        executor = ScriptedExecutor(tmp_path)
        cares = [TrainerSupervisor(executor, restart=Backoff(1.0, 1.0), rng=random.Random(1)) for _ in range(2)]
        pauses = pauses_of(peer, tmp_path, WhenSettings(power="mains"), seen)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.run, peer.node, lambda: cares[0])
            await trio.sleep(LOOK_S)
            seen[0] = MachineState(on_mains=True)
            await trio.sleep(LOOK_S + 1)
            assert not pauses.reason
            assert not peer.node.membership.own_record.trains
            cares.pop(0).retire()
            await pauses.settle(cares[0])
            assert "open" not in executor.calls
            await trio.sleep(STEADY_S)
            assert executor.calls.count("open") == 1
            assert peer.node.membership.own_record.trains
            nursery.cancel_scope.cancel()


async def test_a_device_that_was_paused_starts_paused_and_stops_cleanly(
    tmp_path: Path, autojump_clock: trio.abc.Clock
) -> None:
    PauseFile(tmp_path).write(Pause())
    async with memory_swarm(tmp_path) as swarm:
        peer = swarm.make("a")
        pauses = pauses_of(peer, tmp_path, WhenSettings(), [])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pauses.run, peer.node, lambda: peer.learning.supervisor)
            await swarm.start(peer)
            await trio.sleep(10)
            assert pauses.reason == "the end of the pause (`murmuration resume`)"
            assert "train" not in peer.executor.calls
            peer.executor.calls.clear()
            with trio.fail_after(5):
                peer.scope.cancel()  # the daemon ends while it is paused
                await swarm.until(lambda: peer.executor.calls == ["aclose"])
            nursery.cancel_scope.cancel()


def test_a_pause_file_that_cannot_be_read_pauses(tmp_path: Path) -> None:
    (tmp_path / "pause.json").write_text("{")
    assert PauseFile(tmp_path).read() == Pause()
    PauseFile(tmp_path).write(None)
    assert PauseFile(tmp_path).read() is None
    (tmp_path / "file").touch()
    for pause in (Pause(), None):
        with pytest.raises(StoreError, match="cannot write"):  # as in the folder of another user
            PauseFile(tmp_path / "file").write(pause)
    PauseFile(tmp_path).write(Pause(until_s=time.time()))
    assert PauseFile(tmp_path).read() is not None
