"""A small swarm to run any algorithm in: noisy quadratics, lost messages, any grouping of its nodes into batches."""

# B nodes, K slots, W width of a channel, D entries of the model

from dataclasses import dataclass, field

import torch

from aggregation.algorithms.base import Pattern
from aggregation.method import Method
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Inbox, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.steps import registry as steps
from aggregation.store import Delivery, Store
from aggregation.weights import registry as weights
from tests.conformance.cases import Linear, Sums

NODES, WIDTH = 6, 30
EVERYBODY = [list(range(NODES))]
ALONE = [[node] for node in range(NODES)]
SPACE = ParamSpace(
    [Segment("w", 0, (4, 5), "weight"), Segment("mean", 20, (6,), "buffer"), Segment("b", 26, (4,), "bias")]
)
RING = [[(i - 1) % NODES, (i + 1) % NODES] for i in range(NODES)]
COUPLES = ([1, 0, 3, 2, 5, 4], [5, 2, 1, 4, 3, 0])
MIXERS: dict[tuple[str, str], str] = {("distributed-lion", "sign"): "sign-vote"}
"""The rule of a channel, by algorithm and channel, where averaging means nothing."""


STEPS = {"des-loc": "adam", "one-byte-zo": "zeroth-order"}
"""The local step of algorithms that are about one."""


def method_of(algorithm, name="", outer=None):
    """Compose a method around an algorithm: SGD, uniform weights, averaging of each channel."""
    rules = {c.name: mixers.build(MIXERS.get((name, c.name), "linear")) for c in algorithm.channels}
    step = steps.build(STEPS.get(name, "sgd"), {"lr": 0.1})
    return Method(algorithm, step, weights.build("uniform"), rules, outer=outer)


