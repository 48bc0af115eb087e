"""After an outage, notices and versions name it, in place of advice about layers, labels or epochs."""

import pytest
from msgspec.structs import replace

from peer.advice import NEW_RUN
from peer.core.rounds.influence import RecentWeights, WeightLossCause
from peer.monitoring.notice_texts import note_report
from peer.monitoring.weight_notices import note_weights
from peer.train.client.notices import FAR_WORSE
from tests.node import quality_worlds, script_worlds, worlds
from tests.node.quality_worlds import Setting, Site
from tests.node.script_worlds import EPOCHS, SKIPPING, Event, plan_of
from tests.wording import mentions


def remedies_at(site):
    """Return the remedies for a far worse model and for an early end, if `site` had these notices now."""
    notices = site.daemon.notices
    note_report(notices, FAR_WORSE, "The mixed model scores 0.3 here.")
    ended = RecentWeights(0.5, 0.0, WeightLossCause.ENDED, is_left_out=True)
    note_weights(notices, site.plan.swarm, {site.identity.peer_id: ended}, 0, str)
    remedies = {notice.topic: notice.do for notice in notices.all()}
    return remedies["worse than own"], remedies["script ended"]


def test_notices_name_the_outage_of_a_site_that_has_finished_alone():
    async def look(sites):
        await script_worlds.until(lambda: sites[0].epoch >= EPOCHS - 2, sites)
        (worse, ended), (worse_if_cut_off, ended_if_cut_off) = map(remedies_at, sites)
        for remedy in (worse, worse_if_cut_off, ended_if_cut_off):
            assert mentions(remedy, "lacked device-1 in the epochs")
            assert remedy.endswith(str(NEW_RUN))
        assert "same number of epochs" in ended

    plan = plan_of(1, (40, 20), [Event("cut", (1,), 3, EPOCHS)], **SKIPPING)
    worlds.played(plan, worlds.Family("", None, lambda plan, folder: script_worlds.run(plan, folder, look)))


@pytest.mark.slow
def test_all_sites_of_a_table_name_its_outage_until_they_have_trained_again():
    async def version_rows(world, number):
        def rows():
            return [device.versions and device.versions.status().resting for device in world.members]

        await world.until(lambda: all(row and row.number == number for row in rows()))
        return rows()

    async def story(world):
        founder, _, lost = world.devices
        world.start(*world.devices)
        await world.until_round(5)
        await world.stop(lost)
        await version_rows(world, 1)
        world.start(lost)
        for row in await version_rows(world, 1):
            assert mentions(row.advice, "lacked device-2 … of the last 20 rounds … swarm set rounds.total")
            assert replace(row, flaw="far worse").advice == row.advice
        await founder.daemon.settings.set({"rounds.total": 30}, founder.daemon.current.pace())
        assert not any(row.advice for row in await version_rows(world, 2))

    sites = [Site("ab", 100), Site("cd", 100), Site("ef", 100)]
    quality_worlds.played(Setting(1, "hops", sites, options=("--set", "rounds.total=20")), story)
