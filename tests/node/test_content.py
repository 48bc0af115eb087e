"""What a daemon does with content: fetch, provide, point, and begin with the newest; in virtual time."""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from peer.core.messages import Manifest, PeerId
from peer.core.routing.kademlia_records import SwarmPointer
from peer.errors import NetError
from peer.identity import Identity
from peer.net.transport import inline
from peer.node import content
from peer.node.content import KEPT_POINTED, POINT_PAUSE_S, IsAdmitted, StartingSnapshot, SwarmContent
from peer.node.discovery import Discovery
from peer.status.content import CallProgress, CidRequest
from peer.store.content import Describe
from peer.store.content_index import FETCHED, POINTED, PROVIDED
from peer.store.dag import Root, parse_root_cid, sign_root
from peer.train.client.requests import OutgoingFile, TrainerOpened
from tests.node.harness import SPACE, SWARM, InProcessPeer, MemorySwarm, memory_swarm

OPENED = TrainerOpened(SPACE, 1, 4, 10, 0, 0, "none", False, 0.0)


@dataclass
class Directory:
    """A DHT in which everything is known at once."""

    offers: dict[bytes, dict[PeerId, tuple[str, ...]]] = field(default_factory=dict)
    pointers: list[SwarmPointer] = field(default_factory=list)


class Listing:
    """One peer's `Discovery`, of which only this much is used."""

    def __init__(self, directory: Directory, own: InProcessPeer) -> None:
        self.directory = directory
        self.own = own
        self.dht = self
        self.announced: list[tuple[bytes, int, int]] = []

    async def wait_joined(self) -> None:
        await trio.lowlevel.checkpoint()

    async def provide(self, digest: bytes) -> bool:
        await trio.sleep(1)
        addresses = tuple(self.own.transport.addresses())
        self.directory.offers.setdefault(digest, {})[self.own.transport.peer_id] = addresses
        return True

    def stop_providing(self, digest: bytes) -> None:
        del self.directory.offers[digest][self.own.transport.peer_id]

    async def providers(self, digest: bytes) -> list[tuple[PeerId, tuple[str, ...]]]:
        await trio.sleep(1)
        return list(self.directory.offers.get(digest, {}).items())

    def announce(self, root: bytes, round: int, size_bytes: int) -> None:
        self.announced.append((root, round, size_bytes))

    async def newest_models(self, members: Iterable[PeerId]) -> list[SwarmPointer]:
        del members
        await trio.sleep(1)
        return self.directory.pointers


def content_of(own: InProcessPeer, directory: Directory | None) -> SwarmContent:
    listing = Listing(directory, own) if directory is not None else None
    discovery: Discovery | None = listing  # type: ignore[assignment]  # a stand-in
    return SwarmContent(own.node, own.transport, own.store, own.identity, SWARM, discovery, offload=inline)


async def start(swarm: MemorySwarm, name: str, *, is_alone: bool = False) -> InProcessPeer:
    """Run the network half of a peer; alone: it has no address to begin with."""
    made = swarm.make(name)
    nursery = swarm._nursery
    await nursery.start(made.transport.run)
    made.node.membership.update_own(addresses=tuple(made.transport.addresses()))
    await nursery.start(made.links.run)
    await nursery.start(made.node.run)
    others = [other for other in swarm.peers.values() if other is not made]
    if others and not is_alone:
        made.links.add_bootstrap(others[0].transport.addresses()[:1])
        await swarm.until(lambda: made.links.is_linked(others[0].transport.peer_id))
    return made


def file(folder: Path, data: bytes = bytes(range(256)) * 5000) -> Path:
    path = folder / "provided.bin"
    path.write_bytes(data)
    return path


def nothing(_progress: CallProgress) -> None:
    pass


