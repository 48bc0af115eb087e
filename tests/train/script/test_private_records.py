"""Each step of a private script is rejected, or one record moves its clipped sum by at most the bound."""

import contextlib
import copy
import random
import re
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F  # noqa: N812
from opacus.layers import DPLSTM
from opacus.utils.batch_memory_manager import BatchMemoryManager
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from peer.errors import MurmurationError, UnsafeScriptError
from peer.script.making_private import private_steps
from peer.store.privacy_ledger import PrivacyLedger
from tests.train.private.sites import seed_noise
from tests.train.script.private_sites import budget_in, private_swarm

pytestmark = pytest.mark.extra
WIDTH, CLIP = 4, 0.05
SWARM = private_swarm()


@pytest.fixture(autouse=True)
def _without_noise_and_sampling(monkeypatch):
    seed_noise(monkeypatch, 0)
    monkeypatch.setattr("peer.train.private.budget.get_noise_multiplier", lambda **_: 4.0)
    monkeypatch.setattr("peer.script.private.steps.normal", lambda _seed, count: np.zeros(count))
    monkeypatch.setattr("peer.script.private.loader.poisson_sample", lambda count, _: list(range(count)))
    state = random.getstate()
    yield
    random.setstate(state)


def private_for(model, x, y, place=None, clip=CLIP):
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.0), DataLoader(TensorDataset(x, y), 8)
    return private_steps(model, optimizer, loader, place, epochs=1, max_grad_norm=clip, epsilon=3, loss_reduction="sum")


def clipped_sum(model, loss_of, x, y, clip=CLIP):
    private = private_for(model, x, y, clip=clip)
    loss_of(model, *next(iter(private.loader))).backward()
    private.optimizer.step()
    gradient = torch.cat([one.grad.flatten() for one in model.parameters()])
    return gradient * private.plan.sample_rate * private.plan.count


def plain(model, x, y):
    return F.cross_entropy(model(x), y, reduction="sum")


class Random(nn.Module):
    """Calls some of its layers several times. `rare` sends only the rows with a large first entry through one."""

    def __init__(self, rng):
        super().__init__()
        kinds = [lambda: nn.Linear(WIDTH, WIDTH), lambda: nn.LayerNorm(WIDTH), Scale]
        self.layers = nn.ModuleList([nn.Linear(WIDTH, WIDTH), *(rng.choice(kinds)() for _ in range(2))])
        self.tied = nn.Linear(WIDTH, WIDTH)
        self.tied.weight = self.layers[0].weight
        self.path = [(place, "whole") for place in range(3)]
        ways = ["whole", "whole", "skip", "in place", "in place", "skip", "rare", "outside"]
        self.path += [(rng.randrange(3), rng.choice(ways)) for _ in range(rng.randrange(3))]

    def forward(self, x):
        is_rare = x[:, 0] > 0.3
        for place, way in self.path:
            layer = self.layers[place]
            if way == "rare":
                x = x.index_put((is_rare,), layer(x[is_rare]))
            elif way == "outside":
                x = F.linear(x, self.tied.weight)
            elif way == "in place":
                x = layer(x).add_(x).relu_()
            else:
                x = layer(x).tanh() + (way == "skip") * x
        return self.tied(x)


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = nn.Parameter(torch.rand(WIDTH) + 0.5)

    def forward(self, x):
        return x * self.factor


TERMS = {
    "again": plain,
    "other view": lambda model, x, y: plain(model, x.flip(1), y),
    "weights": lambda model, x, y: (F.cross_entropy(model(x), y, reduction="none") * (y == 0)).sum(),
    "part of the outputs": lambda model, x, y: model(x)[y == 0].square().sum(),
    "rare rows": lambda model, x, y: plain(model, x[y == 0], y[y == 0]),
    "all but one": lambda model, x, y: plain(model, x[1:], y[1:]),
    "doubled": lambda model, x, y: plain(model, torch.cat([x, x]), torch.cat([y, y])),
    "reversed": lambda model, x, y: plain(model, x.flip(0), y.flip(0)),
    "sorted": lambda model, x, y: plain(model, x[order := y.argsort()], y[order]),
    "rolled": lambda model, x, y: plain(model, x.roll(1, 0), y.roll(1, 0)),
    "prototypes": lambda model, x, _: (model(x) @ model(torch.eye(WIDTH)).T).square().sum(),
}
SAFE = list(TERMS)[:4]


