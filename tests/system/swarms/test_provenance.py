"""Whole daemons in virtual time: each version keeps its command, and a member without a script gets its layout."""

import sys

import pytest
import trio

from peer.daemon import Daemon
from peer.net.transport import inline
from peer.script.files import find_layout
from peer.versions.origin import commands_of, origin_of
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import scripts_in_threads
from tests.node import worlds
from tests.node.script_worlds import EPOCHS, Site, plan_of, until
from tests.node.version_worlds import VersionedDevice, identity_of
from tests.wording import mentions


class Onlooker(VersionedDevice):
    """A member that does not train."""

    async def _live(self):
        transport = self.network.transport(self.name, self.identity.peer_id)
        self.daemon = Daemon(self.peer, self.plan.swarm, self.identity, transport, None, offload=inline)
        await self.daemon.run()


def warning_at(site):
    notices = site.daemon.notices.all() if site.daemon else ()
    return "".join(f"{one.says} {one.do}" for one in notices if one.topic == "continued run")


@pytest.mark.parametrize("recipe", ["hops", *(pytest.param(one, marks=pytest.mark.slow) for one in ("modest", "sgp"))])
def test_two_folds_and_a_rejected_run(recipe, monkeypatch):
    async def play(plan, folder):
        network = MemoryNetwork(lambda one, other: plan.latency_s)
        devices = [
            kind(index, folder / str(index), plan, network, identity_of(plan.seed, index))
            for index, kind in enumerate((Site, Site, Onlooker))
        ]
        *sites, onlooker = devices
        north = sites[0]

        def start(fold):
            monkeypatch.setattr(sys, "argv", ["train.py", fold])
            monkeypatch.setattr(sys, "orig_argv", ["python", "train.py", fold])
            for site in sites:
                site.last_model, site.epoch, site.is_off = None, 0, False

        async def stop():
            for site in sites:
                site.is_off = True
                site.scope.cancel()
            await until(lambda: not any(site.daemon for site in sites), sites)

        async def version(number):
            def is_ready(device):
                row = device.versions and device.versions.status().resting
                return row and row.number == number

            await until(lambda: all(map(is_ready, devices)) and all(one.last_model is not None for one in sites), sites)
            await trio.sleep(5.0)
            return onlooker.versions.status().in_words()

        async with trio.open_nursery() as nursery:
            start("0")
            for device in devices:
                nursery.start_soon(device.run)
            assert "continues" not in await version(1)
            sent = origin_of(north.saved(), north.saved().current)
            assert (sent.sent_bytes > 0, sent.lacks_bytes) == (True, False)
            await trio.sleep(60.0)
            assert find_layout(onlooker.state / "snapshots", onlooker.saved().space).tensors[0][0] == "weight"

            await stop()
            start("rejected")
            await until(lambda: all(site.epoch >= EPOCHS // 2 for site in sites), sites)
            assert mentions(warning_at(north), "This run continues version 1 … too high … jobs")
            await north.versions.roll_back(1)
            await trio.sleep(30.0)
            await stop()
            number = north.saved().log.next_number
            start("1")
            assert mentions(await version(number), "Its run continues version 1 … too high … jobs")
            assert not warning_at(north)
            nursery.cancel_scope.cancel()
        saved = north.saved()
        first, last = saved.numbered(1), saved.current
        assert [commands_of(saved, one) for one in (first, last)] == [("python train.py 0",), ("python train.py 1",)]
        assert origin_of(saved, first) == sent, "the traffic after a version does not count"
        assert onlooker.saved().steps(last)[north.identity.peer_id] == 2 * EPOCHS * north.epoch_steps
        assert origin_of(onlooker.saved(), last).recorded_for is None

    # Without an interval, the rounds of a lone site under MoDeST would take no time, and the virtual clock would stop.
    plan = plan_of(1, (20, 20, 20), [], recipe=recipe, rounds__start_members=2, rounds__interval_s=0.1)
    with scripts_in_threads():
        worlds.played(plan, worlds.Family("", None, play))
