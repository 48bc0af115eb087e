"""Whole peers in memory that merge in secret: what others can get of them, and who gives nonsense."""

import random
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
import trio
from trio.testing import MockClock

from peer.core.merge.journal import GroupJournal
from peer.core.merge.secret_member import ForwardedShares, Masks, MergeReply, MergeRequest
from peer.core.messages import PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.snapshots import ExchangeConfig
from peer.identity import Identity
from peer.learning.parts.endings import Freeze
from peer.learning.protocols.secret_merge import (
    LegacyJournal,
    MaskedTransfers,
    SecretMergeOptions,
    SecretMergeShell,
    masked_bytes,
)
from peer.learning.shell import LearningLoop
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.content import StartingSnapshot
from peer.node.node import Node
from peer.store.record import write_record
from peer.train.client.merge_requests import Masked
from peer.train.client.requests import Mixed, OutgoingFile, TrainerOpened
from peer.train.tensors import PIECE_ENTRIES
from peer.train.trainer.merges.masking import mean_without, write_masked
from tests.node.harness import SWARM, InProcessPeer, MemorySwarm, ScriptedExecutor, _signer, describer
from tests.node.round_loops import round_loop


class MaskingExecutor(ScriptedExecutor):
    """Its model of one number can be masked."""

    async def mask(self, masks: Masks) -> Masked:
        path = self.folder / "masked"
        written = write_masked(path, torch.tensor([self.value]), masks)
        return Masked(None if written is None else path)

    async def unmask(self, paths: Sequence[Path], masks: Masks) -> OutgoingFile:
        mean = torch.empty(1)
        mean_without(paths, masks, mean)
        path = self.folder / "mean"
        path.write_bytes(struct.pack("<f", float(mean)))
        return OutgoingFile(path, 4)

    async def adopt(self, path: Path, round: int) -> Mixed:
        return msgspec.structs.replace(await super().adopt(path, round), accuracy=0.9)


class SecretSwarm(MemorySwarm):
    """Peers that do some rounds alone, and merge."""

    told: list[str]
    total_rounds = 2

    def _learning(
        self,
        node: Node,
        executor: ScriptedExecutor,
        identity: Identity,
        incarnation: int,
        start_members: int,
        interval_s: float,
    ) -> LearningLoop:
        rng = random.Random(identity.peer_id)

        def make_merge(supervisor: TrainerSupervisor, opened: TrainerOpened, freeze: Freeze) -> SecretMergeShell:
            transfers = MaskedTransfers(
                node, supervisor, size_bytes=masked_bytes(opened.width), rng=rng, purpose="merge"
            )
            return SecretMergeShell(
                node,
                transfers,
                supervisor,
                executor,
                identity,
                SecretMergeOptions(opened.width, self.total_rounds, start_members, deadline_s=10.0),
                folder=executor.folder,
                rng=rng,
                on_read=lambda: None,
                notify=lambda says, do: self.told.append(says),
            )

        return round_loop(
            node,
            executor,
            make_core=lambda opened: ExchangeCore(
                ExchangeConfig(
                    SWARM, opened.space, 1000, total_rounds=self.total_rounds, exchanges=lambda round: False
                ),
                first_gossip_step=opened.round,
                is_authentic=lambda manifest, sender: True,
                rng=rng,
            ),
            describe=describer(identity),
            sign=_signer(identity, incarnation),
            make_merge=make_merge,
            is_secret=True,
            start_members=start_members,
            interval_s=interval_s,
            rng=rng,
        )


@asynccontextmanager
async def secret_swarm(
    folder: Path,
    values: Sequence[float],
    *,
    rounds: tuple[int, int] = (0, 2),
    kind: type[MaskingExecutor] = MaskingExecutor,
) -> AsyncIterator[tuple[SecretSwarm, list[InProcessPeer]]]:
    """Yield a swarm of peers with these models, not started yet, that stand at one round and merge after the other."""
    async with trio.open_nursery() as nursery:
        swarm = SecretSwarm(folder, nursery)
        swarm.told, (first_round, swarm.total_rounds) = [], rounds
        peers = []
        for name, value in zip("abcdefgh", values, strict=False):
            (folder / name).mkdir(exist_ok=True)
            executor = kind(folder / name, value=value, first_round=first_round)
            peers.append(swarm.make(name, executor=executor, start_members=len(values)))
        yield swarm, peers
        nursery.cancel_scope.cancel()


