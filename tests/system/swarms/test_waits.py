"""Scripts that wait for the sites of their run, in the worlds of `waiting_worlds.py`."""

import time
from dataclasses import replace
from functools import partial

import pytest
import torch
import trio
from structlog.testing import capture_logs

from peer.errors import ConfigError
from peer.status.waiting import Wait
from peer.store.pause import Pause, clock_time
from peer.versions.completion import OFFLINE_WAIT_S
from peer.versions.until_done import judgement
from tests.node import waiting_worlds, worlds
from tests.node.script_worlds import until
from tests.node.waiting_worlds import EARLY, EPOCHS, SILENT_S, WITH_WAITS, Fault, check_steps, happen, plan_of
from tests.wording import mentions

TWO, THREE = (20, 20), (40, 40, 20)


def played(plan, during=None):
    return worlds.played(plan, worlds.Family("", None, partial(waiting_worlds.run, during=during)))


async def lose(site, sites, epoch=3):
    await until(lambda: site.epoch >= epoch, sites)
    site.is_off = True
    site.kill(0.0)


async def until_it_waits(site, sites):
    await until(lambda: site.learning.progress.wait.reason is Wait.MISSING_SITES, sites)
    return site.daemon.reporting.status().waiting_for


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(28))
def test_worlds_with_waits(seed):
    worlds.play_seed(seed, WITH_WAITS)


def test_two_cuts_change_no_bit():
    worlds.played(plan_of(1, TWO, [Fault("cut", (1,), 2, 0.11, 20.0), Fault("cut", (0,), 6, 0.02, 3.0)]), WITH_WAITS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("recipe", ["sgp", "a2cid2", "modest", "hops"])
def test_no_loop_runs_ahead_before_the_links_of_a_cut_end(recipe):
    async def during(sites):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(happen, Fault("cut", (0, 1), 2, for_s=SILENT_S + 2, is_silent=True), sites)
            await until(lambda: any(site.epoch >= 2 for site in sites), sites)
            await trio.sleep(SILENT_S + 1)
            assert max(site.epoch for site in sites) <= 5

    sites, _ = played(plan_of(1, (60,) * 4, [], recipe=recipe, method__local_steps=6), during)
    assert not any(check_steps(site, was_restarted=False) for site in sites)


@pytest.mark.slow
def test_these_worlds_expose_a_swarm_that_does_not_wait():
    with pytest.raises(AssertionError):
        worlds.played(plan_of(1, THREE, [Fault("cut", (2,), 2, 0.1, 20.0)], rounds__needs="none"), WITH_WAITS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", ["kill", "crash"])
def test_a_site_with_an_old_checkpoint_takes_the_last_mix_and_does_the_open_round_again(kind):
    with capture_logs() as logs:
        worlds.played(plan_of(1, TWO, [Fault(kind, (1,), 6, 0.1, 5.0)], checkpoint_every_s=3600.0), WITH_WAITS)
    assert [line["event"] for line in logs].count("round_rejoined") == 1


def test_a_kill_changes_no_bit_if_the_optimizer_has_no_state():
    settings = {"method__round_momentum": 0.5, "method__edition": 2, "method__local_epochs": 1}
    calm = replace(plan_of(1, TWO, [], checkpoint_every_s=3600.0, **settings), optimizer=torch.optim.SGD)
    _, undisturbed = played(calm)
    _, status = played(replace(calm, faults=[Fault("kill", (1,), 6, 0.1, 5.0)]))
    assert status.current.hash == undisturbed.current.hash


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("recipe", ["hops", "modest", "a2cid2"])
def test_any_operator_ends_the_wait_and_the_version_is_not_ready(recipe):
    async def during(sites):
        founder, south, _ = sites
        await until(lambda: south.epoch >= 1, sites)
        with pytest.raises(ConfigError, match="waits for no site"):
            await south.versions.end_wait()
        await lose(founder, sites)
        await trio.sleep(20.0)
        says = await until_it_waits(south, sites)
        assert mentions(says, "device-0 (offline) … less than a minute … 60 minutes … murmuration continue")
        assert south.epoch <= 7
        assert await south.versions.end_wait() == "device-0"

    with capture_logs() as logs:
        _, status = played(plan_of(1, (20, 60, 60), [], recipe=recipe), during)
    assert any(line["event"] == "sites_missing" and "device-0" in line["waits_for"] for line in logs)
    assert status.resting.flaw == "incomplete"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("epoch", "flaw"), [(3, "incomplete"), (EPOCHS - 1, "")])
def test_the_wait_expires_and_a_site_that_has_missed_a_tenth_makes_the_version_unready(epoch, flaw):
    async def during(sites):
        await lose(sites[2], sites, epoch)

    _, status = played(plan_of(1, THREE, [], rounds__site_wait_s=8.0), during)
    assert status.current.flaw == flaw
    assert judgement(status.current, is_default=True).result == ("failure" if flaw else "success")
    if flaw:
        assert mentions(status.in_words(), "not ready … lacked device-2 … export DIR --cid … export DIR -o model")


@pytest.mark.slow
def test_a_site_whose_loop_has_ended_is_not_awaited_and_makes_no_version_partial():
    async def during(sites):
        await until(lambda: sites[2].epoch >= EARLY, sites)
        sites[0].epoch_s = 3.0
        await until(lambda: sites[0].epoch > EARLY + 1, sites)
        await lose(sites[2], sites)

    sites, status = played(plan_of(1, (20, 20, 40), [], early=(2,)), during)
    assert not check_steps(sites[0], was_restarted=False)
    assert judgement(status.current, is_default=True).result == "success"


@pytest.mark.slow
def test_a_run_waits_for_a_paused_site_and_says_until_when():
    async def during(sites):
        await until(lambda: sites[1].epoch >= 3, sites)
        sites[1].daemon.pauses.set_pause(Pause(until_s=(until_s := time.time() + 900)))
        await trio.sleep(5.0)
        assert f"device-1 (paused until {clock_time(until_s)})" in await until_it_waits(sites[0], sites)
        sites[1].daemon.pauses.set_pause(None)

    sites, _ = played(plan_of(1, TWO, []), during)
    assert not check_steps(sites[0], was_restarted=False)


@pytest.mark.slow
def test_until_done_waits_only_its_own_limit():
    async def during(sites):
        await lose(sites[1], sites)
        await until_it_waits(sites[0], sites)
        began = trio.current_time()
        end = await sites[0].versions.until_done(sites[0].daemon.reporting.status)
        assert (end.result, trio.current_time() - began) == ("failure", pytest.approx(OFFLINE_WAIT_S, abs=5))
        assert mentions(end.says, "without device-1 … resumes")
        sites[1].is_off = False

    sites, _ = played(plan_of(1, TWO, []), during)
    assert not check_steps(sites[0], was_restarted=False)


@pytest.mark.slow
def test_a_site_that_returns_after_the_wait_makes_the_others_go_back():
    plan = plan_of(1, TWO, [], rounds__site_wait_s=5.0)

    async def during(sites):
        await lose(sites[1], sites)
        await until(lambda: sites[0].epoch >= 8, sites)
        sites[0].epoch_s, sites[1].is_off = 3.0, False
        await until(lambda: len(sites[1].steps) > 1 and sites[1].steps[1], sites)
        sites[0].epoch_s = 0.2

    _, status = played(plan, during)
    assert status.repeat_notes
    assert status.current.outcome == "Version 1 is ready"
