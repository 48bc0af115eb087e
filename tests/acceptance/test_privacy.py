"""What noise over each round costs in accuracy: skewed digits, a linear model, a hundred devices that all mix."""

import math

import pytest
import torch

from aggregation.audits import registry as audits
from aggregation.neighbourhood import Ctx
from aggregation.privacy import NOISE_PER_DISTANCE, GaussianMechanism
from aggregation.seeding import rows_rng
from peer.train.trainer.privacy import epsilon
from tests.acceptance.harness import Net, Task, World, digits, dirichlet, family, method
from tests.acceptance.test_audits import NET, exposure

pytestmark = pytest.mark.slow
SEEDS = (0, 1, 2)
NODES, ROUNDS, H, LR, CLIP = 100, 10, 10, 0.5, 0.5
LEVELS = ((0.1, 0.85, 1.0), (0.3, 0.8, 0.95), (1.0, 0.4, 0.8), (3.5, 0.05, 0.3))


class Hidden(World):
    """A world whose nodes hide each round of local steps in noise."""

    noise = GaussianMechanism(CLIP, 0.0)

    def train(self, H=1, rows=None):
        before = self.st["x"].clone()
        loss = super().train(H, rows)
        if self.noise.noise:
            self.noise.hide(before, self.st["x"], self.ctx(), range(len(before)))
        return loss


def accuracy(noise, nodes=NODES):
    """Return the accuracy on the common test set, mean over nodes and seeds."""
    total = 0.0
    for seed in SEEDS:
        data = digits(seed=seed)
        task = Task.of(data, dirichlet(data, nodes, 0.5, seed, least=2), net=Net((64, 10)))
        world = Hidden(method(step=("sgd", {"lr": LR})), task, seed=seed)
        world.noise = GaussianMechanism(CLIP, noise)
        total += float(task.accuracy(world.run(ROUNDS, family("complete", nodes), H).models).mean())
    return total / len(SEEDS)


def test_accuracy_falls_with_noise_and_rises_with_devices(figures):
    plain = accuracy(0.0)
    figures.check("100 devices, no noise: accuracy", plain, low=0.88, seeds=SEEDS)
    for noise, low, high in LEVELS:
        spent = epsilon(NOISE_PER_DISTANCE * noise, ROUNDS, 1e-5)
        claim = f"100 devices, noise {noise:g}, ε = {spent:.3g} after {ROUNDS} rounds: accuracy"
        figures.check(claim, accuracy(noise), low=low, high=high, seeds=SEEDS)
    figures.check("10 devices, noise 0.3: accuracy", accuracy(0.3, nodes=10), low=0.2, high=0.8, seeds=SEEDS)


def rebuilt(noise):
    """Return the error of the best search in an update of 8 samples, 10 epochs, over that of other digits."""
    ratios = []
    task = Task.of(digits(), [[0]], net=NET)
    for seed in SEEDS:

        def hidden(change, seed=seed):
            x0, ctx = torch.zeros(1, len(change)), World(method(), task, seed=seed).ctx()
            x = change[None].clone()
            if noise:
                GaussianMechanism(CLIP, noise).hide(x0, x, ctx, [0])
            return x[0]

        told = exposure(samples=8, seed=seed, epochs=10, alter=hidden)
        ctx = Ctx.single(t=0, lr=0.1, neighbours=1, space=NET.space, rng=rows_rng(seed, "audit", ["me"], [0]))
        report = audits.build("sme", {"iterations": 200, "restarts": 2}).run(told, NET.space, ctx)
        ratios.append(float(report.mse.mean()) / report.baseline)
    return sum(ratios) / len(SEEDS)


def test_little_noise_hides_samples_from_the_search(figures):
    for noise, low, high in ((0.0, 0.0, 0.6), (0.01, -math.inf, math.inf), (0.1, 0.7, 5.0)):
        claim = f"SME, 8 samples, 10 epochs, noise {noise:g}: error over that of other digits"
        figures.check(claim, rebuilt(noise), low=low, high=high, seeds=SEEDS)
