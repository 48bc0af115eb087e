"""A world in lock step: all nodes at once through the hooks of `aggregation.method.Method`, in the daemon's order.

    train → outbox → codec → attack, loss, delay → admission → Inbox → mix

What is real here is the method: the pieces are the daemon's, with B = all nodes. Time, the network and the data are
the world's. `harness` says how experiments are written on it.
"""

# B nodes, K slots, W width of a channel, D entries of the model, F attackers, R receivers of an attacker

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from aggregation.attacks.base import Attack, AttackView
from aggregation.codecs.base import Codec
from aggregation.method import Method
from aggregation.neighbourhood import Ctx, Gathered, Inbox, Meta
from aggregation.seeding import derived_seed, rows_rng
from aggregation.store import Channel, Delivery, Store
from aggregation.weights.base import weigh
from tests.acceptance.digits import Judge, Task, Transfer
from tests.acceptance.wiring import Table, Wiring, positions, receivers


@dataclass
class Network:
    """What happens to messages between nodes; all of it drawn from the seed of the world.

    `loss`: share of messages lost, drawn per direction, or per pair of nodes when `mutual` (both ends miss each
    other). `late`: share of messages of LATEST channels in whose place the sender's message of `delay` rounds ago
    arrives. Attackers are never late.
    """

    loss: float = 0.0
    mutual: bool = False
    late: float = 0.0
    delay: int = 1


