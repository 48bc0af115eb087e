"""Stands in for a script's model, whose code only the script has, so that `export` can write its weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import torch
from torch import nn

from aggregation.param_space import Kind, ParamSpace, Segment
from peer.errors import TrainerError
from peer.train.local_task import LocalConfig, LocalTask
from peer.train.script.files import read_layout


class ScriptWeights(LocalTask):
    """The tensors that the script of the trainer in `folder` exchanges. Raises `TrainerError` before its first run."""

    is_conventional = True

    def __init__(self, folder: Path) -> None:
        super().__init__(LocalConfig())
        layout = read_layout(folder)
        if layout is None:
            raise TrainerError(
                f"{folder}: the names of the script's weights are not saved yet; start it once with `murmuration run`"
            )
        segments: list[Segment] = []
        for name, shape, kind in layout.tensors:
            segments.append(Segment(name, segments[-1].span.stop if segments else 0, shape, cast("Kind", kind)))
        self.space = ParamSpace(segments, layout.base)
        self.arrays = layout.arrays

    def model(self) -> nn.Module:
        """Return a module whose `state_dict` has the script's names. It cannot be called."""
        model = nn.Module()
        for segment in self.space.segments:
            *path, name = segment.name.split(".")
            layer = model
            for part in path:
                if not hasattr(layer, part):
                    layer.add_module(part, nn.Module())
                layer = layer.get_submodule(part)
            if segment.kind == "buffer":
                layer.register_buffer(name, torch.zeros(segment.shape))
            else:
                layer.register_parameter(name, nn.Parameter(torch.zeros(segment.shape)))
        return model

    def as_exported(self, model: nn.Module) -> nn.Module:
        """Return `model` with the names and types of a Flower app's arrays, if it has them."""
        if not self.arrays:
            return model
        tensors = {}
        for (name, kind), values in zip(self.arrays, model.state_dict().values(), strict=True):
            dtype = getattr(torch, kind)
            tensors[name] = (values if dtype.is_floating_point else values.round()).to(dtype)
        named = nn.Module()  # its names need not be those of layers
        named.register_state_dict_post_hook(lambda _module, state, *_: state.update(tensors))  # type: ignore[no-untyped-call]  # in torch
        return named

    def data(self, path: str) -> Any:
        raise TrainerError(f"{path}: only the script can read this swarm's data")
