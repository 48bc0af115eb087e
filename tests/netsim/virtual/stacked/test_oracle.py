"""Mini-batches, gradients and evaluations of many rows are those of the daemon's trainer."""

import threading

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from netsim.virtual.stacked.functional import FunctionalModel
from netsim.virtual.stacked.oracle import RowBatches, StackedEvaluator, num_steps
from netsim.virtual.stacked.perceptron import stacked_model
from peer.train.oracles.base import MAX_EVAL_SAMPLES, LocalEvaluator
from peer.train.task import Data
from tests.netsim.virtual.stacked.cases import (
    Labels,
    Reals,
    agree,
    batches_of,
    daemon_oracle,
    labelled,
    oracle_of,
    perceptron,
    real,
    rng,
    rows_of,
    seeded,
    shards_of,
)
from tests.waiting import GUARD_S


@settings(max_examples=20, deadline=None)
@given(
    sizes=st.lists(st.integers(1, 17), min_size=1, max_size=5),
    batch_size=st.integers(1, 6),
    task=st.sampled_from([Labels(), Reals()]),
    general=st.booleans(),
)
def test_every_row_is_the_daemons_whatever_the_sizes_of_the_others(sizes, batch_size, task, general):
    data = real(30, 4) if isinstance(task, Reals) else labelled(30, 4)
    model = perceptron(4, 5, 3)
    space, x = rows_of(model, len(sizes))
    shards = shards_of(sizes, 30)
    stacked = FunctionalModel(task, model, space) if general else stacked_model(task, model, space)
    oracle = oracle_of(stacked, data, shards, batch_size)
    assert oracle.H.dtype == torch.int64
    for h in range(int(oracle.H.max())):
        g, loss = oracle(x, h)
        assert g.shape == x.shape
        only_loss = oracle.loss(x, h)
        for row, shard in enumerate(shards):
            batches = batches_of(shard, rng(len(sizes)), row, batch_size)
            assert oracle.H[row] == len(batches)
            if h < len(batches):
                alone = daemon_oracle(task, model, space, data, shard, batches)
                expected, expected_loss = alone(x[row : row + 1].clone(), h)
                assert agree(g[row], expected[0])
                assert agree(loss[row], expected_loss[0])
                assert agree(only_loss[row], expected_loss[0])


def test_rounds_draw_other_mini_batches_and_the_same_step_the_same():
    data, model = labelled(30, 4), perceptron(4, 5, 3)
    space, x = rows_of(model, 2)
    stacked = stacked_model(Labels(), model, space)
    shards = shards_of([12, 12], 30)
    first, again, later = (oracle_of(stacked, data, shards, 4, round=round) for round in (0, 0, 1))
    g = first(x, 2)[0].clone()
    first(x, 0)
    assert torch.equal(first(x, 2)[0], g)
    assert torch.equal(again(x, 2)[0], g)
    assert not torch.equal(later(x, 2)[0], g)


def test_descending_is_following_the_gradient():
    data, model = labelled(40, 4), perceptron(4, 6, 5, 3, activation=nn.Tanh)
    space, x = rows_of(model, 4)
    shards = shards_of([7, 0, 12, 3], 40)
    stacked = stacked_model(Labels(), model, space)
    oracle = oracle_of(stacked, data, shards, 4, epochs=2)
    rate = torch.tensor([[0.1], [0.2], [0.3], [0.4]])
    H = oracle.H - torch.tensor([0, 0, 1, 0])
    expected, losses = x.clone(), torch.zeros(4)
    for h in range(int(H.max())):
        g, loss = oracle(expected, h)
        goes_on = h < H
        expected -= rate * g * goes_on[:, None]
        losses += loss * goes_on
    found = x.clone()
    assert agree(oracle.descend(found, H, rate), losses)
    assert agree(found, expected, 1e-6)
    assert torch.equal(found[1], x[1]), "without samples nothing moves"


