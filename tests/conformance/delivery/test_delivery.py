"""What each kind of delivery promises (`aggregation.store`), under loss, repetition, reordering and crashes.

Here all kinds are held to their promise in the same way: in memory, and with every message crossing libp2p. Where else:

    kind    every order that hypothesis finds          real daemons, one killed
    LATEST  tests/core/rounds/test_exchange_properties.py     tests/system/daemons/test_local_swarm.py
    STREAM  tests/core/rounds/test_stream_properties.py       tests/system/daemons/test_public_copies.py
    PAIR    tests/core/pairs/test_pairing_properties.py      tests/system/daemons/test_pairs.py
    MASS    tests/core/test_mass_properties.py         tests/system/daemons/test_pushes.py
    GROUP   tests/core/merge/test_grouping_properties.py     tests/system/daemons/test_last_exchange.py
"""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from peer.core.merge.group import GroupCore
from peer.core.merge.member_lists import MemberLists
from peer.core.messages import Hello, Message, PeerId
from peer.core.rounds.stream import StreamCore
from peer.core.wire import LinkMessage
from peer.identity import Identity
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import MessageReader, send_message
from peer.net.links import Links, LinkUp, MessageReceived
from peer.net.transport import Stream
from tests.conformance.delivery.worlds import KINDS, NAMES, World
from tests.core.lossy_world import Shell
from tests.core.pairs.test_pairing_properties import PairShell
from tests.core.test_mass_properties import MassShell

GUARD_S = 60  # only reached when something hangs
ASIDE = "/test/aside/1"
"""For what does not go over links: requests and answers."""

every_kind = pytest.mark.parametrize("kind", KINDS)


def happen(world: World, rng: random.Random) -> int | None:
    """Do something to the world; return the place of a message that is to be delivered, if that is it."""
    what = rng.random()
    place = rng.randrange(len(world.flying)) if world.flying else None
    if what < 0.2 or place is None:
        world.stir()
    elif what < 0.3:
        del world.flying[place]
    elif what < 0.4:
        world.deliver(place, keep=True)
    elif what < 0.5:
        world.wait(rng.choice([0.5, 3.0, 12.0]))
    elif what < 0.54:
        world.crash()
    elif what < 0.75:
        return place
    else:
        return 0
    return None


@every_kind
@pytest.mark.parametrize("seed", range(8))
def test_it_is_kept_by_the_core(kind: str, seed: int) -> None:
    play(kind, seed)


def play(kind: str, seed: int) -> None:
    world, rng = KINDS[kind](seed), random.Random(seed)
    for _ in range(250):
        place = happen(world, rng)
        if place is not None:
            world.deliver(place)
        world.check()
    world.settle()
    world.check()


def play_all(kind: str) -> None:
    for seed in range(40):
        play(kind, seed)


@pytest.mark.parametrize(("kind", "shell"), [("pair", PairShell), ("mass", MassShell)], ids=["pair", "mass"])
def test_a_peer_that_forgets_what_it_has_said_is_noticed(
    kind: str, shell: type[Shell], monkeypatch: pytest.MonkeyPatch
) -> None:
    start = shell.start

    def forget(self: Any) -> None:
        self.disk = (None, *self.disk[1:])
        start(self)

    monkeypatch.setattr(shell, "start", forget)
    with pytest.raises(AssertionError):
        play_all(kind)


def test_a_group_that_does_without_a_majority_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupCore, "_majority", 1)
    monkeypatch.setattr(MemberLists, "least_parts", lambda self, members: 1)
    with pytest.raises(AssertionError):
        play_all("group")


def test_a_copy_to_which_anything_is_added_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StreamCore, "_steps_from", lambda self, held, moved: moved.steps[-1:])
    monkeypatch.setattr(StreamCore, "arrived", lambda self, peer, way, state: True)
    with pytest.raises(AssertionError):
        play("stream", 0)


@every_kind
async def test_it_is_kept_over_the_real_transport(kind: str) -> None:
    """As above, but each message is sent over a link of libp2p, and delivered as it came out at the other end."""
    world, rng = KINDS[kind](1), random.Random(1)
    num_crossed = 0
    with trio.fail_after(GUARD_S):
        async with wires() as crossing:
            for _ in range(250):
                place = happen(world, rng)
                if place is not None:
                    sender, to, message = world.flying[place]
                    world.flying[place] = sender, to, await crossing.cross(sender, to, message)
                    world.deliver(place)
                    num_crossed += 1
                world.check()
    assert num_crossed > 10
    world.settle()
    world.check()


class Crossing:
    """Links between all of `NAMES`, and a stream for each message that is not one for links."""

    def __init__(self) -> None:
        self._transports = {
            name: Libp2pTransport(Identity(name.encode() * 32).seed, ["/ip4/127.0.0.1/tcp/0"]) for name in NAMES
        }
        self._ids = {name: transport.peer_id for name, transport in self._transports.items()}
        self._links = {
            name: Links(transport, Hello(bytes(32)), random.Random(name))
            for name, transport in self._transports.items()
        }
        self._came, self._arrivals = trio.open_memory_channel[Message](1)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            for transport in self._transports.values():
                transport.set_handler(ASIDE, self._read)
                await nursery.start(transport.run)
            addresses = {self._ids[name]: transport.addresses() for name, transport in self._transports.items()}
            for name, links in self._links.items():
                await nursery.start(links.run)
                links.set_wanted({peer: there for peer, there in addresses.items() if peer != self._ids[name]})
            for links in self._links.values():
                num_links = 0
                while num_links < len(NAMES) - 1:
                    num_links += isinstance(await links.events.receive(), LinkUp)
            task_status.started()

    async def _read(self, stream: Stream) -> None:
        message = await MessageReader[Message](stream).receive()
        assert message is not None
        await self._came.send(message)
        await stream.aclose()

    async def cross(self, sender: PeerId, to: PeerId, message: Message) -> Message:
        """Return a message as it arrives."""
        if isinstance(message, LinkMessage):
            assert self._links[sender].send(self._ids[to], message)
            while not isinstance(event := await self._links[to].events.receive(), MessageReceived):
                pass
            return event.message
        stream = await self._transports[sender].open_stream(self._ids[to], ASIDE)
        await send_message(stream, message)
        arrived = await self._arrivals.receive()
        await stream.aclose()
        return arrived


@asynccontextmanager
async def wires() -> AsyncIterator[Crossing]:
    async with trio.open_nursery() as nursery:
        crossing = Crossing()
        await nursery.start(crossing.run)
        yield crossing
        nursery.cancel_scope.cancel()


def test_the_table_above_names_tests_that_exist() -> None:
    assert __doc__ is not None
    named = [word for word in __doc__.split() if word.startswith("tests/")]
    assert len(named) == 2 * len(KINDS)
    assert all((Path(__file__).parents[3] / name).exists() for name in named)
