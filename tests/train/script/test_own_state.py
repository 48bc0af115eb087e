"""A script's defaults, modes and caches stay its own, and do not reach the trainer."""

import contextlib
import gc

import pytest
import torch
from torch import nn

from peer.script.master_weights import MasterWeights
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.process import ScriptProcess, swapped
from peer.script.script import Script
from peer.script.sharpness import Ball, SecondGradient
from peer.script.state import LoopState
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play


@contextlib.contextmanager
def default_dtype(dtype):
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(before)


DEFAULTS = {
    "float64": lambda: default_dtype(torch.float64),
    "bfloat16": lambda: default_dtype(torch.bfloat16),
    "device": lambda: torch.device("meta"),
    "autocast": lambda: torch.autocast("cpu"),
}


def current_defaults():
    return torch.empty(0).dtype, torch.empty(0).device, torch.is_autocast_enabled("cpu")


def adam_steps(model, target):
    """The steps are the same under all defaults."""
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    while True:
        with torch.device("cpu"), default_dtype(torch.float32):
            optimizer.zero_grad()
            loss = sum((one - target).square().mean() for one in model.parameters())
            loss.backward()
            optimizer.step()
        yield loss


def swarm_result(folder, defaults, recipe):
    seen = set()

    def evaluate(model):
        seen.add(current_defaults())
        return 1.0

    torch.manual_seed(1)
    swarm, sites = new_swarm(recipe, local_steps=2), []
    models = [nn.Linear(80, 70) for _ in range(2)]
    models[1].load_state_dict(models[0].state_dict())
    with defaults:
        before = current_defaults()
        for place, model in enumerate(models):
            script = Script(model, 4 + place, ScriptProcess(model, LoopState()).evaluated(evaluate))
            sites.append(Site(folder / "ab"[place], swarm, script, adam_steps(model, 1 + place)))
        play(sites, swarm, rounds=5)
        sites[0].trainer.checkpoint()
        assert seen == {before} == {current_defaults()}
    return models[0].weight.detach()


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("recipe", ["hops", "monna"])
@pytest.mark.parametrize("name", DEFAULTS)
def test_a_scripts_defaults_change_no_bit_of_the_mix(tmp_path, monkeypatch, name, recipe):
    lower_thresholds(monkeypatch, changes_from=1000)
    expected = swarm_result(tmp_path / "usual", contextlib.nullcontext(), recipe)
    assert torch.equal(swarm_result(tmp_path / name, DEFAULTS[name](), recipe), expected)


class Merging(nn.Module):
    """Merges its adapter in evaluation mode, as the layers of loralib do."""

    def __init__(self):
        super().__init__()
        self.frozen = nn.Parameter(torch.ones(4), requires_grad=False)
        self.adapter = nn.Parameter(torch.full((4,), 0.5))
        self.is_merged = False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.frozen.data += -self.adapter.data if mode else self.adapter.data
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, inputs):
        return inputs * (self.frozen if self.is_merged else self.frozen + self.adapter)


def test_each_layer_returns_to_its_mode_after_evaluate():
    shared = nn.Dropout()
    model = nn.Sequential(Merging(), nn.Sequential(shared), nn.Sequential(nn.Identity(), shared).eval())
    shared.train()
    before = [layer.training for layer in model.modules()]
    evaluate = ScriptProcess(model, LoopState()).evaluated(lambda model: model(torch.ones(4)).sum().item())
    assert evaluate(model).score == 6.0
    assert [layer.training for layer in model.modules()] == before
    assert not model[0].is_merged


def test_a_merged_layer_follows_other_weights():
    """The script validates inside `shared`, and returns to training mode only after the block."""
    layer = Merging()
    with swapped(layer, lambda: layer.adapter.data.fill_(2.0)):
        assert layer.eval()(torch.ones(4)).tolist() == 4 * [3.0]
    assert not layer.training
    assert layer(torch.ones(4)).tolist() == 4 * [1.5]
    assert layer.train().frozen.tolist() == 4 * [1.0]


