"""Background writes are repeated, and a failure that lasts gets a notice."""

from unittest.mock import patch

import trio

from peer.errors import StoreError
from peer.evaluation.histograms import NUM_BINS, Histogram
from peer.state.journal import Journal
from peer.state.member_report import SAMPLES, samples_in
from peer.state.schema import MetricValue, as_text
from tests.state.swarm import state_swarm
from tests.wording import mentions

SIZE = {SAMPLES: as_text(MetricValue(0, 500))}
NAME = ("member", "name")


async def test_the_size_of_a_site_is_published_after_a_full_disk(tmp_path, autojump_clock):
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a = await swarm.start("a")
        with patch.object(Journal, "add_own", side_effect=StoreError("no space left")):
            a.state.put({**SIZE, NAME: as_text("old")})
            await trio.sleep(100)
        (notice,) = a.notices.all()
        assert mentions(notice.says, "cannot publish … no space left")
        assert not notice.is_blocking
        await a.state.write({NAME: as_text("new")})
        await trio.sleep(40)
        assert samples_in(a.state.own_entries) == 500
        assert a.state.own_entries[NAME] == as_text("new")
        assert a.notices.all() == ()


async def test_an_invalid_value_costs_no_other_one_and_is_named(tmp_path, autojump_clock):
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a = await swarm.start("a")
        a.state.put({**SIZE, ("bench", "loss"): "null"})
        await trio.sleep(100)
        assert samples_in(a.state.own_entries) == 500
        (notice,) = a.notices.all()
        assert mentions(notice.says, "loss … wrong type")
        assert notice.is_blocking


async def test_histograms_without_room_are_all_left_out_with_a_notice(tmp_path, autojump_clock):
    histogram = as_text(Histogram(0, (100,) * NUM_BINS, (1000,) * NUM_BINS))
    histograms = {("scores", str(number)): histogram for number in range(10)}
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a = await swarm.start("a")
        for key in "abc":
            await a.state.set_value(key, "x" * 4000)
        a.state.put(SIZE | histograms)
        await trio.sleep(5)
        assert [root for root, _ in sorted(a.state.own_entries)] == ["bench", "kv", "kv", "kv"]
        assert [notice.topic for notice in a.notices.all()] == ["histograms"]
        await a.state.set_value("a", None)
        a.state.put(histograms)
        await trio.sleep(5)
        assert histograms.items() <= a.state.own_entries.items()
        assert a.notices.all() == ()
