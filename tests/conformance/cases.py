"""Neighbourhoods to try a rule on, and parameters for pieces that have no default for all of them."""

# B nodes, K slots, W width

from dataclasses import dataclass

import torch

from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.weights import registry as weights_registry
from aggregation.weights.base import weigh

EXAMPLES = {
    ("audit", "dlg"): {"iterations": 200},
    ("audit", "sme"): {"iterations": 200},
    ("mixer", "premixed"): {"pre": [{"name": "bucketing"}, {"name": "nnm"}], "rule": {"name": "geometric-median"}},
    ("weights", "product"): {"factors": [{"name": "metropolis"}, {"name": "age", "exponent": 0.5}]},
    ("algorithm", "acid"): {"chi1": 4.0, "chi2": 1.0},
    ("algorithm", "dadao"): {"mu": 1.0, "smoothness": 1.0, "chi1": 4.0},
    ("algorithm", "dgc"): {"ratio": 0.2, "warmup": 2, "momentum": 0.5},
    ("algorithm", "one-bit-adam"): {"warmup": 2},
    ("algorithm", "knfu"): {"samples": 4, "classes": 3},
}


def example(registry, name):
    """Build a piece with its defaults, or with the parameters above."""
    return registry.build(name, EXAMPLES.get((registry.kind, name)))


class Bowl:
    """An evaluator: the loss is the distance from a fixed point, the same for all nodes."""

    def loss(self, models):
        return (models.double() - 0.3).square().mean(dim=2)

    def per_class_f1(self, models):
        return 1.0 / (1.0 + (models[:, :, -11:-7].double() - 0.3).square())  # at the bias of the head, see LAYOUT


class Linear:
    """Public samples, 4 of 3 classes, whose logits are the first 12 entries of a model; rows: labels of the nodes."""

    def __init__(self, nodes):
        self._shares = torch.tensor([[1.0 + node % 2, 1.0, float(node % 3)] for node in nodes])

    def probabilities(self, x):
        return x[:, :12].reshape(-1, 4, 3).softmax(dim=2)

    def distil(self, x, targets):
        g = torch.zeros_like(x)
        g[:, :12] = ((self.probabilities(x) - targets) / 4).flatten(1)
        return g

    def label_shares(self):
        return self._shares / self._shares.sum(dim=1, keepdim=True)


class Sums:
    """Embeddings of 5 numbers of the samples of each node, of 4 classes, some of which it lacks."""

    def __init__(self, nodes):
        self._nodes = nodes

    def class_sums(self, x):
        sums = [
            torch.randn(4, 6, generator=torch.Generator().manual_seed(node), dtype=torch.float64)
            for node in self._nodes
        ]
        for node, one in zip(self._nodes, sums, strict=True):
            one[:, 0] = torch.tensor([3.0, 2.0, node % 2, 1.0])
            one[one[:, 0] == 0] = 0.0
        return torch.stack(sums)


@dataclass
class Case:
    """A batch of neighbourhoods as plain tensors."""

    own: torch.Tensor
    v: torch.Tensor
    meta: Meta
    ctx: Ctx

    def neighbourhood(self):
        return Neighbourhood.dense(self.own, self.v, self.meta)

    def single(self, b):
        """Return node b as the daemon would see it: one vector per slot that arrived, no padding; and its Ctx."""
        row, heard = torch.tensor([b]), self.meta.ok[b].nonzero()[:, 0]
        meta = self.meta.rows(row).slots(heard)
        received = [self.v[b, k].clone() for k in heard.tolist()]
        return Neighbourhood.single(self.own[b], received, meta), self.ctx.rows(row)


LAYOUT = (
    ("body.weight", (5, 6), "weight"),
    ("body.bias", (5,), "bias"),
    ("norm.running_mean", (5,), "buffer"),
    ("adapter.lora_a", (2, 6), "lora_a"),
    ("adapter.lora_b", (5, 2), "lora_b"),
    ("head.weight", (4, 7), "head"),
    ("head.bias", (4,), "head"),
    ("rest", (7,), "bias"),
)


def space(width):
    """Return a layout with segments of many kinds for the default width, a single one for others."""
    segments, offset = [], 0
    for name, shape, kind in LAYOUT:
        segments.append(Segment(name, offset, shape, kind))
        offset += segments[-1].size
    return ParamSpace(segments if width == offset else [Segment("all", 0, (width,), "weight")])


def case_of(mixer, **how):
    """Return a case whose entries are what the rule is for."""
    c = case(**how)
    if mixer.domain == "sign":
        c.own.sign_()
        c.v.sign_()
    return c


def case(seed=0, nodes=5, slots=4, width=101, spread=0.5, heard=0.7):
    """Return random neighbourhoods; some slots are empty, one node hears nobody, one hears everybody."""
    g = torch.Generator().manual_seed(seed)
    own = torch.randn(nodes, width, generator=g)
    v = own[:, None] + spread * torch.randn(nodes, slots, width, generator=g)
    ok = torch.rand(nodes, slots, generator=g) < heard
    ok[0], ok[-1] = False, True

    def integers(high):
        return torch.randint(1, high, (nodes, slots), generator=g)

    meta = Meta.of(
        ok,
        ids=torch.arange(nodes * slots).view(nodes, slots),
        degree=integers(8),
        samples=integers(1000),
        steps=integers(100),
        age=torch.rand(nodes, slots, generator=g, dtype=torch.float64) * 3,
    )
    rounds = [3] * nodes
    ctx = Ctx(
        t=torch.tensor(rounds),
        now=torch.zeros(nodes, dtype=torch.float64),
        lr=torch.full((nodes,), 0.1, dtype=torch.float64),
        neighbours=torch.full((nodes,), slots),
        space=space(width),
        rng=rows_rng(seed, "test", list(range(nodes)), rounds),
        eval=Bowl(),
    )
    return Case(own, v, weigh(weights_registry.build("metropolis"), meta, None, ctx), ctx)
