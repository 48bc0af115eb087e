"""A site stores and posts the last model that all sites have trained."""

from types import SimpleNamespace as Fake

import pytest
from msgspec.structs import replace

from peer.core.marks import marks_of
from peer.core.run.roll import Roll
from peer.core.versions.log import VersionLog
from peer.core.versions.posts import MemberPosts, SiteState
from peer.core.versions.survey import Survey
from peer.versions.ledger import Ledger
from peer.versions.posts import JOINT
from peer.versions.run.joint import JointKeeper
from tests.core.run.rolls import RollWriter


def posts_of(name, data=b"data"):
    return MemberPosts(name, site=SiteState(data, data, 100, 0, b"", "unmeasured", b""))


class Device:
    """The board, the store and the loop of site A. A model's digest is its round."""

    own_id = "A"

    def __init__(self):
        self.own, self.stored, self.round = posts_of("A"), set(), 0
        self.progress = Fake(own_accuracy=0.5, num_pieces=1)
        self.ledger, self.log, self.writer = Ledger(), VersionLog("A"), RollWriter()
        self.restart()

    def restart(self):
        self.sites, self.keeper = Fake(roll=Roll()), JointKeeper(self, self, self, self)
        self.keeper.load_roll()
        self.writer.roll = self.sites.roll

    async def update_ledger(self, **changes):
        self.ledger = replace(self.ledger, **changes)

    def survey(self):
        posts, online = {"A": self.own, "B": posts_of("B")}, frozenset("AB")
        return Survey(VersionLog("A"), posts, online, online, frozenset(), ["A"], b"", False)

    async def publish(self, posts):
        self.own = self.own._replace(joint=posts[JOINT])

    async def write_newest(self, *_):
        self.stored.add(self.round)
        return Fake(root=Fake(round=self.round), digest=self.round)

    async def fetch(self, model, *_):
        assert model in self.stored

    async def release(self, _pin, keep=()):
        self.stored &= set(keep)

    async def play(self, rounds):
        for trainers in rounds.split():
            self.writer.mix(trainers)
            await self.keeper.before_mix(self.round)
            await self.keeper.publish()
            self.round += 1


@pytest.mark.parametrize("has_roll", [True, False], ids=["saved roll", "ledger of 0.10.0"])
async def test_the_model_before_a_gap_survives_a_restart_until_a_new_run(has_roll):
    device = Device()
    await device.play("AB AB AB")
    assert not device.stored
    await device.play("A A")
    device.ledger = device.ledger if has_roll else Ledger()
    device.restart()
    await device.play("A A")
    assert (device.own.joint.model, device.own.joint.missing, device.stored) == (3, marks_of("B"), {3})
    assert device.keeper.is_contested
    device.own = device.own._replace(site=posts_of("A", b"new run").site)
    await device.keeper.publish()
    assert (device.own.joint, device.stored) == (None, set())


async def test_later_rounds_make_up_for_a_gap_and_the_next_one_replaces_the_model():
    device = Device()
    await device.play("AB A A A AB AB AB AB")
    assert device.own.joint is None
    assert not device.keeper.is_contested
    await device.play("A A")
    assert (device.own.joint.model, device.stored) == (8, {8})


async def test_a_last_round_without_a_site_does_not_replace_the_model_before_a_long_gap():
    device = Device()
    await device.play("AB A A A A A AB AB Ab")
    assert device.own.joint.model == 1


async def test_a_device_that_was_absent_leaves_the_joint_model_to_the_others():
    device = Device()
    await device.play("AB A A A A A AB AB AB")
    assert device.own.joint.model == 1
    device.restart()
    device.writer.mix("AB", passes=10)
    await device.keeper.before_mix(device.round)
    await device.keeper.publish()
    assert (device.own.joint, device.stored) == (None, set())
