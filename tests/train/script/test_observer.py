"""The observer finds the optimizers that work, and the epochs of the training loader."""

import re
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from peer.script.master_weights import MasterWeights
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.script import Script
from peer.script.watches import IterateWatch
from tests.train.script.sites import Site, new_swarm, play
from tests.train.script.test_fitted import epochs, network, site


def step(model, optimizer):
    next(epochs(model, optimizer, 4, 4, 1))


def test_an_idle_optimizer_changes_no_bit(tmp_path):
    def result(folder, kinds):
        models = network(), network()
        idle = [kind(model.parameters(), lr=0.0) for model in models for kind in kinds]
        for place, optimizer in enumerate(idle):
            step(models[place // len(kinds)], optimizer)
        pairs = zip(models, (100, 101), strict=True)
        sites = [site(folder, new_swarm(), rows, count=6, optimizer=torch.optim.Adam, model=one) for one, rows in pairs]
        play(sites, new_swarm())
        return models[0][0].weight

    assert torch.equal(result(tmp_path / "a", ()), result(tmp_path / "b", (torch.optim.AdamW, torch.optim.SGD)))


def test_optimizers_work_until_a_later_one_replaces_them():
    model = network()
    found = ScriptOptimizers(model)
    first, second = torch.optim.Adam(model.parameters()), torch.optim.SGD(model.parameters())
    for optimizer, working in ((first, [first]), (second, [second]), (first, [second, first])):
        step(model, optimizer)
        assert found.working() == working


class SignDescent(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad.sign())


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`")  # in a module that the compiler imports for Adam
@pytest.mark.parametrize(("kind", "is_one_graph"), [(SignDescent, True), (torch.optim.Adam, False)])
def test_a_compiled_step_counts_and_is_compiled_once(kind, is_one_graph):
    model, graphs = nn.Linear(4, 1), []
    found = ScriptOptimizers(model)
    model(torch.ones(4)).backward()
    warm_up, optimizer = torch.optim.SGD(model.parameters()), kind(model.parameters())
    warm_up.step()
    update = torch.compile(
        optimizer.step, fullgraph=is_one_graph, backend=lambda graph, _: graphs.append(graph) or graph
    )
    for _ in range(2):
        update()
        update()
        assert found.working() == [optimizer]
    assert len(found.adam_states()) == (2 if kind is torch.optim.Adam else 0)
    warm_up.step()
    update()
    assert (found.working(), len(graphs)) == ([warm_up, optimizer], 1)


def test_the_second_optimizer_of_a_gan_counts_before_its_first_step():
    generator, critic = network(), network()
    first, _second = (torch.optim.Adam(one.parameters()) for one in (generator, critic))
    found = ScriptOptimizers(torch.nn.ModuleList([generator, critic]))
    step(generator, first)
    assert found.facts().are_several


def of_graphs(model, loader, accumulated, calls, ahead, ends_epochs):
    for _ in range(3):
        batches = iter(loader)
        waiting = [next(batches) for _ in range(ahead)]
        for number in range(1, len(loader) + 1):
            waiting.append(next(batches, None))
            nodes = waiting.pop(0).flatten(0, 1)
            sum(model(nodes).sum() for _ in range(calls)).backward()
            if number % accumulated == 0 or (ends_epochs and number == len(loader)):
                yield 1.0


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("loop", "steps"),
    [
        ((1, 1, 0, True), [10, 10, 10]),
        ((1, 2, 0, True), [10, 10, 10]),
        ((1, 2, 1, True), [10, 10, 10]),
        ((2, 1, 1, True), [5, 5, 5]),
        ((3, 1, 0, True), [4, 4, 4]),
        ((3, 1, 0, False), [4, 2, 3]),  # only the fourth step shows that the last batch has no step
    ],
)
def test_the_loader_gives_the_epoch_of_batches_of_graphs(tmp_path, loop, steps):
    model, graphs = network(), torch.randn(300, 25, 20)
    _validation = iter(DataLoader(graphs, 64))
    one = Site(tmp_path, new_swarm(), Script(model, 300), of_graphs(model, DataLoader(graphs, 32), *loop))
    play([one], new_swarm())
    assert one.steps_by_round == [*steps, 0]


@pytest.mark.parametrize(("samples", "batch_size", "steps"), [(300, 60, 5), (1600, None, 2)])
def test_the_scripts_word_comes_before_the_loader(tmp_path, samples, batch_size, steps):
    model, swarm = network(), new_swarm()
    loop = of_graphs(model, DataLoader(torch.randn(300, 25, 20), 32), 1, 1, 0, True)
    one = Site(tmp_path, swarm, Script(model, samples, batch_size=batch_size), loop)
    play([one], swarm, 1)
    assert one.steps_by_round == [steps]


@pytest.mark.parametrize(
    ("key", "factor", "is_named"), [("z", 3, True), ("slow", 1.1, True), ("p0", 1.1, False), ("master", 1, False)]
)
def test_a_second_iterate_is_named(key, factor, is_named):
    model = nn.Linear(20, 8)
    optimizer = torch.optim.Adam(model.parameters())
    ScriptOptimizers(model)
    step(model, optimizer)
    optimizer.state[model.weight][key] = factor * model.weight.detach()
    assert ("Adam keeps a second iterate" in IterateWatch(model, MasterWeights(model)).check()) == is_named


def test_only_the_observer_hooks_into_a_script():
    root = Path(__file__).parents[3]
    hooks = re.compile(r"import (gc|atexit|signal)\b|register_\w*hook|currentframe|_getframe|sys\.exit =")
    files = [*root.glob("peer/script/**/*.py"), root / "murmuration/callbacks.py"]
    assert {path.parent.name for path in files if hooks.search(path.read_text())} == {"observer"}
