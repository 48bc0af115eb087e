"""How a model is cut into pieces."""

import pytest
import torch
from torch import nn

from aggregation.param_space import ParamSpace
from aggregation.stages.pieces import cut


@pytest.mark.parametrize(
    ("tensors", "pieces"),
    [
        ([10] * 16, [20] * 8),
        ([2048, 8192, 64, 8192, 128], [2048, 8192, 8384]),
        ([40, *[5] * 8], [40, 10, 10, 10, 10]),
        ([1000, 10], [1010]),
    ],
)
def test_pieces_have_whole_tensors_and_none_is_tiny(tensors, pieces):
    space = ParamSpace.from_module(nn.ParameterList(map(torch.ones, tensors)))
    assert [piece.space.width for piece in cut(space)] == pieces
