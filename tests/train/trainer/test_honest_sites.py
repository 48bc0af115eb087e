"""Trainers with the settings of `swarm new`: no honest site is left out or named, and a gross fault is."""

import pytest

from aggregation.sites import UNWEIGHTED, SiteRule
from peer.config.peer_file import DataSettings
from peer.train.trainer.kinds import new_trainer
from tests.train.samples import slot_of
from tests.train.team import team
from topology.registry import ComponentSpec

TASK = """
class Mean(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(size))

    def forward(self, x):
        return 30 * self.mean.mean() + 0 * x[:, :1]

def model():
    return {model}

def data(path):
    rows, mean = np.loadtxt(path, dtype=int).tolist()
    inputs = torch.randn(rows, 16, generator=torch.Generator().manual_seed(rows))
    return TensorDataset(inputs, mean + 0.1 * torch.linspace(-1, 1, rows)[:, None])
"""
NETWORK = "nn.Sequential(nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 1))"
RULE = SiteRule("mix", max_stretch=8.0)
METHOD = {"squares_every": 4, "mean_rounds": 8, "max_change": 5.0, "batch_size": 128, "checkpoint_every_s": 3600.0}
METHOD |= {"round_momentum": 0.8, "site_weights": "rows"}
ADAM, SGD = ComponentSpec("adam"), ComponentSpec("sgd", {"lr": 1e-4})


def trainers_of(folder, sites, model="Mean(1)", step=ADAM):
    """Return a trainer for each of the `sites`, which are pairs of rows and their mean."""
    trainers = []
    for number, (rows, mean) in enumerate(sites):
        path = folder / f"{number}.txt"
        path.write_text(f"{rows} {mean}")
        settings = {"node": str(number), "data": DataSettings(path=path), "step": step, **METHOD}
        trainers.append(new_trainer(team(folder / str(number), TASK.format(model=model), **settings)))
    return trainers


def play(trainers, rounds, *, is_weighted=True):
    """Return the numbers of the trainers that have lost weight in any mix, or have looked broken."""
    opened = [trainer.open() for trainer in trainers]
    sizes = RULE.sizes(one.samples for one in opened)
    sites = [RULE.weighting(one.samples, sizes, is_complete=True) if is_weighted else UNWEIGHTED for one in opened]
    numbers, accused = range(len(trainers)), set()
    for round in range(rounds):
        written = [trainer.train(round, site) for trainer, site in zip(trainers, sites, strict=True)]
        slots = [slot_of(opened[i], written[i], round, author=bytes([i]), degree=len(trainers) - 1) for i in numbers]
        for own, trainer in enumerate(trainers):
            others = [i for i in numbers if i != own]
            mixed = trainer.mix(round, round + 1, len(others), [slots[i] for i in others], sites[own])
            for i, (peer, weight) in zip(others, mixed.weights.items(), strict=True):
                if weight.got < 0.99 * weight.planned or (peer in mixed.outliers and mixed.outliers[peer].is_outlier):
                    accused.add(i)
    return accused


@pytest.mark.slow
def test_small_sites_that_have_converged_keep_the_site_with_most_rows(tmp_path):
    trainers = trainers_of(tmp_path, [(3200, 1), *[(100, 0)] * 4])
    assert not play(trainers, 20)
    assert 30 * float(trainers[1].learner.x) == pytest.approx(0.89, abs=0.08)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("sites", "model", "step"),
    [
        ([(1200, 1), (120, 0)], "Mean(1)", ADAM),
        ([(1200, 1), (1200, 1), (120, 0), (120, 0)], "Mean(1)", ADAM),
        ([(1200, 1), (120, 0), (120, 0)], "Mean(1)", SGD),
        ([(120, -5), (600, 1), (600, 1)], "Mean(200)", ADAM),
        ([(120, -5), (600, 1), (600, 1)], NETWORK, ADAM),
    ],
)
def test_a_site_with_other_data_is_honest(tmp_path, sites, model, step):
    assert not play(trainers_of(tmp_path, sites, model, step), 12)


def test_a_site_with_many_more_steps_is_honest(tmp_path):
    trainers = trainers_of(tmp_path, [(12_800, 100), (120, 0), (120, 0)])
    assert not play(trainers, 2, is_weighted=False)


@pytest.mark.parametrize("factor", [-1.0, 0.0, 6.0])
def test_a_gross_fault_is_left_out(tmp_path, monkeypatch, factor):
    trainers = trainers_of(tmp_path, [(600, 1)] * 3, NETWORK)
    monkeypatch.setattr(trainers[2].learner, "as_sent", lambda message, _: factor * message)
    assert play(trainers, 2) == {2}
