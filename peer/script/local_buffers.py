"""Describes the buffers of a script's model that stay at its site. No member gets their values. Imports torch."""

import re
import zlib
from collections import defaultdict

import safetensors.torch
import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from aggregation.selectors import frozen_layers
from peer.core.versions.buffers import MAX_BUFFERS, BufferChecksum
from peer.train.models.layout import unwrapped, written_names
from peer.train.models.losses import loss_buffers, saved_buffers, saved_loss_buffers
from peer.train.models.quantizers import integers_to_load, quantizer_buffers

MAX_READ = 1 << 18  # entries of one buffer
LAYER_NUMBER = re.compile(r"(?<=\.)\d+(?=\.)")


def local_buffers(model: nn.Module, space: ParamSpace) -> dict[str, Tensor]:
    """Return the buffers outside `space` by their canonical names, except BatchNorm's counters and frozen ones."""
    plain, written = unwrapped(model), written_names(model)
    exchanged = {one.shared_name for one in space.segments}
    frozen = {name for name, _ in frozen_layers(plain)} if space.base else set()
    return {
        name: buffer
        for name, buffer in plain.named_buffers()
        if exchanged.isdisjoint((name, written[name])) and not name.endswith("num_batches_tracked")
        if not (buffer.is_floating_point() and name.rpartition(".")[0] in frozen)
    }


def buffer_file(model: nn.Module, space: ParamSpace, *, has_all: bool) -> bytes:
    """Return a safetensors file with the local buffers that an export needs to load.

    These are the buffers of losses and quantizers, or with `has_all` the saved ones of any layer.
    """
    plain = unwrapped(model)
    saved = saved_buffers(plain, [plain]) if has_all else saved_loss_buffers(plain)
    local = set(map(id, local_buffers(model, space).values())) if saved else set()
    needed = {name: one for name, one in saved.items() if id(one) in local}
    needed |= integers_to_load(plain, {one.shared_name for one in space.segments})
    return safetensors.torch.save(
        {name: one.detach().to("cpu", copy=True).contiguous() for name, one in needed.items()}
    )


class ConstantBuffers:
    """Finds the local buffers that the steps do not change. Those of losses and quantizers follow a site's data."""

    def __init__(self, model: nn.Module, space: ParamSpace) -> None:
        self._model, self._space = model, space
        self._constant = self._checksums()
        self._num_looks = 0

    def look(self) -> tuple[BufferChecksum, ...] | None:
        """Call this after local steps. It checks in the calls 1, 2, 4 and so on, and otherwise returns None."""
        self._num_looks += 1
        if self._num_looks.bit_count() > 1:
            return None
        present = set(self._checksums())
        self._constant = [one for one in self._constant if one in present]
        return tuple(self._constant[:MAX_BUFFERS])

    def _checksums(self) -> list[BufferChecksum]:
        """The same buffer of all numbered layers gets one checksum."""
        plain = unwrapped(self._model)
        expected_to_differ = loss_buffers(plain) | quantizer_buffers(plain)
        groups: dict[str, dict[str, Tensor]] = defaultdict(dict)
        for name, buffer in local_buffers(self._model, self._space).items():
            is_readable = type(buffer) is Tensor and not (buffer.is_meta or buffer.is_quantized)
            if is_readable and name not in expected_to_differ:
                groups[LAYER_NUMBER.sub("*", name)][name] = buffer
        return [
            BufferChecksum.of(
                pattern if len(group) > 1 else next(iter(group)),
                form=str([(tuple(one.shape), one.dtype) for one in group.values()]),
                values=" ".join(map(_summary, group.values())),
            )
            for pattern, group in groups.items()
        ]


def _summary(buffer: Tensor) -> str:
    """Return a text that depends on the values and their order. Processors differ in the last bits of floats."""
    if buffer.layout != torch.strided:
        sparse = buffer.to_sparse().coalesce()
        return f"{_summary(sparse.indices())} {_summary(sparse.values())}"
    sample = buffer.detach().reshape(-1)[:: buffer.numel() // MAX_READ | 1]
    flat = sample.to("cpu", copy=True)  # `numpy` would bar a resize of the buffer itself
    if flat.is_complex():
        flat = torch.cat([flat.real, flat.imag])
    if not flat.is_floating_point():
        return str(zlib.crc32(flat.numpy().tobytes()))
    weights = torch.arange(1, len(flat) + 1, dtype=torch.float64, device="cpu").square().sin()
    return f"{float(weights @ flat.double().nan_to_num().asinh()):.3e}"
