"""`swarm.batches`, `swarm.range`, phases that skip, encores, and the parameters that a site trains. No daemon runs."""

import io
from itertools import islice
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import SGD, lr_scheduler
from torch.utils.data import DataLoader

from peer.core.run.position import Cadence, Position, Trained
from peer.core.scores import SwarmScore
from peer.errors import TrainerError
from peer.script.position.place import Guidance
from peer.script.process import ScriptProcess
from peer.script.session import ScriptSession
from peer.script.state import LoopState
from peer.script.trained import TrainedWatch
from peer.status.notices import Notices
from peer.train.client.notices import NO_LONGER_TRAINED
from peer.versions.run.trained import OtherLoop, TrainedComparison

LOADER = DataLoader(range(20), batch_size=4)
EACH_STEP, IDLE = Cadence(per_step=1), Cadence()


def alone():
    return ScriptSession(LoopState())


def goal(steps, **more):
    return Guidance(Position(steps=steps, pass_steps=5, epoch_steps=5, **more), pass_steps=5)


def test_batches_stands_where_the_loader_stood():
    swarm = alone()
    batches = swarm.batches(LOADER)
    assert (len(batches), batches.dataset, batches.sampler, batches.batch_size) == (5, range(20), LOADER.sampler, 4)
    assert [(next(iter(batches))[0].item(), len(list(batches))) for _ in swarm.epochs(2)] == [(0, 4)] * 2


def test_a_resumed_epoch_has_the_whole_length_and_a_stream_has_none():
    state = LoopState()
    state.cursor.guidance, swarm = goal(3), ScriptSession(state)
    for _ in swarm.epochs(1):
        batches, stream = swarm.batches(LOADER), swarm.batches(iter("ab"))
        assert (len(batches), len(list(batches)), bool(stream)) == (5, 2, True)
    with pytest.raises(TypeError, match="no length"):
        len(stream)


def test_range_counts_each_phase_from_0_and_may_stand_inside_an_epoch():
    swarm = alone()
    assert [list(swarm.range(2)), list(swarm.range(0)), list(swarm.range(3))] == [[0, 1], [], [0, 1, 2]]
    assert [list(swarm.range(2)) for _ in swarm.epochs(2)] == [[0, 1]] * 2
    for _ in swarm.epochs(9):
        break
    assert (list(swarm.range(1)), swarm._state.cursor.num_phases) == ([0], 6)
    with pytest.raises(TrainerError, match="number of steps"):
        swarm.range(1e3)


def test_only_a_whole_last_epoch_exhausts_the_loop():
    def is_exhausted(last_batch, last_epoch):
        state = LoopState()
        swarm = ScriptSession(state)
        for epoch in swarm.epochs(2):
            for number, _ in enumerate(swarm.batches(LOADER)):
                swarm.step()
                if (epoch, number) == (1, last_batch):
                    break
            if epoch == last_epoch:
                break
        return state.cursor.is_exhausted

    assert [is_exhausted(None, None), is_exhausted(2, None), is_exhausted(None, 0)] == [True, False, False]


def test_a_place_in_the_script_is_parsed_once(monkeypatch):
    parsed = []
    monkeypatch.setattr("peer.script.session.loop_start", lambda depth: parsed.append(depth))
    state = LoopState()
    state.cursor.guidance, swarm = Guidance(), ScriptSession(state)
    assert ({swarm.steps for _ in range(9)}, len(parsed)) == ({0}, 1)


class TwoPhases:
    """Two epochs and then three, each phase with its own optimizer and scheduler."""

    def __init__(self, guidance=None, saved=None):
        self.model = nn.Linear(1, 1)
        self.optimizers = [SGD(self.model.parameters(), 1.0) for _ in range(2)]
        self.schedulers = [
            lr_scheduler.OneCycleLR(one, 1.0, n) for one, n in zip(self.optimizers, (10, 15), strict=True)
        ]
        self.state = LoopState([*self.optimizers, *self.schedulers], model=self.model)
        if saved:
            self.state.load(saved)
        self.state.cursor.guidance, self.swarm = guidance, ScriptSession(self.state)
        self.rates, self.last_epochs = {}, []

    def run(self, until=None):
        for optimizer, scheduler, epochs in zip(self.optimizers, self.schedulers, (2, 3), strict=True):
            for epoch in self.swarm.epochs(epochs):  # noqa: B007  read after the loop
                for _ in self.swarm.batches(LOADER):
                    self.model(torch.ones(1)).backward()
                    optimizer.step()
                    if not self.state.cursor.encore.steps:
                        self.rates[self.swarm.steps] = optimizer.param_groups[0]["lr"]
                    scheduler.step()
                    self.swarm.step()
                    if self.swarm.steps == until:
                        return self
            self.last_epochs.append(locals().get("epoch"))
        return self


