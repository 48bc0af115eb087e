"""How an experiment is written: everything it needs is imported from here.

    @pytest.mark.slow
    def test_sampled_receivers_beat_a_static_graph(figures):
        data = digits()                                    # 1437 / 360; digits(1300) for 1300 / 497
        task = Task.of(data, dirichlet(data, 32, 0.3), Net((64, 32, 10)), batch=32)     # or iid, by_class
        m = method("linear", step=("sgd", {"lr": 0.1}), weights_="uniform")
        world = World(m, task, seed=0, total=60).run(60, epidemic(32, 5), H=5)
        figures.check("EL-Local, mean accuracy", world.accuracy().mean(), low=.85, high=.91, expected=.883,
                      seeds=[0], source="de Vos et al. 2023, Fig. 2")

* `method(mixer, algorithm=, step=, weights_=, outer=, y="median")`: pieces by name, (name, parameters) or built; the
  first is the rule of all channels that no keyword names.
* `World(method, task, seed=, network=, attack=, byzantine=, judge=, codec=, coverage=, own_init=, float64=)`; then
  `run(rounds, wiring, H)`, or by hand `train(H, rows)`, `exchange(table, rows)`, `advance(dt, rows)` (events of some
  nodes only). Afterwards `models` [B, D], `accuracy()` [honest], `merged_accuracy()`, `consensus()`, `st`.
* wirings (a function of the round): `ring`, `grid`, `exponential`, `family("regular", n, degree=4)`, `static(Graph)`,
  `matrix(W)` with weights_=Given(), `epidemic`, `changing` (a new graph per round), `matchings`,
  `one_peer_exponential`, `quorum`; `table(lists)` and `pairs(n, couples)` for one event.
* `Network(loss=.1, mutual=False, late=.2, delay=1)`. Mutual loss is what PAIR channels always get. What is lost of a
  MASS channel is refunded (`refunds=False`: it is not). On a STREAM channel the slot holds the sender's replica, the
  sum of all it sent: a lost increment makes the slot not ok this once, and the resync of the runtime mends it.
* `attack=attacks.build("alie"), byzantine=[16, 17, 18, 19]`: attackers train and mix like everybody, but send what
  the attack crafts, per receiver. `accuracy()` is of the honest.
* `judge=Judge.of_shards(task)` (own data) or `Judge.shared(task, samples)`: the `Evaluator` in `ctx.eval`.
* `public=Transfer.of(task, samples)`: public samples in `ctx.public`; leave them out of the shards.
* Another problem than digits: give `World` a task with `num_nodes`, `sizes`, `batches`, `accuracy` and `net` with
  `space`, `init`, `gradient` (see `Task` and `Net`); `Quadratic` below is one.
* `figures.check(claim, value, low=, high=, expected=, seeds=, source=)` records and checks; all failures are told at
  the end of the test. Bands are never bent: where the claim does not come out, the row says what was expected.

Run: `pytest -m slow tests/acceptance/test_x.py`; all, with the page: `make slow`.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from aggregation.attacks import registry as attacks
from aggregation.param_space import ParamSpace, Segment
from tests.acceptance.digits import Data, Judge, Net, Task, Transfer, by_class, digits, dirichlet, iid
from tests.acceptance.pieces import Given, method
from tests.acceptance.recorder import Figures
from tests.acceptance.wiring import (
    Table,
    Wiring,
    changing,
    epidemic,
    exponential,
    family,
    grid,
    matchings,
    matrix,
    one_peer_exponential,
    pairs,
    quorum,
    ring,
    static,
    table,
)
from tests.acceptance.world import Network, World

__all__ = [
    "Data",
    "Figures",
    "Given",
    "Judge",
    "Net",
    "Network",
    "Quadratic",
    "Table",
    "Task",
    "Transfer",
    "Wiring",
    "World",
    "attacks",
    "by_class",
    "changing",
    "digits",
    "dirichlet",
    "epidemic",
    "exponential",
    "family",
    "grid",
    "iid",
    "matchings",
    "matrix",
    "method",
    "one_peer_exponential",
    "pairs",
    "quorum",
    "ring",
    "static",
    "table",
]


@dataclass(frozen=True)
class Quadratic:
    """f_i(x) = ½ (x − c_i)ᵀ A_i (x − c_i), exact gradients: task and net in one. A [B, D, D], c [B, D].

    The optimum of the sum solves Σ A_i x = Σ A_i c_i; nodes with different A_i, c_i show every bias of a method.
    """

    a: Tensor
    c: Tensor
    sizes: Tensor
    space: ParamSpace

    @classmethod
    def random(cls, nodes: int, width: int, seed: int = 0, condition: float = 10.0) -> Quadratic:
        """Draw diagonal A_i with entries in 1/condition .. 1 and c_i ~ N(0, 1); float64."""
        g = torch.Generator().manual_seed(seed)
        eigen = torch.rand(nodes, width, generator=g, dtype=torch.float64) * (1 - 1 / condition) + 1 / condition
        c = torch.randn(nodes, width, generator=g, dtype=torch.float64)
        space = ParamSpace([Segment("x", 0, (width,), "weight")])
        return cls(torch.diag_embed(eigen), c, torch.ones(nodes, dtype=torch.int64), space)

    @property
    def net(self) -> Quadratic:
        """Return itself: there is no network."""
        return self

    @property
    def num_nodes(self) -> int:
        """B."""
        return len(self.c)

    def optimum(self) -> Tensor:
        """Return the minimiser of the sum, [D]."""
        return torch.linalg.solve(self.a.sum(dim=0), (self.a @ self.c[:, :, None]).sum(dim=0))[:, 0]

    def init(self, seed: int) -> Tensor:
        """Return zeros."""
        return torch.zeros(self.space.width, dtype=torch.float64)

    def batches(self, rows: list[int], rounds: list[int], h: int, seed: int) -> tuple[Tensor, Tensor]:
        """Return which nodes are asked: exact gradients need no data."""
        return torch.as_tensor(rows), torch.as_tensor(rows)

    def gradient(self, x_BD: Tensor, rows: Tensor, _: Tensor) -> tuple[Tensor, Tensor]:
        """Return A_i (x − c_i) and the loss."""
        d_BD = x_BD - self.c[rows].to(x_BD)
        g_BD = (self.a[rows].to(x_BD) @ d_BD[:, :, None])[:, :, 0]
        return g_BD, 0.5 * (d_BD * g_BD).sum(dim=1)
