"""Chooses the parameters that half precision leaves in float32. The setting `method.exact_tensors` asks for this.

Half precision has 11 significant bits, and ends at 65,504. That suits the weights of a large layer, which are near
zero. It undoes small steps of a normalisation's weights, which are near 1, and it changes constants.

Members must agree on the choice. So it depends only on the layout's hash, and never on the values of a round.
"""

from dataclasses import replace

from aggregation.lazy_torch import Tensor, torch
from aggregation.param_space import ParamSpace, Segment

SMALL, SMALL_VECTOR = 1024, 65_536  # entries
HUGE = 2048.0  # above this, half precision does not even hold whole numbers


def is_small(segment: Segment) -> bool:
    """Return whether a tensor costs few bytes: a bias, a normalisation, a constant or a tiny layer."""
    is_vector = segment.kind == "norm" or segment.size == max(segment.shape, default=1)
    return segment.size <= (SMALL_VECTOR if is_vector else SMALL)


def with_exact_tensors(space: ParamSpace) -> ParamSpace:
    """Return the layout in which small and huge parameters are exact."""
    return ParamSpace(
        [replace(one, is_exact=is_small(one) or one.kind == "huge") for one in space.segments], space.base
    )


def is_huge(segment: Segment, values: Tensor) -> bool:
    """Return whether half precision would round a large parameter, and cannot hold its `values`."""
    return segment.kind != "buffer" and not is_small(segment) and largest_in(values) > HUGE


def largest_in(values: Tensor) -> float:
    """Return the largest magnitude, without a copy of `values`."""
    return float(torch.linalg.vector_norm(values.detach(), torch.inf))
