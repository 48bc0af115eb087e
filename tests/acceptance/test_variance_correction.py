"""Peers that start from initialisations of their own: averaging alone loses the weights, the correction keeps them."""

from dataclasses import replace
from itertools import pairwise

import pytest
import torch
from torch import Tensor

from aggregation.seeding import derived_seed
from tests.acceptance.harness import (
    Data,
    Figures,
    Given,
    Net,
    Task,
    World,
    attacks,
    digits,
    family,
    iid,
    matrix,
    method,
)

SOURCE = "Tian et al. 2024"
NODES, CHECK_EVERY = 50, 5
FIVE_LAYERS, TWO_LAYERS = (64, 64, 64, 64, 64, 10), (64, 64, 10)


class He(Net):
    """Kernels N(0, 2 / fan_in), biases 0: ReLU layers keep the size of their signals at the start."""

    def init(self, seed: int) -> Tensor:
        """Return starting values, [D]."""
        g = torch.Generator().manual_seed(derived_seed(seed, "init", 0, 0, "he"))
        parts = []
        for fan_in, fan_out in pairwise(self.sizes):
            parts += [torch.randn(fan_in * fan_out, generator=g) * (2 / fan_in) ** 0.5, torch.zeros(fan_out)]
        return torch.cat(parts)


def standardised(data: Data) -> Data:
    mean, std = data.train.mean(), data.train.std()
    return replace(data, train=(data.train - mean) / std, test=(data.test - mean) / std)


class Run:
    """Ticks of one step and one merge on an 8-regular graph; what became of accuracy and of the weights."""

    def __init__(self, rule: str, sizes: tuple[int, ...], ticks: int, *, own_init: bool) -> None:
        data = standardised(digits())
        task = Task.of(data, iid(data, NODES), He(sizes), batch=32)
        step = ("sgd", {"lr": 0.05, "momentum": 0.9})
        self.world = World(method(rule, step=step, weights_=Given()), task, own_init=own_init)
        at_start = self._variances()
        heard = family("regular", NODES, degree=8)(0)
        neighbours = torch.zeros(NODES, NODES, dtype=torch.float64).scatter_(1, heard.ids, 1 / 16)
        graph = matrix(neighbours + 0.5 * torch.eye(NODES, dtype=torch.float64))  # half of oneself with either rule
        self.ticks_to_80: float = float("inf")
        self.least_ratio = 1.0
        for tick in range(CHECK_EVERY, ticks + 1, CHECK_EVERY):
            self.world.run(CHECK_EVERY, graph)
            self.least_ratio = min(self.least_ratio, float((self._variances() / at_start).min()))
            if self.ticks_to_80 == float("inf") and self.accuracy() >= 0.8:
                self.ticks_to_80 = tick

    def accuracy(self) -> float:
        return float(self.world.accuracy().mean())

    def _variances(self) -> Tensor:
        """Return the variance of each kernel, mean over nodes."""
        kernels = self.world.task.net.space.kernels
        return torch.stack([self.world.models[:, s.span].var(dim=1, correction=0).mean() for s in kernels])


@pytest.mark.slow
def test_five_layers_with_initialisations_of_their_own(figures: Figures) -> None:
    plain = Run("linear", FIVE_LAYERS, 100, own_init=True)
    figures.check("plain, accuracy", plain.accuracy(), high=0.25, expected=0.085, source=SOURCE)
    figures.check("plain, least variance ratio (1/n = .020)", plain.least_ratio, low=0.014, high=0.03, expected=0.0197)
    corrected = Run("variance-corrected", FIVE_LAYERS, 300, own_init=True)
    figures.check("corrected, accuracy", corrected.accuracy(), low=0.93, high=0.98, expected=0.955, source=SOURCE)
    figures.check("corrected, ticks to 80 %", corrected.ticks_to_80, low=35, high=70, expected="45-50", source=SOURCE)
    figures.check("corrected, least variance ratio", corrected.least_ratio, low=0.8, high=1.2, expected=1.0)
    same = Run("linear", FIVE_LAYERS, 60, own_init=False)
    figures.check("plain, one init for all, ticks to 80 %", same.ticks_to_80, low=30, high=60, expected="40-45")


@pytest.mark.slow
def test_two_layers_learn_sooner(figures: Figures) -> None:
    plain = Run("linear", TWO_LAYERS, 120, own_init=True)
    corrected = Run("variance-corrected", TWO_LAYERS, 60, own_init=True)
    speedup = plain.ticks_to_80 / corrected.ticks_to_80
    figures.check("2 layers, times sooner at 80 %", speedup, low=1.5, high=3.5, expected=2.17, source=SOURCE)


@pytest.mark.slow
@pytest.mark.parametrize("attack", [("gaussian", {"scale": 30.0}), ("sign-flip", {})], ids=lambda a: a[0])
def test_behind_a_robust_rule(figures: Figures, attack: tuple[str, dict[str, float]]) -> None:
    """Twenty peers, four of them attackers, initialisations of their own: selecting and correcting add up."""
    selecting = {"name": "nna", "f": 4}
    data = standardised(digits())
    task = Task.of(data, iid(data, 20), He(TWO_LAYERS), batch=32)
    step = ("sgd", {"lr": 0.05, "momentum": 0.9})

    def accuracy(mixer: str, **params: object) -> float:
        m = method((mixer, params), step=step, weights_="uniform")
        world = World(m, task, own_init=True, attack=attacks.build(*attack), byzantine=(16, 17, 18, 19))
        return float(world.run(100, family("complete", 20)).accuracy().mean())

    both = accuracy("variance-corrected", rule=selecting)
    figures.check(f"{attack[0]}: correction behind NNA, accuracy", both, low=0.92)
    figures.check(f"{attack[0]}: gain over the correction alone", both - accuracy("variance-corrected"), low=0.05)
    figures.check(f"{attack[0]}: gain over NNA alone", both - accuracy("nna", f=4), low=0.005)
