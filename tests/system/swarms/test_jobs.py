"""Jobs at whole daemons in virtual time."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from peer.config.reading import read_peer_file
from peer.control.calls import APPROVE, CANCEL, DECLINE, REMOVE, SUBMIT, SubmitRequest
from peer.errors import ConfigError, NetError
from peer.jobs.code import CodeFile
from peer.jobs.job import Attachment
from peer.jobs.records import JobFolders, KnownJob
from peer.status.jobs import queue_line
from peer.store.content_folder import object_file
from peer.store.pause import Pause
from peer.versions.ledger import SavedVersions
from tests.jobs import worlds
from tests.jobs.sites import CODE, SECRET, sites_in, until

LONG_S = 200.0


async def test_a_job_that_waits_for_an_approval_blocks_no_later_one(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "each", "each") as world:
        north, south = world.sites
        first, second = await north.submit("first"), await north.submit("second", "3")
        await south.answer(APPROVE, second)
        assert await world.ends(second) == "done"
        assert north.counts(second) == south.counts(second)
        assert north.counts(second)[0] == {"north", "south"}
        assert north.row(first).detail == "for an approval at south"
        assert not north.has_run(first)
        assert not south.has_run(first)

        await south.answer(DECLINE, first)
        assert await world.ends(first) == "failed"
        assert north.row(first).detail == "south has declined it"
        events = [(line["event"], line["job"]) for line in south.journal()]
        assert events[:4] == [(event, "second") for event in ("approved", "started", "done", "ended")]
        await until(lambda: not any(key.startswith("job/") for _, key in north.daemon.state.own_entries))
        await until(lambda: not any(key.startswith("job-post/") for _, key in south.daemon.state.own_entries))


async def test_the_rule_code_asks_again_for_other_files_and_a_stricter_rule_withdraws_its_approvals(
    tmp_path, autojump_clock
):
    async with sites_in(tmp_path, "each", "code", "each") as world:
        north, south, _ = world.sites
        first = await north.submit("first", "2")
        other_arguments = await north.submit("other-arguments", "3")
        other_file = await north.submit("other-file", code={"train.py": CodeFile(b"print('another')")})
        await south.answer(APPROVE, first)
        await trio.sleep(10)
        assert [south.record(job).approved_by for job in (first, other_arguments, other_file)] == [
            "operator",
            "code",
            "",
        ]

        south.set("jobs", "approval", "each")
        await until(lambda: south.row(other_arguments).needs_approval)
        assert south.record(first).approved_by == "operator"


async def test_a_submitter_without_data_goes_offline_and_gets_the_result_later(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        north, south, west = world.sites
        await west.stop()
        job = await north.submit("wide")
        await until(lambda: south.record(job) and south.record(job).post.stage)
        await north.stop()
        await west.start()
        assert await world.ends(job, south, west) == "done"

        await south.stop()
        await west.kill()
        await west.start()
        await north.start()
        assert await world.ends(job, north) == "done"
        assert north.counts(job) == south.counts(job)
        assert north.counts(job)[0] == {"south", "west"}
        assert not north.runs


async def test_a_failing_script_ends_its_job_and_its_message_stays_at_the_site(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        broken = await north.submit("broken", "2", "fails", "south")
        late = await north.submit("late", "2", "fails-at-the-end", "south")
        assert await world.ends(broken) == "failed"
        assert "broken" not in north.epochs
        assert SECRET in south.record(broken).error
        assert await world.ends(late) == "failed"
        assert north.counts(late) == south.counts(late)
        assert not [path for path in north.folder.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]

        south.set("jobs", "shares_errors", True)
        shared = await north.submit("shared", "2", "fails", "south")
        assert await world.ends(shared) == "failed"
        (failure,) = [site.failure for site in north.row(shared).sites if site.failure]
        assert SECRET in failure.message


async def test_a_site_says_that_it_stops_while_its_job_saves(tmp_path, autojump_clock):
    """Otherwise a second `murmuration stop` would end it without saving."""
    async with sites_in(tmp_path, "founders") as world:
        (north,) = world.sites
        await north.submit("long", "12")
        await until(lambda: north.epochs.get("long"))
        world.nursery.start_soon(north.stop)
        await trio.testing.wait_all_tasks_blocked()
        assert north.daemon.reporting.status().state == "stopping"


async def test_a_site_does_not_claim_a_job_that_only_others_still_run(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        job = await north.submit("long", "200", "fails", "south", min_sites=1)
        await until(lambda: south.has_run(job) and south.record(job).post.stage == "failed" and north.epochs)
        await trio.sleep(5)
        lines = [queue_line(site.daemon.workload.rows()) for site in world.sites]
        assert lines == ["this site runs job long", "other sites run job long"]
        assert south.daemon.reporting.status().state == "waiting"


async def test_a_site_that_builds_another_model_fails(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, _, west = world.sites
        needs_all = await north.submit("all", "12", "differs", "west")
        needs_two = await north.submit("two", "12", "differs", "west", min_sites=2)
        assert await world.ends(needs_all) == "failed"
        assert "another model than another site" in north.row(needs_all).detail
        assert await world.ends(needs_two) == "done"
        assert north.counts(needs_two)[0] == {"north", "south"}
        assert "[1, 5] here" in west.record(needs_two).error


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("fault", ["kill", "cut", "pause"])
async def test_a_job_that_has_lost_a_site_makes_way_and_resumes(tmp_path, autojump_clock, fault):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, south, west = world.sites
        long = await north.submit("long", "12")
        await until(lambda: west.epochs.get("long", 0) >= 2)
        if fault == "kill":
            await west.kill()
        elif fault == "cut":
            world.cut(west)
        else:
            west.daemon.pauses.set_pause(Pause())
        short = await north.submit("short", sites=[north, south])
        assert await world.ends(short, north, south) == "done"
        await trio.sleep(LONG_S)
        assert north.state(long) == "waiting"

        world.mend()
        await west.start() if fault == "kill" else west.daemon.pauses.set_pause(None)
        assert await world.ends(long) == "done"
        assert north.counts(long) == south.counts(long) == west.counts(long)
        assert north.row(long).version.members == 3


async def test_two_founders_submit_one_name_during_a_cut_and_each_side_finishes_a_job(tmp_path, autojump_clock):
    async with sites_in(tmp_path, *["founders"] * 4) as world:
        north, south, west, east = world.sites
        await world.promote(west)
        both = await north.submit("both", "40", min_sites=2, sites=[north, south, west, east])
        await until(lambda: all(site.row(both) for site in world.sites))
        world.cut(west, east)
        ours, theirs = await north.submit("wide"), await west.submit("wide", "3")
        await world.ends(both)
        assert north.counts(both) != west.counts(both)

        world.mend()
        assert (await world.ends(ours), await world.ends(theirs)) == ("done", "done")
        assert [site.row(ours).name == "wide" for site in world.sites] == [True, True, False, False]
        assert len({site.counts(job)[1] for site in world.sites for job in (ours, theirs)}) == 2
        await until(lambda: len({site.row(both).version.hash for site in world.sites}) == 1)
        assert len({site.counts(both)[1] for site in world.sites}) == 1


async def test_any_founder_cancels_a_job_at_all_sites(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, south, west = world.sites
        endless, after = await north.submit("endless", "10000"), await north.submit("after")
        await until(lambda: west.epochs.get("endless", 0) >= 2)
        with pytest.raises(ConfigError, match="only founders cancel"):
            await south.answer(CANCEL, endless)
        with pytest.raises(ConfigError, match="has not ended"):
            await south.answer(REMOVE, endless)
        await world.promote(south)
        await south.answer(CANCEL, endless)
        assert await world.ends(endless) == "cancelled"
        assert west.row(endless).detail == "by south"
        assert await world.ends(after) == "done"

        folder = west.folder_of(after)
        await west.answer(REMOVE, after)
        await trio.sleep(30)
        assert not folder.exists()


@pytest.mark.parametrize("min_sites", [2, 3])
async def test_a_ban_applies_to_a_running_job(tmp_path, autojump_clock, min_sites):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, south, west = world.sites
        job = await north.submit("wide", "12", min_sites=min_sites)
        await until(lambda: west.epochs.get("wide", 0) >= 3)
        await north.daemon.admission.ban(west.id, "", with_invited=False)
        state = await world.ends(job, north, south)
        assert "west has left, or was banned" in north.row(job).detail
        assert state == ("done" if min_sites == 2 else "failed")
        if state == "done":
            assert north.counts(job) == south.counts(job)
            assert north.row(job).version.members == 2
            assert not object_file(west.folder_of(job) / "state" / "content", _version(north, job).model).exists()


def _version(site, job):
    return SavedVersions.of(read_peer_file(site.folder_of(job) / "peer.toml")).default


async def _posted_without_checks(site, job, contents):
    """Submit as a changed program would."""
    site.daemon.workload.commands._check_founder = lambda _action: None
    board = site.daemon.workload._board
    board.__class__ = type("Pretender", (type(board),), {"founders": property(lambda self: [self.own])})
    with JobFolders(site.peer).in_outbox(job, contents) as folder:
        await site.call(SUBMIT, SubmitRequest(folder=folder))


async def test_a_member_that_is_no_founder_makes_no_site_run_code(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders") as world:
        north, south = world.sites
        with pytest.raises(ConfigError, match="only founders submit"):
            await south.submit("own", sites=[north])
        job, contents = south.new_job("own", sites=[north])
        await _posted_without_checks(south, job, contents)
        await trio.sleep(LONG_S)
        assert any(key.startswith("job/") for _, key in north.daemon.state.documents.entries(south.identity.public_key))
        assert north.row(job) is None
        assert not north.runs

        await north.daemon.admission.promote(south.id)  # so only the office was missing
        assert await world.ends(job, north) == "done"


async def test_a_banned_founder_makes_no_site_run_code(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, south, west = world.sites
        await world.promote(south)
        west.daemon.pauses.set_pause(Pause())
        before = await south.submit("before", sites=[west])
        await until(lambda: west.record(before) and west.record(before).post.stage == "ready")
        await north.daemon.admission.ban(south.id, "", with_invited=False)
        await until(lambda: south.id in west.daemon.admission.policy.banned)
        after, contents = south.new_job("after", sites=[west])
        await _posted_without_checks(south, after, contents)
        west.daemon.pauses.set_pause(None)
        await trio.sleep(LONG_S)
        assert not west.runs
        assert west.state(before) == "cancelled"


async def test_a_changed_file_never_runs(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "each", "each") as world:
        north, south = world.sites
        north.daemon.pauses.set_pause(Pause())
        job = await north.submit("wide")
        await south.answer(APPROVE, job)
        await until(lambda: south.record(job).post.stage == "ready")
        (south.folder_of(job) / "code" / "train.py").write_bytes(b"print('changed')")
        archive = object_file(JobFolders(south.peer).files, job.code.digest)
        archive.chmod(0o600)
        archive.write_bytes(archive.read_bytes().replace(b"a script", b"changed!"))
        north.daemon.pauses.set_pause(None)
        assert await world.ends(job) == "done"
        assert [content for _, content in south.runs] == [CODE["train.py"].content]

        again, contents = north.new_job("wide", code={"train.py": CodeFile(b"print('changed')")})
        await _posted_without_checks(north, again, contents)
        await trio.sleep(LONG_S)
        assert south.row(again).needs_approval
        assert not south.has_run(again)


async def test_a_site_declines_files_that_would_land_outside_the_folder(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders") as world:
        north, south = world.sites
        job = await north.submit("escape", code={**CODE, "../../../peer.toml": CodeFile(b"")})
        assert await world.ends(job, south) == "failed"
        assert south.peer.identity.name == "south"
        assert not south.runs


async def test_only_the_sites_and_the_submitter_get_a_jobs_files_and_model(tmp_path, autojump_clock):
    async with sites_in(tmp_path, "founders", "founders", "founders", "founders") as world:
        north, south, west, east = world.sites
        await world.promote(west)
        await east.stop()  # so the job stays in the queue
        job = await north.submit("wide", "6", sites=[north, south, east], min_sites=2)
        await until(lambda: south.epochs.get("wide"))
        stream = await west.daemon.parts.transport.open_stream(
            south.id, f"/murmuration/job/{job.id[:8].hex()}/murmuration/link/1"
        )
        with pytest.raises(NetError):
            await stream.receive_some(1)
        assert await world.ends(job, north, south, west) == "done"
        assert not west.folder_of(job).exists()

        result = south.record(job).post.result
        secrets = {"code": job.code.digest, "result": result.file, "model": _version(south, job).model}
        bait, _ = west.new_job("bait", sites=[south, west])
        bait = replace(bait, code=Attachment(job.code.digest, job.code.sha256, job.code.size_bytes))
        service = west.daemon.workload
        async with service._stepping:
            (tmp_path / "bait").write_bytes(bait.content)
            await service._files.add(tmp_path / "bait")
            await service._files.serve([KnownJob(bait, west.record(job))], [])
            await service._board.add_entry(bait.id)
            await until(lambda: south.row(bait))
            await trio.sleep(10)
            for digest in secrets.values():
                with pytest.raises(NetError, match="refused"):
                    await service._files.fetch(digest, 10**6, [south.id])

        await east.start()
        assert await world.ends(job, east) == "done"
        assert east.counts(job) == south.counts(job)


async def test_a_site_runs_only_jobs_within_its_epsilon(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders") as world:
        north, south = world.sites
        south.set("train", "max_epsilon", 3.0)
        await trio.sleep(2)
        job = await north.submit("plain")
        assert await world.ends(job) == "failed"
        assert north.row(job).detail == "south has declined it, because it runs only jobs with --epsilon"
        assert not south.runs


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(20))
async def test_worlds(tmp_path, autojump_clock, seed):
    await worlds.play(tmp_path, seed)