@pytest.mark.parametrize("saved_at", [None, 3, 12])
def test_a_skip_moves_the_scheduler_of_a_second_phase_at_a_members_cadence(saved_at):
    saved = saved_at and TwoPhases().run(saved_at).state.dump()
    site = TwoPhases(goal(17, phase=2, phase_cadences=(IDLE, EACH_STEP), cadences=(IDLE, IDLE)), saved).run()
    assert site.rates == {step: rate for step, rate in TwoPhases().run().rates.items() if step >= 17}


@pytest.mark.parametrize(("of_member", "is_left_out"), [((), False), ((IDLE,), False), ((None,), True)])
def test_no_scheduler_moves_at_a_cadence_that_no_site_has_seen(of_member, is_left_out):
    scheduler = lr_scheduler.ExponentialLR(SGD([torch.zeros(1)], 1.0), 0.1)
    state = LoopState([scheduler])
    state.cursor.guidance = goal(15, phase=1, phase_cadences=of_member)
    assert next(ScriptSession(state).epochs(9)) == 3
    assert (scheduler.last_epoch, state.cursor.schedules.is_one_left_out) == (0, is_left_out)


@pytest.mark.parametrize(
    ("saved_at", "guidance"),
    [(3, goal(25, has_ended=True)), (None, Guidance(is_over=True, has_loop_ended=True, wants_encores=True))],
    ids=["the others have ended", "it has ended"],
)
def test_a_loop_without_steps_gets_an_encore_that_changes_nothing(saved_at, guidance):
    site = TwoPhases(guidance, TwoPhases().run(saved_at).state.dump())
    weight = site.model.weight.item()
    site.run()
    assert (site.last_epochs, site.rates, site.swarm.steps, site.model.weight.item()) == ([1, 2], {}, 25, weight)


def test_an_ended_loop_gets_no_encore_unasked():
    site = TwoPhases(Guidance(is_over=True, has_loop_ended=True), TwoPhases().run().state.dump())
    site.state.cursor.prevent_empty_loop()
    assert (site.swarm.steps, site.run().last_epochs) == (25, [None, None])


@pytest.mark.parametrize("wants_encores", [False, True])
def test_a_finished_phase_gets_an_encore_only_after_a_failure(wants_encores):
    site = TwoPhases(Guidance(wants_encores=wants_encores), TwoPhases().run(12).state.dump()).run()
    assert site.last_epochs == [1 if wants_encores else None, 2]
    assert site.rates == {step: rate for step, rate in TwoPhases().run().rates.items() if step >= 12}


def test_the_lines_between_finished_phases_leave_the_resumed_model_alone():
    site = TwoPhases(saved=TwoPhases().run(12).state.dump())
    weight = site.model.weight.item()
    assert list(site.swarm.epochs(2)) == []
    nn.init.zeros_(site.model.weight)
    next(site.swarm.epochs(3))
    assert site.model.weight.item() == weight


def test_the_state_of_release_0_9_resumes_at_the_cadence_that_it_shows():
    def made():
        optimizer = SGD([torch.zeros(1)], 1.0)
        return optimizer, lr_scheduler.ExponentialLR(optimizer, 0.5)

    old = made()
    for one in old:
        one.step()
    place = {"steps": 10, "epoch": 1, "epoch_start": 5, "epoch_steps": 5, "batches": 5, "is_last_batch": True}
    torch.save((10, [one.state_dict() for one in old], place), file := io.BytesIO())
    state = LoopState(kept := made())
    state.load(file.getvalue())
    assert (next(ScriptSession(state).epochs(4)), kept[0].param_groups[0]["lr"]) == (2, 0.25)


