"""Two devices with one key, in virtual time: who goes on, who hears of it, and who is never taken for a copy."""

import random

import pytest
import trio

from peer.core.membership.duplicate_key import KEY_IN_USE, DuplicateKeyDetector, OtherDevice
from peer.core.messages import Goodbye, Hello, PeerId
from peer.identity import Identity, verify
from peer.net.link import LINK_PROTOCOL, LinkSettings, MessageReader, send_message
from peer.net.links import Links
from tests.doubles.memory_transport import MemoryNetwork

from .swarm import SWARM, Member, peer_ids

ADDRESSES = {"old": "192.168.1.20", "new": "192.168.1.30"}


def key_use(identity: Identity, instance: bytes, since_ms: int, *, gives_way: bool = False) -> DuplicateKeyDetector:
    sign = None if gives_way else identity.sign
    return DuplicateKeyDetector(
        instance, since_ms, sign=sign, verify=lambda said, by: verify(identity.public_key, said, by)
    )


class Device(Member):
    """A member that says which start of its program it is."""

    def __init__(self, network: MemoryNetwork, name: str, seed: bytes, since_ms: int):
        self.identity = Identity(seed)
        super().__init__(network, name, self.identity.peer_id, Hello(SWARM, agent=name), LinkSettings())
        self.links = Links(
            self.transport,
            Hello(SWARM, agent=name),
            random.Random(name),
            LinkSettings(),
            ip_of=self._ip_of,
            key=key_use(self.identity, name.encode(), since_ms),
        )

    def _ip_of(self, peer: PeerId) -> str | None:
        connection = self.transport.connections.get(peer)
        return ADDRESSES.get(connection.remote_of(self.transport).name) if connection is not None else None


@pytest.fixture(params=["the member goes first", "the key goes first"])
def devices(request):
    """An original, its copy that starts a second later, and a member that knows both."""
    network = MemoryNetwork()
    (first, _), (second, _) = peer_ids(2)
    key, other = (second, first) if request.param == "the member goes first" else (first, second)
    member, old, new = (
        Device(network, "member", other, 1000),
        Device(network, "old", key, 2000),
        Device(network, "new", key, 3000),
    )
    for device in (member, old, new):
        device.knows(member)
        device.knows(old)
    return member, old, new


@pytest.mark.parametrize("wants", ["both want", "the member wants", "the devices want"])
async def test_a_copy_hears_that_its_key_is_in_use(autojump_clock, devices, wants):
    member, old, new = devices
    async with member.running(), old.running():
        if wants != "the devices want":
            member.links.set_wanted({old.peer_id: [old.address]})
        if wants != "the member wants":
            old.links.set_wanted({member.peer_id: [member.address]})
        await member.until(lambda: bool(member.story) and bool(old.story))
        async with new.running():
            new.links.set_wanted({member.peer_id: [member.address]})
            await trio.sleep(100)
            assert new.links.other_device == OtherDevice("192.168.1.20", 2.0, member.peer_id)
            assert new.story == []
    assert old.links.other_device is None
    assert member.story == ["up old", "down old (goodbye:leaving)"]


async def test_the_original_comes_back_and_its_copy_hears_of_it(autojump_clock, devices):
    """The laptop was asleep when the copy was started."""
    member, old, new = devices
    async with member.running(), new.running():
        new.links.set_wanted({member.peer_id: [member.address]})
        await trio.sleep(100)
        assert new.links.is_linked(member.peer_id)
        async with old.running():
            old.links.set_wanted({member.peer_id: [member.address]})
            await trio.sleep(100)
            assert old.links.is_linked(member.peer_id)
            assert (old.links.other_device, new.links.other_device) == (
                None,
                OtherDevice("192.168.1.20", 2.0, member.peer_id),
            )


async def test_a_device_that_has_lost_its_power_and_restarts_is_no_copy(autojump_clock, devices):
    member, old, new = devices
    async with member.running(), old.running():
        old.links.set_wanted({member.peer_id: [member.address]})
        await old.until(lambda: bool(old.story))
        old.transport._network.cut("old", "member")  # no word of its end
        old.links.set_wanted({})
        async with new.running():
            new.links.set_wanted({member.peer_id: [member.address]})
            await trio.sleep(5)
            assert new.links.is_linked(member.peer_id), "it does not wait until the old link counts as silent"
            assert new.links.other_device is None


async def test_a_device_that_wakes_up_or_moves_is_no_copy(autojump_clock, devices):
    member, old, _ = devices
    async with member.running(), old.running():
        old.links.set_wanted({member.peer_id: [member.address]})
        for pause_s in (1, 100, 10_000):
            old.transport._network.cut("old", "member")
            await trio.sleep(pause_s)
            old.transport._network.mend("old", "member")
            ADDRESSES["old"] = f"10.0.0.{pause_s % 250}"
            await old.until(lambda: old.links.is_linked(member.peer_id))
        ADDRESSES["old"] = "192.168.1.20"
        assert old.links.other_device is None


@pytest.mark.parametrize("answer", ["nothing", "made up", "about another start", "the device's own"])
async def test_no_member_can_stop_a_device_by_a_lie(autojump_clock, devices, answer):
    member, old, _ = devices
    identity = old.identity
    now = key_use(identity, b"old", 2000)
    proofs = {
        "nothing": b"",
        "made up": bytes(64),
        "about another start": key_use(identity, b"x", 0).answer_to(b"an earlier one"),
        "the device's own": now.answer_to(b"old"),
    }

    async def lie(stream):
        await MessageReader(stream, Hello).receive()
        await send_message(stream, Goodbye(KEY_IN_USE, "1.2.3.4", 5, proofs[answer]))
        await stream.aclose()

    async with member.running(), old.running():
        member.transport.set_handler(LINK_PROTOCOL, lie)
        old.links.set_wanted({member.peer_id: [member.address]})
        await trio.sleep(100)
        assert old.links.other_device is None


async def test_a_device_does_not_sign_its_own_start(autojump_clock, devices):
    """Else a member could have it sign, and show it that."""
    member, old, _ = devices
    async with member.running(), old.running():
        member.links.set_wanted({old.peer_id: [old.address]})
        await member.until(lambda: bool(member.story))
        link = member.links._links[old.peer_id]
        assert await link.ask(Hello(SWARM, instance=b"old")) == b""
        assert await link.ask(Hello(SWARM, instance=b"new")) != b""


async def test_programs_that_do_not_say_which_start_they_are_are_linked_as_ever(autojump_clock, devices):
    member, old, _ = devices
    network = old.transport._network
    plain = Member(network, "plain", old.peer_id, Hello(SWARM), LinkSettings())
    plain.knows(member)
    async with member.running(), old.running():
        old.links.set_wanted({member.peer_id: [member.address]})
        await old.until(lambda: bool(old.story))
        async with plain.running():
            await plain.transport.dial(member.address)
            assert await plain.links.open_link(member.peer_id)
            assert (old.links.other_device, plain.links.other_device) == (None, None)
