"""The layout of the exchanged vector: which tensors of a model it contains, and where.

Tensors outside the space (personal layers, integer counters) stay local. Two peers may mix only if their `space_hash`
is equal.
"""

import functools
import hashlib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import Any, Literal, cast, get_args
from weakref import WeakKeyDictionary

from aggregation.errors import SpaceError
from aggregation.lazy_torch import Tensor, torch
from aggregation.vector_pool import empty_vector

# B nodes, D entries of the flat vector

GPUS_ON_A_BUS = ("cuda", "xpu")  # they have memory of their own

Kind = Literal[
    "weight", "bias", "norm", "buffer", "head", "lora_a", "lora_b", "manifold", "scores", "embedding", "huge"
]
"""`weight`: kernels, two or more axes. `bias`: any other vector or scalar. `norm`: scale and shift of normalisation.
`buffer`: running statistics, which no gradient moves. `huge`: a parameter with values that half precision cannot hold.
The others are given by a selector or by the layer's type."""

Selector = Callable[[str, Tensor, Kind], Kind | None]
"""(name, tensor, guessed kind) -> the kind under which the tensor is exchanged, or None to keep it local."""


LARGE_ENTRIES = 1 << 18  # the gradient of a tensor of this size does not fit in the cache, so each pass over it counts

UNSEEN = 1e-30
"""An observer for quantization has the range from +inf to -inf until it sees a batch, and some never see one. The flat
vector has these ends as +UNSEEN and -UNSEEN, because a model that is not finite counts as diverged."""
_UNSEEN_SIGNS = {"min_val": 1.0, "max_val": -1.0}


def _without_gradients[M: Callable[..., Any]](method: M) -> M:
    """Wrap `method` in `torch.no_grad()`. Torch's decorator would import torch together with this module."""

    @functools.wraps(method)
    def quiet(*args: Any, **kwargs: Any) -> Any:
        with torch.no_grad():
            return method(*args, **kwargs)

    return cast("M", quiet)


class _Copies:
    """Copies tensors in a `with` block. Those between main memory and a GPU are queued, and awaited at its end."""

    def __init__(self) -> None:
        self._gpus: set[torch.device] = set()

    def __enter__(self) -> Callable[[Tensor, Tensor], None]:
        return self._copy

    def __exit__(self, *_: object) -> None:
        for gpu in self._gpus:
            getattr(torch, gpu.type).current_stream(gpu).record_event().synchronize()

    def _copy(self, target: Tensor, source: Tensor) -> None:
        other = source if target.is_cpu else target
        is_plain = type(other) in (torch.Tensor, torch.nn.Parameter)
        if target.is_cpu != source.is_cpu and is_plain and other.device.type in GPUS_ON_A_BUS:
            self._gpus.add(other.device)
            target.copy_(source, non_blocking=True)
        else:
            target.copy_(source)


@dataclass(frozen=True)
class Segment:
    """One tensor of the model within the flat vector: entries `offset` .. `offset + size`, row-major."""

    name: str
    offset: int
    shape: tuple[int, ...]
    kind: Kind
    is_frozen: bool = field(default=False, compare=False)
    """Whether the parameter needs no gradient. Peers need not agree on this, so it is not part of the hash."""
    alias: str = ""
    """The name that peers agree on, if the local `name` may differ because the model has wrappers."""
    is_exact: bool = field(default=False, compare=False)
    """Whether half precision leaves this parameter in float32. That follows from the swarm's settings and the hash."""

    @property
    def shared_name(self) -> str:
        """The name in the hash and in shared files."""
        return self.alias or self.name

    @cached_property
    def unseen_sign(self) -> float:
        """The sign of the first value of an observer's minimum or maximum. It is 0 for any other tensor."""
        layer, _, last = self.name.rpartition(".")
        return _UNSEEN_SIGNS.get(last, 0.0) if layer and self.kind == "buffer" else 0.0

    @property
    def size(self) -> int:
        """Number of entries."""
        return math.prod(self.shape)

    @property
    def span(self) -> slice:
        """The position of the entries in the flat vector."""
        return slice(self.offset, self.offset + self.size)


def everything(name: str, tensor: Tensor, kind: Kind) -> Kind | None:
    """Exchange all parameters and floating-point buffers: the default selector."""
    del name, tensor
    return kind


