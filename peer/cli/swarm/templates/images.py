# /// script
# dependencies = ["numpy", "pillow", "torch"]
# ///
"""Classify images. Each class has a folder: photos/cat/1.jpg, photos/dog/2.jpg."""

from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

classes = ["cat", "dog"]
SIZE = 64  # pixels; images are scaled to a square


def model(width=16):
    """Return the model; `--param width=32` changes it."""
    layers = []
    for before, after in ((3, width), (width, 2 * width), (2 * width, 4 * width)):
        layers += [nn.Conv2d(before, after, 3, padding=1), nn.BatchNorm2d(after), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4 * width, len(classes)))


class ImageDataset(torch.utils.data.Dataset):
    """Images that are read when they are needed."""

    def __init__(self, files):
        self.files = files

    def __len__(self):
        return len(self.files)

    def __getitem__(self, number):
        file, kind = self.files[number]
        pixels = np.asarray(Image.open(file).convert("RGB").resize((SIZE, SIZE)), dtype=np.float32)
        return torch.from_numpy(pixels).permute(2, 0, 1) / 255, kind


def data(path):
    """Return pairs of an image [3, SIZE, SIZE] and the index of its class."""
    return ImageDataset(
        [(file, classes.index(kind)) for kind in classes for file in sorted(Path(path, kind).iterdir())]
    )
