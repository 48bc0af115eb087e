"""`least-squares`: a convex task whose optimum is known, for studies of convergence.

Shapes: P parts, R rows of a part, N rows of all parts, C columns.
"""

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from peer.train.task import Data
from topology.parameters import Parameters

if TYPE_CHECKING:
    from numpy import int64
    from numpy.typing import NDArray
    from torch import Tensor, nn

PARTS = 8
ROWS = 32
COLUMNS = 8
DISTANCE = "squared distance to the optimum"


class LeastSquares:
    """A linear model with the mean squared error, on synthetic parts that each have another optimum.

        f_p(w) = ‖X_p w − y_p‖² / R,   y_p = X_p w_p,   w_p = 1 + N(0, I),   w* = argmin Σ_p f_p

    Each part has 32 rows and 8 columns. The eigenvalues of its Hessian are between μ = 1 / `condition` and L = 1.
    By default, each simulated peer gets whole parts. The test targets are X w*, so R² is 1 at the optimum.
    A scenario also measures "squared distance to the optimum", which is ‖w − w*‖².
    """

    metric_name = "R²"

    class Config(Parameters, frozen=True):
        """The size and the difficulty of the problem."""

        parts: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = PARTS
        """Number of parts. Use one for each peer. They then follow `--set peers.count`."""
        condition: Annotated[float, msgspec.Meta(ge=1, le=1e6)] = 25.0
        """L / μ. Larger: gradient methods need more steps."""
        seed: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
        """Chooses the data. The seed of a run does not change it."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def model(self) -> nn.Module:
        from torch import nn

        linear = nn.Linear(COLUMNS, 1, bias=False)
        nn.init.zeros_(linear.weight)
        return nn.Sequential(linear)

    def train_data(self) -> Data:
        return self._data

    def train_groups(self) -> NDArray[int64]:
        """Return the part of each training sample, int64 [N]."""
        import numpy as np

        return np.repeat(np.arange(self._config.parts), ROWS)

    def test_data(self) -> Data:
        inputs_NC = self._data.inputs
        return Data(inputs_NC, inputs_NC @ self._optimum_C1.float())

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return (output - target).square().mean()

    def metric(self, output: Tensor, target: Tensor) -> float:
        return float(1 - self.loss(output, target) / target.var(correction=0))

    def further_metrics(self) -> Mapping[str, Callable[[nn.Module, Any], float]]:
        """Return functions like those of `measure.metrics`, by name."""
        return {DISTANCE: self._distance}

    def _distance(self, model: nn.Module, _batch: Any) -> float:
        weight_1C = model.get_parameter("0.weight").cpu().double()
        return float((weight_1C.T - self._optimum_C1).square().sum())

    @cached_property
    def _optimum_C1(self) -> Tensor:  # noqa: N802  its shape
        import torch

        optimum_C1: Tensor = torch.linalg.lstsq(self._data.inputs.double(), self._data.targets.double()).solution
        return optimum_C1

    @cached_property
    def _data(self) -> Data:
        import numpy as np
        import torch

        parts, least = self._config.parts, 1 / self._config.condition
        random = np.random.RandomState(self._config.seed)  # it gives the same numbers in every version of numpy
        curvature_PC = np.tile(np.geomspace(1, least, COLUMNS), (parts, 1))
        curvature_PC[:, 1:-1] *= random.uniform(0.7, 1.4, (parts, COLUMNS - 2))
        orthonormal_PRC = np.linalg.qr(random.normal(size=(parts, ROWS, COLUMNS))).Q
        inputs_PRC = orthonormal_PRC * np.sqrt(ROWS * curvature_PC.clip(least, 1) / 2)[:, None]
        targets_PR1 = inputs_PRC @ (1 + random.normal(size=(parts, COLUMNS, 1)))
        return Data(*(torch.from_numpy(array).flatten(0, 1).float() for array in (inputs_PRC, targets_PR1)))
