"""Stands in for a script's model, whose code only the script has, so that `export` can write its weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from peer.errors import TrainerError
from peer.quoting import listed
from peer.script.adapters import adapter_file
from peer.script.files import find_layout, read_layout
from peer.train.local_task import LocalConfig, LocalTask
from peer.train.models.layout import add_tensor, module_for
from peer.train.models.pruning import settle_mask_
from peer.train.models.quantizers import COUNTER, INTEGERS

MAX_NAMED = 30
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"  # the names that peft expects


class ScriptWeights(LocalTask):
    """The tensors that the script of the trainer in `folder` exchanges, or has exchanged under the hash `space`.

    Raises `TrainerError` if no such script has run.
    """

    is_conventional = True

    def __init__(self, folder: Path, space: bytes = b"") -> None:
        super().__init__(LocalConfig())
        layout = find_layout(folder, space) if space else read_layout(folder)
        if layout is None and read_layout(folder):
            raise TrainerError(
                "this model has other tensors than this device's script, so their names are unknown here; export it "
                "at another site, or start the script that has trained it once with `murmuration run`"
            )
        self._has_run = any(folder.glob("checkpoint-*"))
        if layout is None and space and not self._has_run:
            raise TrainerError(
                "this device has not run the script, so it needs the names of the weights from a member; export at "
                "a site that has trained, or run this device while such a site is online with release 0.11.0 or later"
            )
        if layout is None:
            raise TrainerError(
                f"{folder}: the names of the script's weights are not saved yet; start it once with `murmuration run`"
            )
        self.space = layout.space
        self.arrays = layout.arrays
        self.adapter = layout.adapter
        self.pretrained = layout.pretrained
        self._tied = layout.tied
        self._masks = layout.masks
        self._knows_losses = bool(layout.losses)
        self._losses = safetensors.torch.load(layout.losses) if layout.losses and not layout.arrays else {}
        self._kind = "buffers without noise" if layout.keeps_buffers else "buffers of the loss"
        self._lacking = [name for name in layout.local if name not in self._losses]
        self._unmixed, self._has_local_statistics = layout.unmixed, layout.has_local_statistics

    @property
    def buffer_note(self) -> str:
        """The sentences that name the tensors that an export has or lacks unexpectedly, or ""."""
        notes = []
        if of_losses := [name for name in self._losses if not name.endswith((*INTEGERS, COUNTER))]:
            names = listed(sorted(of_losses), MAX_NAMED)
            notes.append(f"The export has the exporting site's {self._kind}, which can describe its data: {names}.")
        if self._lacking:
            names = listed(self._lacking, MAX_NAMED)
            notes.append(f"The export lacks these buffers, which each site's script makes itself: {names}.")
        if self._lacking and not self._knows_losses:
            notes.append("Load it with strict=False.")
            notes.append("Exports have those of a loss after the script's next start." * self._has_run)
        if self.adapter is not None and self.adapter.lacking:
            names = listed(self.adapter.lacking, MAX_NAMED)
            notes.append(f"peft does not load these trained weights, so also use load_state_dict: {names}.")
        return " ".join(filter(None, [*notes, self.statistics_note]))

    @property
    def statistics_note(self) -> str:
        """The sentences on statistics of batch normalisation in which the export differs from the script, or ""."""
        notes = []
        if self._unmixed:
            names = listed(self._unmixed, MAX_NAMED)
            notes.append(
                f"The export lacks these statistics of frozen layers, which the script has changed: {names}. "
                "So it does not have the version's score."
            )
        if self._has_local_statistics:
            notes.append(
                'The script has statistics="local", but the export and its score have the averaged statistics.'
            )
        return " ".join(notes)

    def model(self) -> nn.Module:
        return module_for(self.space.segments)

    def as_exported(self, model: nn.Module) -> nn.Module:
        """Return `model` with the names and types of a Flower app's arrays, or else with all names of tied tensors.

        Only this adds the local buffers of losses and quantizers, so that they reach no other use of the model.
        """
        if not self.arrays:
            tensors = model.state_dict(keep_vars=True)
            for name in self._masks:  # the last mix may have had unlike ones
                settle_mask_(tensors[name])
            for alias, original in self._tied:
                if original in tensors:
                    add_tensor(model, alias, tensors[original])
            for name, buffer in sorted(self._losses.items()):
                add_tensor(model, name, buffer)
            return model
        arrays = {}
        for (name, kind), values in zip(self.arrays, model.state_dict().values(), strict=True):
            dtype = getattr(torch, kind)
            arrays[name] = (values if dtype.is_floating_point else values.round()).to(dtype)
        named = nn.Module()  # its names need not be those of layers
        named.register_state_dict_post_hook(lambda _module, state, *_: state.update(arrays))  # type: ignore[no-untyped-call]  # in torch
        return named

    def write_adapter(self, model: nn.Module, folder: Path) -> None:
        """Write the files that peft loads, if the script has an adapter."""
        if self.adapter is not None and (content := adapter_file(self.adapter, model.state_dict())) is not None:
            (folder / ADAPTER_WEIGHTS).write_bytes(content)
            (folder / ADAPTER_CONFIG).write_text(self.adapter.config, encoding="utf-8")

    def data(self, path: str) -> Any:
        raise TrainerError(f"{path}: only the script can read this swarm's data")