def is_done(peer: InProcessPeer) -> bool:
    return bool(peer.learning.progress.state == "done")


async def finish(swarm: SecretSwarm, peers: Sequence[InProcessPeer]) -> list[float]:
    """Have all merge; return their models."""
    for peer in peers:
        await swarm.start(peer)
    await swarm.until(lambda: all(map(is_done, peers)))
    return [peer.executor.value for peer in peers]


async def test_others_can_get_the_mean_and_no_other_model(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 3.0, 10.0]) as (swarm, peers):
        assert await finish(swarm, peers) == [4.0] * 4
        for peer in peers:
            models = [stored for stored in peer.store.objects() if stored.root.kind == "snapshot"]
            assert {stored.path.read_bytes() for stored in models} == {struct.pack("<f", 4.0)}
        assert not swarm.told


async def test_the_mean_is_what_is_shown_in_the_end(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 3.0]) as (swarm, peers):
        await finish(swarm, peers)
        for progress in (peer.learning.progress for peer in peers):
            assert progress.waiting_for == ""
            assert progress.mixed.accuracy == progress.accuracy == 0.9


async def test_the_mean_is_noted_only_when_it_has_replaced_the_local_model(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0]) as (swarm, peers):
        noted = []
        peers[0].change_loop(on_adopted=lambda round: noted.append((round, peers[0].executor.value)))
        await finish(swarm, peers)
        assert noted == [(2, 3.0)]


async def test_a_model_that_has_no_sum_is_left_out(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 3.0, 1e9]) as (swarm, peers):
        assert await finish(swarm, peers) == [2.0] * 4
        assert [says.split(":")[0] for says in swarm.told] == ["The others merge without the model of this device"]


async def test_another_merge_follows_when_rounds_were_added(tmp_path: Path, autojump_clock: MockClock) -> None:
    """With other masks: two models under the same ones would show how they differ."""
    keys = set()
    for values, rounds in (([1.0, 2.0, 6.0], (0, 2)), ([3.0, 3.0, 9.0], (2, 2)), ([3.0, 3.0, 9.0], (2, 4))):
        async with secret_swarm(tmp_path, values, rounds=rounds) as (swarm, peers):
            mean = 3.0 if rounds[1] == 2 else 5.0  # a device that starts again gets the same mean again
            assert await finish(swarm, peers) == [mean] * 3
            for journal in (peer.learning.exchange.side._core.journal() for peer in peers):
                assert journal.seed == b""
                keys |= {join.keys.masks for join in journal.result.group.joins}
    assert len(keys) == 6


async def test_two_wait_for_a_third(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0]) as (swarm, peers):
        for peer in peers[:2]:
            await swarm.start(peer)
        await trio.sleep(1000.0)
        assert [peer.learning.progress.waiting_for for peer in peers[:2]] == ["members: 2 of 3"] * 2
        assert await finish(swarm, peers[2:]) == [3.0]
        await swarm.until(lambda: all(map(is_done, peers)))


async def test_too_many_keep_their_models(tmp_path: Path, autojump_clock: MockClock, monkeypatch: Any) -> None:
    monkeypatch.setattr("peer.learning.protocols.secret_merge.MAX_GROUP", 3)
    async with secret_swarm(tmp_path, [1.0, 2.0, 3.0, 4.0]) as (swarm, peers):
        assert await finish(swarm, peers) == [1.0, 2.0, 3.0, 4.0]
        assert set(swarm.told) == {"There is no mean of all models: there are 4 members, and 3 at most can merge."}
        assert not any(peer.store.objects() for peer in peers)


async def test_others_go_on_when_their_leader_dies_for_good(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 3.0, 10.0]) as (swarm, peers):
        victim, *others = sorted(peers, key=lambda peer: peer.identity.peer_id)
        ask, died_at = victim.node.questions.ask, []

        async def ask_or_die(peer: PeerId, addresses: Sequence[str], question: MergeRequest) -> MergeReply | None:
            if isinstance(question.body, ForwardedShares):
                died_at.append(trio.current_time())
                victim.scope.cancel()
            return await ask(peer, addresses, question)

        victim.node.questions.ask = ask_or_die  # type: ignore[method-assign]
        for peer in peers:
            await swarm.start(peer)
        await swarm.until(lambda: all(map(is_done, others)))
        assert trio.current_time() - died_at[0] < 60.0
        assert len({peer.executor.value for peer in others}) == 1


