"""Reorders the inputs of a table's model from before version 0.3.0. Imports torch.

In those versions the founder used the order in swarm.toml, and other members sorted the inputs. A mixed model may have
either order, so the order with the lower loss on local samples wins.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from aggregation.store import Store


def sort_inputs(store: Store, places_D: Tensor, loss: Callable[[Tensor], Tensor]) -> None:
    """Permute the model and the optimizer's state by `places_D` if that lowers `loss` ([1, 2, D] -> [1, 2])."""
    x_D = store["x"][0]
    as_it_is, if_sorted = loss(torch.stack([x_D, x_D[places_D]])[None])[0].tolist()
    if as_it_is <= if_sorted:
        return
    for name, tensor in store.items():
        if tensor.shape[-1:] == places_D.shape:
            store[name] = tensor[..., places_D]
