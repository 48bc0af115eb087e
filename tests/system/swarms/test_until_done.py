"""Whole daemons with `--until-done`, in virtual time."""

from types import SimpleNamespace

import trio
from msgspec.structs import replace

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, RoundSettings, SwarmFile
from peer.daemon import Daemon
from peer.errors import TrainerError
from peer.learning.trainer_setup import train_config
from peer.net.transport import inline
from peer.state.shared_state import WallClock
from peer.train.client.outcome import ScriptOutcome
from peer.train.client.requests import Train
from peer.versions.best import BestModel
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import worlds
from tests.node.version_worlds import VersionedDevice, identity_of
from tests.wording import mentions
from topology.registry import ComponentSpec


class Worker(worlds.Worker):
    steps_s = 3.0
    fatal_round = None

    async def do(self, request):
        if isinstance(request, Train) and request.round == self.fatal_round:
            self._trainer = None
            raise TrainerError("no row for Ada")
        return await super().do(request)


class Job(VersionedDevice):
    async def submit(self, *, trains=True, **worker):
        worlds.running.set(self)
        self.worker = Worker(train_config(self.peer, self.plan.swarm, self.identity))
        vars(self.worker).update(worker)
        transport = self.network.transport(self.name, self.identity.peer_id)
        parts = (self.peer, self.plan.swarm, self.identity, transport, self.worker if trains else None)
        self.daemon = Daemon(*parts, offload=inline, wall_clock=WallClock(is_synced=lambda: False))
        ends = []
        assert await self.daemon.run_until_done(ends.append)
        ((self.result, self.says, _),) = ends
        self.notices = " ".join(notice.says for notice in self.daemon.notices.all())


def play(story, num_devices, **rounds):
    """Run `story(nursery, *jobs)`, which must end before any wait for an offline member does. Return the jobs."""
    swarm = SwarmFile(
        name="queue",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        rounds=RoundSettings(**{"total": 6, "deadline_s": 5.0, "start_members": 2, "versions": True, **rounds}),
        membership=MembershipSettings(founder=identity_of(1, 0).peer_id),
    )
    data = [DataSettings(how="iid", of=4, index=index) for index in range(num_devices)]

    async def world(plan, folder):
        network = MemoryNetwork(lambda one, other: 0.05)
        jobs = [Job(index, folder / str(index), plan, network, identity_of(1, index)) for index in range(num_devices)]
        with trio.fail_after(300):
            async with trio.open_nursery() as nursery:
                await story(nursery, *jobs)
        for job in jobs:
            saved = job.saved()
            job.known = {number: one.sha256 for number, one in saved.log.versions.items() if saved.is_intact(one)}
        return jobs

    return worlds.played(worlds.Plan(1, swarm, [0.0] * num_devices, 0.0, [], data), SimpleNamespace(play=world))


def test_no_step_of_a_version_waits_for_a_timer(monkeypatch):
    async def story(nursery, *jobs):
        for job in jobs:
            nursery.start_soon(job.submit)
        await trio.sleep(10)
        monkeypatch.setattr("peer.versions.posts.LOOK_S", 50.0)
        while any(job.daemon.current.learning.round < 6 for job in jobs):  # noqa: ASYNC110  # rounds raise no event
            await trio.sleep(0.1)
        await trio.sleep(3)
        assert all(job.daemon.versions.status().state == "ready" for job in jobs)
        nursery.cancel_scope.cancel()

    play(story, 2)


def test_the_best_model_is_checked_after_each_round_and_rarely_in_between(monkeypatch):
    looks = []

    async def counted(best):
        looks.append(best._learning.round)

    async def story(nursery, job):
        nursery.start_soon(job.submit)
        await trio.sleep(5)
        monkeypatch.setattr("peer.versions.posts.LOOK_S", 50.0)
        await trio.sleep(10 * Worker.steps_s)
        nursery.cancel_scope.cancel()

    monkeypatch.setattr(BestModel, "look", counted)
    play(story, 1, total=100, start_members=1)
    assert sorted(set(looks)) == list(range(looks[0], looks[-1] + 1))
    assert 8 <= len(set(looks)) <= len(looks) < 30


def test_sites_and_a_relay_end_with_one_version_after_a_cancelled_job():
    async def story(nursery, first, second, relay):
        nursery.start_soon(first.submit)
        nursery.start_soon(lambda: relay.submit(trains=False))
        with trio.move_on_after(10):
            await second.submit()
        await trio.sleep(60)
        assert first.saved().log.provisionals
        await second.submit()
        await trio.sleep(20)
        await second.submit()  # alone, after the end

    jobs = play(story, 3)
    assert [(job.result, job.known) for job in jobs] == [("success", {1: jobs[0].known[1]})] * 3


def test_a_site_that_always_fails_in_the_same_round_ends_both_jobs(monkeypatch):
    async def story(nursery, first, second):
        nursery.start_soon(first.submit)
        second.train = replace(second.train, checkpoint_every_s=1000.0)  # so each start repeats rounds
        await second.submit(fatal_round=2)

    monkeypatch.setattr("peer.versions.completion.OFFLINE_WAIT_S", 60.0)
    first, second = play(story, 2, max_wait_s=60.0)
    assert (first.result, second.result) == ("failure", "failure")
    assert mentions(second.says, "3 times … no row for Ada")
    assert mentions(first.says, "provisional … device-1")
    assert mentions(first.notices, "failed repeatedly at device-1")


def test_other_sites_learn_of_a_failed_script_but_not_its_error():
    async def story(nursery, first, second):
        nursery.start_soon(first.submit)
        await second.submit(outcome=ScriptOutcome(failure="no row for Ada"), dies="before")

    first, second = play(story, 2)
    assert (first.result, second.result) == ("success", "failure")
    assert mentions(second.says, "no row for Ada … Version 1 is ready")
    assert "Ada" in second.notices
    assert first.notices == "The script at device-1 has failed after its training."
