"""Large tables and full documents end with a version, also after an older release has got stuck."""

import contextlib
import itertools
import shutil
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from netsim.demo.run import raise_if_stuck
from netsim.local_swarm import SwarmError
from peer.admission.allow_list import AllowList
from peer.config.swarm_file import swarm_id
from peer.core.admission.messages import JoinAccepted, JoinRequest
from peer.errors import StateError
from peer.monitoring.diagnostics import Evidence, findings
from peer.state.held_out import histograms_in
from peer.status.site_figures import MAX_GROUPS
from peer.versions.ledger import figures_in
from tests.node import worlds
from tests.node.quality_worlds import CLASSES, Setting, Site, World, add_rows, check_figure, played
from tests.node.team_worlds import move
from tests.node.version_worlds import identity_of
from tests.wording import mentions

SHORT = ("--param", "ridge=0.01", "--param", "embeds=false", "--set", "rounds.total=3")
SMALL = Setting(1, "hops", [Site(CLASSES, 300)] * 2, options=SHORT)


def stranger(number):
    return identity_of(99, number).peer_id


async def version_of(world):
    await world.until(lambda: all(device.is_ready for device in world.devices))
    version = world.devices[0].saved().default
    assert len(version.learned_from) == len(world.devices)
    return version


async def started_founder(world):
    founder = world.devices[0]
    world.start(founder)
    await trio.sleep(40)
    worlds.running.set(founder)
    return founder


@pytest.mark.slow
def test_a_large_table_that_was_stuck_says_why_and_gets_its_version_after_the_update(tmp_path, monkeypatch):
    monkeypatch.setattr("peer.train.oracles.gain.MAX_QUICK", 10**9)  # a thread would not follow the virtual clock
    monkeypatch.setattr("peer.tasks.table.alone.MAX_BOOSTED", 0)  # to save time
    classes = "a" * 15 + CLASSES
    test = add_rows(tmp_path / "test.csv", classes, 1000, 1)
    setting = Setting(1, "hops", [Site(classes, 6000), Site(classes, 4000)], options=(*SHORT, "--test", str(test)))

    async def story(world):
        founder = world.devices[0]
        for device in world.devices:
            device.folder.mkdir(exist_ok=True)
            shutil.copy(test, device.folder)
        with patch("peer.versions.evaluating.fits", return_value=True):  # as 0.8.0
            world.start(*world.devices)
            await world.until(lambda: founder.versions and founder.versions.status().is_stuck)
            status = founder.daemon.reporting.status()
            await world.stop(*world.devices)
        assert "keeps failing" in status.version.in_words()
        problems = [one.says for one in findings(Evidence(peer=founder.peer, status=status)) if one.level == "problem"]
        assert mentions(" ".join(problems), "version/evaluation/0 … length")
        with pytest.raises(SwarmError, match=r"north is stuck.*version/evaluation/0"):
            raise_if_stuck(SimpleNamespace(is_running=True, log_path="daemon.log"), "north", status)
        world.start(*world.devices)
        version = await version_of(world)
        check_figure(world, version)
        sites = [figures_in(one.figures) for one in founder.saved().log.evaluations(version).values()]
        assert [(len(one.held_out.groups), len(one.common.groups)) for one in sites] == [(MAX_GROUPS, MAX_GROUPS)] * 2
        await world.until(lambda: len(histograms_in(founder.daemon.state.own_entries)) == len(CLASSES))
        assert not founder.versions.status().is_stuck

    World(setting, tmp_path).play(story)


@pytest.mark.slow
def test_an_allow_list_that_has_filled_the_document_makes_room_and_loses_no_device():
    async def story(world):
        founder = await started_founder(world)
        with (  # as 0.8.0
            patch.object(AllowList, "take_from", return_value={}),
            patch("peer.state.room._leaves_room_for_posts", return_value=True),
        ):
            with contextlib.suppress(StateError):
                for num_allowed in itertools.count():
                    await founder.daemon.admission.allow(stranger(num_allowed))
            await world.stop(founder)
        assert 100 < num_allowed < 120
        await started_founder(world)
        assert 50 < sum(root == "allowed" for root, _ in founder.daemon.state.own_entries) < 80
        world.start(world.devices[1])
        check_figure(world, await version_of(world))
        for number in range(num_allowed, 130):
            await founder.daemon.admission.allow(stranger(number))
        await founder.daemon.admission.ban(stranger(3), "", with_invited=False)
        await founder.daemon.state.handed_over()
        await move(world, founder)
        await trio.sleep(30)
        request = JoinRequest(swarm_id(founder.plan.swarm))
        answers = [await founder.daemon.admission.answer(request, stranger(number)) for number in range(131)]
        assert [number for number, one in enumerate(answers) if not isinstance(one, JoinAccepted)] == [3, 130]

    played(SMALL, story)


@pytest.mark.slow
@pytest.mark.parametrize("has_values", [False, True])
def test_a_founder_whose_bans_and_values_are_at_their_limit_gets_a_version(has_values):
    async def story(world):
        founder = await started_founder(world)
        world.start(world.devices[1])
        await world.until(lambda: world.devices[1].daemon is not None)
        await world.stop(world.devices[1])
        assert founder.saved().default is None
        with contextlib.suppress(StateError):
            for number in range(1000 * has_values):
                await founder.daemon.state.set_value(str(number), "x" * 500)
        with contextlib.suppress(StateError):
            for num_bans in itertools.count():
                await founder.daemon.admission.ban(stranger(num_bans), "r" * 64, with_invited=False)
        assert num_bans > (5 if has_values else 100)
        world.start(world.devices[1])
        version = await version_of(world)
        check_figure(world, version)
        assert all(figures_in(one.figures).main for one in founder.saved().log.evaluations(version).values())

    played(SMALL, story)
