"""A run with pretended daemons. Each test is a story that continues after each poll."""

import msgspec
import pytest

from netsim.emulation.backends import LoopbackBackend
from netsim.emulation.rehearsal import hold
from netsim.emulation.rehearsal import run as module
from netsim.emulation.rehearsal.plans import plan_runs
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.run import Rehearsal
from netsim.local_swarm import SwarmError
from peer.script.rehearsal import CUE, TO_SCORE, Cue, StepRecord, rehearsed_loop
from peer.status.device import TrainerStatus
from tests.control.a_status import a_status
from tests.netsim.emulation.test_stage import Daemon

LAST = '{ name = "listed", peers = [-1] }'


class Pretended(Daemon):
    trainer = "busy"

    def status(self):
        return a_status(trainer=TrainerStatus(state=self.trainer), num_neighbours_linked=2) if self.runs else None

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

    def made(timeline):
        (tmp_path / "own.toml").write_text(f'name = "own"\ntimeline = [{timeline}]')
        (plan,) = plan_runs(str(tmp_path / "own.toml"), ["python"], "a,b", (), ())
        return Rehearsal(plan, ScriptPopulation(plan), Backend(), tmp_path, [])

    return made


def test_the_others_wait_at_the_end_of_an_outage_until_its_site_is_ready(rehearsal):
    leave = f'{{ at_epoch = 2, event = {{ name = "leave", who = {LAST} }} }}'
    run = rehearsal(leave + ', { at_epoch = 5, event = { name = "return" } }')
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

    steps = story()
    with pytest.raises(StopIteration):
        run.play(lambda _: next(steps))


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

    steps = story()
    with pytest.raises(StopIteration):
        run.play(lambda _: next(steps))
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
