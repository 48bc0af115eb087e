"""When a device begins that has not trained yet."""

import random
from typing import Any

import trio
from trio.testing import MockClock

from aggregation.sites import SiteRule
from peer.core.timers import Backoff
from peer.identity import Identity
from peer.learning.shell import MEETING_S, wait_before_merge, wait_for_learners
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import LearningProgress, TrainerSupervisor

OWN, OTHER = (Identity(bytes([number]) * 32) for number in (1, 2))


class WorldAccess:
    """What is asked of a node: who is a member, and what stands in the others' documents."""

    def __init__(self, *members: Identity) -> None:
        self.membership = self.state = self.documents = self
        self.own_id = OWN.peer_id
        self.members = [member.peer_id for member in members]
        self.view_changed = trio.Event()
        self.round = ""
        self.own_entries: dict[tuple[str, str], str] = {}
        self.put = self.own_entries.update

    def learners(self) -> list[str]:
        return self.members

    def entries(self, author: bytes) -> dict[tuple[str, str], str]:
        assert author == OTHER.public_key
        return {("member", "active_round"): self.round} if self.round else {}


def new_supervisor() -> TrainerSupervisor:
    return TrainerSupervisor(None, restart=Backoff(1.0, 1.0), rng=random.Random(0))


async def until_it_begins(node: Any, supervisor: TrainerSupervisor) -> float:
    with trio.move_on_after(100.0):
        await wait_for_learners(node, Sites(node), 2, supervisor)
    return trio.current_time()


async def test_it_begins_when_enough_are_there(autojump_clock: MockClock) -> None:
    node, supervisor = WorldAccess(OWN), new_supervisor()
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def _join() -> None:
            await trio.sleep(5.5)
            node.members.append(OTHER.peer_id)
            node.view_changed.set()

        assert await until_it_begins(node, supervisor) == 5.5
    assert supervisor.progress.waiting_for == "members: 1 of 2"


async def test_or_when_somebody_else_has_begun(autojump_clock: MockClock) -> None:
    """Those who are missing may have gone for good."""
    node, supervisor = WorldAccess(OWN, OTHER), new_supervisor()
    node.round = "0"
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def _learn() -> None:
            await trio.sleep(30.0)
            node.round = "1"

        with trio.move_on_after(100.0):
            await wait_for_learners(node, Sites(node), 3, supervisor)  # type: ignore[arg-type]  # all that it is asked for
        assert 30.0 <= trio.current_time() <= 32.0


async def test_the_last_exchange_waits_for_the_members_that_a_new_daemon_has_not_met(autojump_clock: MockClock) -> None:
    """Else one that restarted before it would settle with itself alone."""
    node: Any = WorldAccess(OWN)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def _meet() -> None:
            await trio.sleep(1.5)
            node.members.append(OTHER.peer_id)
            node.view_changed.set()
            node.view_changed = trio.Event()

        await wait_before_merge(node, 2, 0.0, LearningProgress())
        assert trio.current_time() == 1.5
    await wait_before_merge(node, 3, 0.0, LearningProgress())  # the third has gone for good
    assert trio.current_time() == MEETING_S
    await wait_before_merge(node, 3, 0.0, LearningProgress())
    assert trio.current_time() == MEETING_S


async def test_the_veto_of_an_online_member_reaches_each_round() -> None:
    vetoing, node = WorldAccess(OTHER), WorldAccess(OTHER)
    Sites(vetoing).publish_veto(True)
    node.entries, node.changed = lambda _: vetoing.own_entries, trio.Event()
    sites = Sites(node, SiteRule("mix"), has_one_mean=True)
    assert sites.weighting(10).has_veto
    Sites(vetoing).publish_veto(False)
    assert not any(vetoing.own_entries.values())
    node.members, node.view_changed = [], trio.Event()
    assert not sites.weighting(10).has_veto
