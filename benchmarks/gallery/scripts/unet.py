"""A U-Net with Adam, which marks the pixels of shoes and bags among other clothes."""

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, interpolate, max_pool2d

import murmuration
from benchmarks.gallery.scores import outputs_of
from benchmarks.gallery.site import Rows, Site


def block(before: int, after: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(before, after, 3, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU())


class UNet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.top, self.middle, self.bottom = block(1, width), block(width, 2 * width), block(2 * width, 2 * width)
        self.up_middle, self.up_top = block(4 * width, width), block(2 * width, width)
        self.head = nn.Conv2d(width, 1, 1)

    def forward(self, images: Tensor) -> Tensor:
        top = self.top(images)
        middle = self.middle(max_pool2d(top, 2))
        x = self.bottom(max_pool2d(middle, 2))
        x = self.up_middle(torch.cat([interpolate(x, scale_factor=2), middle], 1))
        x = self.up_top(torch.cat([interpolate(x, scale_factor=2), top], 1))
        logits: Tensor = self.head(x)
        return logits


def network(width: int) -> nn.Module:
    return UNet(width)


def overlap(marked: Tensor, masks: Tensor) -> Tensor:
    return (2 * (marked * masks).sum() + 1) / (marked.sum() + masks.sum() + 1)


def dice(model: nn.Module, rows: Rows) -> float:
    return float(overlap(outputs_of(model, rows[0]) > 0, rows[1]))


def train(site: Site) -> None:
    model = site.new_model(network)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    evaluate, best = partial(dice, rows=site.validation), -1.0
    with murmuration.join(model, site.samples, evaluate, keep=[optimizer]) as swarm:
        for _ in range(site.epochs):
            for images, masks in site.batches():
                logits = model(images)
                loss = binary_cross_entropy_with_logits(logits, masks) + 1 - overlap(logits.sigmoid(), masks)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                swarm.step(loss)
            with swarm.shared():
                if (score := evaluate(model)) > best:
                    best = score
                    site.save(model, "best")
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
