"""Builds a copy of a model's module tree, in which some tensors are replaced. Imports torch."""

# ruff: noqa: SLF001  torch's public methods skip empty and tied entries, and run the hooks of registration

from collections.abc import Mapping
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel


def replica_of(layer: nn.Module, copies: Mapping[Tensor, Tensor]) -> nn.Module:
    """Return a tree with the classes and attributes of `layer`, but without its hooks. It cannot be trained.

    It has the `copies` in place of their originals, and shares all other tensors. It lacks the wrappers of DDP,
    `torch.compile` and activation checkpointing.
    """
    for name, inner in layer.named_children():
        if name in ("_orig_mod", "_checkpoint_wrapped_module") or isinstance(layer, DistributedDataParallel):
            return replica_of(inner, copies)
    replica = _empty_like(layer)
    for name, parameter in layer._parameters.items():
        replica._parameters[name] = None if parameter is None else cast(nn.Parameter, copies.get(parameter, parameter))
    for name, buffer in layer._buffers.items():
        replica._buffers[name] = None if buffer is None else copies.get(buffer, buffer)
    replica._non_persistent_buffers_set = set(layer._non_persistent_buffers_set)
    for name, child in layer._modules.items():
        replica._modules[name] = None if child is None else replica_of(child, copies)
    return replica


def _empty_like(layer: nn.Module) -> nn.Module:
    from torch.distributed.fsdp import FSDPModule  # late, because it would delay every script by a second

    if isinstance(layer, torch.jit.ScriptModule):  # its attributes would lead to the original tensors
        return nn.Module()
    kind = next(kind for kind in type(layer).__mro__ if not issubclass(kind, FSDPModule))
    replica = cast(nn.Module, object.__new__(kind))
    vars(replica).update(vars(layer))
    nn.Module.__init__(replica)
    return replica
