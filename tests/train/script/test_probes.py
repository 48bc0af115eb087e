"""A look at a script's objects neither changes them nor ends the script."""

import math
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from murmuration.callbacks import _count_samples
from peer.errors import TrainerError
from peer.script.adapters import adapter_of
from peer.script.master_weights import MasterWeights
from peer.script.observer.batches import SampleCounter
from peer.script.observer.loaders import running_epochs
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.position.cursor import length_of
from peer.script.watches import LocalAverageWatch, UnmixedWatch
from peer.train.models.modes import evaluating, in_evaluation, rewriting


class OnlyEval(nn.Linear):
    noise = 2.0

    def eval(self):
        self.noise = 0.0
        super().eval()


class Both(OnlyEval):
    def train(self, mode=True):
        super().train(mode)
        self.noise = 2.0

    def eval(self):
        super().eval()
        self.noise = 0.0


class WithoutMode(OnlyEval):
    def train(self):
        self.noise = 2.0

    def eval(self):
        self.noise = 0.0


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: nn.ModuleList([one]), nn.DataParallel])
@pytest.mark.parametrize("kind", [OnlyEval, Both, WithoutMode])
def test_a_models_own_eval_is_called_and_undone(kind, wrap):
    model = kind(1, 1)
    for _ in range(2):
        with evaluating(wrap(model)):
            assert model.noise == 0
        assert (model.noise, model.training) == (2, True)


@pytest.mark.parametrize("block", [evaluating, rewriting])
def test_a_model_in_evaluation_mode_stays_so(block):
    model = in_evaluation(Both(1, 1))
    with block(nn.ModuleList([model])):
        pass
    assert (model.noise, model.training) == (0, False)


def test_an_eval_that_merges_weights_does_so_once():
    class Merging(nn.LayerNorm):
        is_merged = False

        def eval(self):
            self.weight.data += not self.is_merged
            self.is_merged = True

    model = Merging(1)
    for _ in range(2):
        with evaluating(model):
            assert model.weight.item() == 2


def test_an_eval_with_another_purpose_is_not_called():
    model = nn.Dropout()
    model.eval = lambda loader: 1 / 0
    with evaluating(model):
        assert not model.training
    assert model.training


class NoLength:
    num_calls = 0

    def __iter__(self):
        return iter([[0]])

    def __len__(self):
        self.num_calls += 1
        raise NotImplementedError


def test_a_scripts_sampler_is_not_asked_for_its_length():
    sampler = NoLength()
    loaders = DataLoader([0], batch_sampler=sampler), DataLoader([0], 10, sampler=sampler, drop_last=True)
    _running = list(map(iter, loaders))
    assert 123 in running_epochs(1234)
    assert sampler.num_calls == 0


def test_a_callback_takes_any_error_for_a_missing_length():
    assert length_of(NoLength()) == 0
    with pytest.raises(TrainerError, match="samples="):
        _count_samples(SimpleNamespace(dataset=NoLength()))


def test_samples_are_counted_beside_cyclic_and_deep_arguments():
    class Model(nn.Linear):
        def forward(self, tree, inputs):
            return super().forward(inputs), tree

    tree = []
    tree.append(tree)
    for _ in range(2000):
        tree = [tree, tree]
    model = Model(2, 1)
    counter = SampleCounter(model)
    counter.start()
    model(tree, torch.ones(5, 2))[0].sum().backward()
    assert counter.stop() == (5, 1)


def test_unusual_optimizers_are_read_as_far_as_possible():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner):
            self.param_groups = inner.param_groups

    model = nn.Linear(2, 1)
    others = [nn.Parameter(torch.eye(2).to_sparse()), nn.Parameter(torch.ones(2, device="meta"))]
    inner = torch.optim.Optimizer([*model.parameters(), *others], {"betas": None, "lr": lambda step: 0.1})
    _wrapper = Wrapper(inner)
    optimizers = ScriptOptimizers(model)
    facts = optimizers.facts()
    assert (optimizers.working(), facts.adam_names, facts.have_momentum, facts.rate) == ([inner], (), False, math.inf)
    assert UnmixedWatch([model]).check(MasterWeights(model)) == ""


def test_objects_that_only_resemble_an_average_or_an_adapter():
    class Average:
        shadow_params = property(lambda _: 1 / 0)

    model = nn.Linear(2, 1)
    kept = [Average, Average(), nn.LazyLinear(1), nn.Linear(2, 1, device="meta"), object.__new__(nn.Linear)]
    assert LocalAverageWatch(model, kept, []).check() == ""
    for model.peft_config in (SimpleNamespace(peft_type="LORA"), {"r": 8}):
        assert adapter_of(model) is None
