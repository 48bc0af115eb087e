"""A device whose key is in use, in virtual time: when it goes on."""

import random

import pytest
import trio

from peer.core.membership.duplicate_key import DuplicateKeyDetector, OtherDevice
from peer.core.messages import Hello
from peer.net.link import OpenGreeting
from peer.node.duplicate_key import FREE_CHECKS_NEEDED, GREETING_S, LOOK_S, until_key_is_free
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport
from tests.net.swarm import SWARM, peer_ids
from tests.net.test_same_key import Device, key_use


class Waiting:
    """A copy that asks `member` whether the device `old` still runs."""

    def __init__(self) -> None:
        self.network = MemoryNetwork()
        (first, _), (self.seed, _) = peer_ids(2)
        self.member = Device(self.network, "member", first, 1000)
        self.old = Device(self.network, "old", self.seed, 2000)
        self.member.knows(self.old)
        self.is_free = trio.Event()
        self._num_looks = 0

    async def run(self) -> None:
        other, greeting = OtherDevice("192.168.1.20", 2.0, self.member.peer_id), OpenGreeting(Hello(SWARM))
        addresses = [f"/memory/member/p2p/{self.member.peer_id}"]
        await until_key_is_free(self._transport, greeting, self._key, other, addresses, random.Random(1))
        self.is_free.set()

    def _transport(self) -> MemoryTransport:
        self._num_looks += 1
        return self.network.transport(f"look {self._num_looks}", self.old.peer_id)

    def _key(self) -> DuplicateKeyDetector:
        return key_use(self.old.identity, f"look {self._num_looks}".encode(), now_ms(), gives_way=True)


def now_ms() -> int:
    return 10_000 + int(1000 * trio.current_time())


async def test_a_copy_goes_on_when_the_other_device_has_been_gone_for_minutes(autojump_clock, nursery):
    copy = Waiting()
    member, old = copy.member, copy.old
    async with member.running():
        async with old.running():
            old.links.set_wanted({member.peer_id: [member.address]})
            nursery.start_soon(copy.run)
            await trio.sleep(900)
            assert not copy.is_free.is_set()
            assert member.story == ["up old"], "looking disturbs nobody"
        await trio.sleep(FREE_CHECKS_NEEDED * (LOOK_S + GREETING_S + 2.0))
        assert copy.is_free.is_set()


@pytest.mark.parametrize("away_s", [*range(60, 81, 4), 200])
async def test_an_original_that_restarts_keeps_its_key(autojump_clock, nursery, away_s):
    """Also when it comes back in the middle of a look."""
    copy = Waiting()
    member = copy.member
    async with member.running():
        nursery.start_soon(copy.run)
        await trio.sleep(away_s)
        restarted = Device(copy.network, "restarted", copy.seed, now_ms())
        async with restarted.running():
            restarted.links.set_wanted({member.peer_id: [member.address]})
            await trio.sleep(900)
            assert restarted.links.is_linked(member.peer_id)
            assert restarted.links.other_device is None
            assert not copy.is_free.is_set()


async def test_silence_is_no_sign_that_the_key_is_free(autojump_clock):
    copy = Waiting()
    with trio.move_on_after(3600):
        await copy.run()
    assert not copy.is_free.is_set()
