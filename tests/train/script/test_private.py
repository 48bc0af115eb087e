"""`make_private`: its steps, its budget, and the scripts that a swarm with `--epsilon` rejects."""

import copy
import itertools
import pickle
import random
from functools import partial
from typing import NamedTuple

import numpy as np
import pytest
import safetensors.torch
import torch
import torch.nn.functional as F  # noqa: N812
from msgspec.structs import replace
from opacus.layers import DPLSTM
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, SubsetRandomSampler, TensorDataset

import murmuration
from peer.config.features import features_of
from peer.errors import ConfigError, TrainerError
from peer.inference.records import recognised
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.script import joining, making_private
from peer.script.flower.steps import ClientTrainer
from peer.script.making_private import private_steps
from peer.script.private.loader import poisson_sample
from peer.script.script import Script
from peer.script.state import LoopState
from peer.script.watches import LoopWatch
from peer.store.privacy_ledger import PrivacyLedger, close_ledger
from peer.train.client.notices import EARLIER_SCHEDULER, NO_GUARANTEE, SCRIPT_FITTED, UNCOMPARED_BUFFERS
from peer.train.client.requests import Mix, Train
from peer.train.client.script_budget import BUDGET_VARIABLE, budget_variables
from tests.train.private.sites import seed_noise
from tests.train.script.private_sites import budget_in, private_swarm
from tests.train.script.sites import Site, new_swarm
from tests.wording import mentions

pytestmark = pytest.mark.extra

SWARM = private_swarm()


@pytest.fixture(autouse=True)
def _repeatable(monkeypatch):
    seed_noise(monkeypatch, 0)
    monkeypatch.setattr("peer.train.private.budget.get_noise_multiplier", lambda **_: 4.0)  # its search takes a second
    calls = []
    monkeypatch.setattr(joining, "private_calls", calls)
    monkeypatch.setattr(making_private, "private_calls", calls)
    state = random.getstate()
    yield
    random.setstate(state)


class Parts(NamedTuple):
    model: nn.Module
    optimizer: torch.optim.Optimizer
    loader: DataLoader


def parts_of(model=None, rows=200, batch_size=20):
    torch.manual_seed(0)
    model = model or nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))
    data = TensorDataset(torch.randn(rows, 4), torch.randint(2, (rows,)))
    return Parts(model, torch.optim.SGD(model.parameters(), lr=1.0), DataLoader(data, batch_size, shuffle=True))


def steps_of(folder, parts=None, **options):
    return private_steps(*parts or parts_of(), budget_in(folder, SWARM), **{"epochs": 2, "max_grad_norm": 1} | options)


def step(private, batch):
    loss = F.cross_entropy(private.model(batch[0]), batch[1])
    loss.backward()
    private.optimizer.step()
    return loss


def epochs(private, take_step=step):
    while True:
        for batch in private.loader:
            yield take_step(private, batch)


def site_of(folder, private, take_step=step, swarm=SWARM):
    script = Script(private.model, len(private.loader.dataset)).with_private(private)
    return Site(folder / "snapshots", swarm, script, epochs(private, take_step))


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def without_noise(monkeypatch):
    monkeypatch.setattr("peer.script.private.steps.normal", lambda _seed, count: np.zeros(count))


