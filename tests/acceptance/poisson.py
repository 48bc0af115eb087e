"""A world without rounds: gradients and meetings at random times, for algorithms that exchange in pairs.

Every node has a clock of gradients, every edge one of meetings; both are Poisson. Events of nodes that have nothing to
do with each other commute, so that runs of disjoint events are done as one batch, to the bit as one by one: the hooks
see what a daemon's see, a node's time since its own last event included.
"""

# B nodes, D entries of the model

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from aggregation.method import Method
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.seeding import rng, rows_rng
from aggregation.store import Store
from tests.acceptance.harness import Quadratic

Event = tuple[float, tuple[int, ...]]
"""When, and who: one node computes a gradient, two meet."""


@dataclass
class Poisson:
    """Nodes on the edges of a graph. `rates`: meetings per unit of time of each edge; `gradients`: of each node."""

    method: Method
    task: Quadratic
    rates: Mapping[tuple[int, int], float]
    gradients: float = 1.0
    seed: int = 0
    x: Tensor | None = None
    half: int | None = None
    """Number of a meeting that only one of the two commits; None: all are atomic."""
    st: Store = field(init=False)

    def __post_init__(self) -> None:
        b = self.task.num_nodes
        x_BD = self.task.init(0).repeat(b, 1) if self.x is None else self.x.clone()
        self.st = Store(x=x_BD)
        self.now = 0.0
        self.last = torch.zeros(b, dtype=torch.float64)
        self.meetings = 0
        self.alive = list(range(b))
        self.method.init(self.st, self._ctx(torch.arange(b)))

    def run(self, until: float, every: float = 1.0, watch: Callable[[Tensor], Tensor] | None = None) -> list[float]:
        """Play all events up to `until`; return `watch(x)` every so often, each node's time brought up to then."""
        seen = []
        while self.now < until - 1e-9:
            stop = min(until, self.now + every)
            for batch in _disjoint(self._events(self.now, stop)):
                self._play(batch)
            self.now = stop
            if watch is not None:
                rows = torch.tensor(self.alive)
                sub = self.st.take(rows)
                self.method.algorithm.advance(sub, stop - self.last[rows], self._ctx(rows))
                seen.append(float(watch(sub["x"])))
        return seen

    def restart(self) -> None:
        """Tell all who are left that their neighbours changed."""
        rows = torch.tensor(self.alive)
        sub = self.st.take(rows)
        self.method.algorithm.advance(sub, self.now - self.last[rows], self._ctx(rows))
        self.method.algorithm.on_view(sub, self._ctx(rows))
        self.last[rows] = self.now
        self.st.put(rows, sub)

    def _events(self, start: float, stop: float) -> list[Event]:
        events: list[Event] = []
        clocks: dict[tuple[int, ...], float] = {(node,): self.gradients for node in self.alive if self.gradients}
        clocks |= {edge: rate for edge, rate in self.rates.items() if set(edge) <= set(self.alive)}
        g = rng(self.seed, "poisson", 0, round(start * 1e6), "events")
        who = list(clocks)
        rates = torch.tensor([clocks[one] for one in who], dtype=torch.float64)
        counts = torch.poisson(rates * (stop - start), generator=g).long()
        times = start + (stop - start) * torch.rand(int(counts.sum()), generator=g, dtype=torch.float64)
        owners = torch.repeat_interleave(torch.arange(len(who)), counts)
        order = torch.argsort(times)
        for at, owner in zip(times[order].tolist(), owners[order].tolist(), strict=True):
            events.append((at, who[owner]))
        return events

    def _play(self, batch: list[Event]) -> None:
        self._train([event for event in batch if len(event[1]) == 1])
        self._meet([event for event in batch if len(event[1]) == 2])

    def _train(self, events: list[Event]) -> None:
        if not events:
            return
        rows, sub, ctx = self._take(events)
        oracle = lambda x, h: self.task.gradient(x, rows, rows)  # noqa: E731
        self.method.train(sub, oracle, torch.ones_like(rows), ctx)
        self.st.put(rows, sub)

    def _meet(self, events: list[Event]) -> None:
        if not events:
            return
        rows, sub, ctx = self._take(events)
        sent = self.method.outbox(sub, ctx, torch.ones_like(rows))
        swap = torch.arange(len(rows)).view(-1, 2).flip(1).flatten()
        ok = torch.ones(len(rows), 1, dtype=torch.bool)
        if self.half is not None and self.meetings <= self.half < self.meetings + len(events):
            ok[2 * (self.half - self.meetings)] = False
        self.meetings += len(events)
        values = {name: Dense(v[swap][:, None].clone()) for name, v in sent.items()}
        self.method.mix(sub, Inbox(Meta.of(ok, ids=rows[swap][:, None]), values), ctx)
        self.st.put(rows, sub)

    def _take(self, events: list[Event]) -> tuple[Tensor, Store, Ctx]:
        rows = torch.tensor([node for _, nodes in events for node in nodes])
        at = torch.tensor([time for time, nodes in events for _ in nodes], dtype=torch.float64)
        sub, ctx = self.st.take(rows), self._ctx(rows)
        self.method.algorithm.advance(sub, at - self.last[rows], ctx)
        self.last[rows] = at
        return rows, sub, ctx

    def _ctx(self, rows: Tensor) -> Ctx:
        t = torch.zeros(len(rows), dtype=torch.int64)
        return Ctx(
            t=t,
            now=self.last[rows],
            lr=self.method.step.rate(t),
            neighbours=t + 2,
            space=self.task.space,
            rng=rows_rng(self.seed, "poisson", rows.tolist(), t.tolist()),
        )


def _disjoint(events: list[Event]) -> Iterator[list[Event]]:
    """Yield batches in which no node occurs twice, such that each node's events keep their order."""
    depth: dict[int, int] = {}
    batches: list[list[Event]] = []
    for event in events:
        level = max(depth.get(node, 0) for node in event[1])
        if level == len(batches):
            batches.append([])
        batches[level].append(event)
        depth.update(dict.fromkeys(event[1], level + 1))
    yield from batches
