"""Applies the statistics of a site's numeric columns to a table model. Imports torch.

Shapes: N rows, K columns with numbers or dates, J knots.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from peer.train.tasks.table.model import ADAPTATION, ColumnEncoder
from peer.train.tasks.table.network import NetworkBlend, Ranks
from peer.train.tasks.table.statistics import masses_at, summary_of


class ColumnStatistics:
    """`LocalStatistics` of a site with `num_rows`, of which `batches` has some."""

    def __init__(self, model: nn.Module, batches: Iterable[Any], num_rows: int) -> None:
        self._model, self._num_rows = model, num_rows
        layers = list(model.modules())
        self._columns = next(layer for layer in layers if isinstance(layer, ColumnEncoder))
        self._ranks = next((layer for layer in layers if isinstance(layer, Ranks)), None)
        rows_NK = torch.cat([batch[0][:, : self._columns.missing.start] for batch in batches])
        values_NK = rows_NK.cpu().numpy()
        summary = summary_of(values_NK)
        self._bounds = rows_NK.new_tensor(summary.low), rows_NK.new_tensor(summary.high)
        self._mean = rows_NK.new_tensor(summary.mean)
        self._variance = rows_NK.new_tensor(
            summary.variance * summary.num_cells / len(rows_NK)
        )  # as if filled by the mean
        knots_KJ = None if self._ranks is None else self._ranks.knots.cpu().numpy()
        self._masses = None if knots_KJ is None else rows_NK.new_tensor(masses_at(knots_KJ, values_NK))

    def before_steps(self) -> None:
        self._columns.count_only(*self._bounds)
        if isinstance(self._model, NetworkBlend):
            self._model.num_rows = self._num_rows

    def after_steps(self) -> None:
        self._columns.correct(self._mean, self._variance)
        if self._ranks is not None and self._masses is not None:
            self._ranks.masses.lerp_(self._masses, ADAPTATION)