# The steps ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_step_has_the_clipped_finite_gradients_over_the_noisy_batch_size(tmp_path, monkeypatch, reduction):
    without_noise(monkeypatch)
    parts = parts_of()
    parts.loader.dataset.tensors[0][::5] = torch.nan
    plain = copy.deepcopy(parts.model)
    private = steps_of(tmp_path, parts, max_grad_norm=0.8, loss_reduction=reduction)
    inputs, targets = next(iter(private.loader))
    F.cross_entropy(parts.model(inputs), targets, reduction=reduction).backward()
    parts.optimizer.step()

    gradients = [
        nn.utils.parameters_to_vector(torch.autograd.grad(F.cross_entropy(plain(x), y), plain.parameters()))
        for x, y in zip(inputs, targets, strict=True)
    ]
    finite = [one for one in gradients if one.isfinite().all()]
    assert len(finite) < len(gradients)
    assert min(one.norm() for one in finite) < 0.8 < max(one.norm() for one in finite)
    total = sum(one * min(1, 0.8 / one.norm()) for one in finite)
    plan = private.plan
    assert plan.count != 200
    assert len(private.loader) == -(-plan.count // 20) == 1 / plan.sample_rate
    torch.testing.assert_close(flat(plain) - flat(parts.model), total * len(private.loader) / plan.count)


def test_the_scripts_seed_predicts_neither_noise_nor_batches_nor_dropout(tmp_path, monkeypatch):
    monkeypatch.setattr("peer.script.private.steps.clipped_sums", lambda parts, _: [0 * one[0] for one in parts])
    found = []
    for seed in (1, 2):
        seed_noise(monkeypatch, seed)
        private = steps_of(tmp_path / str(seed), parts_of(nn.Linear(4, 4000)), max_grad_norm=0.5)
        before = flat(private.model)
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
        batch = next(iter(private.loader))
        draws = {float(torch.rand(())), random.random(), np.random.rand()}  # noqa: NPY002
        step(private, batch)
        noise = (flat(private.model) - before) * private.plan.sample_rate * private.plan.count
        assert float(noise.std()) == pytest.approx(4.0 * 0.5, rel=0.02)
        found.append((noise, batch[0], draws))
    (noise, batch, draws), (other_noise, other_batch, other_draws) = found
    assert abs(F.cosine_similarity(noise, other_noise, dim=0)) < 0.03
    assert not torch.equal(batch, other_batch)
    assert draws.isdisjoint(other_draws)


def test_each_record_is_in_a_batch_independently():
    samples = [poisson_sample(12, 0.1) for _ in range(20_000)]
    is_in = np.array([np.bincount(sample, minlength=12) for sample in samples])
    assert is_in.max() == 1
    assert is_in.mean(axis=0) == pytest.approx(0.1, abs=0.007)
    assert np.cov(is_in.T) == pytest.approx(0.09 * np.eye(12), abs=0.006)


def test_a_batch_without_records_has_a_row_that_does_not_count(tmp_path, monkeypatch):
    without_noise(monkeypatch)
    monkeypatch.setattr("peer.script.private.loader.poisson_sample", lambda *_: [])
    private = steps_of(tmp_path)
    before, batch = flat(private.model), next(iter(private.loader))
    assert step(private, batch).isfinite()
    assert torch.equal(flat(private.model), before)
    assert PrivacyLedger.read(tmp_path).steps == 1


def test_the_audits_search_finds_records_only_without_noise(tmp_path, monkeypatch):
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x, y = x[:500].float() / 16, y[:500]

    def shown_records(folder):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10))
        parts = Parts(model, torch.optim.SGD(model.parameters(), lr=0.5), DataLoader(TensorDataset(x, y), 50))
        site = site_of(folder, steps_of(folder, parts, epochs=8))
        shown, before = set(), flat(model)
        for round in range(8):
            sent = safetensors.torch.load_file(site.train(Train(round)).path)["x"].flatten()
            shown |= recognised((sent - before)[: 512 * 64].view(512, 64), x)
            site.trainer.do(Mix(round, round + 1, 0, ()))
            before = sent
        return shown

    monkeypatch.undo()
    seed_noise(monkeypatch, 0)
    assert not shown_records(tmp_path / "private")
    without_noise(monkeypatch)
    assert shown_records(tmp_path / "plain")


# The budget -----------------------------------------------------------------------------------------------------------


def test_a_step_is_in_the_ledger_before_it_runs_and_none_follows_the_budget(tmp_path):
    private, paid = steps_of(tmp_path), []
    private.optimizer.register_step_pre_hook(lambda *_: paid.append(PrivacyLedger.read(tmp_path).steps))
    list(itertools.islice(epochs(private), 3))
    assert paid == [1, 2, 3]

    restarted = steps_of(tmp_path)
    loop = epochs(restarted)
    list(itertools.islice(loop, restarted.plan.max_steps - 3))
    before = flat(restarted.model)
    with pytest.warns(UserWarning, match="budget has ended"):
        next(loop)
    assert torch.equal(flat(restarted.model), before)
    assert PrivacyLedger.read(tmp_path).steps == restarted.plan.max_steps == 2 * len(restarted.loader)


