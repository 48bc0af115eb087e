"""A script's moving average gets the swarm's models, whatever its rule of updating."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from peer.errors import TrainerError
from peer.script.moving_average import averages_of, following
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.process import swapped
from peer.script.state import LoopState
from peer.script.watches import LocalAverageWatch


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(9, 12), nn.BatchNorm1d(12), nn.Linear(12, 3))


def vector(model):
    return parameters_to_vector(model.parameters()).detach().clone()


@torch.no_grad()
def load(model, values):
    for parameter, part in zip(model.parameters(), values.split([p.numel() for p in model.parameters()]), strict=True):
        parameter.copy_(part.view_as(parameter))


def mix(model, averages, shared):
    """Do what a session does after a mix. The next steps start elsewhere, as with momentum."""
    load(model, shared + 0.01)
    with following(averages, swapped(model, lambda: load(model, shared)), is_mixed=True):
        pass


def drift(model):
    load(model, vector(model) + 0.02 + 0.02 * torch.randn(len(vector(model))))


RULES = {
    "ema": lambda model: AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9)),
    "slow": lambda model: AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.999), use_buffers=True),
    "equal": AveragedModel,
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(("every", "steps"), [(1, 10), (4, 10), (1, 300)])
@pytest.mark.parametrize("is_late", [False, True], ids=["before the step", "after the step"])
def test_the_average_is_that_of_the_shared_models(rule, every, steps, is_late):
    model, twin = network(), network()
    average, wanted = RULES[rule](model), RULES[rule](twin)
    (followed,) = averages = averages_of(average, model)
    mix(model, averages, vector(model))
    is_pending = False
    for _ in range(3):
        shared = vector(model) + 0.1 * torch.randn(len(vector(model)))
        load(twin, shared)
        for step in range(steps):
            if is_pending:
                average.update_parameters(model)
                wanted.update_parameters(twin)
            drift(model)
            is_pending = is_late and step % every == 0
            if not is_late and step % every == 0:
                average.update_parameters(model)
                wanted.update_parameters(twin)
            followed.observe()
        mix(model, averages, shared)
        torch.testing.assert_close(vector(average), vector(wanted), atol=1e-3, rtol=0)


def test_a_new_copy_gets_the_first_weights_of_the_swarm_and_a_loaded_one_stays():
    model = network()
    new, loaded = copy.deepcopy(model), copy.deepcopy(model)
    drift(loaded)
    before, first = vector(loaded), torch.randn(len(vector(model)))
    mix(model, averages_of([new, loaded], model), first)
    torch.testing.assert_close(vector(new), first)
    assert torch.equal(vector(loaded), before)


def test_values_that_the_script_loads_into_its_average_stay():
    model = network()
    average = RULES["ema"](model)
    averages = averages_of(average, model)
    drift(model)
    average.update_parameters(model)
    averages[0].observe()
    load(average, loaded := torch.randn(len(vector(model))))
    averages[0].observe()
    mix(model, averages, vector(model))
    assert torch.equal(vector(average), loaded)


def test_an_update_inside_shared_stays():
    model = network()
    average = AveragedModel(model)
    averages = averages_of(average, model)
    shared = torch.randn(len(vector(model)))
    with following(averages, swapped(model, lambda: load(model, shared))):
        average.update_parameters(model)
    drift(model)
    averages[0].observe()
    mix(model, averages, 2 * shared)
    assert torch.equal(vector(average), shared)


def test_shadows_follow_the_one_of_two_alike_modules_that_they_have_copied():
    model = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
    shadows = SimpleNamespace(shadow_params=[one.detach().clone() for one in model[1].parameters()])
    first = torch.randn(40)
    mix(model, averages_of(shadows, model), first)
    torch.testing.assert_close(parameters_to_vector(shadows.shadow_params), first[20:])


def test_a_network_that_is_frozen_for_a_while_is_still_followed_and_restored():
    model = network()
    average = AveragedModel(model)
    averages = averages_of(average, model)
    drift(model)
    average.update_parameters(model)
    model.requires_grad_(False)
    averages[0].observe()
    mix(model, averages, shared := torch.randn(len(vector(model))))
    torch.testing.assert_close(vector(average), shared)
    assert torch.equal(vector(model), shared + 0.01)


def test_a_restart_between_the_steps_and_the_mix_loses_nothing():
    def script():
        model = network()
        average = RULES["ema"](model)
        return model, average, LoopState((), averages_of(average, model))

    model, average, state = script()
    for _ in range(5):
        drift(model)
        average.update_parameters(model)
        state.averages[0].observe()
    again, resumed, resumed_state = script()
    resumed_state.load(LoopState().dump())  # as release 0.7.0 has saved it
    resumed_state.load(state.dump())
    shared = torch.randn(len(vector(model)))
    mix(model, state.averages, shared)
    mix(again, resumed_state.averages, shared)
    assert torch.equal(vector(resumed), vector(average))


@pytest.mark.parametrize("given", [0.999, nn.Linear(2, 2), "model"])
def test_anything_but_a_copy_is_rejected(given):
    model = network()
    with pytest.raises(TrainerError, match="`average` is a copy of the model"):
        averages_of(model if given == "model" else given, model)


def test_a_notice_names_only_the_changing_copies_that_nothing_trains_or_follows():
    model = network()
    teacher, frozen, personal, followed, best, model_ema = (copy.deepcopy(model) for _ in range(6))
    optimizer = torch.optim.SGD(personal.parameters(), lr=0.1)
    ScriptOptimizers(model)  # as `join` does
    watch = LocalAverageWatch(model, [optimizer, teacher, frozen, personal, followed], averages_of(followed, model))
    assert not watch.check()
    for one in (teacher, personal, followed, best, model_ema):
        drift(one)
    assert "teacher (Sequential), model_ema (Sequential) seems to be a moving average" in watch.check()
    assert not watch.check()
