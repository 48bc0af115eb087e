"""The state of a model that is not exchanged. Checkpoints contain it, so that a restart restores the whole model.

    tensors    counters, constant masks, personal layers, and the running statistics of frozen layers
    `OTHER`    one pickle with the rest: sparse and complex buffers, buffers that were added later, the results of
               `get_extra_state`, and frozen parameters that have changed

Frozen parameters that never change are not saved, because the hash of the layout covers them. Neither are the
constant buffers of a loss, because a restarted script may compute them from new data. Imports torch.
"""

import contextlib
import io
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace, is_frozen
from peer.train.models.layout import unwrapped, written_names
from peer.train.models.losses import loss_buffers

OTHER = "#other"
EXTRA = "_extra_state"  # torch's name for the result of `get_extra_state`


class LocalState(Mapping[str, Tensor]):
    """The current tensors of `model` outside of `space`. It looks them up each time, because code may replace them.

    A tensor keeps its last value if code removes it, as `convert` does in the last lines of a script.
    """

    def __init__(self, model: nn.Module, space: ParamSpace, personal: Iterable[Tensor] = ()) -> None:
        self._personal = set(map(id, personal))
        self.changed: set[str] = set()  # canonical names of frozen parameters that have to be saved
        self._model = model
        written = written_names(model)
        self._known = {name for name, _ in unwrapped(model).named_buffers()}
        self._paths = {name: name for name in space.local_state(model)}
        if any(segment.alias for segment in space.segments):
            exchanged = {segment.name for segment in space.segments}
            state = space.local_state(unwrapped(model))
            self._paths = {name: written[name] for name in state if written[name] not in exchanged}
        if space.base:
            self._paths = {name: path for name, path in self._paths.items() if not is_frozen(attrgetter(path)(model))}
        self._last: dict[str, Tensor] = {name: attrgetter(path)(model) for name, path in self._paths.items()}
        self._of_losses = {name: self[name].clone() for name in loss_buffers(unwrapped(model)) if name in self._paths}

    def __iter__(self) -> Iterator[str]:
        yield from (name for name in self._paths if not self._is_constant_of_loss(name))
        if self._other():
            yield OTHER

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, name: str) -> Tensor:
        if name == OTHER:
            file = io.BytesIO()
            torch.save(self._other(), file)
            return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
        with contextlib.suppress(AttributeError):
            self._last[name] = attrgetter(self._paths[name])(self._model)
        return self._last[name]

    def copied(self) -> dict[str, Tensor]:
        """Return tensors that local steps do not change. Parameters are shared, unless they are `personal`."""
        found = dict(self)
        shared = {
            name for name, one in found.items() if isinstance(one, nn.Parameter) and id(one) not in self._personal
        }
        return {name: one if name in shared else one.detach().clone() for name, one in found.items()}

    def fits(self, saved: Mapping[str, Tensor]) -> bool:
        """Return whether `saved` has all tensors. A buffer may have another shape, because code may replace it."""
        parameters = [name for name in self._paths if isinstance(self[name], nn.Parameter)]
        needed = self._paths.keys() - self._of_losses.keys()
        return needed <= saved.keys() and all(saved[name].shape == self[name].shape for name in parameters)

    @torch.no_grad()
    def load(self, saved: Mapping[str, Tensor]) -> None:
        """Write the tensors in `saved` into the model."""
        for name, path in self._paths.items():
            if name in saved and saved[name] is not self[name] and _has_layer(self._model, path):
                _put(self._model, path, saved[name])
        if OTHER not in saved:
            return
        # Extra state may be any object. This device has written the bytes itself.
        other = torch.load(io.BytesIO(saved[OTHER].numpy().tobytes()), map_location="cpu", weights_only=False)
        plain = unwrapped(self._model)
        for name, value in other.items():
            if not _has_layer(plain, name):  # a script has added it after `join`
                continue
            if name.endswith(EXTRA):
                plain.get_submodule(name.rpartition(".")[0]).set_extra_state(value)
            elif is_frozen(_put(plain, name, value)):
                self.changed.add(name)

    def _is_constant_of_loss(self, name: str) -> bool:
        first = self._of_losses.get(name)
        return first is not None and (self[name] is None or torch.equal(first.to(self[name]), self[name]))

    def _other(self) -> dict[str, Any]:
        plain = unwrapped(self._model)
        found: dict[str, Any] = {name: plain.get_parameter(name).detach() for name in sorted(self.changed)}
        for prefix, layer in plain.named_modules():
            if type(layer).get_extra_state is not nn.Module.get_extra_state:
                found[f"{prefix}.{EXTRA}".lstrip(".")] = layer.get_extra_state()
        odd = {name: one for name, one in plain.named_buffers() if name not in self._known or _is_odd(one)}
        saved = plain.state_dict(keep_vars=True) if odd else {}
        return found | {name: buffer for name, buffer in odd.items() if name in saved}


def _is_odd(buffer: Tensor) -> bool:
    return buffer.layout != torch.strided or buffer.is_complex()


def _has_layer(model: nn.Module, name: str) -> bool:
    """Return whether `model` has the layer of the tensor `name`."""
    try:
        model.get_submodule(name.rpartition(".")[0])
    except AttributeError:
        return False
    return True


def _put(model: nn.Module, name: str, value: Tensor) -> Tensor:
    """Give the tensor `name` of `model` this value, in place if possible. Return the tensor."""
    prefix, _, last = name.rpartition(".")
    layer = model.get_submodule(prefix)
    old = getattr(layer, last, None)
    if isinstance(old, Tensor) and old.shape == value.shape and old.layout == value.layout == torch.strided:
        old.data.copy_(value)
        return old
    place = old if isinstance(old, Tensor) else next(model.parameters())
    new = value.to(place.device, copy=True)
    layer.register_buffer(last, new)
    return new
