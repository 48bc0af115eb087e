"""Twenty peers, six of them attackers, four of ten classes each; only the output layer is learned and sent."""

from typing import TYPE_CHECKING

import pytest
import torch

from aggregation.attacks.base import Attack
from tests.acceptance.harness import Figures, Judge, Net, Task, World, attacks, by_class, digits, family, iid, method

if TYPE_CHECKING:
    from torch import Tensor

    from aggregation.attacks.base import AttackView
    from aggregation.neighbourhood import Ctx
    from aggregation.store import Store

SOURCE = "Verbraeken et al. 2021"
NODES, ATTACKERS, CLASSES_EACH, ROUNDS = 20, range(14, 20), 4, 60
SKEWED = ("bristle", {"classes_per_peer": CLASSES_EACH})


class Noise(Attack):
    """Heads of independent N(0, 1) entries: no mean to hide behind."""

    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        """Return one head per attacker."""
        rows = range(len(view.byzantine))
        heads = [torch.randn(view.x.shape[1], generator=ctx.rng(row, "noise")) for row in rows]
        return torch.stack(heads)[:, None].expand(-1, view.dst.shape[1], -1)


def accuracy(rule: object, attack: Attack | None, *, skewed: bool = True, seed: int = 0) -> float:
    """Return the honest accuracy on all classes; models are judged on 150 samples that all have."""
    data = digits()
    shards = by_class(data, NODES, CLASSES_EACH, seed) if skewed else iid(data, NODES, seed)
    task = Task.of(data, shards, Net((64, 10), head=True), batch=32)
    bad = tuple(ATTACKERS) if attack else ()
    m = method(rule, step=("sgd", {"lr": 0.1}), weights_="uniform")
    world = World(m, task, seed=seed, attack=attack, byzantine=bad, judge=Judge.shared(task, range(150)))
    return float(world.run(ROUNDS, family("complete", NODES), H=5).accuracy().mean())


@pytest.mark.slow
def test_heads_of_noise(figures: Figures) -> None:
    average, median, ours = (accuracy(rule, Noise()) for rule in ("linear", "median", SKEWED))
    figures.check("4 classes each, noise: average", average, high=0.25, expected=0.133)
    figures.check("4 classes each, noise: median", median, low=0.65, expected=0.733)
    figures.check("4 classes each, noise: Bristle", ours, low=0.65, expected=0.714, source=SOURCE)
    figures.check("4 classes each, noise: Bristle over average", ours / average, low=3, expected=5.4, source=SOURCE)
    average, ours = (accuracy(rule, Noise(), skewed=False) for rule in ("linear", "bristle"))
    figures.check("i.i.d., noise: average", average, high=0.3, expected=0.217)
    figures.check("i.i.d., noise: Bristle", ours, low=0.88, expected=0.911)


@pytest.mark.slow
def test_flipped_signs_and_no_attack(figures: Figures) -> None:
    flipped = [accuracy(SKEWED, attacks.build("sign-flip"), seed=seed) for seed in range(3)]
    figures.check("4 classes each, signs flipped: Bristle, least", min(flipped), low=0.65, seeds=range(3))
    figures.check("4 classes each, no attack: Bristle", accuracy(SKEWED, None), low=0.65)
    figures.check("4 classes each, no attack: average", accuracy("linear", None), low=0.9)


@pytest.mark.slow
def test_where_it_breaks(figures: Figures) -> None:
    """A random head beats a score of 0 on classes that one does not know, and noise that grows with the spread of the
    honest (30 standard deviations about their mean) then drives that spread up."""
    spread = accuracy(SKEWED, attacks.build("gaussian", {"scale": 30.0}))
    figures.check("4 classes each, noise of 30 deviations about the honest mean: Bristle fails", spread, high=0.4)