def test_a_notice_names_the_parameters_whose_optimizer_a_restart_has_lost():
    model, notices = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1)), []
    head = SGD(model[1].parameters(), 0.1)
    process = ScriptProcess(model, LoopState([head], model=model))
    process.state.trained = tuple(name for name, _ in model.named_parameters())
    watch = TrainedWatch(process, lambda *notice: notices.append(notice))
    for optimizer in (head, head, SGD(model.parameters(), 0.1)):
        optimizer.step()
        watch.note_step(1)
        watch.note_round()
    assert [(topic, "0.bias, 0.weight" in says, bool(says)) for topic, says in notices] == [
        (NO_LONGER_TRAINED, True, True),
        (NO_LONGER_TRAINED, False, False),
    ]
    assert watch.summary.entries == 4


@pytest.mark.parametrize(
    ("later", "is_named"),
    [
        (SimpleNamespace(seconds=9, rounds=9, ends=(False, False)), True),
        (SimpleNamespace(seconds=1, rounds=9, ends=(False, False)), False),
        (SimpleNamespace(seconds=9, rounds=1, ends=(False, False)), False),
        (SimpleNamespace(seconds=9, rounds=9, ends=(False, True)), False),
        (SimpleNamespace(seconds=0, rounds=0, ends=(True, True)), True),
    ],
)
def test_a_notice_names_a_site_that_keeps_training_other_parameters(later, is_named):
    notices, whole, head = Notices(), Trained(562, 1), Trained(34, 2)
    comparison = TrainedComparison(notices)
    others = {"north": OtherLoop(whole, is_over=False), "south": OtherLoop(head, is_over=later.ends[1])}
    comparison.update(Position(trained=whole), others, 0.0)
    comparison.update(Position(later.rounds, trained=whole, has_ended=later.ends[0]), others, later.seconds)
    assert [one.says.split(": ")[-1] for one in notices.all()] == ["562 here, 34 at south."] * is_named


@pytest.mark.parametrize("saved_at", [5, 7])
def test_a_restart_freezes_no_network_that_a_gan_has_frozen_for_a_moment(saved_at):
    def run(saved=None):
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        optimizers = [SGD(network.parameters(), 0.1) for network in model]
        state = LoopState(optimizers, model=model)
        if saved:
            state.load(saved)
        state.cursor.start(5, repeats_epoch=True)
        while state.steps <= saved_at:
            assert all(one.requires_grad for one in model.parameters())
            for optimizer, other in zip(optimizers, reversed(model), strict=True):
                other.requires_grad_(False)
                optimizer.step()
                other.requires_grad_(True)
            state.step()
            if state.steps == saved_at:
                state.begin_steps()
        return state.dump()

    run(run())


def test_a_layer_that_was_frozen_before_an_epoch_stays_frozen():
    site = TwoPhases()
    site.model.bias.requires_grad_(False)
    assert not TwoPhases(saved=site.run(7).state.dump()).run().model.bias.requires_grad


def test_the_scheduler_of_a_kept_object_may_have_a_function():
    def made():
        scheduler = lr_scheduler.ExponentialLR(SGD([torch.zeros(1)], 1.0), 0.5)
        scheduler.shapes = [lambda: 1]
        return scheduler, LoopState([SimpleNamespace(scheduler=scheduler, state_dict=dict, load_state_dict=len)])

    (scheduler, state), (resumed, new_state) = made(), made()
    for one in (scheduler.optimizer, scheduler, state):
        one.step()
    new_state.load(state.dump())
    assert (resumed.last_epoch, resumed.shapes[0]()) == (1, 1)


def test_an_optimizer_outside_keep_may_get_new_parameters():
    optimizers = [SGD([torch.zeros(1)], 1.0) for _ in range(2)]
    state, resumed = (LoopState([lr_scheduler.ExponentialLR(one, 0.5)]) for one in optimizers)
    optimizers[0].add_param_group({"params": torch.zeros(1)})
    state.step()
    resumed.load(state.dump())
    assert resumed.steps == 1


@pytest.mark.parametrize("base", [list, DataLoader])
def test_a_kept_sampler_that_saves_no_position_repeats_its_epoch(base):
    class Sampler(base):
        state_dict, load_state_dict = dict, len

    def run(state, until):
        for _ in state.cursor.epochs(3):
            for _ in state.parts[0]:
                state.step()
                if state.steps == until:
                    return

    state, resumed = (LoopState([Sampler(range(5))]) for _ in range(2))
    run(state, until=7)
    resumed.load(state.dump())
    run(resumed, until=None)
    assert resumed.steps == 15