class ParamSpace:
    """Segments that fill a flat float32 vector of `width` entries without gaps.

    `base` is the hash of the frozen weights that all peers must share. It is empty if there are none.
    """

    def __init__(self, segments: Sequence[Segment], base: bytes = b"") -> None:
        self.segments = tuple(segments)
        self.base = base
        offset = 0
        for segment in self.segments:
            if segment.offset != offset:
                raise SpaceError(f"{segment.name} begins at {segment.offset}, not at {offset}")
            offset += segment.size
        self.width = offset
        if len({segment.name for segment in self.segments}) != len(self.segments):
            raise SpaceError("two segments have the same name")
        self._borrowers: WeakKeyDictionary[torch.nn.Module, list[Callable[[], None]]] = WeakKeyDictionary()
        """The models of `lend_to`, each with the functions that remove our gradient hooks from it."""

    @classmethod
    def from_module(cls, model: torch.nn.Module, selector: Selector = everything, base: bytes = b"") -> ParamSpace:
        """Lay out the parameters of `model` in its own order, then its floating-point buffers.

        A tensor shared by two layers appears once. Buffers that cannot be averaged are never passed to the selector:
        integers, and masks with infinite entries. Raises `SpaceError` if a selected tensor is not of real floating
        point, or if nothing is selected.
        """
        segments: list[Segment] = []
        offset = 0
        for name, tensor, guess in _tensors(model):
            is_local = guess == "buffer" and (not tensor.is_floating_point() or _is_mask(name, tensor))
            kind = None if is_local else selector(name, tensor, guess)
            if kind is None:
                continue
            if not tensor.is_floating_point():
                raise SpaceError(f"{name} is {tensor.dtype}: only real floating-point tensors are exchanged")
            segments.append(Segment(name, offset, tuple(tensor.shape), kind, is_frozen(tensor)))
            offset += segments[-1].size
        if not segments:
            raise SpaceError("no tensor of the model is exchanged")
        return cls(segments, base)

    @cached_property
    def space_hash(self) -> bytes:
        """SHA-256 over names, shapes, kinds and `base`: equal exactly when vectors mean the same (32 bytes)."""
        digest = hashlib.sha256(b"murmuration/space/1\0")
        for segment in self.segments:
            for text in (segment.shared_name, segment.kind, ",".join(map(str, segment.shape))):
                data = text.encode()
                digest.update(len(data).to_bytes(4) + data)
        digest.update(self.base)
        return digest.digest()

    @cached_property
    def trained(self) -> tuple[slice, ...]:
        """The spans that gradients change: everything except buffers and frozen parameters."""
        return _joined(s for s in self.segments if s.kind != "buffer" and not s.is_frozen)

    @cached_property
    def untrained(self) -> tuple[slice, ...]:
        """The spans of buffers and frozen parameters."""
        return _joined(s for s in self.segments if s.kind == "buffer" or s.is_frozen)

    @cached_property
    def variances(self) -> tuple[slice, ...]:
        """The spans of running variances, which must never be negative."""
        return _joined(s for s in self.segments if s.kind == "buffer" and s.name.endswith("running_var"))

    @_without_gradients
    def flatten(self, model: torch.nn.Module, out: Tensor | None = None) -> Tensor:
        """Return the exchanged tensors of `model` as [D] float32 on its device (a copy; into `out` when given)."""
        x = self.empty(model) if out is None else self._fits(out)
        with _Copies() as copy:
            for segment, tensor in self._pairs(model):
                copy(x[segment.span], _as_exchanged(segment, tensor.detach()).reshape(-1))
        return x

    @_without_gradients
    def take_trained_(self, x: Tensor, model: torch.nn.Module) -> None:
        """Copy the trained parameters of `model` into `x` [D], in place. Other entries stay unchanged."""
        theirs = self.flatten(model).to(x)
        for span in self.trained:
            x[span] = theirs[span]

    def lend_to(self, model: torch.nn.Module) -> None:
        """Make `unflatten_` give `model` views of the vector as its parameters, instead of copies.

        This saves the memory of one model and the time to copy it. Nothing else may write to the module.
        """
        self._borrowers.setdefault(model, [])

    @_without_gradients
    def unflatten_(self, model: torch.nn.Module, x: Tensor) -> None:
        """Write `x` [D] into the exchanged tensors of `model`, in place."""
        borrows = model in self._borrowers
        x = self._fits(x).to(_device(model)) if borrows else self._fits(x)  # a model may be spread over devices
        with _Copies() as copy:
            for segment, tensor in self._pairs(model):
                values = x[segment.span].view(segment.shape)
                if borrows and isinstance(tensor, torch.nn.Parameter) and tensor.dtype == values.dtype:
                    tensor.data = values
                else:
                    copy(tensor, _as_in_model(segment, values))

    @_without_gradients
    def clear_gradients(self, model: torch.nn.Module, out: Tensor | None = None) -> None:
        """Clear the gradients of `model`. After `lend_to`, the next gradients accumulate in `out` [D].

        `gradients(model, out)` completes the vector. A large tensor's first gradient overwrites its span, which saves
        the pass that sets it to zero.
        """
        model.zero_grad(set_to_none=True)
        removers = self._borrowers.get(model)
        while removers:
            removers.pop()()
        if out is None or removers is None:
            return
        self._fits(out)
        for span in self._small:
            out[span].zero_()
        for segment, tensor in self._pairs(model):
            if tensor.requires_grad and tensor.dtype == out.dtype:
                place = out[segment.span].view(segment.shape)
                if segment.size < LARGE_ENTRIES:
                    tensor.grad = place
                else:
                    register: Callable[..., Any] = tensor.register_post_accumulate_grad_hook
                    removers.append(register(functools.partial(_move_gradient, place)).remove)

    @cached_property
    def _small(self) -> tuple[slice, ...]:
        return _joined(segment for segment in self.segments if segment.size < LARGE_ENTRIES)

    @_without_gradients
    def gradients(self, model: torch.nn.Module, out: Tensor | None = None) -> Tensor:
        """Return the gradients of the exchanged tensors as [D] float32; zero where there is none (buffers)."""
        g = self.empty(model) if out is None else self._fits(out)
        for segment, tensor in self._pairs(model):
            if tensor.grad is None:
                g[segment.span].zero_()
            elif not (place := tensor.grad.data_ptr()) or place != g[segment.span].data_ptr():  # 0: no storage
                g[segment.span].copy_(tensor.grad.reshape(-1))
        return g

    @_without_gradients
    def read_buffers_(self, model: torch.nn.Module, x: Tensor) -> None:
        """Copy the exchanged buffers of `model` (running statistics, which a forward pass moves) into `x` [D]."""
        self._fits(x)
        for segment in self.segments:
            if segment.kind == "buffer":
                x[segment.span].copy_(_as_exchanged(segment, attrgetter(segment.name)(model)).reshape(-1))

    def local_state(self, model: torch.nn.Module) -> dict[str, Tensor]:
        """Return the state of `model` that is not exchanged (a checkpoint needs it): name -> live tensor."""
        exchanged = {segment.name for segment in self.segments}
        return {name: tensor for name, tensor, _ in _tensors(model) if name not in exchanged}

    def forgotten(self, model: torch.nn.Module) -> list[str]:
        """Return the trainable parameters of a partly frozen model that are not exchanged, and so are never trained.

        An example is a new head when only adapters are selected.
        """
        if not any(map(is_frozen, model.parameters())):
            return []  # nothing is frozen, so any selection may be intended
        exchanged = {segment.name for segment in self.segments}
        return [name for name, p in model.named_parameters() if p.requires_grad and name not in exchanged]

    def views(self, x: Tensor) -> dict[str, Tensor]:
        """Return the tensors in `x` [B, D] as views: name -> [B, *shape]."""
        if x.ndim != 2 or x.shape[1] != self.width:
            raise SpaceError(f"expected [B, {self.width}], got {tuple(x.shape)}")
        return {s.name: x[:, s.span].view(x.shape[0], *s.shape) for s in self.segments}

    def part(self, span: slice) -> ParamSpace:
        """Return the layout of the tensors in `span`, which must begin and end with a tensor."""
        if span == slice(0, self.width):
            return self
        inside = (one for one in self.segments if span.start <= one.offset < span.stop)
        return ParamSpace([replace(one, offset=one.offset - span.start) for one in inside])

    def spans(self, *kinds: Kind) -> tuple[slice, ...]:
        """Return the spans of the segments of these kinds. Adjacent spans are joined."""
        return _joined(segment for segment in self.segments if segment.kind in kinds)

    @cached_property
    def parameters(self) -> tuple[slice, ...]:
        """The spans of all parameters, trained or frozen."""
        return self.spans(*(kind for kind in get_args(Kind) if kind != "buffer"))

    @cached_property
    def buffers(self) -> tuple[slice, ...]:
        """The spans of running statistics and other buffers."""
        return self.spans("buffer")

    @cached_property
    def in_half(self) -> ParamSpace:
        """The layout for half precision. Exact parameters count as buffers there, because those are sent in float32."""
        return ParamSpace([replace(one, kind="buffer") if one.is_exact else one for one in self.segments])

    @cached_property
    def kernels(self) -> tuple[Segment, ...]:
        """The trained weight matrices and kernels: tensors with at least two axes and two entries."""
        plain = ("bias", "norm", "buffer")
        return tuple(
            s for s in self.segments if s.kind not in plain and not s.is_frozen and len(s.shape) >= 2 and s.size > 1
        )

    @cached_property
    def last_layer(self) -> tuple[Segment, Segment]:
        """The weights [C, E] of the last linear layer, and its biases [C]. Raises `SpaceError` where one is missing."""
        places = [i for i, s in enumerate(self.segments) if len(s.shape) == 2 and s.kind not in ("buffer", "embedding")]
        if places:
            weight, *behind = self.segments[places[-1] :]
            for segment in behind:
                if segment.shape == weight.shape[:1] and segment.kind != "buffer":
                    return weight, segment
        raise SpaceError("the model has no linear layer with biases at its end")

    @cached_property
    def spread(self) -> tuple[Segment, ...]:
        """The trained tensors with at least two entries, which therefore have a variance."""
        return tuple(s for s in self.segments if s.kind != "buffer" and not s.is_frozen and s.size > 1)

    @cached_property
    def adapters(self) -> tuple[tuple[Segment, Segment], ...]:
        """Low-rank adapters: pairs of a `lora_a` [r, in] and the `lora_b` [out, r] whose name differs only in a / b.

        Raises `SpaceError` for one without the other, or two that do not fit.
        """
        halves: dict[str, dict[str, Segment]] = {}
        for segment in self.segments:
            if segment.kind in ("lora_a", "lora_b"):
                key = re.sub(r"lora_[ab]", "lora", segment.name, flags=re.IGNORECASE)
                halves.setdefault(key, {})[segment.kind] = segment
        for name, pair in halves.items():
            shapes = [segment.shape for segment in pair.values()]
            fits = len(pair) == 2 and all(len(shape) == 2 for shape in shapes)
            fits = fits and pair["lora_b"].shape[1] == pair["lora_a"].shape[0] <= pair["lora_a"].shape[1]
            if not fits:
                raise SpaceError(f"{name}: an adapter is lora_a [r, in] with r <= in and lora_b [out, r], got {shapes}")
        return tuple((pair["lora_a"], pair["lora_b"]) for pair in halves.values())

    def _pairs(self, model: torch.nn.Module) -> Iterator[tuple[Segment, Tensor]]:
        for segment in self.segments:
            tensor = _tensor_at(model, segment.name)
            if tensor is None or tensor.shape != segment.shape:
                found = "missing" if tensor is None else f"of shape {tuple(tensor.shape)}"
                raise SpaceError(f"the model's {segment.name} is {found}, the space has {segment.shape}")
            yield segment, tensor

    def empty(self, model: torch.nn.Module) -> Tensor:
        """Return an uninitialised vector [D] on the device of `model`."""
        return empty_vector((self.width,), torch.float32, _device(model))

    def _fits(self, x: Tensor) -> Tensor:
        if x.shape != (self.width,):
            raise SpaceError(f"expected a vector of {self.width} entries, got {tuple(x.shape)}")
        return x

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ParamSpace):
            return NotImplemented
        return self.segments == other.segments and self.base == other.base

    def __hash__(self) -> int:
        return hash((self.segments, self.base))


