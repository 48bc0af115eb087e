"""The sums of features by class, for the algorithms that exchange prototypes. Imports torch."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.errors import TrainerError
from peer.train.oracles.base import (
    GradientOracle,
)


class ClassSums:
    """`Embedded` for one node: the inputs of the last layer, summed by class over the training set, computed once."""

    def __init__(self, model: nn.Module, space: ParamSpace, oracle: GradientOracle) -> None:
        self._weight = space.last_layer[0]
        self._layer = model.get_submodule(self._weight.name.rpartition(".")[0])
        self._oracle = oracle
        self._sums: Tensor | None = None

    def class_sums(self, x: Tensor) -> Tensor:
        if self._sums is None:
            self._sums = self._summed(x[0])[None]
        return self._sums

    def _summed(self, x: Tensor) -> Tensor:
        classes, width = self._weight.shape
        sums_CZ = torch.zeros(classes, 1 + width, dtype=torch.float64)
        given: list[Tensor] = []

        def take(_: nn.Module, inputs: tuple[Any, ...]) -> None:
            given[:] = [inputs[0]]

        hook = self._layer.register_forward_pre_hook(take)
        try:
            for _, labels in self._oracle.answers(x):
                if labels is None or labels.ndim != 1 or labels.is_floating_point() or given[0].ndim != 2:
                    raise TrainerError("prototypes need one class for each sample")
                if len(labels) and not 0 <= int(labels.min()) <= int(labels.max()) < classes:
                    raise TrainerError(f"a sample has a class that the model does not know; it has {classes}")
                embedded_NE = given[0].cpu().double()
                rows_NZ = torch.cat([embedded_NE.new_ones(len(embedded_NE), 1), embedded_NE], dim=1)
                sums_CZ.index_add_(0, labels.cpu(), rows_NZ)
        finally:
            hook.remove()
        return sums_CZ


class ClassSumsOfRows:
    """`Embedded` for B nodes that share one module. Each entry of `nodes` loads one node."""

    def __init__(self, nodes: Sequence[Callable[[], ClassSums]]) -> None:
        self._nodes = nodes

    def class_sums(self, x: Tensor) -> Tensor:
        return torch.cat([node().class_sums(row) for node, row in zip(self._nodes, torch.split(x, 1), strict=True)])
