"""What attackers see, made up: some nodes, some of them bad, who hear each other on a random directed graph."""

import torch

from aggregation.attacks.base import AttackView
from aggregation.neighbourhood import Ctx, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.store import Store


def view(seed=0, nodes=7, bad=(2, 5), slots=4, width=11, dtype=torch.float64, outputs=None):
    """Every attacker has `slots` receivers, but for one that is missing."""
    g = torch.Generator().manual_seed(seed)
    x = 3.0 + torch.randn(nodes, width, generator=g, dtype=dtype)
    ids = torch.stack([torch.randperm(nodes, generator=g)[:slots] for _ in range(nodes)])
    ok = torch.rand(nodes, slots, generator=g) < 0.8
    w = torch.rand(nodes, slots, generator=g, dtype=torch.float64).masked_fill(~ok, 0.0) / slots
    dst = torch.stack([torch.randperm(nodes, generator=g)[:slots] for _ in bad]) if bad else torch.zeros(0, slots)
    there = torch.ones(len(bad), slots, dtype=torch.bool)
    there[:1, -1] = False
    hoods = Meta.of(ok, ids=ids, w=w)
    return AttackView("x", x, torch.tensor(bad, dtype=torch.int64), dst.long(), there, hoods, outputs)


def context(count, t=0, width=11, seed=0):
    real = torch.zeros(count, dtype=torch.float64)
    return Ctx(
        t=torch.full((count,), t),
        now=real,
        lr=real,
        neighbours=torch.full((count,), 4),
        space=ParamSpace([Segment("all", 0, (width,), "weight")]),
        rng=rows_rng(seed, "test", list(range(count)), [t] * count),
    )


def craft(attack, seen, t=0, st=None, seed=0):
    count = len(seen.byzantine)
    store = Store(x=torch.zeros(count, 1)) if st is None else st
    return attack.craft(seen, context(count, t, seen.x.shape[1], seed), store)