async def test_what_one_provides_a_linked_member_fetches(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path) as swarm:
        a, b = await start(swarm, "a"), await start(swarm, "b")
        giving, asking = content_of(a, None), content_of(b, None)
        row = await giving.provide(file(tmp_path), "weights")
        progress: list[CallProgress] = []
        fetched = await asking.fetch(parse_root_cid(row.cid), progress.append)
        assert Path(fetched.path).read_bytes() == file(tmp_path).read_bytes()
        assert (fetched.cid, fetched.name, fetched.size_bytes) == (row.cid, "weights", 1_280_000)
        assert (progress[-1].done_bytes, progress[-1].total_bytes) == (1_280_000, 1_280_000)
        (model,) = (await asking.models()).models
        assert (model.cid, model.pins) == (row.cid, (FETCHED,))
        assert (await giving.models()).models[0].pins == (PROVIDED,)
        again = await asking.fetch(parse_root_cid(row.cid), nothing)
        assert fetched.senders == (a.transport.peer_id,)
        assert again == replace(fetched, senders=())


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[700_000] ^= 1
    path.write_bytes(data)


async def test_a_damaged_copy_is_repaired_or_refused(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path) as swarm:
        a, b = await start(swarm, "a"), await start(swarm, "b")
        giving, asking = content_of(a, None), content_of(b, None)
        digest = parse_root_cid((await giving.provide(file(tmp_path), "weights")).cid)
        first = await asking.fetch(digest, nothing)
        assert first.sha256 == hashlib.sha256(file(tmp_path).read_bytes()).hexdigest()
        flip(Path(first.path))
        again = await asking.fetch(digest, nothing)
        assert again == msgspec.structs.replace(first, was_damaged=True)
        assert Path(again.path).read_bytes() == file(tmp_path).read_bytes()
        flip(Path(again.path))
        flip(a.store.get(digest).path)
        with pytest.raises(NetError, match=r"could not be fetched: .*damaged .*chunk 0"):
            await asking.fetch(digest, nothing)
        assert a.links.is_linked(b.transport.peer_id), "a disk that fails is no misbehaviour"


