"""Mixing weights that the user gives as a matrix."""

from collections import defaultdict

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx, Meta
from aggregation.seeding import peer_number
from aggregation.store import Store
from topology.graph import metropolis
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots

FULL = 1.0 - 1e-12  # `weigh` would halve a row whose sum is rounded to more than 1


class MatrixWeights:
    """Take the weights from a given mixing matrix.

        x_i ← x_i + Σ_j W_ij (x_j − x_i)

    The matrix need not be symmetric. The local model gets the remainder to 1, including the weights of missing models.
    A scenario whose graph file is a mixing matrix uses these weights, and fills in both parameters. An edge at a device
    that is not in `members` has its Metropolis weight. Cost: O(B·K).
    Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?].
    """

    traits = frozenset({Trait.GIVEN})

    class Config(Parameters, frozen=True):
        members: tuple[str, ...] = ()
        """The peer id of each row and column."""
        entries: tuple[tuple[int, int, float], ...] = ()
        """[i, j, W_ij] for each weight above 0 beside the diagonal; i and j count from 0."""

        def __post_init__(self) -> None:
            sums: dict[int, float] = defaultdict(float)
            for i, j, weight in self.entries:
                sums[i] += weight
                if i == j or min(i, j) < 0 or max(i, j) >= len(self.members):
                    raise ValueError(f"entries: {i} and {j} are not two of the {len(self.members)} members")
                if not (weight >= 0 and sums[i] <= 1 + 1e-9):
                    raise ValueError(f"entries: the weights in row {i} must be at least 0, and sum to at most 1")

    def __init__(self, config: Config) -> None:
        self.config = config
        numbers = [peer_number(member) for member in config.members]
        self._numbers = set(numbers)
        self._rows: dict[str, dict[int, float]] = {member: {} for member in config.members}
        for i, j, weight in config.entries:
            self._rows[config.members[i]][numbers[j]] = weight
        for row in self._rows.values():
            if (total := sum(row.values())) > FULL:
                row.update({number: weight * FULL / total for number, weight in row.items()})

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        own_B = ctx.neighbours.maximum(meta.ok.sum(dim=1))
        w_BK: Tensor = metropolis(own_B.double()[:, None], meta.degree.double())
        for b, (node, ids) in enumerate(zip(ctx.nodes, meta.ids.tolist(), strict=False)):
            if (row := self._rows.get(node)) is not None:
                usual = zip(ids, w_BK[b].tolist(), strict=True)
                given = [row.get(number, 0.0 if number in self._numbers else weight) for number, weight in usual]
                w_BK[b] = torch.tensor(given, dtype=torch.float64)
        return w_BK
