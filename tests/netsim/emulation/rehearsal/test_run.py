"""A run with pretended daemons. Each test is a story that continues after each poll."""

import msgspec
import pytest

from netsim import standstill
from netsim.emulation.backends import LoopbackBackend
from netsim.emulation.rehearsal import hold, waits
from netsim.emulation.rehearsal import run as module
from netsim.emulation.rehearsal.plans import plan_runs
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.progress import ProgressTimeline
from netsim.emulation.rehearsal.run import Rehearsal
from netsim.local_swarm import SwarmError
from peer.script.rehearsal import CUE, TO_SCORE, Cue, StepRecord, rehearsed_loop
from peer.status.device import TrainerStatus
from peer.status.waiting import Wait
from tests.control.a_status import a_status
from tests.netsim.emulation.test_stage import Daemon
from tests.wording import mentions

LAST = '{ name = "listed", peers = [-1] }'


class Pretended(Daemon):
    trainer, wait, num_members = "busy", Wait.NOTHING, 3

    def status(self):
        known = {"num_neighbours_linked": 2, "wait_reason": self.wait, "num_members": self.num_members}
        return a_status(trainer=TrainerStatus(state=self.trainer), **known) if self.runs else None

    @property
    def loop(self):
        return rehearsed_loop(self.folder / "state" / "snapshots", None)

    def takes(self, step):
        self.loop.record(StepRecord(step, step / 4, 0))

    @property
    def cue(self):
        return msgspec.msgpack.decode((self.folder / "state" / "rehearsal" / CUE).read_bytes(), type=Cue)


class Backend(LoopbackBackend):
    daemon = staticmethod(Pretended)


@pytest.fixture
def rehearsal(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0)
    monkeypatch.setattr(hold, "NEWS_S", -1)
    monkeypatch.setattr(standstill, "STANDSTILL_S", 0)
    monkeypatch.setattr(waits, "_end_wait", lambda site: site.device.daemon.said.append("continue"))

    def made(timeline, *settings, sites="a,b"):
        (tmp_path / "own.toml").write_text(f'name = "own"\ntimeline = [{timeline}]')
        (plan,) = plan_runs(str(tmp_path / "own.toml"), ["python"], sites, (), settings)
        return Rehearsal(plan, ScriptPopulation(plan), Backend(), tmp_path, [])

    return made


def play(run, story):
    with pytest.raises(StopIteration):
        run.play(lambda _: next(story))


def away(site, epoch, more=""):
    who = f'{{ name = "listed", peers = ["{site}"] }}'
    return f'{{ at_epoch = {epoch}, event = {{ name = "leave", who = {who}{more} }} }}'


def test_a_return_comes_early_when_all_loops_wait_and_again_for_a_later_outage(rehearsal, tmp_path):
    slow = f'{{ at_epoch = 9, event = {{ name = "slow-down", factor = 4, who = {LAST} }} }}'
    back = '{ at_epoch = 9, event = { name = "return" } }'
    run = rehearsal(f"{away('c', 2)}, {away('b', 4)}, {back}, {slow}", sites="a,b,c")
    a, b, c = (site.device.daemon for site in run.sites)

    def story():
        a.takes(9)
        a.wait = Wait.MISSING_SITES
        yield
        yield
        assert not c.runs, "b still trains"
        b.wait = Wait.MISSING_SITES
        yield
        assert (c.runs, b.runs) == (True, True)
        assert (a.cue, c.cue) == (Cue(epoch=4), Cue(epoch=4, slowdown=4))
        a.wait = b.wait = Wait.NOTHING
        a.takes(17)
        yield
        assert not b.runs
        a.wait = c.wait = Wait.MISSING_SITES
        yield
        assert b.runs
        assert not any("continue" in one.said for one in (a, b, c))

    play(run, story())
    result = run.conclude(tmp_path / "own", "there is no export").waits
    assert (result.sites, len(result.early_returns), result.has_expired) == (("a", "b", "c"), 2, False)
    assert mentions(result.early_returns[0], "return … before at_epoch = 9")


@pytest.mark.parametrize(
    ("timeline", "num_members", "expires"),
    [
        (away("c", 2), 2, True),
        (away("c", 2), 1, False),  # a and b have not connected yet
        (away("c", 2, ", for_s = 900"), 2, False),
        (away("c", 2) + ', { at_s = 900, event = { name = "return" } }', 2, False),
        (
            away("c", 2) + ', { at_epoch = 9, event = { name = "return", who = { name = "listed", peers = [0] } } }',
            2,
            True,
        ),
        ("", 3, False),
    ],
)
def test_a_wait_expires_only_if_no_event_brings_the_site_back(rehearsal, timeline, num_members, expires):
    run = rehearsal(timeline, sites="a,b,c")
    daemons = [site.device.daemon for site in run.sites]

    def story():
        daemons[0].takes(9)
        for one in daemons:
            one.wait, one.num_members = Wait.MISSING_SITES, num_members
        yield
        yield
        assert ["continue" in one.said for one in daemons] == [expires, expires, False]
        assert daemons[2].runs == (not timeline)

    play(run, story())