@pytest.mark.parametrize(
    ("task", "model"),
    [
        (Reals(), perceptron(4, 5, 3)),
        (Labels(), nn.Sequential(nn.Linear(4, 3), nn.Tanh())),
        (Labels(), nn.Sequential(nn.Linear(4, 3), nn.GELU())),
    ],
)
def test_what_cannot_descend_says_so_and_does_nothing(task, model):
    data = real(30, 4) if isinstance(task, Reals) else labelled(30, 4)
    space, x = rows_of(model, 2)
    oracle = oracle_of(stacked_model(task, model, space), data, shards_of([5, 5], 30), 4)
    before = x.clone()
    assert oracle.descend(x, oracle.H, torch.ones(2, 1)) is None
    assert torch.equal(x, before)


def test_masks_repeat_with_the_seed_and_leave_the_default_generator_alone():
    model = seeded(nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 3)))
    space, x = rows_of(model, 3)
    data, shards = labelled(30, 4), shards_of([8, 5, 8], 30)
    stacked = stacked_model(Labels(), model, space)
    torch.manual_seed(3)
    before = torch.get_rng_state()
    first, again, later = (oracle_of(stacked, data, shards, 4, round=round) for round in (0, 0, 1))
    g = first(x, 0)[0].clone()
    torch.manual_seed(4)
    assert torch.equal(again(x, 0)[0], g)
    assert not torch.equal(again(x, 0)[0], g), "another look has other masks, as the daemon's has"
    assert not torch.equal(later(x, 0)[0], g)
    torch.manual_seed(3)
    first(x, 1)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(
    "model",
    [
        perceptron(4, 16, 3),
        nn.Sequential(nn.Linear(4, 9), nn.GELU(), nn.Linear(9, 3)),
        nn.Sequential(nn.Linear(4, 3), nn.Dropout(0.3)),
    ],
)
def test_one_model_serves_several_threads(model):
    space, x = rows_of(model, 6)
    data, shards = labelled(60, 4), shards_of([16] * 6, 60)
    stacked = stacked_model(Labels(), model, space)

    def work(rows):
        oracle = oracle_of(
            stacked, data, [shards[row] for row in rows], 4, rng=lambda row, what: rng(6)(rows[row], what)
        )
        own = x[rows].clone()
        for h in range(4):
            own -= 0.5 * oracle(own, h)[0]
        return own

    parts = [[0, 1], [2, 3], [4, 5]]
    alone = [work(rows) for rows in parts]
    for _ in range(5):
        found = [None] * 3

        def put(place, found=found):
            found[place] = work(parts[place])

        threads = [threading.Thread(target=put, args=(place,)) for place in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert all(torch.equal(a, b) for a, b in zip(found, alone, strict=True))


def test_ignored_targets_are_trained_on_as_the_daemon_does():
    data, model = labelled(20, 4), perceptron(4, 5, 3)
    data.targets[3::4] = -100
    space, x = rows_of(model, 1)
    shard = torch.arange(20)
    oracle = oracle_of(stacked_model(Labels(), model, space), data, [shard], 8)
    assert oracle.descend(x, oracle.H, torch.ones(1, 1)) is None
    for h in range(3):
        alone = daemon_oracle(Labels(), model, space, data, shard, batches_of(shard, rng(1), 0, 8))
        assert agree(oracle(x, h)[0], alone(x.clone(), h)[0])


MEETING = threading.Barrier(2)


class Meets(nn.Module):
    """A model that goes on only when two threads are in it."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, x):
        MEETING.wait(GUARD_S)
        output = self.layer(x)
        MEETING.wait(GUARD_S)
        return output


def test_threads_that_are_in_one_model_at_once_do_not_see_each_others_values():
    model = Meets()
    space, x = rows_of(model, 2)
    stacked = stacked_model(Labels(), model, space)
    inputs = labelled(5, 4).inputs
    found = {}

    def work(row):
        found[row] = stacked.outputs(x[row : row + 1], inputs)[0]

    threads = [threading.Thread(target=work, args=(row,)) for row in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for row in range(2):
        values = {name: tensor[row] for name, tensor in space.views(x).items()}
        assert agree(found[row], inputs @ values["layer.weight"].T + values["layer.bias"], 1e-6)


@settings(max_examples=40, deadline=None)
@given(
    sizes=st.lists(st.integers(0, 23), min_size=1, max_size=7),
    batch_size=st.integers(1, 9),
    epochs=st.integers(1, 3),
    steps=st.sampled_from([0, 0, 1, 4, 13]),
)
def test_every_row_gets_the_daemons_mini_batches(sizes, batch_size, epochs, steps):
    shards = shards_of(sizes, 100)
    made = RowBatches(shards, batch_size, epochs=epochs, steps=steps, rng=rng(len(sizes)))
    most = int(made.H.max())
    indices, shares = made.whole(made.H)
    assert len(indices) == most
    for row, shard in enumerate(shards):
        if not len(shard):
            assert made.H[row] == 0
            continue
        alone = batches_of(shard, rng(len(sizes)), row, batch_size, epochs=epochs, steps=steps)
        assert made.H[row] == len(alone) == num_steps(len(shard), batch_size, epochs=epochs, steps=steps)
        for h in range(most):
            index, share = indices[h], shares[h]
            if h >= len(alone):
                assert not share[row].any()
                continue
            expected = shard[alone[h]]
            (last,) = [
                piece.samples[row] if piece.rows is None else piece.samples[piece.rows.tolist().index(row)]
                for piece in made.pieces(h)
                if piece.rows is None or row in piece.rows.tolist()
            ][-1:]
            assert torch.equal(last, expected)
            counted = share[row] > 0
            assert torch.equal(index[row][counted], expected)
            assert torch.equal(share[row][counted], torch.full((len(expected),), 1 / len(expected)))


def test_every_index_is_one_of_the_set_even_where_rows_are_done_or_empty():
    shards = [torch.tensor([9, 8, 7]), torch.empty(0, dtype=torch.int64), torch.tensor([6])]
    made = RowBatches(shards, 2, epochs=4, steps=0, rng=rng(3))
    assert set(made.whole(made.H)[0].flatten().tolist()) == {9, 8, 7, 6}


def test_nobody_has_samples():
    made = RowBatches([torch.empty(0, dtype=torch.int64)] * 2, 8, epochs=1, steps=5, rng=rng(2))
    assert made.H.tolist() == [0, 0]


SIZES = [20, MAX_EVAL_SAMPLES + 30, 7, 20, 700]


@pytest.mark.parametrize(
    "model", [perceptron(4, 5, 3), nn.Sequential(nn.Linear(4, 9), nn.Dropout(0.5), nn.GELU(), nn.Linear(9, 3))]
)
def test_losses_and_scores_are_the_daemons(model, monkeypatch):
    monkeypatch.setattr("netsim.virtual.stacked.oracle.PIECE_SAMPLES", 30)  # one row each
    data = labelled(900, 4)
    space, x = rows_of(model, len(SIZES) * 3)
    models = x.view(len(SIZES), 3, -1)
    shards = shards_of(SIZES, 900)
    evaluator = StackedEvaluator(stacked_model(Labels(), model, space), data, shards, rng(len(SIZES)))
    loss, f1 = evaluator.loss(models), evaluator.per_class_f1(models)
    for row, shard in enumerate(shards):
        own = Data(data.inputs[shard], data.targets[shard])
        alone = LocalEvaluator(model, space, Labels(), own, rng(len(SIZES))(row, "samples to judge by"))
        expected, expected_f1 = alone.loss(models[row : row + 1]), alone.per_class_f1(models[row : row + 1])
        assert agree(loss[row], expected[0])
        assert agree(f1[row], expected_f1[0])
        assert loss.dtype == expected.dtype
        assert f1.dtype == expected_f1.dtype
    assert loss.shape == (5, 3)
    assert f1.shape == (5, 3, 3)


def test_who_has_no_sample_does_not_judge():
    model = perceptron(4, 5, 3)
    space, x = rows_of(model, 2)
    evaluator = StackedEvaluator(stacked_model(Labels(), model, space), labelled(9, 4), shards_of([3, 0], 9), rng(2))
    assert evaluator.loss(x[:, None]).isnan().tolist() == [[False], [True]]
    assert evaluator.per_class_f1(x[:, None]).isnan().any(dim=2).tolist() == [[False], [True]]
    assert evaluator.loss(x[:, None][:, :0]).shape == (2, 0)
