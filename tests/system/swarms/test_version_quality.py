"""The default version is right on fresh rows of every site, after outages, disasters and attacks."""

import pytest
import trio

from peer.config.peer_file import AttackerSettings
from peer.versions.merging import VersionMerge
from tests.node import quality_worlds
from tests.node.quality_worlds import CLASSES, DISASTERS, MAX_BEHIND, METHODS, Setting, Site, outcome, played
from tests.wording import mentions
from topology.registry import ComponentSpec

LINEAR = ("--param", "ridge=0.1", "--param", "embeds=false")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), 9])
def test_no_site_is_forgotten_in_a_random_world(seed):
    played(quality_worlds.drawn(seed), quality_worlds.outages)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "disaster", "members"),
    [*((method, disaster, 7) for method in METHODS for disaster in DISASTERS), ("hops", "partition", 50)],
)
def test_swarm_ends_with_a_version_as_good_as_its_members_models(method, disaster, members):
    found = outcome(method, disaster, members)
    assert found.version >= found.own_models - MAX_BEHIND


@pytest.mark.slow
def test_modest_learns_the_class_that_only_one_site_has():
    async def story(world):
        world.start(*world.devices)
        version = await world.until_rest()
        assert min(world.accuracies(world.devices[0].saved().path(version), world.devices)) > 0.75

    played(quality_worlds.drawn(9)._replace(method="modest"), story)


@pytest.mark.slow
def test_offline_site_keeps_its_class_and_wakes_the_swarm_when_it_returns():
    async def story(world):
        north, south, large = world.devices
        world.start(*world.devices)
        first = await world.until_rest()
        await world.stop(large)
        await world.grow(south)
        assert await world.until_rest() == first
        assert mentions(north.versions.status().in_words(), "Version 2 … 2 of 3 members … Commands use version 1")
        world.start(large)
        last = await world.until_rest()
        assert (last.number, len(last.present)) == (3, 3)
        quality_worlds.check_quality(world, last)

        await north.versions.roll_back(1)
        await world.until_rest()
        path = south.plan.data[south.index].path
        head, *rows = path.read_text().splitlines(keepends=True)
        await world.stop(south)
        path.write_text("".join([head, *reversed(rows)]))
        world.start(south)
        assert await world.until_rest() == first, "the same rows are no new data"

    played(Setting(1, "hops", [Site("ab", 200), Site("ab", 200), Site("abcc", 400)], 5, LINEAR), story)


@pytest.mark.slow
def test_rollback_in_hops_removes_wrong_labels_although_a_member_misses_it():
    async def story(world):
        founder, absent, *_, large = world.devices
        path = large.plan.data[large.index].path
        right = path.read_text()

        async def restart_with(text):
            await world.stop(large)
            path.write_text(text)
            world.start(large)
            return await world.until_rest()

        world.start(*world.devices)
        first = await world.until_rest()
        spoiled = await restart_with(right.replace(",a\n", ",b\n"))
        assert world.accuracy(founder.saved().path(spoiled), [founder]) < 0.8
        await world.stop(absent)
        await founder.versions.roll_back(first.number)
        assert await world.until_rest() == first
        world.start(absent)
        await trio.sleep(5.0)
        last = await restart_with(right)
        assert len(last.present) == len(world.devices)
        assert min(world.accuracies(absent.saved().path(last), world.devices)) > 0.9

    played(Setting(1, "hops", [*[Site("ab", 150)] * 9, Site("ab", 3000)], 5, LINEAR), story)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_sites_that_join_while_a_lone_founder_makes_its_version_are_learned_first(method, monkeypatch):
    async def story(world):
        founder, *newcomers = world.devices
        proposed = []
        with monkeypatch.context() as patched:  # the founder's agreement lasts until the others have arrived
            patched.setattr(VersionMerge, "entry", lambda _, survey: proposed.extend(survey.candidates))
            world.start(founder)
            await world.until(lambda: proposed)
            world.start(*newcomers)
            await world.until(lambda: len(founder.saved().log.voters) == 3)
        await world.until(lambda: founder.saved().current)
        first = founder.saved().numbered(1)
        assert (first.is_interim, len(first.learned_from)) == (False, 3)
        assert world.accuracy(founder.saved().path(first), newcomers) > 0.8

    played(Setting(1, method, [Site("ab", 150), Site("abcc", 150), Site("abcc", 150)], 10, LINEAR, newcomers=2), story)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_most_sites_are_learned_if_they_return_after_one_has_trained_alone(method):
    async def story(world):
        survivor, *lost = world.devices
        world.start(*world.devices)
        await world.until(lambda: len(survivor.saved().log.voters) == 3)
        await world.until_round(1)
        await world.stop(*lost)
        with trio.move_on_after(3000.0):  # under MoDeST, the survivor only waits
            await world.until_rest()
        world.start(*lost)
        assert world.accuracy(survivor.saved().path(await world.until_rest()), lost) > 0.8

    played(Setting(1, method, [Site("ab", 150), Site("abcc", 150), Site("abcc", 150)], 10, LINEAR), story)


@pytest.mark.slow
def test_survivors_get_a_provisional_version_and_a_founder_gives_it_a_number():
    async def story(world):
        founder, _, *lost = world.devices
        world.start(*world.devices)
        await world.until(lambda: len(founder.saved().log.voters) == 4)
        await world.until_round(1)  # the first round needs all starting members
        await world.stop(*lost)
        provisional = await world.until_rest()
        assert (provisional.number, len(provisional.present)) == (0, 2)
        assert world.accuracy(founder.saved().path(provisional), world.online) > 0.9
        assert mentions(founder.versions.status().in_words(), "provisional … 3 of 4 … finish --without-offline")
        await founder.versions.finish(without_offline=True)
        assert (await world.until_rest()).number == 1
        world.start(*lost)
        await world.until_rest()
        assert len(founder.saved().log.voters) == 4

    played(Setting(1, "hops", [Site("ab", 150)] * 4, 5, LINEAR), story)


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", "alie", "gaussian"])
def test_hostile_leader_changes_neither_the_version_nor_its_figure_under_monna(attack):
    async def story(world):
        attacker, *honest = sorted(world.devices, key=lambda device: device.identity.peer_id)
        assert attacker.index, "it leads first, but is not the founder"
        attacker.attack = AttackerSettings(attack=ComponentSpec(attack))
        world.start(*world.devices)
        version = await world.until_rest(honest)
        saved = honest[0].saved()
        truth = world.accuracy(saved.path(version), honest)
        assert truth > 0.8, "the best possible answers have 87 %"
        assert saved.row(version).value == pytest.approx(truth, abs=0.1)
        assert any(one.rows > 10**6 for one in version.contributors)

    played(Setting(2, "monna", [Site(CLASSES, 600)] * 4, 10), story)
