"""What every registered selector must do: lay a model out, and say which entries travel."""

import pytest
import torch
from torch import nn

from aggregation.errors import SpaceError
from aggregation.param_space import ParamSpace
from aggregation.selectors import registry
from aggregation.store import Store
from tests.conformance.cases import case, example


class Tuned(nn.Module):
    """A model with an adapter and a head, so that every selector finds something."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5))
        self.lora_A = nn.Linear(6, 2, bias=False)
        self.lora_B = nn.Linear(2, 5, bias=False)
        self.head = nn.Linear(5, 3)


@pytest.fixture(params=registry.names())
def selector(request):
    return example(registry, request.param)


def store_of(c):
    st = Store(x=c.own.clone())
    st["fisher.mask"] = torch.rand(c.own.shape, generator=torch.Generator().manual_seed(0)) < 0.1
    return st


def test_a_selected_tensor_keeps_its_place_and_the_rest_stays_private(selector):
    model = Tuned()
    space = ParamSpace.from_module(model, selector.kind)
    names = [name for name, _ in model.named_parameters()]
    selected = [segment.name for segment in space.segments if segment.kind != "buffer"]
    assert selected == [name for name in names if name in selected]
    assert space.space_hash == ParamSpace.from_module(Tuned(), selector.kind).space_hash
    before = {name: tensor.clone() for name, tensor in space.local_state(model).items()}
    space.unflatten_(model, torch.zeros(space.width))
    for name, tensor in space.local_state(model).items():
        assert torch.equal(tensor, before[name])


def test_a_mask_is_the_same_again_and_the_same_alone(selector):
    c = case(width=101)
    st = store_of(c)
    mask = selector.mask(st, c.ctx, 2)
    if mask is None:
        return
    assert mask.shape == c.own.shape
    assert mask.dtype == torch.bool
    assert mask.any(dim=1).all()
    assert torch.equal(selector.mask(st, c.ctx, 2), mask)
    for b in range(len(c.own)):
        row = torch.tensor([b])
        assert torch.equal(selector.mask(st.take(row), c.ctx.rows(row), 2), mask[b : b + 1])


@pytest.mark.parametrize("name", ["head", "lora"])
def test_a_model_without_what_is_to_be_shared_is_refused(name):
    with pytest.raises(SpaceError, match="no tensor"):
        ParamSpace.from_module(nn.Linear(3, 2), registry.build(name).kind)
