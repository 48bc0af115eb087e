"""Scripts after cuts, stops and late joins, in the worlds of `script_worlds.py`."""

import pytest
import trio

from peer.advice import NEW_RUN
from peer.core.rounds.attendance import Attendance, CatchUp
from peer.learning.trainer_setup import train_config
from peer.script.files import forget_script
from peer.script.position.cursor import Cursor
from peer.train.client.script_executor import VERSION_WAIT_S
from tests.node import script_worlds, worlds
from tests.node.script_worlds import EPOCHS, LOST, WITH_SCRIPTS, Event, plan_of

TWO = (20, 20)


def played(plan, during=None):
    return worlds.played(plan, worlds.Family("", None, lambda plan, folder: script_worlds.run(plan, folder, during)))


def waited_s(site):
    """Return the wait for other sites. The last lines then wait for the version."""
    assert site.released_at <= site.last_lines_at < site.released_at + VERSION_WAIT_S
    return site.released_at - site.loop_ended_at


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", [1, 2, 3, 5, 10, 12])
def test_worlds_with_scripts(seed):
    worlds.play_seed(seed, WITH_SCRIPTS)


def test_these_worlds_expose_a_side_that_follows_the_higher_round(monkeypatch):
    def follow(attendance, own_step, steps, in_reach):
        latest = max(steps.values(), default=0)
        return CatchUp(latest) if latest > in_reach else None

    monkeypatch.setattr(Attendance, "catch_up", follow)
    with pytest.raises(AssertionError, match="for a smaller one"):
        worlds.played(plan_of(1, (40, 20), [Event("cut", (1,), 3, 14)]), WITH_SCRIPTS)


def test_a_small_site_that_has_finished_alone_goes_back_alone():
    result = played(plan_of(1, (100, 20), [Event("cut", (1,), 3, EPOCHS)]))
    large, small = result.sites
    assert (large.missed_epochs, large.repeated_epochs) == (0, 0)
    assert small.repeated_epochs > 10
    assert (result.counts[:, -4:] != 0).all()
    assert "Repeated epochs" in result.status


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("late_rows", "epoch"), [(40, 4), (40, 2), (40, 3), (40, 5), (20, 4)])
def test_no_site_misses_an_epoch_because_another_joins_late(monkeypatch, late_rows, epoch):
    async def join_in_the_middle_of_a_round(sites):
        *early, late = sites
        late.is_off = True
        for site in early:
            site.epoch_s = 1.0
        await script_worlds.until(lambda: all(site.trained.count(epoch) >= 2 for site in early), sites)
        for site in early:
            site.is_held = True
        late.is_off = False
        await trio.sleep(2 * script_worlds.LOADING_S)
        for site in early:
            site.is_held = False

    monkeypatch.setattr(script_worlds, "EPOCHS", 8)
    plan = plan_of(1, (60, 50, late_rows), [], rounds__start_members=2)
    *early, late = played(plan, join_in_the_middle_of_a_round).sites
    assert [set(site.trained) for site in early] == [set(range(8))] * 2
    assert set(late.trained) >= set(range(epoch + 1, 8))


def test_the_swarm_goes_back_after_each_of_two_stops():
    result = played(plan_of(1, TWO, [Event("stop", (1,), 3, 9), Event("stop", (1,), 11, 18)]))
    assert all(site.missed_epochs <= EPOCHS / 10 for site in result.sites)
    assert len([note for note in result.notes if note.startswith("Repeated epochs")]) == 2
    assert str(NEW_RUN) not in result.status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "event", "after_s"),
    [(TWO, Event("stop", (1,), 0, 18), 0.0), (TWO * 2, Event("kill", (2, 3), 0, EPOCHS), 2.0)],
    ids=["before the script has ended", "two sites while their scripts load"],
)
def test_a_daemon_that_stops_while_its_script_restarts_still_repeats_the_epochs(monkeypatch, rows, event, after_s):
    monkeypatch.setattr(Cursor, "can_go_back", False)

    async def interrupt(sites):
        await script_worlds.until(lambda: sites[-1].is_going_back, sites)
        await trio.sleep(after_s)
        sites[-1].trained.clear()
        await script_worlds.happen(event, sites)

    result = played(plan_of(1, rows, [Event("cut", event.sites, 3, 18)]), interrupt)
    assert set(result.sites[-1].trained) >= set(range(9, EPOCHS))
    assert "Missed epochs" not in result.status
    assert str(NEW_RUN) not in result.status


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("repeats", [0.0, 0.5])
def test_a_swarm_repeats_no_more_than_its_bound_and_then_names_the_outage(repeats):
    result = played(plan_of(1, TWO, [Event("stop", (1,), 3, 18)], rounds__repeats=repeats))
    stayed, returned = result.sites
    assert stayed.repeated_epochs == 0
    assert returned.missed_epochs > 10
    assert "training has lacked device-1 in the epochs" in result.status
    assert str(NEW_RUN) in result.status