@dataclass
class Swarm:
    """Nodes on a ring, or in couples that change from round to round where the algorithm exchanges in pairs.

    `groups`: the batches in which nodes act; a group acts on its rows only, taken out of the store and put back.
    `statistics`: what running statistics start from and the batches' own statistic, which training moves them to.
    Not heard: every fourth message, in pairs by both ends. `poison`: what lies in slots that hold nothing.
    """

    method: Method
    groups: list = field(default_factory=lambda: EVERYBODY)
    heard: bool = True
    poison: float = float("nan")
    statistics: tuple = (None, None)
    t: int = 0
    steps: torch.Tensor = field(default_factory=lambda: torch.full((NODES,), 2))

    def __post_init__(self):
        self.targets = torch.randn(NODES, WIDTH, generator=torch.Generator().manual_seed(5))
        self.targets[:, 20:26] = 0
        self.st = Store(x=torch.randn(NODES, WIDTH, generator=torch.Generator().manual_seed(3)))
        if self.statistics[0] is not None:
            self.st["x"][:, 20:26] = self.statistics[0]
        self.replicas = {}
        self.method.init(self.st, self.ctx(EVERYBODY[0]))

    def ctx(self, nodes):
        ts = torch.full((len(nodes),), self.t)
        return Ctx(
            t=ts,
            now=ts.double(),
            lr=self.method.step.rate(ts),
            neighbours=torch.full((len(nodes),), 2),
            space=SPACE,
            rng=rows_rng(1, "test", nodes, [self.t] * len(nodes)),
            public=Linear(nodes),
            embedded=Sums(nodes),
            frac=ts.double() / 100,
        )

    def run(self, rounds):
        for _ in range(rounds):
            self._each(self._train)
            sent = self._send()
            self._each(lambda st, nodes, ctx, sent=sent: self._mix(st, nodes, ctx, sent))
            self._refund(sent)
            self.t += 1
        return self

    def distance(self):
        """Return the distance of the mean model from the optimum of all, over trained entries."""
        trained = [k for span in SPACE.trained for k in range(span.start, span.stop)]
        return float((self.st["x"].mean(0) - self.targets.mean(0))[trained].norm())

    def _each(self, act):
        for nodes in self.groups:
            ids = torch.tensor(nodes)
            sub = self.st if nodes == EVERYBODY[0] else self.st.take(ids)
            act(sub, nodes, self.ctx(nodes))
            if sub is not self.st:
                self.st.put(ids, sub)

    def _train(self, st, nodes, ctx):
        self.method.algorithm.advance(st, torch.tensor([0.5 + 0.1 * i for i in nodes], dtype=torch.float64), ctx)
        own = self.targets[nodes]

        seen = []

        def oracle(x, h):
            if self.statistics[1] is not None and h not in seen:
                seen.append(h)
                x[:, 20:26] += 0.5 * (self.statistics[1] - x[:, 20:26])
            noise = torch.stack([torch.randn(WIDTH, generator=ctx.rng(row, f"batch {h}")) for row in range(len(nodes))])
            g = x - own + 0.05 * noise
            g[:, 20:26] = 0
            return g, 0.5 * (x - own).square().sum(1)

        self.method.train(st, oracle, self.steps[nodes], ctx)

    def _send(self):
        """Return per channel what each node sends: [NODES, W], or [NODES, Kout, W]."""
        parts = {}
        k_out = 1 if self._in_pairs else 2

        def outbox(st, nodes, ctx):
            sent = self.method.outbox(st, ctx, torch.full((len(nodes),), k_out))
            for channel in self.method.algorithm.channels:
                assert sent[channel.name].shape[0] == len(nodes)
                assert sent[channel.name].shape[-1] == channel.width(SPACE)
            for row, node in enumerate(nodes):
                for name, v in sent.items():
                    parts.setdefault(name, [None] * NODES)[node] = v[row].clone()

        self._each(outbox)
        assert set(parts) == {channel.name for channel in self.method.algorithm.channels}
        sent = {name: torch.stack(rows) for name, rows in parts.items()}
        for channel in self.method.algorithm.channels:
            if channel.delivery is Delivery.STREAM:
                replica = self.replicas.get(channel.name, torch.zeros_like(sent[channel.name]))
                sent[channel.name] = self.replicas[channel.name] = replica + sent[channel.name]
        return sent

    @property
    def _in_pairs(self):
        pair = any(c.delivery is Delivery.PAIR for c in self.method.algorithm.channels)
        return pair or self.method.algorithm.pattern is Pattern.PAIR

    def _slots(self, node):
        """Return who node hears in this round, and whether the message arrives."""
        ids = [COUPLES[self.t % 2][node]] if self._in_pairs else RING[node]
        if not self.heard:
            return ids, [False] * len(ids)
        if self._in_pairs:
            return ids, [(min(node, j) + self.t) % 4 != 0 for j in ids]
        return ids, [(node + 2 * j + self.t) % 4 != 0 for j in ids]

    def _mix(self, st, nodes, ctx, sent):
        ids, ok = (torch.tensor(rows) for rows in zip(*(self._slots(i) for i in nodes), strict=True))
        self.method.algorithm.advance(st, torch.tensor([1.5 - 0.1 * i for i in nodes], dtype=torch.float64), ctx)
        slots = {name: torch.stack([self._received(v, i) for i in nodes]) for name, v in sent.items()}
        meta = Meta.of(ok, ids=ids, degree=torch.full_like(ids, 2), steps=torch.full_like(ids, 2 * self.t + 2))
        if len(nodes) == 1:  # the daemon's way: what arrived, no padding
            here = ok[0].nonzero()[:, 0]
            meta = meta.slots(here)
            values = {
                name: Neighbourhood.single(v.new_zeros(v.shape[2]), [v[0, k].clone() for k in here.tolist()], meta).v
                for name, v in slots.items()
            }
        else:
            dead = ~ok[:, :, None]
            values = {
                name: Neighbourhood.dense(
                    v.new_zeros(len(nodes), v.shape[2]),
                    v.masked_fill(dead, self.poison if v.is_floating_point() else -1),
                    meta,
                ).v
                for name, v in slots.items()
            }
        self.method.mix(st, Inbox(meta, values), ctx)

    def _received(self, v, node):
        ids, _ = self._slots(node)
        if v.ndim == 2:
            return v[ids]
        return torch.stack([v[j, self._slots(j)[0].index(node)] for j in ids])

    def _refund(self, sent):
        for channel in self.method.algorithm.channels:
            if channel.delivery is not Delivery.MASS:
                continue
            lost = torch.zeros(NODES, sent[channel.name].shape[-1])
            for node in range(NODES):
                for k, (j, arrived) in enumerate(zip(*self._slots(node), strict=True)):
                    if not arrived:
                        lost[j] += self._received(sent[channel.name], node)[k]
            self._each(
                lambda st, nodes, ctx, name=channel.name, lost=lost: self.method.algorithm.refund(st, name, lost[nodes])
            )


def assert_equal(a, b):
    assert a.keys() == b.keys()
    for name in a:
        assert torch.equal(a[name], b[name]), f"{name}: {float((a[name].double() - b[name].double()).abs().max())}"
