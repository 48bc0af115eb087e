"""The built-in networks of the tasks on public data. Imports torch.

Shapes: N samples, C colour channels, T characters.
"""

import itertools
import math

from torch import Tensor, nn

CHARACTERS, PLACES = 256, 8
UNITS = {"gn-lenet": 64, "char-lstm": 256, "perceptron": 64}  # the default width of each kind of model


def built_model(kind: str, shape: tuple[int, ...], num_classes: int, hidden: int) -> nn.Module:
    """Return a new model of a `kind` in `UNITS`, for samples of `shape`."""
    units = hidden or UNITS[kind]
    if kind == "gn-lenet":
        return gn_lenet(shape, num_classes, units)
    if kind == "char-lstm":
        return CharLstm(num_classes, units)
    return perceptron((math.prod(shape), units, num_classes))


def perceptron(widths: tuple[int, ...]) -> nn.Sequential:
    """Return linear layers with a ReLU between each two. `widths` begins with the number of inputs.

    More than two layers get the initial weights of [He et al. 2015, Delving Deep into Rectifiers].
    """
    layers: list[nn.Module] = []
    for inputs, outputs in itertools.pairwise(widths):
        linear = nn.Linear(inputs, outputs)
        if len(widths) > 3:
            nn.init.kaiming_normal_(linear.weight, nonlinearity="relu")
            nn.init.zeros_(linear.bias)
        layers += [linear, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def with_input_layer(inputs: Tensor, model: nn.Module) -> nn.Module:
    """Prepend the layer that converts `inputs` for a team's model: images to floats, and texts to int64."""
    return model if inputs.is_floating_point() else nn.Sequential(Pixels() if inputs.ndim == 4 else Letters(), model)


class Letters(nn.Module):
    """Converts bytes to the integers that an embedding takes."""

    def forward(self, texts: Tensor) -> Tensor:
        return texts.long()


class Pixels(nn.Module):
    """Scales bytes to the range from -1 to 1."""

    def forward(self, pixels: Tensor) -> Tensor:
        return pixels.float() / 127.5 - 1.0


def gn_lenet(shape: tuple[int, ...], num_classes: int, units: int) -> nn.Sequential:
    """Return LeNet with group normalisation, which has no running statistics: 89,834 parameters for CIFAR-10.

    Three times convolution (5 x 5), pooling (3 x 3, stride 2), normalisation in two groups and ReLU, then one linear
    layer. `shape`: (C, height, width). Source: [Hsieh et al. 2020, The Non-IID Data Quagmire of Decentralized Machine
    Learning].
    """
    colours, height, width = shape
    layers: list[nn.Module] = [Pixels()]
    for before, after in ((colours, units // 2), (units // 2, units // 2), (units // 2, units)):
        layers += [
            nn.Conv2d(before, after, 5, padding=2),
            nn.MaxPool2d(3, 2, padding=1),
            nn.GroupNorm(2, after),
            nn.ReLU(),
        ]
        height, width = -(-height // 2), -(-width // 2)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(units * height * width, num_classes))


class CharLstm(nn.Module):
    """Classifies byte sequences [N, T] with an embedding of size 8, two LSTM layers and a linear layer.

    Source: [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data].
    """

    def __init__(self, num_classes: int, units: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(CHARACTERS, PLACES)
        self.lstm = nn.LSTM(PLACES, units, num_layers=2, batch_first=True)
        self.output = nn.Linear(units, num_classes)

    def forward(self, texts: Tensor) -> Tensor:
        states, _ = self.lstm(self.embedding(texts.long()))
        scores: Tensor = self.output(states[:, -1])
        return scores
