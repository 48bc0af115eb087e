"""Applies the statistics of a site's numeric columns to a table model. Imports torch.

Shapes: N rows, K columns with numbers or dates, J knots.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import nn

from peer.tasks.table.model import ADAPTATION, ColumnEncoder
from peer.tasks.table.network import NetworkBlend, Ranks
from peer.tasks.table.ridge import Ridges
from peer.tasks.table.ridge_step import RidgeStep
from peer.tasks.table.statistics import FilledCells, Persons, masses_at, rounded_moments
from peer.train.local_task import note


def filled_columns(batches: Iterable[Any], num_numbers: int, persons_N: Persons | None) -> list[FilledCells]:
    """Return the cells of the first `num_numbers` inputs. Without `persons_N`, each row is one person."""
    parts = (batch[0][:, :num_numbers].cpu().numpy() for batch in batches)
    values_NK = np.concatenate([np.empty((0, num_numbers), dtype=np.float32), *parts])
    if persons_N is None:
        persons_N = np.arange(len(values_NK), dtype=np.uint64)
    return [FilledCells(values_N, persons_N) for values_N in values_NK.T]


class ColumnStatistics:
    """`LocalStatistics` of a site with `num_rows`. `batches` has some, and `persons_N` has their persons."""

    def __init__(self, model: nn.Module, batches: Iterable[Any], num_rows: int, persons_N: Persons | None) -> None:
        self._model, self._num_rows = model, num_rows
        layers = list(model.modules())
        self._columns = next(layer for layer in layers if isinstance(layer, ColumnEncoder))
        self._ranks = next((layer for layer in layers if isinstance(layer, Ranks)), None)
        ridges = next((layer for layer in layers if isinstance(layer, Ridges)), None)
        batches = list(batches)
        self._ridge_step = RidgeStep(ridges, batches, persons_N) if ridges is not None and batches else None
        columns = filled_columns(batches, self._columns.missing.start, persons_N)
        self._moments_2K = torch.tensor([rounded_moments(cells) for cells in columns]).reshape(-1, 2).T
        if columns and self._moments_2K.isnan().all():
            note("this site has too few persons to share means of its columns, so only other sites can scale them")
        self._masses = None
        if self._ranks is not None:
            knots_KJ = self._ranks.knots
            self._masses = knots_KJ.new_tensor(
                np.stack(list(map(masses_at, knots_KJ.cpu().numpy(), columns, strict=False)))
            )

    def before_steps(self) -> None:
        self._columns.set_local(self._moments_2K)
        if isinstance(self._model, NetworkBlend):
            self._model.num_rows = self._num_rows

    def after_steps(self) -> None:
        self._columns.correct()
        if self._ridge_step is not None:
            self._ridge_step.apply()
        if self._ranks is not None and self._masses is not None:
            self._ranks.masses.lerp_(self._masses, ADAPTATION)