@pytest.mark.parametrize("seed", range(120))
def test_a_step_is_rejected_or_one_record_moves_it_by_at_most_the_bound(seed):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    model, terms = Random(rng), [rng.choice(rng.choice([SAFE, list(TERMS)])) for _ in range(rng.randrange(3))]
    x, y = torch.randn(40, WIDTH), torch.randint(WIDTH, (40,))

    def loss_of(*batch):
        return plain(*batch) + sum(TERMS[name](*batch) for name in terms)

    is_safe = set(terms) <= set(SAFE) and not {way for _, way in model.path} & {"rare", "outside"}
    with contextlib.nullcontext() if is_safe else contextlib.suppress(UnsafeScriptError):
        whole = clipped_sum(copy.deepcopy(model), loss_of, x, y)
        for left_out in (0, rng.randrange(40)):
            kept = torch.arange(40) != left_out
            others = clipped_sum(copy.deepcopy(model), loss_of, x[kept], y[kept])
            assert 0 < (whole - others).norm() <= 1.001 * CLIP


def check_against_single_records(model, x, y, loss_of=plain):
    other, expected = copy.deepcopy(model), 0
    for place in range(len(x)):
        other.zero_grad()
        loss_of(other, x[place : place + 1], y[place : place + 1]).backward()
        gradient = torch.cat([one.grad.flatten() for one in other.parameters()])
        expected += gradient * min(1, 1 / gradient.norm())
    torch.testing.assert_close(clipped_sum(model, loss_of, x, y, clip=1.0), expected, atol=1e-4, rtol=1e-4)


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.mix, self.norm, self.head = nn.Linear(WIDTH, WIDTH), nn.GroupNorm(1, 3), nn.Linear(WIDTH, 2)
        self.relu = nn.ReLU(inplace=True)

    def forward(self, x):
        out = self.norm(self.relu(self.mix(x)))
        out += x
        return self.head(F.relu(self.mix(out), inplace=True).mean(dim=1))


def test_a_model_with_changes_in_place_gets_the_gradient_of_each_record():
    torch.manual_seed(0)
    check_against_single_records(Residual(), torch.randn(12, 3, WIDTH), torch.randint(2, (12,)))


class Recurrent(nn.Module):
    def __init__(self, steps):
        super().__init__()
        self.steps, self.head = steps, nn.Linear(5, 2)

    def forward(self, x):
        if not type(self.steps).__name__.endswith("Cell"):
            return self.head(self.steps(x.transpose(0, 1))[0][-1])
        state = None
        for inputs in x.unbind(1):
            state = self.steps(inputs, state)
        return self.head(state[0] if isinstance(state, tuple) else state)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN, nn.LSTMCell, nn.GRUCell, nn.RNNCell])
def test_the_remedy_for_a_recurrent_layer_works_when_it_is_pasted(kind):
    torch.manual_seed(0)
    x, y = torch.randn(12, 3, WIDTH), torch.randint(2, (12,))
    with pytest.raises(MurmurationError) as raised:
        private_for(Recurrent(kind(WIDTH, 5)), x, y)
    line, call = re.search(r"add `(.*)`, and replace .* by (.*)", str(raised.value)).groups()
    exec(f"{line}\nlayer = {call.replace('...', f'{WIDTH}, 5')}", names := {})
    check_against_single_records(Recurrent(names["layer"]), x, y)


def test_sorted_packed_sequences_get_the_gradient_of_each_record():
    def loss_of(model, x, lengths):
        _, (last, _) = model(nn.utils.rnn.pack_padded_sequence(x, lengths, batch_first=True))
        return last.square().sum()

    torch.manual_seed(0)
    model = DPLSTM(WIDTH, 5, batch_first=True)
    check_against_single_records(model, torch.randn(5, 3, WIDTH), torch.tensor([3, 3, 2, 1, 1]), loss_of)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(9, WIDTH)

    def forward(self, tokens):
        return F.linear(self.words(tokens), self.words.weight)


def test_a_tied_output_layer_is_named_before_the_count(tmp_path):
    with pytest.raises(UnsafeScriptError, match=r"words\.weight"):
        private_for(Tied(), torch.arange(9), torch.arange(9), budget_in(tmp_path, SWARM))
    assert PrivacyLedger.read(tmp_path) == PrivacyLedger()


def test_a_penalty_on_weights_is_named_before_its_step_is_paid(tmp_path):
    model = nn.Linear(WIDTH, 2)
    private = private_for(model, torch.randn(9, WIDTH), torch.zeros(9).long(), budget_in(tmp_path, SWARM))
    (plain(model, *next(iter(private.loader))) + model.bias.square().sum()).backward()
    assert model.weight.grad is not None
    with pytest.raises(UnsafeScriptError, match=r"of bias .* weight_decay"):
        private.optimizer.step()
    assert PrivacyLedger.read(tmp_path).steps == 0


