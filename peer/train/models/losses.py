"""Finds the buffers of a loss inside a model, such as class weights. They describe one site's data. Imports torch.

A *loss* is a layer in an attribute such as `loss`, `loss_fn` or `criterion`. A layer without trained parameters also
counts if its class has `Loss` or `Criterion` in its name.

No other member gets these buffers. An export has the values of the exporting site, unless `persistent=False`.
A script's buffers with `persistent=False`, its integer buffers and its masks also stay at the site. The common start
replaces all other buffers, and mixes average them, even if the script has computed them from its site's data.
"""

import re
from collections.abc import Iterable

import torch
from torch import Tensor, nn

LOSS_CLASS = re.compile(r"(Loss|Criterion)(?![a-z])")
LOSS_ATTRIBUTE = re.compile(r"(^|[._])(loss|criterion)(_fn|_fct|_func|_function)?$")


def loss_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the floating-point buffers of all losses in `model`, by their names."""
    return {
        name: buffer
        for prefix, layer in model.named_modules()
        if _is_loss(prefix, layer)
        for name, buffer in layer.named_buffers(prefix, recurse=False)
        if buffer.is_floating_point()
    }


def saved_loss_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the dense buffers inside of losses, of any type, under each name that they have in the state dict."""
    losses = [layer for prefix, layer in model.named_modules(remove_duplicate=False) if _is_loss(prefix, layer)]
    return saved_buffers(model, losses)


def saved_buffers(model: nn.Module, layers: Iterable[nn.Module]) -> dict[str, Tensor]:
    """Like `saved_loss_buffers`, for any `layers` of the model."""
    found = {id(one) for layer in layers for one in layer.buffers() if _is_dense(one)}
    state = model.state_dict(keep_vars=True) if found else {}
    return {name: one for name, one in state.items() if id(one) in found}


def _is_dense(buffer: Tensor) -> bool:
    is_odd = buffer.is_meta or buffer.is_quantized or buffer.is_complex()
    return type(buffer) is Tensor and buffer.layout == torch.strided and not is_odd


def _is_loss(name: str, layer: nn.Module) -> bool:
    """A class with trained parameters may be a network with its loss, and its buffers may affect predictions."""
    if LOSS_ATTRIBUTE.search(name):
        return True
    has_name = any(LOSS_CLASS.search(kind.__name__) for kind in type(layer).__mro__)
    return has_name and not any(one.requires_grad for one in layer.parameters())
