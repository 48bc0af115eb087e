"""Keeps the masks of `torch.nn.utils.prune` binary.

A mask is a buffer of floats, so a mix averages it. Sites prune by their local weights, so their masks differ. The mean
would only scale the disputed weights, and torch's next pruning would skip each entry that is not exactly 1.
"""

from typing import TYPE_CHECKING

from aggregation.param_space import ParamSpace

if TYPE_CHECKING:
    from torch import Tensor, nn

ORIGINAL, MASK = "_orig", "_mask"  # torch adds these to the name of a pruned parameter
ROUNDING = 1e-5  # of a weighted sum
MAJORITY = 0.5 + ROUNDING


def binary_masks(model: nn.Module, space: ParamSpace) -> dict[str, str]:
    """Return the local name of each exchanged mask by its shared name. A mask with other values is a usual buffer."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    buffers = (one for one in space.segments if one.kind == "buffer" and one.name.endswith(MASK))
    masks = (one for one in buffers if one.name.removesuffix(MASK) + ORIGINAL in parameters)
    return {one.shared_name: one.name for one in masks if is_binary(model.get_buffer(one.name))}


def pruned_later(model: nn.Module, space: ParamSpace) -> list[str]:
    """Return the exchanged tensors that pruning has renamed. Their old names have only a product with the mask."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    return [
        one.shared_name for one in space.segments if one.name not in parameters and one.name + ORIGINAL in parameters
    ]


def settle_mask_(mask: Tensor) -> bool:
    """Replace a mean of masks by their majority, in place. Return whether they have differed.

    A tie prunes the entry, because one of two equal sites may reach its pruning later than the other.
    """
    majority = (mask > MAJORITY).to(mask.dtype)
    have_differed = not mask.allclose(majority, rtol=0, atol=ROUNDING)
    mask.copy_(majority)
    return have_differed


def is_binary(mask: Tensor) -> bool:
    """Return whether each entry is 0 or 1."""
    return bool(((mask == 0) | (mask == 1)).all())