def test_a_call_on_an_earlier_batch_is_rejected():
    model, x, y = nn.Linear(WIDTH, 2), torch.randn(9, WIDTH), torch.zeros(9).long()
    private = private_for(model, x, y)
    earlier = plain(model, x.flip(0) + 1, y)
    (earlier + plain(model, *next(iter(private.loader)))).backward()
    with pytest.raises(UnsafeScriptError, match="earlier batch"):
        private.optimizer.step()


@pytest.mark.parametrize("mask", [torch.ones(WIDTH), 0.5, (torch.ones(WIDTH),)])
def test_a_second_argument_that_opacus_would_drop_is_rejected(mask):
    class Masked(Scale):
        def forward(self, x, mask=1):
            return super().forward(x) * (mask[0] if isinstance(mask, tuple) else mask)

    private = private_for(Masked(), torch.randn(9, WIDTH), torch.zeros(9).long())
    private.model(torch.ones(9, WIDTH), mask=1)
    with pytest.raises(UnsafeScriptError, match="factor to take one tensor"):
        private.model(torch.ones(9, WIDTH), mask)


@pytest.mark.parametrize("call", [lambda layer, x: layer(input=x), lambda layer, x: layer.forward(x)])
def test_a_recurrent_layer_on_some_rows_is_rejected_however_it_is_called(call):
    private = private_for(DPLSTM(WIDTH, 5, batch_first=True), torch.randn(9, 3, WIDTH), torch.zeros(9))
    x, _ = next(iter(private.loader))
    (private.model(x)[0].sum() + call(private.model, x[1:])[0].sum()).backward()
    with pytest.raises(UnsafeScriptError, match="another number of rows"):
        private.optimizer.step()


class Words(nn.Module):
    def __init__(self, way):
        super().__init__()
        self.way, self.head = way, nn.Linear(WIDTH, WIDTH)
        self.words = nn.EmbeddingBag(9, WIDTH) if way == "bag" else nn.Embedding(9, WIDTH)

    def forward(self, tokens):
        if self.way == "bag":
            return self.head(self.words(tokens.flatten(), torch.arange(len(tokens)) * 2))
        hidden = self.words(tokens[:, 0]) + self.words(tokens[:, 1])
        if self.way == "checkpoint":
            return checkpoint(self.head, hidden, use_reentrant=True)
        return self.head(hidden)


@pytest.mark.parametrize(("way", "num_rows"), [("bag", 12), ("checkpoint", 12), ("columns", 12), ("columns", 1)])
def test_embeddings_get_the_gradient_of_each_record(way, num_rows):
    torch.manual_seed(0)
    x, y = torch.rand(num_rows, 9).argsort()[:, :2], torch.randint(WIDTH, (num_rows,))
    check_against_single_records(Words(way), x, y)


def test_a_later_change_of_a_layer_s_input_has_no_effect():
    def loss_of(model, x, y, *, changes):
        hidden = x.clone()
        with torch.autocast("cpu", torch.bfloat16):
            output = model(hidden)
        hidden += changes
        return F.cross_entropy(output.float(), y, reduction="sum")

    model, x, y = nn.Linear(WIDTH, 2), torch.randn(9, WIDTH), torch.zeros(9).long()
    sums = [clipped_sum(copy.deepcopy(model), partial(loss_of, changes=one), x, y) for one in (0, 5)]
    torch.testing.assert_close(*sums)


def test_a_failed_call_leaves_the_parameters_in_their_layer():
    model = nn.Linear(WIDTH, 2)
    weight = model.weight
    private_for(model, torch.randn(9, WIDTH), torch.zeros(9).long())
    with pytest.raises(RuntimeError):
        model(torch.ones(3))
    assert model.weight is weight


def test_batch_memory_manager_is_named():
    private = private_for(nn.Linear(WIDTH, 2), torch.randn(9, WIDTH), torch.zeros(9).long())
    manager = BatchMemoryManager(data_loader=private.loader, max_physical_batch_size=2, optimizer=private.optimizer)
    with pytest.raises(UnsafeScriptError, match="BatchMemoryManager"), manager:
        pass
    assert not hasattr(private.loader, "batch_sampler")


@pytest.mark.parametrize(("num_empty", "has_notice"), [(40, False), (80, True)])
def test_the_site_learns_if_most_records_have_no_finite_gradient(num_empty, has_notice):
    model, x, y = nn.Linear(WIDTH, 2), torch.randn(120, WIDTH), torch.zeros(120).long()
    x[:num_empty, 2] = torch.nan
    private, notices = private_for(model, x, y), []
    private.on_not_finite = notices.append
    plain(model, *next(iter(private.loader))).backward()
    private.optimizer.step()
    assert (bool(notices), bool(model.weight.grad.isfinite().all())) == (has_notice, True)