def test_only_the_first_step_fixes_the_plan(tmp_path):
    first = steps_of(tmp_path, epochs=1)
    second = steps_of(tmp_path, epochs=3)
    assert (second.plan.count, second.plan.max_steps) == (first.plan.count, 3 * first.plan.max_steps)
    next(epochs(second))
    for parts, epochs_ in ((parts_of(), 5), (parts_of(batch_size=50), 3), (parts_of(rows=2000), 3)):
        later = steps_of(tmp_path, parts, epochs=epochs_)
        assert later.plan == second.plan
        assert any(mentions(says, "An earlier start has fixed") for _, says in site_of(tmp_path, later).notices)
    assert not steps_of(tmp_path, epochs=3).budget.is_plan_outdated


def test_the_daemons_budget_reaches_the_call_and_the_stricter_epsilon_counts(tmp_path, monkeypatch):
    config = site_of(tmp_path, steps_of(tmp_path)).trainer.learner.config
    assert not budget_variables(replace(config, privacy=new_swarm().privacy))
    for own, expected in ((None, 3), (8, 3), (1, 1)):
        making_private.private_calls.clear()
        monkeypatch.setenv(BUDGET_VARIABLE, budget_variables(config)[BUDGET_VARIABLE])
        murmuration.make_private(*parts_of(), epochs=2, max_grad_norm=1, epsilon=own)
        (private,) = making_private.private_calls
        assert (private.budget.privacy.epsilon, private.budget.folder) == (expected, tmp_path)
    with pytest.raises(TrainerError, match="call it once"):
        murmuration.make_private(*parts_of(), epochs=2, max_grad_norm=1, epsilon=3)


@pytest.mark.parametrize("loop", ["epochs", "range", "plain"])
def test_alone_it_needs_an_epsilon_and_its_loop_ends_with_the_budget(loop):
    with pytest.raises(TrainerError, match="such as epsilon=3"):
        murmuration.make_private(*parts_of(), epochs=2, max_grad_norm=1)
    with pytest.warns(UserWarning, match="no guarantee for a swarm's messages"):
        model, _, loader = murmuration.make_private(*parts_of(), epochs=2, max_grad_norm=1, epsilon=8)
    (private,) = making_private.private_calls
    with pytest.warns(UserWarning, match="training alone"):
        swarm = murmuration.join(model, 200)
    endless = (batch for _ in itertools.count() for batch in loader)
    batches = {
        "epochs": (batch for _ in swarm.epochs(9) for batch in swarm.batches(loader)),
        "range": (next(endless) for _ in swarm.range(999)),
        "plain": endless,
    }[loop]

    def train():
        with swarm:
            for batch in batches:
                swarm.step(step(private, batch))

    with pytest.warns(UserWarning, match="budget has ended"):
        train()
    assert swarm.steps == 2 * len(loader)
    pickle.dumps(model)  # the hooks are gone


def test_a_run_cannot_begin_without_a_budget(tmp_path):
    place = budget_in(tmp_path, SWARM)
    close_ledger(tmp_path)
    private = private_steps(*parts_of(), place, **OPTIONS)
    with pytest.raises(ConfigError, match="no privacy budget left"):
        site_of(tmp_path, private)


# What leaves the site -------------------------------------------------------------------------------------------------

OPTIONS = {"epochs": 2, "max_grad_norm": 1}


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.full((4,), 0.25))
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        return self.head(x - self.mean)


def test_no_buffer_and_no_exact_count_leaves_and_the_export_has_the_buffers(tmp_path):
    private = steps_of(tmp_path, parts_of(Scaled()))
    site = site_of(tmp_path, private)
    assert (site.opened.width, site.opened.samples) == (10, private.plan.count)
    assert site.opened.data.is_noisy
    assert site.train(Train(0)).steps == len(private.loader)
    layout = site.trainer.layout
    assert list(safetensors.torch.load(layout.losses)) == ["mean"]
    assert not layout.public.losses


def test_the_swarm_weighs_sites_and_shares_no_squares():
    features = features_of(replace(SWARM, method=replace(SWARM.method, squares_every=1)))
    assert features.rows
    assert not any((features.squares, features.squares_every, features.hops, features.pieces))


@pytest.mark.parametrize(
    ("request_", "words"),
    [
        ({"epsilon": 3, "method": "dfedsam-mgs"}, "sharpness-aware … another method"),
        ({"epsilon": 3, "method": "modest"}, "excludes --method modest"),
    ],
)
def test_a_swarm_without_a_guarantee_is_rejected(request_, words):
    with pytest.raises(ConfigError) as raised:
        plan_swarm(SwarmRequest(task="script", **request_))
    assert mentions(str(raised.value), words)


