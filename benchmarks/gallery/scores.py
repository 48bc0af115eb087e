"""The scores that several scripts use. They leave the model in the mode that it had."""

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.gallery.site import Rows


@torch.no_grad()
def outputs_of(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return the outputs in evaluation mode."""
    was_training = model.training
    model.eval()
    outputs = torch.cat([model(batch) for batch in torch.split(inputs, 256)])
    model.train(was_training)
    return outputs


def accuracy(model: nn.Module, rows: Rows) -> float:
    """Return the share of right classes."""
    return float((outputs_of(model, rows[0]).argmax(1) == rows[1]).float().mean())


def val_loss(model: nn.Module, rows: Rows) -> float:
    """Return the cross-entropy."""
    return float(cross_entropy(outputs_of(model, rows[0]), rows[1]))