def test_a_wait_counts_from_the_last_step_and_the_log_shows_its_expiry(rehearsal):
    run = rehearsal("")
    site, counter = run.sites[0], waits.ShortWaits(run.sites, run.stage, ProgressTimeline((), (), ()))
    site.device.start()
    site.device.daemon.takes(1)
    site.device.daemon.log_path.write_text('{"event": "sites_released"}\n')
    for now_s, wait in ((1, Wait.NOTHING), (9, Wait.NOTHING), (11, Wait.MISSING_SITES), (30, Wait.NOTHING)):
        site.device.daemon.wait = wait
        site.look()
        counter.update(now_s, awaits_return=True)
    assert counter.result.cell == "10 s, expired"


def test_without_the_run_s_wait_the_others_are_held_at_the_end_of_an_outage_until_its_site_is_ready(rehearsal):
    leave = f'{{ at_epoch = 2, event = {{ name = "leave", who = {LAST} }} }}'
    run = rehearsal(leave + ', { at_epoch = 5, event = { name = "return" } }', "rounds.needs=none")
    a, b = (site.device.daemon for site in run.sites)

    def story():
        a.takes(1)
        yield
        assert a.cue == b.cue == Cue(epoch=2)
        a.takes(9)
        yield
        assert b.said == ["start", "stop"]
        assert (a.cue, b.cue) == (Cue(epoch=5), Cue(epoch=2)), "the stop must find the script at its event"
        a.takes(21)
        b.trainer = "starting"
        for _ in range(3):
            yield
            assert b.runs
            assert a.cue.holds(StepRecord(21, 5.25, 5))
            assert [(one.sites, one.has_ended) for one in run.stage.outages] == [(("b",), False)]
        b.trainer = "busy"
        yield
        assert a.cue == b.cue == Cue()
        assert [one.has_ended for one in run.stage.outages] == [True]
        b.trainer = "starting"
        yield
        assert a.cue != Cue(), "a script that restarts to skip its missed epochs is not back yet"

    play(run, story())


def test_a_site_in_its_last_lines_is_finished_although_a_stand_in_is_starting(rehearsal):
    site = rehearsal("").sites[0]
    site.device.start()
    site.device.daemon.trainer = "starting"
    site.look()
    assert site.state == "starting"
    site.device.daemon.loop.note_last_lines()
    assert (site.state, site.is_ready) == ("finished", True)


def test_each_site_scores_the_last_models_when_all_scripts_have_ended(rehearsal, tmp_path):
    run = rehearsal("")
    a, b = (site.device.daemon.loop for site in run.sites)

    def story():
        a.last_model.write_text("1")
        yield
        assert not a.last_model.with_name(TO_SCORE).exists()
        b.last_model.write_text("2")
        yield
        assert all(loop.last_model.with_name(TO_SCORE).exists() for loop in (a, b))
        a.score_last_models(lambda path: float(path.read_text()))
        b.score_last_models(lambda path: 10 * float(path.read_text()))

    play(run, story())
    result = run.conclude(tmp_path / "own", "there is no export")
    assert [site.last_model_scores for site in result.sites] == [(1, 10), (2, 20)]


def test_a_last_loss_of_zero_replaces_the_earlier_one(rehearsal, monkeypatch):
    site = rehearsal("").sites[0]
    site.device.start()
    for loss in (0.5, 0.0, None):
        monkeypatch.setattr(site.device.daemon, "status", lambda loss=loss: a_status(loss=loss))
        site.look()
    assert site.result(None, 0.0).loss == 0.0


def test_a_run_without_sites_ends_with_an_error(rehearsal):
    run = rehearsal('{ at_epoch = 0, event = { name = "crash", who = { name = "random", share = 1.0 } } }')
    run.sites[0].device.daemon.takes(1)
    with pytest.raises(SwarmError, match="no site is online"):
        run.play(lambda _: None)


def test_a_failed_script_ends_the_run_with_its_last_lines(rehearsal, tmp_path):
    run = rehearsal("")
    lines = [{"event": "trainer_output", "line": "no such row"}, {"event": "trainer_failed", "error": "KeyError: 7"}]
    run.sites[1].device.daemon.log_path.write_bytes(msgspec.json.Encoder().encode_lines(lines))
    with pytest.raises(SwarmError, match="site b has failed: KeyError: 7") as caught:
        run.play(lambda _: None)
    result = run.conclude(tmp_path / "own", str(caught.value))
    assert (result.last_lines, result.exported_by) == (("no such row",), "")
    assert not any(site.device.daemon.runs for site in run.sites)
    assert (tmp_path / "own" / "daemons" / "b" / "daemon.log").exists()
