"""A hook can use the form of a tensor whose values are not known yet."""

import numpy as np
import pytest
import torch

from aggregation.algorithms.unknown import unknown
from aggregation.errors import NeedsError

X = torch.ones(3)

FORMS = [
    *(torch.zeros_like, torch.ones_like, torch.numel, torch.is_floating_point, len),
    lambda k: torch.full_like(k, 2.5, dtype=torch.float32),
    lambda k: torch.zeros_like(input=k),
    lambda k: torch.empty_like(k).shape,
    lambda k: torch.rand_like(k, dtype=torch.float32).shape,
    lambda k: (k.shape, k.size(), k.size(0), k.numel(), k.ndim, k.dim(), k.dtype, k.device),
    lambda k: k.new_zeros(3, 2),
    lambda k: k.new_full((2,), 7),
    lambda k: torch.zeros_like(k[:, None].float()),
    lambda k: torch.ones_like(k[torch.tensor([0, 2])].to(X)),
    lambda k: k.clone().zero_(),
    lambda k: X.to(k),
    lambda k: X.type_as(k),
    lambda k: X[:1].expand_as(k),
    lambda k: [0 for _ in k],
]
VALUES = [
    *(torch.sum, torch.tensor, torch.as_tensor, np.asarray, sum, max, abs),
    lambda k: X / k,
    lambda k: k * X,
    lambda k: X[k],
    lambda k: k.tolist(),
    lambda k: int(k[0]),
    lambda k: k[0].item(),
    lambda k: X * k.to(X).clone(),
    lambda k: torch.clone(k) + 1,
    lambda k: torch.stack([k, k]),
    lambda k: torch.full_like(k, k[0]),
    lambda k: k.new_tensor(k),
    lambda k: X.new_tensor(k),
    lambda k: X.clone().fill_(k[0]),
    lambda k: X.clone().copy_(k),
]


@pytest.mark.parametrize("use", FORMS)
def test_the_form_is_that_of_the_real_tensor(use):
    real = torch.tensor([2, 1, 2])
    assert repr(use(unknown("not yet", real))) == repr(use(real))
    assert real.tolist() == [2, 1, 2]


@pytest.mark.parametrize("use", VALUES)
def test_a_use_of_the_values_is_refused(use):
    with pytest.raises(NeedsError, match="not yet"):
        use(unknown("not yet", torch.tensor([2, 1, 2])))
