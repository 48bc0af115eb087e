"""Counts the right answers of models for each class of the test set.

Shapes: B models, P test samples, C classes.
"""

import numpy as np
import torch
from torch import Tensor

from peer.train.data.partition import Labels

MAX_CLASSES = 256


class ClassCounter:
    """The classes of a test set. `tested` has the number of its samples by label, in the order of the labels."""

    def __init__(self, labels_P: Labels) -> None:
        labels_C, class_P, counts_C = np.unique(labels_P, return_inverse=True, return_counts=True)
        self._class_P = torch.from_numpy(class_P)
        self.tested: dict[int, int] = dict(zip(labels_C.tolist(), counts_C.tolist(), strict=True))

    def samples(self) -> list[Tensor]:
        """Return the places of each class's samples in the test set."""
        return list(torch.split(self._class_P.argsort(stable=True), list(self.tested.values())))

    def count(self, is_right_BP: Tensor) -> Tensor:
        """Return the right answers of each model in each class, float64 [B, C]."""
        right_BC = torch.zeros(len(is_right_BP), len(self.tested), dtype=torch.float64)
        return right_BC.index_add_(1, self._class_P, is_right_BP.double())


def classes_of(labels_P: Labels | None) -> ClassCounter | None:
    """Return the classes of a test set, or None if it has no labels or more than `MAX_CLASSES` different ones."""
    if labels_P is None:
        return None
    classes = ClassCounter(labels_P)
    return classes if len(classes.tested) <= MAX_CLASSES else None
