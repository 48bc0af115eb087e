"""Seeded worlds of loops that crash, stop, sleep and join late. They have no models and no daemons."""

import random
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import asdict
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from aggregation.param_space import ParamSpace, Segment
from aggregation.sites import Weighting
from aggregation.stages.pieces import Turns
from peer.core.run.position import Directions, Position
from peer.errors import TrainerError
from peer.script.following import Following
from peer.script.lifecycle import Event, Lifecycle, Phase
from peer.script.position.schedules import Point, Schedules
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.session import ScriptSession
from peer.script.state import LoopState
from peer.status.versions import VersionStatus
from peer.train.client.notices import BEHIND
from peer.train.client.outcome import ScriptEndRecord
from tests.core.run.test_loops import swarm_position
from tests.train.script.sites import new_swarm
from topology.registry import ComponentSpec

EPOCHS, TYPICAL = 8, 9
SCRIPT, FLOWER_APP = ComponentSpec("script"), ComponentSpec("script", {"flower": "app"})
METHOD = asdict(new_swarm().method)


def by_epochs_and_batches(swarm, loader, step, end_epoch):
    for epoch in swarm.epochs(EPOCHS):
        for batch in swarm.batches(loader):
            yield step(epoch, batch)
        end_epoch()


def by_epochs(swarm, loader, step, end_epoch):
    for epoch in swarm.epochs(EPOCHS):
        for batch in loader:
            yield step(epoch, batch)
        end_epoch()


