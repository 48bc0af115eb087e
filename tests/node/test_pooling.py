"""Whole daemons pool values in virtual time. The tests make the calls in place of the scripts."""

import shutil

import pytest
import trio
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from peer.config.swarm_file import MembershipSettings
from peer.core.pooling.posts import PoolCall
from peer.core.pooling.results import PooledMoments
from peer.daemon import Daemon
from peer.errors import TrainerError
from peer.learning.trainer_setup import train_config
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.train.client.outcome import ScriptStage
from peer.train.client.pool_socket import PoolRequest
from peer.train.client.script_executor import ScriptExecutor
from tests.node.version_worlds import identity_of
from tests.node.worlds import MemoryNetwork, inline, peer_file
from tests.wording import mentions

NAMES = ("north", "south", "west")


class StartingScript(ScriptExecutor):
    stage = ScriptStage.STARTING

    async def open(self):
        await trio.sleep_forever()


class Site:
    def __init__(self, index, swarm, network, folder, nursery):
        self.name, self.identity = NAMES[index], identity_of(0, index)
        self.peer = peer_file(self.name, folder / self.name, [f"/memory/{one}" for one in NAMES if one != self.name])
        self.swarm, self.network, self.nursery = swarm, network, nursery

    async def start(self, *, trains=True):
        self.script = StartingScript(train_config(self.peer, self.swarm, self.identity), ["train"]) if trains else None
        transport = self.network.transport(self.name, self.identity.peer_id)
        self.daemon = Daemon(self.peer, self.swarm, self.identity, transport, self.script, offload=inline)
        await self.nursery.start(self._run)
        await trio.sleep(5)

    async def _run(self, task_status):  # noqa: ASYNC128  # the daemon calls `started`
        with trio.CancelScope() as self.scope:
            await self.daemon.run(task_status=task_status)

    async def stop(self):
        self.scope.cancel()
        await trio.sleep(5)

    async def gather(self, value, name="x", form="a number", rank="0", is_reused=False):
        """Return the result, the error or what the status waits for. The daemon keeps the offer in each case."""
        request = PoolRequest(PoolCall("all_gather", name, form), encode(value), "", rank, is_reused)
        outcome = []

        async def call():
            try:
                outcome.append(sorted(map(decode, decode(await self.daemon.pool.answer(request)))))
            except TrainerError as error:
                outcome.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(5)
            outcome.append(self.daemon.reporting.status().waiting_for)
            nursery.cancel_scope.cancel()
        return outcome[0]

    @property
    def notices(self):
        return " ".join(f"{one.says} {one.do}" for one in self.daemon.notices.all() if one.topic.startswith("pool"))


@pytest.fixture
def sites(tmp_path, nursery):
    def make(start_members):
        request = SwarmRequest(name="team", task="script", start_members=start_members)
        swarm = replace(plan_swarm(request).swarm, membership=MembershipSettings(founder=identity_of(0, 0).peer_id))
        network = MemoryNetwork(lambda one, other: 0.01)
        return [Site(index, swarm, network, tmp_path, nursery) for index in range(3)]

    return make


async def test_a_result_outlasts_its_founder_its_store_and_new_inputs(sites, autojump_clock):
    north, south, west = sites(2)
    await north.start()
    assert mentions(await north.gather(1), "all_gather('x') … 1 more of 2")
    await south.start()
    assert mentions(await north.gather(1), "script at south")
    assert await south.gather(2) == await north.gather(1) == [1, 2]
    assert not south.notices
    await north.stop()
    await south.stop()
    shutil.rmtree(south.peer.store.folder / "content")
    await south.start()
    assert await south.gather(5) == [1, 2]
    assert mentions(south.notices, "other inputs … all_gather('x') … new name")
    south.daemon.store.gc(0)
    await west.start()
    assert await west.gather(3) == [1, 2]
    assert not west.notices
    assert mentions(await west.gather(3, form="a list"), "a list … fixed … a number")
    await south.gather(5, "y")
    assert mentions(await west.gather(3, "y"), "founder north")
    shutil.rmtree(north.peer.store.folder)  # as after a restore of an early backup
    await north.start()
    assert (await north.gather(7), await north.gather(7, "y")) == ([1, 2], [3, 5, 7])
    assert mentions(north.notices, "different sites")


