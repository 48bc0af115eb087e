"""How much one step of a robust rule contracts honest models, and how far f attackers move their mean.

(α, λ)-reduction, Farhadkhani et al. 2023: for honest x_i with mean x̄, and outputs y_i with mean ȳ,

    1/h Σ ‖y_i − ȳ‖² ≤ α · 1/h Σ ‖x_i − x̄‖²,   ‖ȳ − x̄‖² ≤ λ · 1/h Σ ‖x_i − x̄‖²

on a Gaussian cloud in 20 dimensions. Each node hears f attackers and h − 1 − f of the other honest nodes. Against
attacks from the literature both stay below f/(n − f). Attackers who know every receiver's neighbourhood, and stand
just inside of what it keeps, get further: models still contract, but for n near 5f only just.
"""

# H honest nodes, K slots, W width

import pytest
import torch

from aggregation.mixers import registry
from aggregation.neighbourhood import Meta, Neighbourhood
from tests.aggregation.mixers.one_node import NO_CONTEXT

SEEDS = range(5)
WIDTH = 20


def heard(num_honest, f, g):
    """Return, for each node, the others that answered in time: [H, H − 1 − f]."""
    order_HH = torch.rand(num_honest, num_honest, generator=g).fill_diagonal_(2.0).argsort(dim=1)
    return order_HH[:, : num_honest - 1 - f]


def unit(x):
    return x / x.norm(dim=-1, keepdim=True)


KNOWN = ("a little is enough", "mimic", "sign flip")
STRONG = ("at the edge of what is kept, all one way", "at the edge of what is kept, away from the mean")
"""Attackers who know each receiver's neighbourhood and the rule."""


def attackers(name, x_HW, v_HKW, f):
    """Return what the f attackers send to each node, all the same, [H, W]."""
    centre_W, std_W = x_HW.mean(0), x_HW.std(0)
    distance_HK = (v_HKW - x_HW[:, None]).norm(dim=2).sort(dim=1).values
    edge_H1 = distance_HK[:, max(0, distance_HK.shape[1] - f - 1), None]  # just inside of what is kept
    return {
        "a little is enough": (centre_W - 1.5 * std_W).expand_as(x_HW),
        "mimic": x_HW[:1].expand_as(x_HW),
        "sign flip": (-centre_W).expand_as(x_HW),
        STRONG[0]: x_HW + edge_H1 * unit(torch.ones(WIDTH, dtype=torch.float64)),
        STRONG[1]: x_HW + edge_H1 * unit(x_HW - centre_W),
    }[name]


def reduction(rule, n, f, attack):
    """Return the worst α and λ over the seeds."""
    worst = torch.zeros(2, dtype=torch.float64)
    for seed in SEEDS:
        g = torch.Generator().manual_seed(seed)
        x_HW = torch.randn(n - f, WIDTH, generator=g, dtype=torch.float64)
        v_HKW = x_HW[heard(n - f, f, g)]
        bad_HW = attackers(attack, x_HW, v_HKW, f)
        v_HKW = torch.cat([v_HKW, bad_HW[:, None].expand(-1, f, -1)], dim=1)
        meta = Meta.of(torch.ones(v_HKW.shape[:2], dtype=torch.bool))
        y_HW = rule(Neighbourhood.dense(x_HW, v_HKW, meta), NO_CONTEXT)
        before = (x_HW - x_HW.mean(0)).square().sum(1).mean()
        after = (y_HW - y_HW.mean(0)).square().sum(1).mean()
        shift = (y_HW.mean(0) - x_HW.mean(0)).square().sum()
        worst = worst.maximum(torch.stack([after, shift]) / before)
    return worst.tolist()


@pytest.mark.slow
@pytest.mark.parametrize(("n", "f"), [(16, 1), (16, 3), (26, 2), (26, 5)])
def test_nearest_neighbour_averaging(figures, n, f):
    rule = registry.build("nna", {"f": f})
    for against, attacks, high in (
        ("ALIE, mimic and sign flip", KNOWN, f / (n - f)),
        ("attackers at its edge", STRONG, 1.0),
    ):
        both = [reduction(rule, n, f, attack) for attack in attacks]
        for i, name in enumerate(("variance after a step", "shift of the mean")):
            claim = f"NNA, n = {n}, f = {f}, against {against}: {name} / variance before"
            worst = max(pair[i] for pair in both)
            figures.check(claim, worst, high=high, seeds=SEEDS, source="Farhadkhani et al. 2023")