def test_the_rounding_of_a_merge_is_no_change_of_frozen_weights(tmp_path):
    torch.manual_seed(0)
    model = Merging()
    first = 0.1 * torch.randn(4)
    model.frozen.data.copy_(first)
    evaluate = ScriptProcess(model, LoopState()).evaluated(lambda _: 1.0)
    swarm, steps = new_swarm(local_steps=1), iter(lambda: 1.0, None)
    site = Site(tmp_path / "a", swarm, Script(model, 4, evaluate, unfreezes=False), steps)
    play([site], swarm, rounds=2)
    assert not torch.equal(model.frozen, first)
    assert not site.trainer.learner.state.local.changed


def test_autocast_forgets_the_weights_from_before_a_swap():
    layer, inputs = nn.Linear(1, 1, bias=False), torch.ones(1)
    nn.init.ones_(layer.weight)
    with torch.autocast("cpu"):
        with swapped(layer, lambda: layer.weight.data.fill_(2.0)):
            assert layer(inputs).item() == 2.0
        assert layer(inputs).item() == 1.0


def test_sam_climbs_and_returns_inside_autocast():
    torch.manual_seed(0)
    model, inputs, losses = nn.Linear(8, 1), torch.randn(16, 8), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)

    def closure():
        loss = (model(inputs).float() - 1).square().mean()
        loss.backward()
        losses.append(loss.item())
        return loss

    second = SecondGradient(model, Ball(rho=0.5, adaptive=False))
    with torch.autocast("cpu"):
        optimizer.step(closure)
        second.remove()
        closure()
    assert losses[1] > losses[0] == losses[2]


class Packed(torch.Tensor):
    """Poses as float32 and supports no computation, like the state of torchao's optimizers."""

    @staticmethod
    def __new__(cls, codes):
        packed = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        packed.codes = codes
        return packed

    def __tensor_flatten__(self):
        return ["codes"], None

    @classmethod
    def __torch_dispatch__(cls, operation, types, arguments=(), named=None):
        if operation is torch.ops.aten.detach.default:
            return Packed(arguments[0].codes)
        raise ValueError(operation)


def packed(code=0):
    return Packed(torch.full((4, 4), code, dtype=torch.int8))


def test_a_quantized_base_is_compared_by_its_codes(tmp_path):
    swarm, sites = new_swarm(local_steps=1), []
    for name, code in (("a", 1), ("b", 1), ("c", 2)):
        model = nn.Linear(4, 4)
        model.weight = nn.Parameter(packed(code), requires_grad=False)
        sites.append(Site(tmp_path / name, swarm, Script(model, 4), iter(lambda: 1.0, None)))
    play(sites[:2], swarm, rounds=2)
    assert sites[0].opened.space == sites[1].opened.space != sites[2].opened.space


def test_a_quantized_optimizer_has_neither_master_weights_nor_squares():
    model = nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.state[model.weight] |= {"exp_avg": packed(), "exp_avg_sq": packed()}
    optimizers = ScriptOptimizers(model)
    assert not MasterWeights(model).has(model.weight)
    assert (optimizers.working(), optimizers.adam_states()) == ([optimizer], [])


def test_an_optimizer_is_found_after_the_script_has_frozen_the_collector():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    gc.freeze()
    try:
        assert ScriptOptimizers(model).working() == [optimizer]
        assert gc.get_freeze_count()
    finally:
        gc.unfreeze()


@pytest.mark.parametrize("is_restart", [True, False])
@pytest.mark.parametrize("rate_at", [lambda rates, step: rates[0] / 2**step, lambda rates, step: rates[step]])
def test_a_saved_rate_is_not_written_into_a_tensor_that_the_script_only_reads(rate_at, is_restart):
    def start():
        model, rates = nn.Linear(1, 1), torch.tensor([8.0, 4.0, 2.0])
        optimizer = torch.optim.SGD(model.parameters(), lr=rates[0])
        return rates, optimizer.param_groups[0], LoopState([optimizer], model=model)

    rates, group, state = start()
    saved = []
    for step in state.cursor.numbers(3):
        group["lr"] = rate_at(rates, step)
        state.cursor.step()
        saved.append(state.dump())
    if is_restart:
        rates, group, state = start()
    state.load(saved[1])
    assert (float(group["lr"]), rates.tolist()) == (4.0, [8.0, 4.0, 2.0])
