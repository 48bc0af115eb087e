"""The task that `murmuration doctor --gpu` trains: a small network with the most common layers, and no dropout."""

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


class GpuCheckModel(nn.Module):
    """Convolution, batch normalisation, attention and a linear layer, for images [N, 1, 8, 8]."""

    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 16, 3, stride=2, bias=False), nn.BatchNorm2d(16), nn.GELU())
        self.projections = nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 3 * 16))
        self.head = nn.Linear(9 * 16, 4)

    def forward(self, images: Tensor) -> Tensor:
        tokens = self.features(images).flatten(2).transpose(1, 2)
        attended = nn.functional.scaled_dot_product_attention(*self.projections(tokens).chunk(3, dim=2))
        scores: Tensor = self.head((tokens + attended).flatten(1))
        return scores


def model() -> nn.Module:
    """Return a new network."""
    return GpuCheckModel()


def data(path: str) -> TensorDataset:  # noqa: ARG001  the interface
    """Return noise. The class of an image is its brightest pair of rows."""
    images = torch.randn(256, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(images, images.view(-1, 4, 16).sum(2).argmax(1))