def test_the_guide_of_a_flower_app_repeats_no_epochs(monkeypatch):
    monkeypatch.setattr("peer.versions.run.guide.has_flower_app", lambda _: True)
    stayed, returned = played(plan_of(1, TWO, [Event("stop", (1,), 3, 10)])).sites
    assert stayed.repeated_epochs == 0
    assert returned.missed_epochs > 5


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("rows", "setting_s", "wait_s"),
    [(TWO, 10.0, 10.0), ((20, 40), 10.0, 200.0), ((100, 20), 10.0, 0.0), (TWO, 0.0, 0.0)],
    ids=["half", "two thirds", "a sixth", "no wait"],
)
def test_a_survivor_waits_before_its_last_lines_and_then_gets_a_version(rows, setting_s, wait_s):
    plan = plan_of(1, rows, [Event("kill", (1,), 3, LOST)], rounds__last_wait_s=setting_s)
    result = played(plan)
    assert wait_s <= waited_s(result.sites[0]) < wait_s + 8
    assert result.epochs_in_model(0) == EPOCHS


@pytest.mark.slow
def test_the_last_lines_wait_for_the_call_of_sites_that_have_just_returned():
    worlds.play_seed(127, WITH_SCRIPTS)


@pytest.mark.slow
def test_a_small_site_waits_for_the_call_of_one_that_has_started_with_it():
    worlds.play_seed(227, WITH_SCRIPTS)


@pytest.mark.slow
def test_two_sites_that_join_after_the_end_take_all_their_steps():
    result = played(script_worlds.drawn(177))
    assert [site.missed_epochs for site in result.sites] == [0] * 4


def test_the_order_to_finish_ends_the_wait():
    async def finish(sites):
        founder = sites[0]
        await script_worlds.until(lambda: founder.loop_ended_at is not None, sites)
        await trio.sleep(20)
        await founder.versions.finish()

    result = played(plan_of(1, TWO, [Event("kill", (1,), 3, LOST)]), finish)
    assert 20 <= waited_s(result.sites[0]) < 40


def test_a_new_run_skips_nothing_although_the_last_one_was_stopped_in_the_middle():
    async def begin_again(sites):
        await script_worlds.until(lambda: sites[0].epoch >= 8, sites)
        for site in sites:
            site.is_off = True
            site.scope.cancel()
        await script_worlds.until(lambda: all(site.daemon is None for site in sites), sites)
        for site in sites:
            forget_script(train_config(site.peer, site.plan.swarm, site.identity).folder)
            site.trained.clear()
            site.is_off = False
        sites[1].loading_s = 12.0

    result = played(plan_of(1, TWO, []), begin_again)
    assert [(site.missed_epochs, site.repeated_epochs) for site in result.sites] == [(0, 0), (0, 0)]


def test_closing_rounds_keep_the_time_of_the_last_round_with_steps():
    async def during(sites):
        progress = lambda: sites[0].learning and sites[0].learning.progress  # noqa: E731
        await script_worlds.until(lambda: progress() and progress().state == "done", sites)
        assert progress().round_time.training_s > 0

    played(plan_of(1, TWO, []), during)
