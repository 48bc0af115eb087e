"""A version stays right through a team's acts. `make soak` plays a hundred random worlds of them."""

import gc
import math
import re
from functools import partial
from unittest.mock import patch

import pytest
import trio

from peer.config.peer_file import StoreSettings
from peer.errors import StoreError
from peer.learning.protocols.rounds import RoundLearning
from peer.state.documents import MAX_DOCUMENT_BYTES, document_bytes
from peer.train.trainer.local_steps import OwnSteps
from peer.versions.best import BestModel
from tests.node import team_worlds, worlds
from tests.node.quality_worlds import CLASSES, Setting, Site, played
from tests.node.team_worlds import acted, order
from tests.wording import mentions

LINEAR = ("--param", "ridge=0.01", "--param", "embeds=false")
IS_VERSION = re.compile(r"version \d+").fullmatch
SMALL = Site(CLASSES, 150)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("act", "newcomers"),
    [
        (team_worlds.ban_newcomer, 1),
        (team_worlds.ban_lost_device, 0),
        (team_worlds.restore_after_rollback, 0),
        (team_worlds.finish_without_offline, 0),
        (team_worlds.remove_founder, 0),
        (team_worlds.ban, 0),
        (team_worlds.new_export, 0),
        (team_worlds.lose_link, 0),
    ],
)
def test_version_is_right_after_an_act(act, newcomers):
    setting = Setting(1, "hops", [SMALL, SMALL, Site(CLASSES, 500)], 3, LINEAR, newcomers)
    assert played(setting, lambda world: acted(world, [act], finish_in=10)) > 0.8, "the best possible answers have 87 %"


@pytest.mark.slow
@pytest.mark.parametrize("fault", team_worlds.ATTACKS)
def test_a_broken_member_is_named_and_spoils_no_version(fault):
    act = partial(team_worlds.broken_member, fault=fault)
    setting = Setting(1, "hops", [SMALL, SMALL, Site(CLASSES, 500), SMALL], 3, newcomers=1)
    assert played(setting, lambda world: acted(world, [act], finish_in=10)) > 0.8


@pytest.mark.slow
def test_contributors_in_hops_are_the_sites_that_have_taught_although_not_all_can_link(monkeypatch):
    run = OwnSteps.run

    async def story(world):
        first, broken, *others = sorted(world.devices, key=lambda device: device.identity.peer_id)

        def failing(steps, gossip_step, store):
            result = run(steps, gossip_step, store)
            if worlds.running.get() is broken:
                store["x"].fill_(math.nan)
            return result

        monkeypatch.setattr(OwnSteps, "run", failing)
        world.start(*world.devices)
        await world.until_round(1)
        for other in others[-4:]:
            world.network.cut(first.name, other.name)
        await world.until_round(6)
        await order(world.devices[0], lambda daemon: daemon.versions.finish())
        version = await world.until_rest()
        assert version.learned_from == {one.identity.peer_id for one in (first, *others)}
        assert mentions(" ".join(first.saved().notes(version)), f"not learned from {broken.name}")
        said = " ".join(one.says for one in broken.daemon.notices.all())
        assert mentions(said, "not learned from this device … NaN")

    played(Setting(1, "hops", [SMALL] * 10, 3, LINEAR), story)


@pytest.mark.slow
def test_a_resting_device_shows_its_linked_neighbours():
    async def story(world):
        founder, other = world.devices
        world.start(*world.devices)
        await world.until_round(2)
        await order(founder, lambda daemon: daemon.versions.finish())
        await world.until_rest()
        assert [(row.peer, row.linked) for row in founder.daemon.reporting.status().neighbours] == [
            (other.identity.peer_id, True)
        ]

    played(Setting(1, "hops", [SMALL, SMALL], 3, LINEAR), story)


@pytest.mark.slow
def test_status_names_a_store_that_has_no_room_for_a_version():
    async def no_room(*_):
        raise StoreError("no room; raise `store.content_bytes`")

    async def story(world):
        founder, _ = world.devices
        world.start(*world.devices)
        await world.until_round(2)
        with patch.object(BestModel, "write_newest", no_room):
            await order(founder, lambda daemon: daemon.versions.finish())
            await trio.sleep(15.0)
            assert "store.content_bytes" in str(founder.daemon.notices.all())
        await world.until_rest()
        assert "store.content_bytes" not in str(founder.daemon.notices.all())

    played(Setting(1, "hops", [SMALL] * 2, 3, LINEAR), story)


@pytest.mark.slow
def test_disk_memory_and_shared_state_stay_bounded_over_thirty_versions():
    limit = 3 * 1024**2  # for 26 models

    def usage(device):
        gc.collect()
        files = [path for path in (device.state / "content").rglob("*") if path.is_file() and "sqlite" not in path.name]
        pinned = [one for one in device.daemon.store.objects() if any(map(IS_VERSION, one.pins))]
        assert sum(path.stat().st_size for path in files) <= limit
        assert sum(one.root.size_bytes for one in pinned) <= limit / 4
        return {
            "document": document_bytes(device.daemon.state.own_entries),
            "tasks": trio.lowlevel.current_statistics().tasks_living,
            "objects": len(gc.get_objects()),
            "loops": sum(type(one) is RoundLearning for one in gc.get_objects()),
        }

    async def story(world):
        founder, *_ = world.devices
        for device in world.devices:
            device.store_limits = StoreSettings(content_bytes=limit)
        await acted(world, [], finish_in=3)
        found = {}
        for number in range(2, 31):
            await founder.daemon.settings.set({"rounds.deadline_s": 10.0 + number}, founder.daemon.current.pace())
            await world.until_round(founder.learning.round + 2)
            await order(founder, lambda daemon: daemon.versions.finish())
            assert (await world.until_rest()).number == number
            found[number] = usage(founder)
        assert found[30]["document"] < MAX_DOCUMENT_BYTES / 2
        assert (founder.state / "versions").stat().st_size < 30 * 3 * 1500, "about 1.1 kB for each member and version"
        for what in ("tasks", "objects", "loops"):
            assert found[30][what] <= 1.1 * found[10][what], found

    played(Setting(1, "hops", [SMALL] * 3), story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_invariants_hold_in_a_random_world(seed):
    team_worlds.play_seed(seed)


@pytest.mark.slow
def test_a_site_with_a_new_disk_counts_once_after_the_advised_ban(monkeypatch):
    peer_file = worlds.peer_file
    monkeypatch.setattr(worlds, "peer_file", lambda name, *rest: peer_file(name.replace("-2", "-1"), *rest))

    async def join_again(world):
        founder, lost = world.members
        await world.stop(lost)
        world.start(new := world.newcomer())
        peer = lost.identity.peer_id

        def is_named_at(device):
            return device.daemon and any(f"--keep-model {peer}" in one.do for one in device.daemon.notices.all())

        await world.until(lambda: is_named_at(founder) and is_named_at(new))
        await order(founder, lambda daemon: daemon.admission.ban(peer, "", with_invited=False, keeps_model=True))
        version = await world.until_rest()
        assert version.present == {founder.identity.peer_id, new.identity.peer_id}
        assert not founder.saved().row(version).is_partial
        assert f"an earlier device of {lost.name}" in " ".join(founder.saved().notes(version))
        assert not is_named_at(founder)

    played(Setting(1, "hops", [SMALL] * 3, 3, LINEAR, 1), lambda world: acted(world, [join_again], finish_in=10))
