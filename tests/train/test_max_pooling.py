"""The faster max pooling gives the values of torch's layer."""

import pytest
import torch
from torch import nn

from peer.train.hardware.max_pooling import halving_layers, without_places


@pytest.mark.parametrize("side", [8, 9])
def test_a_network_has_the_same_outputs_and_gradients(side):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Conv2d(3, 6, 1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 4, 3), nn.MaxPool2d((2, 2)))
    images = torch.randn(5, 3, 8, side).sign().contiguous(memory_format=torch.channels_last)  # with ties
    images[0, 0, 0, 1] = torch.nan
    images.requires_grad_()

    def results():
        gradient = torch.autograd.grad(model(images).sum(), images)
        with torch.no_grad():
            return model(images), gradient

    expected = results()
    with without_places(halving_layers(model)):
        torch.testing.assert_close(results(), expected, rtol=0, atol=0, equal_nan=True)
    assert halving_layers(model) == [model[2], model[4]]


def test_other_layers_stay_as_they_are():
    options = {"stride": 1, "padding": 1, "dilation": 2, "ceil_mode": True, "return_indices": True}
    others = [nn.MaxPool2d(2, **{name: value}) for name, value in options.items()]
    assert not halving_layers(nn.Sequential(*others, nn.MaxPool2d(3, 2), nn.AvgPool2d(2)))