class WideExecutor(MaskingExecutor):
    """Its model has more entries than are masked at once, all the same."""

    width = PIECE_ENTRIES + 9000

    async def open(self) -> TrainerOpened:
        return msgspec.structs.replace(await super().open(), width=self.width)

    async def mask(self, masks: Masks) -> Masked:
        path = self.folder / "masked"
        write_masked(path, torch.full((self.width,), self.value), masks)
        return Masked(path)

    async def unmask(self, paths: Sequence[Path], masks: Masks) -> OutgoingFile:
        mean = torch.empty(self.width)
        mean_without(paths, masks, mean)
        assert len(mean.unique()) == 1
        path = self.folder / "mean"
        path.write_bytes(struct.pack("<f", float(mean[0])))
        return OutgoingFile(path, 4)


async def test_models_of_many_parameters_are_merged(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0], kind=WideExecutor) as (swarm, peers):
        assert await finish(swarm, peers) == [3.0] * 3


async def test_a_newcomer_that_begins_with_the_mean_is_done(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0]) as (swarm, peers):
        await finish(swarm, peers)
        mean = next(stored for stored in peers[0].store.objects() if stored.root.kind == "snapshot")
        (tmp_path / "x").mkdir()
        late = swarm.make("x", executor=MaskingExecutor(tmp_path / "x"), start_members=3)

        async def newest(opened: TrainerOpened, admit: object) -> StartingSnapshot:
            return StartingSnapshot(mean.path, mean.root.round)

        late.change_loop(newest=newest)
        assert await finish(swarm, [late]) == [3.0]
        assert late.learning.exchange.side is None


async def test_no_merge_is_reported_and_the_mean_is_taken_later(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: Any
) -> None:
    monkeypatch.setattr("peer.learning.protocols.secret_merge.GIVE_UP_S", 200.0)
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0, 7.0]) as (swarm, peers):
        for peer in peers:
            await swarm.start(peer)
        await swarm.until(lambda: all(peer.learning.exchange and peer.learning.exchange.side for peer in peers))
        for peer in peers[2:]:
            peer.scope.cancel()
        await swarm.until(lambda: all(map(is_done, peers[:2])), within_s=600.0)
        assert [peer.executor.value for peer in peers[:2]] == [1.0, 2.0]
        assert swarm.told == ["There is no mean of all models: too few members took part."] * 2
        peers[2].executor.first_round = 2
        back = swarm.make("c", executor=peers[2].executor, start_members=4, incarnation=2)
        await swarm.start(back)
        await swarm.until(lambda: {peer.executor.value for peer in (*peers[:2], back)} == {3.0}, within_s=600.0)


@pytest.mark.parametrize("has_opened", [True, False])
async def test_a_device_that_opened_shares_before_its_update_only_takes_the_mean(
    tmp_path: Path, autojump_clock: MockClock, has_opened: bool
) -> None:
    """Version 0.2.0 had another protocol, with other masks for the same model."""
    async with secret_swarm(tmp_path, [1.0, 2.0, 6.0, 7.0]) as (swarm, peers):
        stages = tuple(GroupJournal(stage, vectors=b"v" * 32) for stage in range(5 if has_opened else 3))
        record = tmp_path / "d" / "secret-merge"
        write_record(record, LegacyJournal(2, 4, b"s" * 32, stages))
        assert await finish(swarm, peers) == [3.0 if has_opened else 4.0] * 4
        assert not record.exists()


@pytest.mark.parametrize("seed", range(4))
async def test_devices_that_start_within_seconds_merge(tmp_path: Path, autojump_clock: MockClock, seed: int) -> None:
    """They begin with different lists, as `start_members` is 1."""
    draw = random.Random(seed)
    async with secret_swarm(tmp_path, []) as (swarm, _):
        peers = []
        for place, name in enumerate(draw.sample("abcde", 5)):
            (tmp_path / name).mkdir()
            executor = MaskingExecutor(tmp_path / name, value=float(3**place), train_s=draw.uniform(0.5, 2.0))
            peers.append(await swarm.start(swarm.make(name, executor=executor)))
            await trio.sleep(draw.uniform(0.0, 1.2))
        await swarm.until(lambda: all(map(is_done, peers)), within_s=600.0)
        assert len({peer.executor.value for peer in peers}) == 1
        assert not swarm.told