def is_frozen(tensor: Tensor) -> bool:
    """Return whether `tensor` is a parameter that needs no gradient."""
    return isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad


def plain_parts(tensor: Tensor) -> list[Tensor]:
    """Return the tensors that store the values of `tensor`. A quantized one of torchao has its codes and its scales."""
    flatten = getattr(tensor, "__tensor_flatten__", None)
    if flatten is None:
        return [tensor]
    return [part for name in flatten()[0] for part in plain_parts(getattr(tensor, name))]


def _is_mask(name: str, buffer: Tensor) -> bool:
    """Return whether a buffer has entries that are not finite in float32, the type of the flat vector."""
    is_observer = name.endswith((".min_val", ".max_val"))  # torch's ranges for quantization are infinite only at first
    return not (is_observer or buffer.is_meta or bool(buffer.float().isfinite().all()))


def _as_exchanged(segment: Segment, tensor: Tensor) -> Tensor:
    if not (sign := segment.unseen_sign):
        return tensor
    return tensor.float().masked_fill(tensor == sign * math.inf, sign * UNSEEN)


def _as_in_model(segment: Segment, values: Tensor) -> Tensor:
    if not (sign := segment.unseen_sign):
        return values
    is_unseen = (values - sign * UNSEEN).abs() < UNSEEN / 2  # a mix rounds it
    return values.masked_fill(is_unseen, sign * math.inf)