class Shards:
    """Each pass reads the next shard."""

    passes = 0

    def __len__(self):
        return 4

    def __iter__(self):
        self.passes += 1
        return iter("abc"[self.passes - 1] * 4)

    def state_dict(self):
        return self.passes

    def load_state_dict(self, passes):
        self.passes = passes


def plain_passes(cursor, shards):
    cursor.start(len(shards), repeats_epoch=True)
    for _ in range(cursor.steps // len(shards), 3):
        yield from shards


def passes_that_end_by_break(cursor, shards):
    for _ in cursor.epochs(3):
        yield from islice(cursor.batches(shards), len(shards))


@pytest.mark.parametrize("loop", [plain_passes, passes_that_end_by_break])
def test_a_restart_uses_up_no_pass_of_a_kept_loader(loop):
    state, resumed = (LoopState([Shards()]) for _ in range(2))
    for _ in islice(loop(state.cursor, state.parts[0]), 4):
        state.step()
    resumed.load(state.dump())
    seen = ""
    for shard in loop(resumed.cursor, resumed.parts[0]):
        seen += shard
        resumed.step()
    assert seen == "bbbbcccc"


@pytest.mark.parametrize("saved_at", [7, 10])
@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(("new_rate", "expected"), [(0.5, 0.25), (0.0625, 0.0625)])
def test_a_restart_keeps_a_new_rate_of_the_lines_after_join(saved_at, kind, new_rate, expected):
    def rates(rate, saved=None):
        optimizer = SGD([torch.zeros(1)], 1.0)
        state = LoopState([optimizer])
        if saved:
            state.load(saved)
        state.cursor.guidance = Guidance()
        (group,) = optimizer.param_groups
        group["lr"] = kind(rate)
        for _ in state.cursor.epochs(3):
            for _ in LOADER:
                if state.steps == 2:
                    group["lr"] /= 2
                state.step()
                yield float(group["lr"]), state.dump()

    *_, (_, saved) = islice(rates(0.5), saved_at)
    assert {rate for rate, _ in rates(new_rate, saved)} == {expected}


def rates_of_a_loop(loop, first, second, saved=None, until=12):
    """Return the rate of each step, and the last state. A rate is a number to set, or a function of the present one."""
    model = torch.nn.Linear(1, 1)
    optimizer = SGD(model.parameters(), 1.0)
    state, (group,), rates = LoopState([optimizer], model=model), optimizer.param_groups, []
    if saved:
        state.load(saved)
    state.cursor.guidance = Guidance()
    for change in (first, second):
        group["lr"] = change(group["lr"]) if callable(change) else change
        for _ in state.cursor.numbers(6) if loop == "phases" else range(12):
            optimizer.step()
            if len(rates) == until:
                return rates, state.dump()
            rates.append(group["lr"])
            state.step()
            group["lr"] *= 0.5 if state.steps == 7 else 1.0
            state.begin_steps()
    return rates, None


def halved(rate):
    return rate / 2


@pytest.mark.parametrize(
    ("loop", "before", "now", "expected"),
    [
        ("plain", (0.5, float), (0.5, float), 0.25),
        ("plain", (0.5, float), (0.1, float), 0.1),
        ("plain", (halved, float), (halved, float), 0.25),
        ("phases", (halved, halved), (halved, halved), 0.125),
        ("phases", (0.5, 0.2), (0.5, 0.3), 0.3),
        ("phases", (0.5, 0.2), (0.4, 0.2), 0.1),
        ("phases", (0.5, float), (0.5, float), 0.25),
    ],
)
def test_only_a_change_that_differs_from_the_last_start_gives_a_new_rate(loop, before, now, expected):
    _, saved = rates_of_a_loop(loop, *before, until=8)
    rates, saved = rates_of_a_loop(loop, *now, saved, until=2)
    assert {*rates, *rates_of_a_loop(loop, *now, saved, until=1)[0]} == {expected}


def test_a_restarted_script_notices_an_arrival_once():
    def arrivals(state, *scores):
        return [state.note_score(score) or ScriptSession(state).take_arrival() for score in scores]

    first, second = LoopState(), LoopState()
    assert arrivals(first, SwarmScore(num_sites=2)) == [False]
    second.load(first.dump())
    scores = SwarmScore(), SwarmScore(lacks_site=True, num_sites=3), SwarmScore(num_sites=3), SwarmScore(num_sites=3)
    assert arrivals(second, *scores) == [False, False, True, False]
