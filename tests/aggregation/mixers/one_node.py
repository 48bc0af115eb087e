"""One node's neighbourhood from plain lists, for tests of rules against twins written from the formula."""

# K slots, M = K + 1 with oneself first, W width

import dataclasses
from types import SimpleNamespace

import numpy as np
import torch

from aggregation.mixers import registry
from aggregation.mixers.stats import stats_of
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.seeding import rows_rng
from tests.conformance.cases import space

NO_CONTEXT = SimpleNamespace(on_weights=None)
"""For a rule that must read nothing else of its context."""


class Losses:
    """An evaluator that knows what each model is worth by its first entry, and who was asked."""

    def __init__(self, loss_of):
        self.loss_of = loss_of
        self.asked = []

    def loss(self, models):
        self.asked += models[:, :, 0].flatten().tolist()
        return torch.tensor([[self.loss_of(float(m[0])) for m in row] for row in models], dtype=torch.float64)


def hood(z_MW, ids=None, w=None):
    """Return a neighbourhood from M vectors, oneself first."""
    z_MW = torch.as_tensor(np.asarray(z_MW, dtype=np.float64))
    meta = Meta.single(list(ids) if ids is not None else list(range(1, len(z_MW))))
    if w is not None:
        meta = meta.weighed(torch.tensor([list(w)], dtype=torch.float64))
    return Neighbourhood.dense(z_MW[:1], z_MW[None, 1:], meta)


def context(width, frac=None, loss_of=None):
    ctx = Ctx.single(t=0, lr=0.1, neighbours=4, space=space(width), rng=rows_rng(7, "test", [0], [0]), frac=frac)
    return dataclasses.replace(ctx, eval=None if loss_of is None else Losses(loss_of))


def mix(name, z_MW, params=None, *, ids=None, w=None, frac=None, loss_of=None):
    """Return what the rule makes of M vectors, float64 [W], oneself first."""
    h = hood(z_MW, ids, w)
    return registry.build(name, params)(h, context(h.shape[2], frac, loss_of))[0].numpy()


def coefficients(name, z_MW, params=None, *, ids=None, w=None, frac=None, loss_of=None):
    """Return the share of each of the M vectors in the result: they sum to 1."""
    h, mixer = hood(z_MW, ids, w), registry.build(name, params)
    ctx = context(h.shape[2], frac, loss_of)
    a_K = mixer.coef(stats_of(h, mixer.needs, ctx), ctx)[0].numpy()
    return np.concatenate([[1.0 - a_K.sum()], a_K])


def cloud(seed, num, width=5, spread=1.0, far=0, at=1e6):
    """Return `num` honest vectors around 0, oneself first, and then `far` more around a point at distance `at`."""
    g = np.random.default_rng(seed)
    honest = spread * g.standard_normal((num, width))
    direction = g.standard_normal(width)
    bad = at * direction / np.linalg.norm(direction) + spread * g.standard_normal((far, width))
    return np.concatenate([honest, bad])