@_without_gradients
def _move_gradient(place: Tensor, parameter: Tensor) -> None:
    """Move the first gradient of `parameter` to `place`, where later ones accumulate. The bits are those of 0 + g."""
    gradient = parameter.grad
    if gradient is not None and gradient is not place:
        parameter.grad = place.zero_().add_(gradient) if gradient.is_sparse else torch.add(gradient, 0.0, out=place)


def _tensor_at(model: torch.nn.Module, name: str) -> Tensor | None:
    """Return a parameter or buffer by its dotted name. Walking all modules would slow each step of a small model."""
    try:
        tensor: Tensor | None = attrgetter(name)(model)
    except AttributeError:
        return None
    return tensor


def _device(model: torch.nn.Module) -> torch.device:
    return next(chain(model.parameters(), model.buffers())).device


def _joined(segments: Iterable[Segment]) -> tuple[slice, ...]:
    """Return the spans of `segments`. Adjacent spans are joined."""
    spans: list[slice] = []
    for segment in segments:
        if spans and spans[-1].stop == segment.offset:
            spans[-1] = slice(spans[-1].start, segment.span.stop)
        else:
            spans.append(segment.span)
    return tuple(spans)


def _tensors(model: torch.nn.Module) -> Iterator[tuple[str, Tensor, Kind]]:
    """Yield every parameter, then every saved buffer that is dense and real: name, live tensor, guessed kind."""
    layers = dict(model.named_modules())
    for name, parameter in model.named_parameters():
        yield name, parameter, _kind(layers[name.rpartition(".")[0]], parameter)
    saved = set(model.state_dict(keep_vars=True))
    for name, buffer in model.named_buffers():
        if name in saved and buffer.layout == torch.strided and not buffer.is_complex():
            yield name, buffer, "buffer"


def _kind(layer: torch.nn.Module, parameter: Tensor) -> Kind:
    # torch has no public base of its norm layers, and other libraries derive theirs from this one.
    norms = (torch.nn.modules.batchnorm._NormBase, torch.nn.LayerNorm, torch.nn.GroupNorm, torch.nn.RMSNorm)  # noqa: SLF001
    if isinstance(layer, norms):
        return "norm"
    if isinstance(layer, (torch.nn.Embedding, torch.nn.EmbeddingBag)):
        return "embedding"
    return "weight" if parameter.ndim >= 2 else "bias"


_TINY, _HUGE = 1e-15, 1e15
"""For a norm between these, float32 squares neither underflow significantly nor overflow."""


def chunk_norm(piece: Tensor) -> float:
    """Return the Euclidean norm of up to some 100,000 entries. It is not finite if an entry is not.

    The sum is a float32 dot product if possible, which is several times faster. The relative error is below 1e-4.
    """
    flat = piece.reshape(-1)
    size = math.sqrt(torch.dot(flat, flat).item())
    return size if _TINY < size < _HUGE else float(torch.linalg.vector_norm(piece, dtype=torch.float64))