@dataclass
class World:
    """All nodes of an experiment, and the rounds they have done."""

    method: Method
    task: Task
    seed: int = 0
    network: Network = field(default_factory=Network)
    attack: Attack | None = None
    byzantine: Sequence[int] = ()
    judge: Judge | Callable[[int], Judge] | None = None
    """Who judges models in `ctx.eval`; a function of the round gives a new one, with other samples, in each."""
    public: Transfer | None = None
    """The public samples in `ctx.public`."""
    codec: Codec | None = None
    total: int = 0
    """Rounds in all, for pieces that ask how far things are; 0: unknown."""
    own_init: bool = False
    """Every node starts from values of its own."""
    float64: bool = False
    refunds: bool = True
    """Senders get back what was lost of a MASS channel."""
    coverage: Callable[[World, Ctx], Tensor] | None = None
    """Which entries of a model travel: [B, W] bool per sender."""

    def __post_init__(self) -> None:
        b = self.task.num_nodes
        self.t = torch.zeros(b, dtype=torch.int64)
        self.clock = torch.zeros(b, dtype=torch.float64)
        if self.own_init:
            x_BD = torch.stack([self.task.net.init(derived_seed(self.seed, "x", i, 0, "init")) for i in range(b)])
        else:
            x_BD = self.task.net.init(self.seed).repeat(b, 1)
        self.st = Store(x=x_BD.double() if self.float64 else x_BD)
        self._degree = torch.zeros(b, dtype=torch.int64)
        self._steps = torch.zeros(b, dtype=torch.int64)
        self._version = torch.zeros(b, dtype=torch.int64)
        self._judges: dict[int, Judge] = {}
        self._past: list[dict[str, Tensor]] = []
        self._replica: dict[str, Tensor] = {}
        self._attack_state = Store(x=x_BD.new_zeros(len(self.byzantine), 1))
        self.bytes_sent = 0
        self.method.init(self.st, self.ctx())
        self.is_honest = torch.ones(b, dtype=torch.bool)
        self.is_honest[list(self.byzantine)] = False
        self._task = self.task
        if self.attack is not None and self.byzantine:
            labels = self.task.labels.clone()
            bad = torch.as_tensor(self.byzantine)
            labels[bad] = self.attack.labels(labels[bad], self.task.net.sizes[-1])
            self._task = self.task.relabelled(labels)

    @property
    def models(self) -> Tensor:
        """x, [B, D]."""
        return self.st["x"]

    def ctx(self, rows: Tensor | None = None) -> Ctx:
        """Return the context of the nodes `rows`, or of all."""
        every = torch.arange(len(self.t)) if rows is None else rows
        t = self.t[every]
        nodes, rounds = every.tolist(), t.tolist()
        return Ctx(
            t=t,
            now=self.clock[every],
            lr=self.method.step.rate(t),
            neighbours=self._degree[every],
            space=self.task.net.space,
            rng=rows_rng(self.seed, "world", nodes, rounds),
            eval=None if self.judge is None else self._judge_of(int(self.t.max())).rows(every),
            public=None if self.public is None else self.public.rows(every),
            frac=t.double() / self.total if self.total else None,
        )

    def _judge_of(self, t: int) -> Judge:
        if isinstance(self.judge, Judge):
            return self.judge
        if t not in self._judges:
            self._judges = {t: self.judge(t)}
        return self._judges[t]

    def run(self, rounds: int, wiring: Wiring, H: int | Callable[[int], Tensor] = 1) -> World:
        """Do `rounds` rounds of training and mixing; H steps each, or [B] steps from `H(t)`."""
        for _ in range(rounds):
            t = int(self.t.max())
            self.train(H if isinstance(H, int) else H(t))
            for q in reversed(range(self.method.gossip_steps)):
                self.exchange(wiring(t), last=q == 0)
            self.t += 1
            self.clock += 1.0
        return self

    def train(self, H: int | Tensor = 1, rows: Tensor | None = None) -> Tensor:
        """Let the nodes `rows`, or all, do H steps on their own data; return their mean losses."""
        own = torch.arange(len(self.t)) if rows is None else rows
        steps_b = torch.full((len(own),), H) if isinstance(H, int) else H
        who, rounds = own.tolist(), self.t[own].tolist()
        drawn: dict[int, tuple[Tensor, Tensor]] = {}

        def oracle(x: Tensor, h: int) -> tuple[Tensor, Tensor]:
            if h not in drawn:
                drawn.clear()
                drawn[h] = self._task.batches(who, rounds, h, self.seed)
            return self.task.net.gradient(x, *drawn[h])

        self._steps[own] += steps_b
        sub = self.st if rows is None else self.st.take(rows)
        loss_b = self.method.train(sub, oracle, steps_b, self.ctx(rows))
        if rows is not None:
            self.st.put(rows, sub)
        return loss_b

    def advance(self, dt: Tensor, rows: Tensor | None = None) -> None:
        """Let `dt` [B] float64 units of time pass for the nodes `rows`, or all (continuous-time algorithms)."""
        sub = self.st if rows is None else self.st.take(rows)
        self.method.algorithm.advance(sub, dt, self.ctx(rows))
        if rows is not None:
            self.st.put(rows, sub)
        self.clock[slice(None) if rows is None else rows] += dt

    def exchange(self, wired: Table, rows: Tensor | None = None, *, last: bool = True) -> None:
        """Let every node send once and mix once with whoever the table says it hears; no slot: it hears nobody.

        `rows`: only these nodes send and mix, among themselves, and the others sleep (events of disjoint pairs).
        `last`: the last gossip step of the round.
        """
        self._degree = wired.degree
        ctx = self.ctx()
        position_BK, k_out_B = positions(wired)
        sent = self._outbox(k_out_B, rows)
        self._version += 1
        cov = self._encode(sent, ctx)
        ok = wired.ok & ~self._lost(wired)
        meta = self._meta(wired, ok)
        is_late = self._late(wired, ok)
        meta = replace(meta, age=meta.age.masked_fill(is_late, float(self.network.delay)))
        parts = {name: self._rows_of(name, sent, wired, position_BK, is_late) for name in sent}
        if self.attack is not None and len(self.byzantine):
            parts = self._attacked(parts, sent, wired, position_BK, meta, ctx, cov)
        for matrix, ids in parts.values():  # admission: what is not finite never reaches a rule
            meta = replace(meta, ok=meta.ok & matrix.isfinite().all(dim=1)[ids])
        self._mix(self._inbox(parts, meta, wired, cov), ctx, rows, last=last)
        self._refund(sent, wired, position_BK, wired.ok & ~meta.ok)
        self._past = [sent, *self._past][: self.network.delay if self.network.late else 0]

    def accuracy(self) -> Tensor:
        """Return the test accuracy of the honest nodes, float64."""
        return self.task.accuracy(self.models[self.is_honest].float())

    def merged_accuracy(self) -> float:
        """Return the test accuracy of the mean of the honest nodes' models."""
        return float(self.task.accuracy(self.models[self.is_honest].mean(dim=0, keepdim=True).float()))

    def consensus(self) -> float:
        """Return mean_i ‖x_i − x̄‖² over honest nodes."""
        x = self.models[self.is_honest].double()
        return float((x - x.mean(dim=0)).square().sum(dim=1).mean())

    def _channel(self, name: str) -> Channel:
        return next(channel for channel in self.method.algorithm.channels if channel.name == name)

    def _outbox(self, k_out_B: Tensor, rows: Tensor | None) -> dict[str, Tensor]:
        """Return copies of what is sent, [B, W] or [B, R, W]; zero where a node sleeps."""
        if rows is None:
            return {name: v.clone() for name, v in self.method.outbox(self.st, self.ctx(), k_out_B).items()}
        sub = self.st.take(rows)
        out = self.method.outbox(sub, self.ctx(rows), k_out_B[rows])
        whole = {name: v.new_zeros(len(self.t), *v.shape[1:]).index_copy_(0, rows, v) for name, v in out.items()}
        self.st.put(rows, sub)
        return whole

    def _mix(self, inbox: Inbox, ctx: Ctx, rows: Tensor | None, *, last: bool) -> None:
        if rows is None:
            self.method.mix(self.st, inbox, ctx, last=last)
            return
        values = {name: v.rows(rows) for name, v in inbox.channels.items()}
        cov = {name: arrived[rows] for name, arrived in inbox.cov.items()}
        sub = self.st.take(rows)
        self.method.mix(sub, Inbox(inbox.meta.rows(rows), values, cov), self.ctx(rows), last=last)
        self.st.put(rows, sub)

    def _encode(self, sent: dict[str, Tensor], ctx: Ctx) -> dict[str, Tensor]:
        """Pass channels through the codec, in place; return what arrives of each, [B, W] bool per sender."""
        cov: dict[str, Tensor] = {}
        for name, v in sent.items():
            if self.codec is not None and self._channel(name).codec:
                packet = self.codec.encode(v, ctx)
                self.bytes_sent += packet.num_bytes * len(v)
                sent[name], arrived = self.codec.decode(packet)
                if arrived is not None:
                    cov[name] = arrived
            elif self.coverage is not None and self._channel(name).codec:
                cov[name] = self.coverage(self, ctx)
                sent[name] = v.masked_fill(~cov[name], 0.0)
            if self._channel(name).delivery is Delivery.STREAM:
                replica = self._replica.get(name, torch.zeros_like(sent[name]))
                sent[name] = self._replica[name] = replica + sent[name]
        return cov

    def _meta(self, wired: Table, ok: Tensor) -> Meta:
        known = {"ids": wired.ids, "degree": wired.degree[wired.ids], "steps": self._steps[wired.ids]}
        known |= {"samples": self.task.sizes[wired.ids], "origin_version": self._version[wired.ids]}
        return Meta.of(ok, **known, **({} if wired.w is None else {"w": wired.w}))

    def _draw(self, purpose: str, shape: tuple[int, ...]) -> Tensor:
        g = torch.Generator().manual_seed(derived_seed(self.seed, "network", 0, int(self._version.max()), purpose))
        return torch.rand(shape, generator=g)

    def _lost(self, wired: Table) -> Tensor:
        pairwise = any(channel.delivery is Delivery.PAIR for channel in self.method.algorithm.channels)
        if not self.network.loss:
            return torch.zeros_like(wired.ok)
        draw_BB = self._draw("loss", (len(self.t), len(self.t)))
        if self.network.mutual or pairwise:
            draw_BB = draw_BB.triu() + draw_BB.triu(1).T
        return draw_BB.gather(1, wired.ids) < self.network.loss

    def _late(self, wired: Table, ok: Tensor) -> Tensor:
        latest = all(channel.delivery is Delivery.LATEST for channel in self.method.algorithm.channels)
        if not self.network.late or len(self._past) < self.network.delay or not latest:
            return torch.zeros_like(ok)
        is_late = self._draw("late", tuple(ok.shape)) < self.network.late
        return is_late & ok & self.is_honest[wired.ids]

    def _rows_of(
        self, name: str, sent: dict[str, Tensor], wired: Table, position_BK: Tensor, is_late: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return all messages of a channel as rows [*, W], and which row each slot holds, [B, K]."""
        v = sent[name]
        if v.ndim == 3:
            return v.flatten(0, 1), wired.ids * v.shape[1] + position_BK
        if not bool(is_late.any()):
            return v, wired.ids
        return torch.cat([v, self._past[self.network.delay - 1][name]]), wired.ids + len(v) * is_late

    def _inbox(
        self, parts: dict[str, tuple[Tensor, Tensor]], meta: Meta, wired: Table, cov: dict[str, Tensor]
    ) -> Inbox:
        channels = {name: Gathered(matrix, ids) for name, (matrix, ids) in parts.items()}
        return Inbox(meta, channels, {name: arrived[wired.ids] for name, arrived in cov.items()})

    def _attacked(
        self,
        parts: dict[str, tuple[Tensor, Tensor]],
        sent: dict[str, Tensor],
        wired: Table,
        position_BK: Tensor,
        meta: Meta,
        ctx: Ctx,
        cov: dict[str, Tensor],
    ) -> dict[str, tuple[Tensor, Tensor]]:
        """Replace what attackers send on each channel by what the attack crafts for each receiver."""
        assert self.attack is not None
        bad = torch.as_tensor(self.byzantine)
        place_B = torch.full((len(self.t),), -1)
        place_B[bad] = torch.arange(len(bad))
        by_bad_BK = wired.ok & (place_B[wired.ids] >= 0)
        dst, dst_ok = receivers(wired, position_BK, place_B, by_bad_BK, len(bad))
        weighed = weigh(self.method.weights, meta, Store(self.st), ctx)
        crafted = dict(parts)
        for name, (matrix, ids) in parts.items():
            honest_BW = sent[name] if sent[name].ndim == 2 else sent[name].mean(dim=1)

            def put(v_FRW: Tensor, name: str = name, matrix: Tensor = matrix, ids: Tensor = ids) -> None:
                own_row = len(matrix) + place_B[wired.ids] * dst.shape[1] + position_BK
                rows = torch.cat([matrix, v_FRW.flatten(0, 1).to(matrix)])
                crafted[name] = (rows, torch.where(by_bad_BK, own_row, ids))

            def outputs(v_FRW: Tensor, put: Callable[[Tensor], None] = put) -> Tensor:
                put(v_FRW)
                trial = Store({key: value.clone() for key, value in self.st.items()})
                self.method.mix(trial, self._inbox(crafted, meta, wired, cov), ctx)
                return trial["x"]

            view = AttackView(name, honest_BW, bad, dst, dst_ok, weighed, outputs)
            put(self.attack.craft(view, ctx.rows(bad), self._attack_state))
        return crafted

    def _refund(self, sent: dict[str, Tensor], wired: Table, position_BK: Tensor, lost_BK: Tensor) -> None:
        if not self.refunds or not bool(lost_BK.any()):
            return
        for name, v in sent.items():
            if self._channel(name).delivery is not Delivery.MASS:
                continue
            senders = wired.ids[lost_BK]
            what = v[senders, position_BK[lost_BK]] if v.ndim == 3 else v[senders]
            back_BW = v.new_zeros(len(self.t), v.shape[-1]).index_add_(0, senders, what)
            self.method.algorithm.refund(self.st, name, back_BW)