def from_an_epoch(swarm, loader, step, end_epoch):
    for epoch in range(swarm.steps // len(loader), EPOCHS):
        for batch in loader:
            yield step(epoch, batch)
        end_epoch()


def from_a_step(swarm, loader, step, end_epoch):
    for number in range(swarm.steps, EPOCHS * len(loader)):
        yield step(*divmod(number, len(loader)))
        if (number + 1) % len(loader) == 0:
            end_epoch()


def by_range(swarm, loader, step, end_epoch):
    for number in swarm.range(EPOCHS * len(loader)):
        yield step(*divmod(number, len(loader)))
        if (number + 1) % len(loader) == 0:
            end_epoch()


def only_reading(swarm, loader, step, end_epoch):
    assert swarm.steps // len(loader) == 0
    for epoch in range(EPOCHS):
        for batch in loader:
            yield step(epoch, batch)
        end_epoch()


def optimizer():
    made = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    made._opt_called = True  # or a scheduler warns
    return made


def schedulers(length):
    """Both raise an error beyond their end."""
    return [lr_scheduler.OneCycleLR(optimizer(), 1.0, total_steps=total) for total in (EPOCHS * length, EPOCHS)]


def rates_of(scheduler):
    return [(scheduler.get_last_lr()[0], scheduler.step())[0] for _ in range(scheduler.total_steps)]


class Site:
    """Does with its cores what `LeaderSession` and `ScriptSteps` do. It checks the rates of each step."""

    def __init__(self, loop, length=TYPICAL, round_steps=TYPICAL, task=SCRIPT):
        self.loop, self.loader, self.round_steps, self.task = loop, range(length), round_steps, task
        self.rates = list(map(rates_of, schedulers(length)))
        self.saved, self.end, self.post, self.last_round = None, ScriptEndRecord(), None, None
        self.notices, self.taken, self.num_starts = [], [], 0
        self.start()

    def start(self):
        self.num_starts += 1
        self.schedulers = schedulers(len(self.loader))
        self.state = LoopState([*(one.optimizer for one in self.schedulers), *self.schedulers])
        if self.saved:
            self.state.load(self.saved)
        learner = SimpleNamespace(
            config=SimpleNamespace(**METHOD, task=self.task, protocol="rounds", total_rounds=0),
            method=SimpleNamespace(step_count=SimpleNamespace(steps=lambda *_: self.round_steps)),
            site=Weighting(typical=TYPICAL),
            turns=Turns(ParamSpace([Segment("w", 0, (1,), "weight")]), has_pieces=False),
            clock=lambda: 0.0,
            on_notice=lambda topic, _: self.notices.append(topic),
        )
        counter = SimpleNamespace(stop=lambda: SimpleNamespace(samples=1, batches=1))
        script = Script(None, len(self.loader), batch_size=1, by_epochs=self.loop is by_range or None)
        self.length = RoundLength(learner, script, counter)
        process = SimpleNamespace(state=self.state, guide=lambda given: setattr(self.state.cursor, "guidance", given))
        self.following = Following(learner, process, self.length, SimpleNamespace(summary=None))
        self.following.on_post = self.publish
        self.life, self.swarm = Lifecycle(self.end), ScriptSession(self.state)
        self.steps = self.loop(self.swarm, self.loader, self.step, self.schedulers[1].step)

    def publish(self, position):
        if not (self.post and self.post.predicts(position)):
            self.post = position

    def step(self, epoch, batch):
        """Return whether the step counts."""
        if self.state.cursor.encore.steps:
            self.schedulers[0].step()
            self.swarm.step()
            return False
        number = epoch * len(self.loader) + batch
        found = [one.optimizer.param_groups[0]["lr"] for one in self.schedulers]
        assert (self.state.steps, found) == (number, pytest.approx([self.rates[0][number], self.rates[1][epoch]]))
        self.taken.append(number)
        self.schedulers[0].step()
        self.swarm.step()
        return True

    def save(self):
        self.saved, self.end = self.state.dump(), self.life.record(self.state.steps, 0)

    def interrupt(self, event):
        self.life.note(event)
        if event is not Event.FAILS:
            self.save()
        self.start()

    def train(self, round, swarm, fault=None):
        if self.life.phase is not Phase.LOOP:
            return
        self.following.directions = Directions(swarm)
        self.length.begin()
        self.following.begin(round)
        self.state.begin_steps()
        if self.following.needs_restart:
            self.interrupt(Event.STOP)
            self.train(round, swarm)
            return
        for number, _ in enumerate(filter(None, self.steps), start=1):
            self.last_round = round
            self.length.count()
            self.following.note_step(is_first=number == 1)
            if fault and number == 2:
                self.interrupt(fault)
                self.train(round, swarm)
                return
            if number >= self.length.steps_of_turn:
                break
        else:
            self.life.note(Event.LOOP_ENDS)
            self.following.note_end()
        self.state.accept_steps()


def play(steady, site, rounds, absent=()):
    for round in range(rounds):
        steady.train(round, site.post)
        if round not in absent:
            site.train(round, steady.post)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("loop", [by_epochs_and_batches, by_epochs, from_an_epoch, from_a_step, by_range])
@pytest.mark.parametrize("round_steps", [3, 5, TYPICAL, 2 * TYPICAL])
def test_after_any_faults_each_step_has_its_rate_and_the_loops_end_together(loop, round_steps):
    for seed in range(6):
        rng = random.Random(seed)
        steady, *others = sites = [Site(loop, rng.randint(6, 13), round_steps) for _ in range(3)]
        back_at = {site: rng.randrange(4) for site in others}
        for round in range(4 * EPOCHS):
            for site in sites:
                if round < back_at.get(site, 0):
                    continue
                is_exposed = site is not steady and steady.life.phase is Phase.LOOP
                fault = (
                    rng.choice([Event.FAILS, Event.STOP, Event.SIGNAL_ENDS_LOOP, *[None] * 9]) if is_exposed else None
                )
                site.train(round, swarm_position(one.post for one in sites if one.post and one is not site), fault)
                if rng.random() < 0.5:
                    site.save()
                if is_exposed and rng.random() < 0.15:
                    back_at[site] = round + rng.randint(2, 6)
        assert steady.taken == list(range(EPOCHS * len(steady.loader))), seed
        assert {site.life.phase for site in sites} == {Phase.WAITING}, seed
        for site in others:
            if loop in (by_epochs_and_batches, by_range):
                assert site.last_round <= steady.last_round, seed
            assert site.last_round <= max(steady.last_round, back_at[site]) + TYPICAL // round_steps + 1, seed


@pytest.mark.parametrize(("loop", "starts"), [(by_epochs_and_batches, 1), (by_epochs, 1), (from_an_epoch, 2)])
def test_a_site_that_has_slept_skips_and_posts_its_missed_epochs(loop, starts):
    site = Site(loop)
    play(Site(loop), site, EPOCHS + 1, absent=(2, 3, 4))
    assert sorted({step // TYPICAL for step in site.taken}) == [0, 1, 5, 6, 7]
    assert (site.post.missed_epochs, site.num_starts) == (3, starts)


@pytest.mark.parametrize(("loop", "task", "num_notices"), [(only_reading, SCRIPT, 1), (by_epochs, FLOWER_APP, 0)])
def test_a_loop_that_cannot_follow_and_a_flower_app_keep_their_steps(loop, task, num_notices):
    site = Site(loop, task=task)
    play(Site(loop), site, 2 * EPOCHS, absent=range(4))
    assert (len(site.taken), site.notices.count(BEHIND)) == (EPOCHS * TYPICAL, num_notices)


def test_unequal_sites_end_together_even_with_fixed_local_steps(monkeypatch):
    monkeypatch.setitem(METHOD, "local_steps", 4)
    large, small = (Site(by_epochs_and_batches, length, round_steps=4) for length in (12, 7))
    play(large, small, 4 * EPOCHS, absent=range(5, 9))
    assert large.last_round == small.last_round == EPOCHS * TYPICAL // 4 - 1


def test_a_site_that_joins_after_the_end_trains_all_epochs_even_if_it_is_stopped():
    steady, site = Site(by_epochs), Site(by_epochs)
    play(steady, site, EPOCHS + 4, absent=range(EPOCHS + 1))
    site.interrupt(Event.STOP)
    for round in range(EPOCHS + 4, 3 * EPOCHS):
        site.train(round, steady.post)
    assert site.taken == steady.taken


def test_one_member_cannot_move_the_swarm_and_an_ended_loop_does_not_hold_it_back():
    honest, ended = Position(round=5, steps=50.0, pace=10.0), Position(round=2, steps=20.0, has_ended=True)
    assert swarm_position([honest, honest.at(7), Position(steps=1e9)]).at(9).steps == 90
    assert swarm_position([ended, ended, honest]) == honest


def test_status_names_the_missed_epochs():
    status = VersionStatus(state="training", missed_epochs=(("north", 10.0), ("south", 0.5)))
    assert "10 at north, 0.5 at south" in status.in_words()


def test_a_scheduler_from_the_scripts_own_checkpoint_does_not_move():
    scheduler = lr_scheduler.ExponentialLR(optimizer(), 0.5)
    scheduler.last_epoch = 5000
    schedules = Schedules([scheduler])
    schedules.learn(Point(10, 1))
    schedules.move(Point(20, 2))
    assert (scheduler.last_epoch, schedules.is_one_left_out) == (5000, True)


def test_the_state_at_a_rounds_start_has_no_copy_of_large_tensors(monkeypatch):
    monkeypatch.setattr("peer.script.copies.MAX_COPIED", 4)
    layer = torch.nn.BatchNorm1d(2)
    state = LoopState([layer])
    state.step()
    state.begin_steps()
    layer(torch.ones(3, 2))
    state.load(state.dump())
    assert (layer.num_batches_tracked, layer.running_mean[0].item()) == (0, pytest.approx(0.1))


def test_a_step_back_keeps_the_reduction_of_a_plateau():
    scheduler = lr_scheduler.ExponentialLR(optimizer(), 0.5)
    schedules = Schedules([scheduler.optimizer, scheduler, lr_scheduler.ReduceLROnPlateau(scheduler.optimizer)])
    for _ in range(5):
        scheduler.step()
    scheduler.optimizer.param_groups[0]["lr"] *= 0.1
    schedules.learn(Point(5, 1))
    schedules.move(Point(3, 1))
    assert scheduler.optimizer.param_groups[0]["lr"] == pytest.approx(0.1 / 8)


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_second_phase_with_accumulated_batches_resumes_inside_its_epoch(shuffle):
    def loop(swarm):
        for phase, epochs in enumerate((1, 2)):
            for epoch in swarm.epochs(epochs):
                for number, _ in enumerate(swarm.batches(DataLoader(range(6), shuffle=shuffle))):
                    if number % 2:
                        swarm.step()
                        yield phase, epoch

    first, second = LoopState(), LoopState()
    steps = loop(ScriptSession(first))
    assert [next(steps) for _ in range(4)] == [(0, 0)] * 3 + [(1, 0)]
    second.load(first.dump())
    assert list(loop(ScriptSession(second))) == list(steps) == [(1, 0)] * 2 + [(1, 1)] * 3


def test_wrong_calls_name_the_right_loop():
    swarm = ScriptSession(LoopState())
    with pytest.raises(TrainerError, match="number of epochs"):
        swarm.epochs(range(3))
    with pytest.raises(TrainerError, match=r"inside `for epoch in swarm\.epochs"):
        list(swarm.batches([1]))


@pytest.mark.parametrize(("factor", "num_notices"), [(1.0, 0), (0.5, 1)])
def test_a_restart_says_once_that_a_factor_does_not_apply_twice(factor, num_notices):
    def scaled(swarm, *arguments):
        site.schedulers[0].optimizer.param_groups[0]["weight_decay"] *= factor
        yield from by_epochs_and_batches(swarm, *arguments)

    site = Site(scaled, TYPICAL, 3)
    site.schedulers[0].optimizer.param_groups[0]["weight_decay"] = 1.0
    site.state.cursor.new_rates.begin_stretch()
    site.train(0, None)
    site.interrupt(Event.STOP)
    site.train(1, None)
    site.train(2, None)
    assert site.schedulers[0].optimizer.param_groups[0]["weight_decay"] == factor
    assert site.notices.count("script_rates_restored") == num_notices
