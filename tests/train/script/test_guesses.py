"""What a swarm finds out about a script's score and batches, and that it leaves the script's objects alone."""

import copy
import io
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.modules import module
from torch.utils.data import DataLoader

from peer.script.observer.batches import SampleCounter
from peer.script.scores import ScoreDirection, function_name, named_direction
from peer.script.script import Script
from peer.train.client.notices import SCRIPT_FITTED
from tests.train.script.sites import Site, new_swarm, play
from tests.train.script.test_fitted import network, site

NAMES = {
    "higher": "accuracy val_acc top1_accuracy testAccuracy BinaryAUROC compute_auc macro_f1 mean_iou r2_score dice",
    "lower": "val_loss valloss dice_loss top1_error ValidationLoss perplexity eval_rmse cross_entropy brier_score",
    "unknown": "metric validate score accumulate negative_loss neg_mse one_minus_accuracy loss_and_accuracy acc_drop",
}


@pytest.mark.parametrize("direction", NAMES)
def test_a_name_states_the_direction(direction):
    assert [name for name in NAMES[direction].split() if named_direction(name) != direction] == []


def test_a_partial_function_keeps_its_name():
    def accuracy(model, loader): ...

    assert function_name(partial(accuracy, loader=None)) == "accuracy"


def readings(name, first, *scores, higher_is_better=None):
    """Return the directions after each score, while the training loss falls."""
    direction, found = ScoreDirection(name, higher_is_better), []
    direction.first_score = first
    for number, score in enumerate(scores):
        direction.note_loss(1 / (1 + number))
        direction.note_score(score)
        found.append(direction.better)
        assert bool(direction.doubt) == (direction.better == "unknown")
    return found


def test_overfitting_does_not_turn_a_named_score_around():
    assert set(readings("accuracy", 0.97, 0.95, 0.9, 0.85, 0.8, 0.78)) == {"higher"}
    assert set(readings("val_loss", 0.1, 0.2, 0.3, 0.4, 0.5, 0.6)) == {"lower"}
    assert set(readings("val_loss", 0.1, 0.2, 0.3, 0.4, higher_is_better=True)) == {"higher"}


@pytest.mark.parametrize("swing", [(0.9, 0.02), (0.02, 0.03, 0.9), (0.9, 0.9, 0.9, 0.0, 0.0, 0.0)])
def test_a_swing_is_no_evidence(swing):
    assert set(readings("metric", 0.1, *swing * 8)) == {"higher"}


def test_a_nameless_score_that_stays_lower_ranks_no_models():
    assert readings("metric", 2.3, 1.0, 0.9, 0.5) == ["higher", "higher", "unknown"]
    assert readings("metric", 2.3, 0.3, 2.5, 0.2, 1.6, 0.2, 2.4, 0.1)[-3:] == ["unknown"] * 3


def loaded(model, loader, accumulated=1):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(3):
        for number, inputs in enumerate(loader, 1):
            loss = model(inputs).square().mean()
            loss.backward()
            if number % accumulated == 0 or number == len(loader):
                optimizer.step()
                optimizer.zero_grad()
                yield loss


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("rows", "drop_last", "accumulated", "batch_size", "steps"),
    [
        (100, True, 1, None, 3),
        (100, True, 1, 32, 3),
        (100, False, 1, None, 4),
        (40, True, 1, None, 1),
        (140, True, 2, None, 2),
        (140, False, 2, None, 3),
        (170, True, 2, None, 3),
    ],
)
def test_each_epoch_of_a_data_loader_ends_with_a_mix(tmp_path, rows, drop_last, accumulated, batch_size, steps):
    model, samples = network(), torch.randn(rows, 20)
    unused = DataLoader(samples, 32, drop_last=not drop_last)
    loop = loaded(model, DataLoader(samples, 32, drop_last=drop_last), accumulated)
    one = Site(tmp_path, new_swarm(), Script(model, len(unused.dataset), batch_size=batch_size), loop)
    play([one], new_swarm())
    assert one.steps_by_round == [steps, steps, steps, 0]


def test_the_log_names_the_remedy_for_a_loop_that_drops_samples_by_hand(tmp_path):
    one = site(tmp_path, new_swarm(), 1000, 256, loop={"drops_last": True})
    play([one], new_swarm())
    assert any(event == SCRIPT_FITTED and "samples=768" in detail for event, detail in one.notices)


def saved(model):
    file = io.BytesIO()
    torch.save(model, file)
    return file.getvalue()


def test_a_counted_model_is_saved_and_copied_as_without_a_swarm():
    model = network()
    before = saved(model)
    counter = SampleCounter(model)
    counter.start()
    for _ in range(2):
        assert saved(model) == before
        copy.deepcopy(model)(torch.ones(3, 20)).sum().backward()
        model(input=torch.ones(5, 20)).sum().backward()
    assert counter.stop() == (10, 2)
    assert saved(model) == before


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("kind", ["script", "trace", "inner"])
def test_a_torchscript_model_joins_and_is_counted(tmp_path, kind):
    model = torch.jit.trace(network(), torch.ones(1, 20)) if kind == "trace" else torch.jit.script(network())
    one = site(tmp_path, new_swarm(), 100, 25, model=nn.Sequential(model) if kind == "inner" else model)
    play([one], new_swarm())
    assert one.steps_by_round == [4, 4, 4, 0]


@pytest.mark.parametrize("is_wrapper_given", [True, False])
def test_a_compiled_model_is_counted_and_compiled_once(is_wrapper_given):
    graphs, model = [], network()
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    counter = SampleCounter(compiled if is_wrapper_given else model)
    for _ in range(2):
        counter.start()
        compiled(torch.ones(5, 20)).sum().backward()
        assert counter.stop() == (5, 1)
        compiled(torch.ones(5, 20)).sum().backward()
    assert len(graphs) == 1
    assert not module._has_any_global_hook()


def test_a_model_that_is_compiled_in_place_gets_no_hook():
    model = network()
    model.compile(backend="eager")
    SampleCounter(model).start()
    assert not module._has_any_global_hook()
