"""A perceptron with three hidden layers, for the loss of the hubs."""

from torch import nn


def model() -> nn.Module:
    """Return a network with 567,434 parameters."""
    return nn.Sequential(
        *(nn.Flatten(), nn.Linear(784, 512), nn.ReLU()),
        *(nn.Linear(512, 256), nn.ReLU()),
        *(nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10)),
    )