async def test_a_reused_name_gets_the_first_result_unless_a_mean_is_far(sites, autojump_clock):
    north, *_ = sites(1)
    await north.start()

    async def scale(*columns, is_reused=True):
        value = encode(PooledMoments((2,), (), list(columns)))
        call = PoolCall("pooled_mean_std", "inputs", "rows")
        return await north.daemon.pool.answer(PoolRequest(call, value, "", is_reused=is_reused))

    assert await north.gather(1) == await north.gather(2, is_reused=True) == [1]
    assert "result of its first call" in north.notices
    first = await scale((4, 0.0, 16.0), (4, 100.0, 4.0), is_reused=False)  # the deviations are 2 and 1
    assert await scale((1, -20.0, 0.0), (0, 0.0, 0.0)) == first, "a column without values has no mean"
    assert "other inputs" not in north.notices
    far = (1, 0.0, 0.0), (1, 89.0, 0.0)
    with pytest.raises(TrainerError, match=r"11\.0 deviations .* another name"):
        await scale(*far)


async def test_different_calls_fail_at_both_sites_until_one_is_corrected(sites, autojump_clock):
    north, south, west = sites(2)
    for site in (north, south, west):
        await site.start(trains=site is not north)
    await south.gather(1)
    assert mentions(await west.gather(2, "y"), "south calls all_gather('x')")
    assert mentions(await south.gather(1), "west calls all_gather('y')")
    assert mentions(await west.gather(2, form="a list"), "a list … south … a number")
    assert mentions(await west.gather(3, rank="1"), "ranks … init_process_group")
    west.script.stage = ScriptStage.IN_LOOP
    assert mentions(await west.gather(2), "before murmuration.join")
    assert mentions(await south.gather(1), "west has joined without")
    await west.stop()
    assert mentions(await south.gather(1), "1 more of 2 … west")
    await west.start()
    assert await west.gather(2) == [1, 2]
    west.script.num_starts += 1
    south.script.stage = west.script.stage = ScriptStage.IN_LOOP
    await trio.sleep(5)
    assert mentions(west.notices, "south uses other pooled values")


async def test_a_banned_member_stays_in_fixed_results_and_leaves_open_ones(sites, autojump_clock):
    north, south, west = sites(2)
    await north.start()
    await south.start()
    await south.gather(2)
    assert await north.gather(1) == [1, 2]
    await south.gather(2, "y")
    await north.daemon.admission.ban(south.identity.peer_id, "", with_invited=False, keeps_model=False)
    assert mentions(await north.gather(1, "y"), "1 more of 2")
    await west.start()
    assert (await west.gather(3), await west.gather(3, "y")) == ([1, 2], [1, 3])


async def test_a_founder_that_is_restored_alone_finds_its_second_result(sites, autojump_clock):
    north, south, _ = sites(1)
    await north.start()
    assert await north.gather(1) == [1]
    assert mentions(north.notices, "only one site … --start-members")
    await south.start()
    await north.stop()
    await south.stop()
    shutil.rmtree(north.peer.store.folder)
    await north.start()
    assert await north.gather(2) == [2]
    await south.start()
    await trio.sleep(20)
    assert mentions(await north.gather(2), "south contradict")
    assert mentions(south.notices, "north contradict")


async def test_a_swarm_with_a_secret_merge_sends_no_value(sites, autojump_clock):
    north, *_ = sites(3)
    north.swarm = replace(north.swarm, protocol=replace(north.swarm.protocol, params={"group": True, "secret": True}))
    await north.start(trains=False)
    assert mentions(await north.gather(1), "no value leaves … secret")
    assert north.daemon.versions.parts.board.own.pool is None
