"""Peers that learn low-rank adapters of one layer, each from initial factors of its own or all from the same."""

from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import derived_seed, rows_rng
from tests.acceptance.harness import Figures, World, method, ring

NODES, RANK, OUTPUTS, INPUTS = 8, 4, 30, 40


@dataclass(frozen=True)
class Adapters:
    """f_i(A, B) = ½ ‖B A − T_i‖² with T_i = T + noise, T of the rank of the adapters: task and net in one."""

    targets: Tensor
    sizes: Tensor
    space: ParamSpace

    @classmethod
    def random(cls, noise: float, seed: int = 0) -> Adapters:
        g = torch.Generator().manual_seed(seed)
        common = torch.randn(OUTPUTS, RANK, generator=g) @ torch.randn(RANK, INPUTS, generator=g) / RANK**0.5
        a, b = RANK * INPUTS, OUTPUTS * RANK
        space = ParamSpace(
            [Segment("lora_a", 0, (RANK, INPUTS), "lora_a"), Segment("lora_b", a, (OUTPUTS, RANK), "lora_b")]
        )
        assert space.width == a + b
        targets = common + noise * torch.randn(NODES, OUTPUTS, INPUTS, generator=g)
        return cls(targets, torch.ones(NODES, dtype=torch.int64), space)

    @property
    def net(self) -> Adapters:
        return self

    @property
    def num_nodes(self) -> int:
        return NODES

    def init(self, seed: int) -> Tensor:
        """Return an A of N(0, 1 / inputs) entries and a B of zeros, as adapters begin."""
        g = torch.Generator().manual_seed(derived_seed(seed, "init", 0, 0, "adapter"))
        return torch.cat([torch.randn(RANK * INPUTS, generator=g) / INPUTS**0.5, torch.zeros(OUTPUTS * RANK)])

    def batches(self, rows: list[int], rounds: list[int], h: int, seed: int) -> tuple[Tensor, Tensor]:
        return torch.as_tensor(rows), torch.as_tensor(rows)

    def product(self, x_BD: Tensor) -> Tensor:
        views = self.space.views(x_BD)
        return views["lora_b"] @ views["lora_a"]

    def gradient(self, x_BD: Tensor, rows: Tensor, _: Tensor) -> tuple[Tensor, Tensor]:
        views = self.space.views(x_BD)
        d_BOI = self.product(x_BD) - self.targets[rows]
        g_a, g_b = views["lora_b"].transpose(1, 2) @ d_BOI, d_BOI @ views["lora_a"].transpose(1, 2)
        return torch.cat([g_a.flatten(1), g_b.flatten(1)], dim=1), 0.5 * d_BOI.square().sum(dim=(1, 2))

    def error(self, x_BD: Tensor) -> float:
        """Return the mean distance of the nodes' products from the best one of the common target, relative."""
        mean = self.targets.mean(dim=0)
        u, s, vt = torch.linalg.svd(mean, full_matrices=False)
        best = (u[:, :RANK] * s[:RANK]) @ vt[:RANK]
        return float((self.product(x_BD) - best).flatten(1).norm(dim=1).mean() / best.norm())


def learn(rule: str, rounds: int, *, noise: float, own_init: bool, lr: float = 0.001) -> float:
    task = Adapters.random(noise)
    m = method(rule, step=("sgd", {"lr": lr}), weights_="metropolis")
    return task.error(World(m, task, own_init=own_init).run(rounds, ring(NODES), H=5).models)


@pytest.mark.slow
def test_merging_unrelated_adapters(figures: Figures) -> None:
    task = Adapters.random(0.0)
    x = torch.randn(2, task.space.width, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    blank = torch.zeros(1, dtype=torch.float64)
    t = torch.zeros(1, dtype=torch.int64)
    ctx = Ctx(t=t, now=blank, lr=blank, neighbours=t + 1, space=task.space, rng=rows_rng(0, "adapters", [0], [0]))
    half = Meta.of(torch.ones(1, 1, dtype=torch.bool), w=torch.full((1, 1), 0.5, dtype=torch.float64))
    mean = task.product(x).mean(dim=0)
    for rule, low, high, reported in (("linear", 0.7, 0.8, 0.74), ("lora-svd", 0.45, 0.6, 0.52)):
        mixed = mixers.build(rule)(Neighbourhood.dense(x[:1], x[None, 1:], half), ctx)
        error = float((task.product(mixed)[0] - mean).norm() / mean.norm())
        claim = f"two unrelated adapters, {rule}: distance from the mean product"
        figures.check(claim, error, low=low, high=high, expected=reported)


@pytest.mark.slow
def test_gossip_of_adapters(figures: Figures) -> None:
    """A layer of rank 4 learned on a ring: what SVD at each mixing brings, and that it does no harm in the long run."""
    for rounds in (50, 200):
        factors = learn("linear", rounds, noise=0.5, own_init=True)
        ours = learn("lora-svd", rounds, noise=0.5, own_init=True)
        claim = f"A of one's own, {rounds} rounds: error of lora-svd over that of linear"
        figures.check(claim, ours / factors, high=0.6 if rounds == 50 else 1.05)
    factors = learn("linear", 50, noise=0.5, own_init=False)
    ours = learn("lora-svd", 50, noise=0.5, own_init=False)
    figures.check("a common A, 50 rounds: error of lora-svd over that of linear", ours / factors, low=0.9, high=1.1)
    factors = learn("linear", 200, noise=2.0, own_init=True, lr=0.003)
    ours = learn("lora-svd", 200, noise=2.0, own_init=True, lr=0.003)
    claim = "very different optima, A of one's own, 200 rounds: error of lora-svd over that of linear"
    figures.check(claim, ours / factors, low=0.8, high=1.3)
