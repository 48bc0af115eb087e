"""Tries a model on made-up inputs, before the site counts its records or sends its first weights. Imports Opacus.

The call `model(inputs)` is a guess, so its failure means nothing. Each real step has the same check.
"""

import contextlib
import copy
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from peer.script.observer.record_gradients import RecordGradients

NUM_ROWS = 2


def check_on_made_up_inputs(model: nn.Module, loader: DataLoader[Any]) -> None:
    """Raise `UnsafeScriptError` if the model's own code uses a parameter outside its layer's call."""
    if loader.num_workers:  # a Dataset that has opened its files here may be unfit for the workers
        return
    gradients = None
    with contextlib.suppress(Exception), torch.random.fork_rng(devices=[]), torch.enable_grad():  # the script's code
        twin = _twin_of(model).train()
        gradients = RecordGradients(twin, "sum")
        batch = loader.collate_fn([loader.dataset[0]] * NUM_ROWS)
        device = next(twin.parameters()).device
        if isinstance(batch, Mapping):
            output = twin(**{name: _made_up(one, device) for name, one in batch.items()})
        else:
            output = twin(_made_up(batch if isinstance(batch, Tensor) else batch[0], device))
        results = [one for one in _tensors_in(output) if one.requires_grad]
        torch.autograd.backward(results, [torch.rand_like(one) for one in results])
    if gradients is not None:
        gradients.check_seen()


def _twin_of(model: nn.Module) -> nn.Module:
    """Return a copy that shares the frozen parameters, because a pretrained model is large."""
    return copy.deepcopy(model, {id(one): one for one in model.parameters() if not one.requires_grad})


def _made_up(like: Tensor, device: torch.device) -> Tensor:
    """1 is a valid token, class and mask."""
    return (torch.rand_like(like) if like.is_floating_point() else torch.ones_like(like)).to(device)


def _tensors_in(output: object) -> Iterator[Tensor]:
    parts = output.values() if isinstance(output, Mapping) else output if isinstance(output, tuple) else [output]
    return (one for one in parts if isinstance(one, Tensor))
