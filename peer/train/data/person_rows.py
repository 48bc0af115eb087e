"""The interface of samples that know their persons, as the rows of a table do. Imports torch. Shapes: N rows."""

from abc import ABC, abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Dataset


class PersonRows(Dataset[Any], ABC):
    """Rows of which several may belong to one person."""

    @property
    @abstractmethod
    def person_keys(self) -> NDArray[np.uint64]:
        """A key for each row's person, [N], that changes with any row of that person."""

    @property
    @abstractmethod
    def is_extreme(self) -> NDArray[np.bool_]:
        """Whether a row's target is an amount that is far from those of nearly all persons, [N]."""