# Unsafe scripts -------------------------------------------------------------------------------------------------------


def twice(private, batch):
    step(private, batch)
    return step(private, batch)


def other_batch(private, _batch):
    return step(private, private.loader.dataset[:77])


def accumulating(private, batch):
    F.cross_entropy(private.model(batch[0]), batch[1]).backward()
    return step(private, batch)


def with_closure(private, batch):
    return private.optimizer.step(lambda: F.cross_entropy(private.model(batch[0]), batch[1]).backward())


def with_plateau(private, batch):
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(private.optimizer)
    return scheduler.step(step(private, batch).item())


def with_scaler(private, batch):
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(F.cross_entropy(private.model(batch[0]), batch[1])).backward()
    try:
        return scaler.step(private.optimizer)
    finally:
        scaler._enabled = False  # later tests would find it on the heap


def fitting_a_bias(private, batch):
    loss = step(private, batch)
    private.model.head.bias.data += batch[0].mean()
    return loss


def fitting_a_buffer(private, batch):
    private.model.mean.copy_(batch[0].mean(dim=0))
    return step(private, batch)


@pytest.mark.parametrize("batch_size", [20, 999], ids=["several steps in a round", "one step"])
@pytest.mark.parametrize(
    ("take_step", "words"),
    [
        (twice, "no new batches … exactly one step"),
        (other_batch, "head.weight … one row for each record"),
        (accumulating, "backward() once"),
        (with_closure, "closure … without one"),
        (with_plateau, "ReduceLROnPlateau … fixed schedule"),
        (with_scaler, "GradScaler … bfloat16"),
        (fitting_a_bias, "changed head.bias without noise"),
        (fitting_a_buffer, "changed mean without noise"),
        (lambda *_: 0.0, "swarm.step follows no step"),
    ],
)
def test_an_unsafe_step_writes_no_snapshot(tmp_path, take_step, words, batch_size):
    site = site_of(tmp_path, steps_of(tmp_path, parts_of(Scaled(), batch_size=batch_size)), take_step)
    with pytest.raises(ConfigError) as raised:
        site.train(Train(0))
    assert mentions(str(raised.value), words)


def test_statistics_outside_the_model_are_rejected(tmp_path):
    backbone = nn.BatchNorm1d(4).requires_grad_(False)
    private = steps_of(tmp_path)
    inputs, targets = next(iter(private.loader))
    with pytest.raises(ConfigError, match="BatchNorm outside"):
        step(private, (backbone(inputs), targets))


def test_a_skipped_batch_is_rejected(tmp_path):
    private = steps_of(tmp_path)
    batches = iter(private.loader)
    next(batches)
    with pytest.raises(ConfigError, match="follows 2 new batches"):
        step(private, next(batches))


def test_other_passes_and_earlier_gradients_do_not_count(tmp_path):
    private = steps_of(tmp_path)
    private.model(next(iter(private.loader))[0]).sum().backward()
    for batch in private.loader:
        step(private, batch)
        list(private.loader)  # an evaluation
    assert PrivacyLedger.read(tmp_path).steps == len(private.loader)


def test_a_return_to_earlier_weights_is_rejected(tmp_path):
    saved = []

    def keeping_the_best(private, batch):
        if len(saved) == 3:
            private.model.load_state_dict(saved[1])
        saved.append(copy.deepcopy(private.model.state_dict()))
        return step(private, batch)

    with pytest.raises(ConfigError, match="without noise"):
        site_of(tmp_path, steps_of(tmp_path), keeping_the_best).train(Train(0))


def test_unsorted_packed_sequences_are_rejected(tmp_path):
    model = DPLSTM(4, 2, batch_first=True)
    steps_of(tmp_path, parts_of(model))
    pack = partial(nn.utils.rnn.pack_padded_sequence, torch.ones(2, 3, 4), batch_first=True)
    model(pack([3, 2]))
    with pytest.raises(ConfigError, match="collate_fn"):
        model(pack([2, 3], enforce_sorted=False))


