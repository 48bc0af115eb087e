"""Forty random worlds of whole devices in each run of the suite; `make soak` plays thousands."""

import dataclasses

import pytest
from msgspec.structs import replace

from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.monitoring import device_status
from peer.store import snapshots
from peer.system.atomic import atomic_write
from tests.node import version_worlds, worlds

SEEDS = range(40)


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold(seed):
    worlds.play_seed(seed)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", [66, 102, 129, 1866])
def test_modest_ends_with_one_model_although_two_parts_finish(seed):
    worlds.play_seed(seed)


@pytest.mark.slow
def test_the_larger_part_of_a_modest_swarm_wins_although_it_has_restarted():
    larger, smaller = (0, 1, 2), (3, 4)
    cuts = [worlds.Fault(3.0, "cut", one, other, for_s=400.0) for one in larger for other in smaller]
    restarts = [worlds.Fault(300.0, "kill", one, for_s=5.0) for one in larger]
    plan = worlds.drawn(129)
    swarm = replace(plan.swarm, rounds=replace(plan.swarm.rounds, start_members=2))
    devices = worlds.played(dataclasses.replace(plan, swarm=swarm, faults=cuts + restarts))
    assert [device.learning.exchange.core.newest.reach for device in devices] == [3] * 5


def test_a_device_stays_done_although_an_earlier_write_still_waits_for_the_disk():
    worlds.play_seed(350)


def test_these_worlds_have_every_fault():
    assert {fault.kind for seed in SEEDS for fault in worlds.drawn(seed).faults} == set(worlds.FAULTS)


@pytest.mark.slow
def test_a_member_that_is_left_out_without_a_warning_is_found(monkeypatch):
    plan = dataclasses.replace(worlds.drawn(7), faults=[], speeds=[100.0, 4.0, 4.0])
    rounds = RoundSettings(total=worlds.LONG_ROUNDS, deadline_s=5.0, quorum=0.5)
    plan = dataclasses.replace(plan, swarm=replace(plan.swarm, rounds=rounds, method=MethodSettings(batch_size=256)))
    monkeypatch.setattr(device_status, "note_weights", lambda *arguments: None)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match=r"'device-1': \['device-0'\]")):
        worlds.played(plan)


def test_a_missing_fsync_is_found_and_the_failure_names_its_seed(monkeypatch, capsys):
    plan = worlds.drawn(0)
    power_cut = worlds.Fault(2 * max(plan.speeds), "power cut", device=0, for_s=1.0)
    monkeypatch.setattr(worlds, "drawn", lambda seed: dataclasses.replace(plan, faults=[power_cut]))
    monkeypatch.setattr(snapshots, "atomic_write", lambda *args, **kw: atomic_write(*args, **kw | {"durable": False}))
    assert worlds.main(["1"]) == 1
    printed = capsys.readouterr().err
    assert "a checkpoint is damaged" in printed
    assert "python -m tests.node.worlds --seed 0" in printed


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "seed", [0, 2, 187, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, *range(3, 9), 130, 262, 297))]
)
def test_versions_agree_and_none_is_lost(seed):
    worlds.play_seed(seed, version_worlds.WITH_VERSIONS)
