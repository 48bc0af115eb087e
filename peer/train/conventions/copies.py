"""Copies the samples of a trial, because a task's `collate` or `loss` may change them. Imports torch."""

import copy
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode


def copy_of[T](samples: T) -> T:
    """Return a deep copy. For a row of a large tensor, `copy.deepcopy` alone would copy that whole tensor."""
    with _Cloning():
        return copy.deepcopy(samples)


class _Cloning(TorchFunctionMode):
    """Clones each tensor that `copy.deepcopy` finds."""

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is Tensor.__deepcopy__ and type(args[0]) is Tensor:
            return args[0].detach().clone().requires_grad_(args[0].requires_grad)
        return func(*args, **(kwargs or {}))