def test_a_client_of_flower_is_rejected(tmp_path):
    script = Script(nn.Linear(4, 2), 0, is_client=True)
    with pytest.raises(ConfigError, match="client of Flower cannot"):
        Site(tmp_path, SWARM, script, [], new_trainer=partial(ClientTrainer, client=None))


def test_an_earlier_scheduler_and_saved_buffers_get_notices(tmp_path):
    parts = parts_of(Scaled())
    torch.optim.lr_scheduler.CosineAnnealingLR(parts.optimizer, len(parts.loader))
    topics = {topic for topic, _ in site_of(tmp_path, steps_of(tmp_path, parts)).notices}
    assert topics == {SCRIPT_FITTED, EARLIER_SCHEDULER, UNCOMPARED_BUFFERS}
    assert {topic for topic, _ in site_of(tmp_path, steps_of(tmp_path)).notices} == {SCRIPT_FITTED}
    ordinary = site_of(tmp_path, private_steps(*parts_of(), None, epsilon=3, **OPTIONS), swarm=new_swarm())
    assert NO_GUARANTEE in dict(ordinary.notices)


def stepped_optimizer():
    model = nn.Linear(4, 2)
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.state[model.bias]["step"] = torch.tensor(1.0)
    return optimizer


def test_frozen_statistics_need_evaluation_mode(tmp_path):
    model = nn.Sequential(nn.BatchNorm1d(4).requires_grad_(False), nn.Linear(4, 2))
    private = steps_of(tmp_path, parts_of(model))
    with pytest.raises(ConfigError, match=r"'0' \(BatchNorm1d\) computes statistics"):
        next(epochs(private))
    model[0].eval()
    model[1].weight.grad_sample = model[1].bias.grad_sample = None
    assert site_of(tmp_path, private).train(Train(0)).steps


def test_a_script_needs_the_call_with_its_devices_budget_and_all_parameters(tmp_path):
    model, _, loader = parts_of()
    with pytest.raises(ConfigError, match="needs this line"):
        Site(tmp_path / "snapshots", SWARM, Script(model, 200), [])
    with pytest.raises(ConfigError, match=BUDGET_VARIABLE):
        site_of(tmp_path, private_steps(*parts_of(), None, epsilon=3, **OPTIONS))
    private = steps_of(tmp_path, Parts(model, torch.optim.SGD(model[0].parameters(), lr=1), loader))
    with pytest.raises(ConfigError, match=r"lacks 2\.weight, 2\.bias"):
        site_of(tmp_path, private)


def test_a_second_optimizer_is_rejected(tmp_path):
    private, encoder = steps_of(tmp_path), nn.Linear(4, 4)
    other = torch.optim.SGD(encoder.parameters(), lr=1)
    watch = LoopWatch(private.model, LoopState([encoder], private=private), print)

    def train():
        for inputs, targets in private.loader:
            step(private, (encoder(inputs), targets))
            other.step()
            watch.note_step()

    with pytest.raises(ConfigError, match="another optimizer"):
        train()
    assert PrivacyLedger.read(tmp_path).steps == 2


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"model": nn.Sequential(nn.BatchNorm1d(4))}, "'0' (BatchNorm1d) … GroupNorm"),
        ({"model": nn.Sequential(nn.LSTM(4, 2))}, "import DPLSTM … nn.LSTM(...)"),
        ({"loader": DataLoader(range(9), sampler=SubsetRandomSampler([1, 2]))}, "Subset"),
        ({"loader": DataLoader(Subset(range(9), [1, 2, 1]))}, "each record once"),
        ({"loader": DataLoader(ConcatDataset([range(9)] * 2))}, "each record once"),
        ({"optimizer": stepped_optimizer()}, "pass a new one"),
        ({"loader": [1, 2]}, "DataLoader"),
        ({"epochs": 0}, "`epochs`"),
        ({"max_grad_norm": float("nan")}, "`max_grad_norm`"),
        ({"epsilon": 1000}, "`epsilon`"),
        ({"loss_reduction": "none"}, "`loss_reduction`"),
    ],
)
def test_wrong_arguments_spend_nothing(tmp_path, changes, words):
    with pytest.raises(TrainerError) as raised:
        private_steps(**parts_of()._asdict() | OPTIONS | changes, place=budget_in(tmp_path, SWARM))
    assert mentions(str(raised.value), words)
    assert PrivacyLedger.read(tmp_path) == PrivacyLedger()
