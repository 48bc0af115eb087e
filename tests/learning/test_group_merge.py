"""The shell of the last exchange: what a member that holds one ballot after the other can cost, and the disk."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import (
    MAX_GROUP,
    MergeDecided,
    MergePart,
    MergePrepare,
    MergePromise,
    MergeProposal,
    group_of,
)
from peer.core.messages import Message, PeerId
from peer.errors import StoreError
from peer.learning.protocols.merge import MAX_FETCHES, GroupMergeShell
from peer.status.notices import Notices
from peer.store.record import read_record

HOLDER, OWN = PeerId("a"), PeerId("b")
MEMBERS = tuple(PeerId(name) for name in "abcdefghijklmnopqrst")
GROUP = group_of(0, MEMBERS)


class Stage:
    """A member with a courier to whom a model comes in ten seconds."""

    def __init__(self, folder: Path, nursery: trio.Nursery, members: Sequence[PeerId], epoch: int) -> None:
        self.said: list[Message] = []
        self.held: set[bytes] = set()
        self.fetching = self.most = 0
        self.disk_is_full = False
        membership = SimpleNamespace(own_id=OWN, learners=lambda: self.members, addresses_of=lambda peer: ())
        node: Any = SimpleNamespace(
            notices=Notices(),
            membership=membership,
            links=SimpleNamespace(reach=self.reach),
            nursery=nursery,
            view_changed=trio.Event(),
            offload=self.offload,
            flush=lambda: self.merge.act(trio.current_time()),
            send_to_member=lambda peer, message: self.said.append(message),
        )
        transfers: Any = self
        self.node, self.members = node, members
        self.merge = GroupMergeShell(
            node, transfers, self.freeze, record=folder / "record", rng=random.Random(1), epoch=epoch
        )

    async def freeze(self) -> bytes:
        self.held.add(b"own")
        return b"own"

    async def offload(self, act: Any, *arguments: Any) -> Any:
        await trio.lowlevel.checkpoint()
        if self.disk_is_full and not arguments:
            raise StoreError("no space left on the device")
        return act(*arguments)

    async def reach(self, peer: PeerId, addresses: Any) -> bool:
        return True

    async def regain(self, digests: set[bytes]) -> None:
        self.held &= digests

    def holds(self, digest: bytes) -> bool:
        return digest in self.held

    def release(self, digest: bytes) -> None:
        self.held.remove(digest)

    async def fetch(self, digest: bytes, provider: PeerId, *, durable: bool) -> bool:
        self.fetching += 1
        self.most = max(self.most, self.fetching)
        try:
            await trio.sleep(10.0)
        finally:
            self.fetching -= 1
        self.held.add(digest)
        return True

    def path(self, digest: bytes) -> Path:
        return Path(digest.decode())

    def see(self, members: Sequence[PeerId]) -> None:
        self.members = members
        self.node.view_changed.set()
        self.node.view_changed = trio.Event()

    def hear(self, message: Message) -> None:
        now = trio.current_time()
        self.merge.receive_message(message, HOLDER, now)
        self.merge.act(now)


@asynccontextmanager
async def stage(folder: Path, members: Sequence[PeerId] = MEMBERS, epoch: int = 0) -> AsyncIterator[Stage]:
    async with trio.open_nursery() as nursery:
        made = Stage(folder, nursery, members, epoch)
        await nursery.start(made.merge.run)
        await trio.sleep(0.1)
        yield made
        nursery.cancel_scope.cancel()


def parts(word: str) -> tuple[MergePart, ...]:
    return tuple(MergePart(peer, f"{word} {peer}".encode()) for peer in MEMBERS if peer != OWN)


async def test_many_lists_cost_no_more_than_one(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with stage(tmp_path) as made:
        for number in range(10):
            made.hear(MergeProposal(GROUP, number * len(MEMBERS), parts(str(number))))
            await trio.sleep(15.0)
        await trio.sleep(60.0)
        assert made.most == MAX_FETCHES
        assert made.held == {b"own", *(part.vectors for part in parts("9"))}


async def test_nothing_is_said_before_it_is_on_the_disk(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with stage(tmp_path) as made:
        made.said.clear()
        made.disk_is_full = True
        made.hear(MergePrepare(GROUP, 0, 0, MEMBERS))
        await trio.sleep(5.0)
        assert made.said == []
        made.disk_is_full = False
        await trio.sleep(5.0)
        assert [type(message) for message in made.said] == [MergePromise]
        written = read_record(tmp_path / "record", GroupJournal)
        assert written is not None
        assert written.joined == 1


async def test_what_is_settled_is_fetched_and_known_to_the_next_life(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with stage(tmp_path) as made:
        made.hear(MergeDecided(GROUP, parts("x")))
        assert list((await made.merge.parts()).paths) == [Path(part.vectors.decode()) for part in parts("x")]
        assert {part.vectors for part in parts("x")} <= made.held
        made.hear(MergePrepare(GROUP, 20, 0, MEMBERS))
        await trio.sleep(1.0)
    async with stage(tmp_path) as again:
        again.hear(MergePrepare(GROUP, 40, 0, MEMBERS))
        await trio.sleep(1.0)
        assert again.said == [MergeDecided(GROUP, parts("x"))]


async def test_another_exchange_follows_when_rounds_were_added(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with stage(tmp_path) as made:
        made.hear(MergeDecided(GROUP, parts("x")))
        await trio.sleep(60.0)
    async with stage(tmp_path, epoch=120) as again:
        group = group_of(120, MEMBERS)
        again.hear(MergePrepare(group, 0, 120, MEMBERS))
        await trio.sleep(1.0)
        assert again.said == [MergePromise(group, 0, b"own", 0, ())]


async def test_too_many_keep_their_own_models(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with stage(tmp_path, [PeerId(str(number)) for number in range(MAX_GROUP)]) as made:
        assert list((await made.merge.parts()).paths) == []


async def test_who_merged_alone_gets_the_result_of_the_others_when_they_are_there(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with stage(tmp_path, [OWN]) as made:
        assert list((await made.merge.parts()).paths) == [Path("own")]
        made.see(MEMBERS)
        await trio.sleep(1.0)
        assert made.said == [MergePrepare(GROUP, 0, 0, MEMBERS)] * 3
        made.hear(MergeDecided(GROUP, parts("x")))
        assert list((await made.merge.parts()).paths) == [Path(part.vectors.decode()) for part in parts("x")]


async def test_a_result_of_few_is_not_final_if_more_members_are_already_known(tmp_path, autojump_clock):
    few = (HOLDER, OWN)
    async with stage(tmp_path, few) as made:
        made.members = MEMBERS  # the change of the view has not been announced yet
        made.hear(MergeDecided(group_of(0, few), (MergePart(HOLDER, b"x"),)))
        await trio.sleep(1.0)
        assert MergePrepare(GROUP, 0, 0, MEMBERS) in made.said
