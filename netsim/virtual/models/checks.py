"""The trainer's checks of a message (`peer.train.tensors.check_message`), for many rows at once.

Shapes: R rows, D entries of a model, W entries of a message.
"""

import torch
from torch import Tensor

from aggregation.param_space import ParamSpace
from aggregation.store import MessageLayout
from netsim.virtual.stacked.training import finite_rows


def norms(x: Tensor, space: ParamSpace) -> Tensor:
    """Return the norm of the parameters in each row of `x` [R, D], float64 [R], without running statistics."""
    parts = [_norm(x[:, span]) for span in space.parameters]
    size_R: Tensor = parts[0] if len(parts) == 1 else torch.linalg.vector_norm(torch.stack(parts), dim=0)
    return size_R


def _norm(x: Tensor) -> Tensor:
    norm_R: Tensor = torch.linalg.vector_norm(x, dim=1).double()
    if norm_R.isinf().any():  # float32 is faster, but its squares may overflow
        norm_R = torch.linalg.vector_norm(x, dim=1, dtype=torch.float64)
    return norm_R


def sizes(rows: Tensor, form: MessageLayout, space: ParamSpace) -> Tensor:
    """Return the largest norm among the model-like channels of each of `rows` [R, W], float64 [R]."""
    if form.is_model:
        return norms(rows, space)
    found = [norms(rows[:, span], space) for span in form.like_models]
    return torch.stack(found).amax(dim=0) if found else rows.new_zeros(len(rows), dtype=torch.float64)


def are_valid(rows: Tensor, form: MessageLayout, space: ParamSpace) -> Tensor:
    """Return which `rows` [R, W] have no negative variance, and are finite in the parts that `sizes` skips, [R]."""
    if form.is_model:
        return _has_valid_buffers(rows, space)
    sound_R = finite_rows(rows)
    return sound_R & _has_valid_buffers(rows[:, form.spans["x"]], space) if form.has_model else sound_R


def _has_valid_buffers(x: Tensor, space: ParamSpace) -> Tensor:
    sound_R = torch.ones(len(x), dtype=torch.bool)
    for span in space.spans("buffer"):
        sound_R &= x[:, span].isfinite().all(dim=1)
    for span in space.variances:
        sound_R &= (x[:, span] >= 0).all(dim=1)
    return sound_R
