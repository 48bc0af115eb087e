"""The sampler `affinity` in daemons: profiles spread in the shared state, and all members draw the same from them."""

import pytest
import trio

from peer.config.components import check_profiles
from peer.config.swarm_file import PrivacySettings
from peer.learning.protocols.round_partners import RoundPartners
from tests.life.device import Swarm, person
from topology.errors import BadParameterError
from topology.registry import ComponentSpec
from topology.samplers import registry


async def test_members_pull_from_those_with_their_classes(tmp_path, nursery, autojump_clock):
    swarm = Swarm(tmp_path, nursery)
    swarm.found()
    await swarm.start("ann")
    for name in ("bob", "cat"):
        await swarm.joins(name, swarm.ticket("ann"))
    partners = {
        name: RoundPartners(device.node, registry.build("affinity", {"isolation": 0.0}), seed=0)
        for name, device in swarm.running.items()
    }
    ann, bob, cat = (person(name).peer_id for name in ("ann", "bob", "cat"))

    async def drawn_after(**counts):
        for name, of_labels in counts.items():
            assert partners[name].needs_labels
            partners[name].publish_profile(of_labels)
        await trio.sleep(10)
        for one in partners.values():
            one.read_profiles()
        return [partners[name].of(0) for name in ("ann", "bob", "cat")]

    assert set((await drawn_after())[0].senders) == {bob, cat}
    found = await drawn_after(ann={0: 9, 1: 9}, bob={1: 50, 2: 1}, cat={2: 9})
    assert found == [((bob,), (bob,)), ((ann,), (ann,)), ((), ())]
    partners["bob"].note_new_data()
    assert await drawn_after(bob={2: 50}) == [((), ()), ((cat,), (cat,)), ((bob,), (bob,))]
    assert not any(one.read_profiles() or one.needs_labels for one in partners.values())
    await swarm.stop("ann", "bob", "cat")


@pytest.mark.parametrize(
    ("protocol", "noise", "why"),
    [
        (ComponentSpec("pushes"), 0.0, "needs protocol 'rounds'"),
        (ComponentSpec("rounds"), 1.0, "hides its data"),
        (ComponentSpec("rounds", {"group": True, "secret": True}), 0.0, "hides its data"),
    ],
)
def test_a_swarm_that_cannot_publish_profiles_is_rejected(protocol, noise, why):
    with pytest.raises(BadParameterError, match=why):
        check_profiles(ComponentSpec("affinity"), protocol, PrivacySettings(noise=noise))
