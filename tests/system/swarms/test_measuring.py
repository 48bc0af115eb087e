"""A site that only measures, beside scripts in virtual time."""

import pytest
import trio

from peer.versions.measuring import NO_TRAINING
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import scripts_in_threads
from tests.node import measuring_worlds, worlds
from tests.node.script_worlds import until
from tests.node.version_worlds import identity_of


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(1, 25))
def test_a_measuring_site_changes_no_bit_and_delays_no_round(seed):
    worlds.play_seed(seed, measuring_worlds.WITH_MEASURING)


def test_a_notice_names_the_cause_if_no_script_has_samples():
    async def play(plan, folder):
        network = MemoryNetwork(lambda one, other: plan.latency_s)
        sites = [measuring_worlds.Site(at, folder / str(at), plan, network, identity_of(1, at)) for at in range(2)]

        def warned():
            return [site for site in sites if site.daemon and NO_TRAINING in [one.topic for one in notices_of(site)]]

        def notices_of(site):
            return site.daemon.node.notices.all()

        with scripts_in_threads():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sites[0].run)
                await trio.sleep(60)
                assert not warned(), "the other starting member may still train"
                nursery.start_soon(sites[1].run)
                await until(lambda: len(warned()) == 2, sites)
                nursery.cancel_scope.cancel()

    worlds.played(measuring_worlds.plan_of(1, (0, 0), None), worlds.Family("", None, play))