async def test_what_is_pinned_is_looked_after(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(content, "HOUR_S", 1.0)
    monkeypatch.setattr(content, "CHECK_HOURS", 2)
    async with memory_swarm(tmp_path) as swarm, trio.open_nursery() as nursery:
        a, b = await start(swarm, "a"), await start(swarm, "b")
        giving, keeping = content_of(a, None), content_of(b, None)
        digest = parse_root_cid((await giving.provide(file(tmp_path), "weights")).cid)
        path = Path((await keeping.fetch(digest, nothing)).path)
        await nursery.start(keeping.run)
        flip(path)
        await trio.sleep(2.9)
        assert path.read_bytes() == file(tmp_path).read_bytes()
        path.unlink()
        assert b.store.info(digest) is None
        await trio.sleep(2)
        assert path.read_bytes() == file(tmp_path).read_bytes()
        assert b.store.get(digest).pins == (FETCHED,)
        nursery.cancel_scope.cancel()


async def test_strangers_get_what_is_provided_and_nothing_else(tmp_path: Path, autojump_clock: MockClock) -> None:
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm, trio.open_nursery() as nursery:
        a, stranger = await start(swarm, "a"), await start(swarm, "x", is_alone=True)
        giving, asking = content_of(a, directory), content_of(stranger, directory)
        await nursery.start(giving.run)
        row = await giving.provide(file(tmp_path), "")
        private = a.store.add_file(file(tmp_path, b"not for everybody"), in_place=True)
        directory.offers[private.digest] = {a.transport.peer_id: tuple(a.transport.addresses())}
        await trio.sleep(2)
        assert Path((await asking.fetch(parse_root_cid(row.cid), nothing)).path).stat().st_size == 1_280_000
        with pytest.raises(NetError, match="not_a_member"):
            await asking.fetch(private.digest, nothing)
        nursery.cancel_scope.cancel()


async def test_what_is_unpinned_is_offered_no_longer(tmp_path: Path, autojump_clock: MockClock) -> None:
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm, trio.open_nursery() as nursery:
        a, stranger = await start(swarm, "a"), await start(swarm, "x", is_alone=True)
        giving = content_of(a, directory)
        await nursery.start(giving.run)
        row = await giving.provide(file(tmp_path), "")
        await trio.sleep(2)
        digest = parse_root_cid(row.cid)
        offered = {a.transport.peer_id: tuple(a.transport.addresses())}
        assert (directory.offers, digest in a.node.public) == ({digest: offered}, True)
        assert (await giving.unpin(CidRequest(cid=row.cid, reason="operator"))).pins == (PROVIDED,)
        assert (directory.offers, digest in a.node.public) == ({digest: offered}, True), "there was no such pin"
        assert (await giving.unpin(CidRequest(cid=row.cid))).pins == ()
        assert (directory.offers, digest in a.node.public) == ({digest: {}}, False)
        directory.offers[digest] = offered  # what the DHT was told stays there for a while
        with pytest.raises(NetError, match="not_a_member"):
            await content_of(stranger, directory).fetch(digest, nothing)
        nursery.cancel_scope.cancel()


async def test_nobody_has_it(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path) as swarm:
        a, _ = await start(swarm, "a"), await start(swarm, "b")
        with pytest.raises(NetError, match="does not have it"):
            await content_of(a, None).fetch(bytes(32), nothing)
        lonely = await start(swarm, "x", is_alone=True)
        with pytest.raises(NetError, match=r"check the CID"):
            await content_of(lonely, Directory()).fetch(bytes(32), nothing)


async def test_a_dead_provider_in_the_list_costs_nothing(tmp_path, autojump_clock, monkeypatch):
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm:
        a, asker = await start(swarm, "a"), await start(swarm, "x", is_alone=True)
        row = await content_of(a, directory).provide(file(tmp_path), "")
        dead = Identity(b"d" * 32).peer_id
        directory.offers[parse_root_cid(row.cid)] = {
            dead: (f"/memory/nowhere/p2p/{dead}",),
            a.transport.peer_id: (f"/memory/old/p2p/{a.transport.peer_id}", *a.transport.addresses()),
        }
        dial, unanswered = asker.transport.dial, []

        async def dial_or_hang(address, **options):
            if address.endswith(dead):
                unanswered.append(address)
                await trio.sleep_forever()
            return await dial(address, **options)

        monkeypatch.setattr(asker.transport, "dial", dial_or_hang)
        began = trio.current_time()
        fetched = await content_of(asker, directory).fetch(parse_root_cid(row.cid), nothing)
        assert trio.current_time() - began == pytest.approx(1)  # the lookup
        assert unanswered
        assert fetched.sha256 == hashlib.sha256(file(tmp_path).read_bytes()).hexdigest()


async def test_what_was_provided_is_offered_again_after_a_restart(tmp_path: Path, autojump_clock: MockClock) -> None:
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm, trio.open_nursery() as nursery:
        a = await start(swarm, "a")
        row = await content_of(a, None).provide(file(tmp_path), "")
        a.node.public.clear()
        await nursery.start(content_of(a, directory).run)
        await trio.sleep(2)
        assert list(a.node.public) == list(directory.offers) == [parse_root_cid(row.cid)]
        nursery.cancel_scope.cancel()


def described(identity: Identity, round: int, swarm: bytes = SWARM) -> Describe:
    def describe(outline: Root) -> Root:
        root = msgspec.structs.replace(outline, kind="snapshot", swarm=swarm, space=SPACE, round=round)
        return sign_root(identity, root)

    return describe


async def test_the_pointer_follows_at_its_own_pace(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Snapshots every second, each pruned soon after: what is pointed to stays, and no more than that."""
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm, trio.open_nursery() as nursery:
        a = await start(swarm, "a")
        content = content_of(a, directory)
        await nursery.start(content.run)
        await trio.sleep(0.5)
        for round in range(int(3.5 * POINT_PAUSE_S)):
            path = tmp_path / f"{round}"
            path.write_bytes(b"%4d" % round)
            content.point_to(AsyncMock(return_value=OutgoingFile(path, 4)), described(a.identity, round), round)
            await trio.sleep(0.1)
            (tmp_path / f"{round - 1}").unlink(missing_ok=True)
            await trio.sleep(0.93)
        listing = content._discovery
        assert isinstance(listing, Listing)
        assert [round for _, round, _ in listing.announced] == [0, 58, 116, 174]
        pointed = a.store.objects()
        assert [(stored.root.round, stored.pins) for stored in pointed] == [(116, (POINTED,)), (174, (POINTED,))]
        assert len(pointed) == KEPT_POINTED
        assert set(a.node.public) == {stored.digest for stored in pointed}
        assert pointed[-1].path.read_bytes() == b" 174"
        nursery.cancel_scope.cancel()


def pointing(a: InProcessPeer, round: int, value: bytes, **changes: bytes) -> SwarmPointer:
    """Have `a` hold a snapshot; return the pointer to it."""
    path = a.executor.folder / f"{round}-{value!r}"
    path.write_bytes(value)
    stored = a.store.add_file(path, described(a.identity, round, **changes), in_place=True)
    a.node.make_public(stored.digest)
    return SwarmPointer(SWARM, stored.digest, a.identity.public_key, round, 1, 2**40, len(value))


async def test_a_newcomer_takes_the_first_pointer_that_is_sound(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Of another swarm, of another size, refused by admission, not to be had; and then a good one."""
    directory = Directory()
    async with memory_swarm(tmp_path) as swarm:
        a, newcomer = await start(swarm, "a"), await start(swarm, "x", is_alone=True)
        good = pointing(a, 7, b"good")
        directory.pointers = [
            pointing(a, 30, b"othe", swarm=b"o" * 32),
            pointing(a, 20, b"longer"),
            pointing(a, 10, b"evil"),
            SwarmPointer(SWARM, bytes(32), a.identity.public_key, 9, 1, 2**40, 4),
            good,
        ]
        for pointer in directory.pointers:
            directory.offers[pointer.root] = {a.transport.peer_id: tuple(a.transport.addresses())}
        seen: list[int] = []

        async def admit(path: Path, manifest: Manifest) -> bool:
            await trio.lowlevel.checkpoint()
            seen.append(manifest.round)
            assert manifest.size_bytes == path.stat().st_size
            return path.read_bytes() != b"evil"

        found = await content_of(newcomer, directory).newest(OPENED, admit)
        assert found is not None
        assert (found.path.read_bytes(), found.round) == (b"good", 7)
        assert seen == [10, 7]
        assert [stored.digest for stored in newcomer.store.objects()] == [good.root], "the others are gone"


async def test_no_pointer_no_beginning(tmp_path: Path, autojump_clock: MockClock) -> None:
    async def admit(_path: Path, _manifest: Manifest) -> bool:
        raise AssertionError("there is nothing to admit")

    async with memory_swarm(tmp_path) as swarm:
        a = await start(swarm, "a")
        assert await content_of(a, None).newest(OPENED, admit) is None
        assert await content_of(a, Directory()).newest(OPENED, admit) is None


async def test_learning_begins_where_the_swarm_is(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path, total_rounds=20) as swarm:
        beginning = tmp_path / "beginning"
        beginning.write_bytes(b"\0\0\xc8\x42")  # 100.0
        newcomer = swarm.make("a", start_members=5)

        async def newest(opened: TrainerOpened, admit: IsAdmitted) -> StartingSnapshot | None:
            del opened
            await trio.sleep(3)
            manifest = Manifest(SWARM, SPACE, b"a" * 32, 0, 14, 0, 0, 0, 4, bytes(32))
            return StartingSnapshot(beginning, 14) if await admit(beginning, manifest) else None

        newcomer.change_loop(newest=newest)
        await swarm.start(newcomer)
        await swarm.until(lambda: newcomer.learning.progress.state == "done")
        assert newcomer.executor.calls[:3] == ["open", "admit", "adopt"], "and no waiting for four more members"
        assert newcomer.executor.calls.count("train") == 5
        assert newcomer.executor.value == 105.0


async def test_nobody_begins_with_a_part_of_a_model(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with memory_swarm(tmp_path, total_rounds=3) as swarm:
        newcomer = swarm.make("a", start_members=1)
        open_whole = newcomer.executor.open

        async def open_part() -> TrainerOpened:
            return msgspec.structs.replace(await open_whole(), is_whole=False)

        async def newest(opened: TrainerOpened, admit: IsAdmitted) -> StartingSnapshot | None:
            raise AssertionError("nothing is to be looked for")

        newcomer.executor.open = open_part  # type: ignore[method-assign]
        newcomer.change_loop(newest=newest)
        await swarm.start(newcomer)
        await swarm.until(lambda: newcomer.learning.progress.state == "done")
        assert newcomer.executor.calls.count("train") == 3
