"""A proxy that imports torch at first use, so that the daemon can read the settings of methods without it."""

from typing import TYPE_CHECKING, Any

__all__ = ["Tensor", "torch"]

if TYPE_CHECKING:
    import torch
    from torch import Tensor
else:

    class _Torch:
        """Has every attribute of the module `torch`."""

        def __getattr__(self, name: str) -> Any:
            import torch

            value = getattr(torch, name)
            setattr(self, name, value)  # later look-ups skip this method
            return value

    torch = _Torch()
    type Tensor = torch.Tensor  # for annotations alone
