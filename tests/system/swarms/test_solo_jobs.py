"""Jobs with `--alone`, `--measure` and external sites, at whole daemons in virtual time."""

import pytest
import trio

from peer.control.calls import APPROVE
from peer.jobs.results import saved_versions
from tests.jobs.sites import SECRET, sites_in, until


def _has_secret(site):
    return any(path.is_file() and SECRET.encode() in path.read_bytes() for path in site.folder.rglob("*"))


async def test_sites_train_alone_and_get_only_each_others_metrics(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        job = await north.submit("alone", "3", "tests", mode="alone")
        assert await world.ends(job) == "done"
        assert [site.counts(job)[0] for site in world.sites] == [{"north"}, {"south"}]
        assert north.row(job).metrics == south.row(job).metrics
        assert {name: one.test for name, one in north.metrics(job).items()} == {
            "north": {"sites": 1},
            "south": {"sites": 1},
        }
        assert north.row(job).version is None
        assert north.row(job).score == pytest.approx(north.metrics(job)["south"].validation["own"])

        saved = saved_versions(south.folder_of(job) / "state")
        model = saved.path(saved.current).read_bytes()
        assert not [path for path in north.folder.rglob("*") if path.is_file() and model in path.read_bytes()]


async def test_a_job_that_measures_takes_no_step_and_names_a_failed_test(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        job = await north.submit("first", "3", "fails-its-test", "south", mode="measure")
        assert await world.ends(job) == "done"
        assert not north.epochs
        assert not south.epochs
        found = north.metrics(job)
        assert (found["north"].test, found["south"].test) == ({"sites": 0}, {})
        assert found["south"].validation == {"accuracy": 0, "own": 0}
        assert north.row(job).detail == "south: its `test` has failed"
        assert not _has_secret(north)


async def test_an_external_site_blocks_no_job_and_measures_its_result_later(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        west = await world.add("each", measures=True)
        job = await north.submit("wide", "3", "tests", external=[west])
        assert await world.ends(job, north, south) == "done"
        assert north.row(job).detail == "the metrics of west are still missing"
        before = north.counts(job), north.row(job).metrics.mean

        await west.answer(APPROVE, job)
        await until(lambda: all("west (external)" in site.metrics(job) for site in world.sites), world, job)
        assert south.metrics(job)["west (external)"].test == {"sites": 2}
        assert (west.counts(job), north.row(job).metrics.mean) == before
        assert not west.epochs
        assert north.row(job).detail == ""
        saved = saved_versions(north.folder_of(job) / "state")
        assert [site.is_external for site in saved.row(saved.current).metrics.sites] == [False, False, True]
        await until(lambda: not any(key.startswith("job/") for _, key in north.daemon.state.own_entries))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("fault", ["cut", "kill"])
async def test_the_metrics_of_a_lost_site_arrive_after_its_return(tmp_path, autojump_clock, fault):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        job = await north.submit("alone", "6", "tests", mode="alone")
        await until(lambda: south.epochs.get("alone"))
        world.cut(south) if fault == "cut" else await south.kill()
        await trio.sleep(100)
        assert list(north.metrics(job)) == ["north"]
        assert not north.row(job).has_ended

        world.mend() if fault == "cut" else await south.start()
        assert await world.ends(job) == "done"
        assert list(north.metrics(job)) == list(south.metrics(job)) == ["north", "south"]


async def test_a_site_without_samples_blocks_no_job(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, _, west = world.sites
        together = await north.submit("together", "3", "has-no-samples", "west")
        alone = await north.submit("alone", "3", "has-no-samples", "west", mode="alone")
        assert await world.ends(together) == "done"
        assert north.counts(together) == west.counts(together)
        assert north.counts(together)[0] == {"north", "south"}
        assert await world.ends(alone) == "failed"
        assert "no samples" in west.record(alone).error


async def test_a_site_that_diverges_alone_is_named_and_makes_the_job_poor(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, _ = world.sites
        job = await north.submit("steep", "3", "diverges", "south", mode="alone")
        assert await world.ends(job) == "poor"
        assert north.row(job).detail == "south: its model comes from a training that has diverged"
