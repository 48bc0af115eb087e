"""Clients that take part at unknown rates, .05 to .9: the more often they do, the farther right their optimum lies."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from aggregation.weights import registry as weights
from tests.acceptance.harness import Figures

SOURCE = "Wang & Ji 2024"
REPEATS, ROUNDS, LR = 200, 1500, 0.1
RATES = torch.linspace(0.05, 0.9, 20, dtype=torch.float64)
OPTIMA = torch.linspace(-1.0, 1.0, 20, dtype=torch.float64)

Omega = Callable[[Meta, Store, Ctx], Tensor]


def bias(omega: Omega) -> float:
    """Return |mean x − mean of the optima|, the mean over repeats and the second half of the rounds.

    A round: x += LR/n Σ_{j takes part} ω_j (c_j − x), a mix with weights that the expected participation should make
    all alike.
    """
    n = len(RATES)
    st = Store(x=torch.zeros(REPEATS, 1, dtype=torch.float64))
    v = OPTIMA[None, :, None].expand(REPEATS, -1, -1)
    ids = torch.arange(n).expand(REPEATS, -1)
    blank = torch.zeros(REPEATS, dtype=torch.float64)
    space = ParamSpace([Segment("x", 0, (1,), "weight")])
    g = torch.Generator().manual_seed(0)
    sums = 0.0
    for t in range(ROUNDS):
        ok = torch.rand(REPEATS, n, generator=g, dtype=torch.float64) < RATES
        rounds = torch.full((REPEATS,), t)
        ctx = Ctx(t=rounds, now=blank, lr=blank, neighbours=rounds * 0 + n, space=space, rng=lambda row, purpose: g)
        meta = Meta.of(ok, ids=ids)
        meta = meta.weighed((LR / n * omega(meta, st, ctx)).masked_fill(~ok, 0.0))
        st["x"] = mixers.build("linear")(Neighbourhood.dense(st["x"], v, meta), ctx)
        sums += float(st["x"].mean()) * (t >= ROUNDS // 2)
    return abs(sums / (ROUNDS - ROUNDS // 2) - float(OPTIMA.mean()))


def left(cut_off: int) -> float:
    """Return the bias that the cut-off leaves in the long run: client j counts 1 − (1 − p_j)^C."""
    counts = 1 - (1 - RATES) ** cut_off
    return float((counts * OPTIMA).sum() / counts.sum())


def interval(cut_off: int) -> Omega:
    return weights.build("interval", {"cut_off": cut_off, "max_peers": len(RATES)}).factor


@pytest.mark.slow
def test_bias_of_participation(figures: Figures) -> None:
    plain = bias(lambda meta, st, ctx: torch.ones(meta.shape, dtype=torch.float64))
    figures.check("all participations alike: bias", plain, low=0.31, high=0.35, expected=0.314, source=SOURCE)
    known = bias(lambda meta, st, ctx: (1 / RATES).expand(meta.shape))
    figures.check("rates known: bias", known, high=0.01, expected=0.004, source=SOURCE)
    for cut_off, reported in ((50, 0.008), (5, 0.125)):
        expected = left(cut_off)
        measured = bias(interval(cut_off))
        claim = f"mean interval, cut-off {cut_off}: bias (in theory {expected:.3f})"
        band = {"low": max(0.0, expected - 0.015), "high": expected + 0.015}
        figures.check(claim, measured, **band, expected=reported, source=SOURCE)
