"""Lays out the exchanged tensors of a team's model, whatever wrappers it has. Imports torch.

A wrapper, such as `DataParallel` or `torch.compile`, adds a part to the names of its tensors. A *canonical name* lacks
these parts. With `method.layout = "canonical"`, selectors and members see only canonical names.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice

import torch
from torch import Tensor, nn

from aggregation.codecs.exact_tensors import is_huge, with_exact_tensors
from aggregation.param_space import ParamSpace, Segment, is_frozen
from aggregation.selectors import Trained
from aggregation.selectors import registry as selectors
from peer.config.editions import edition_of
from peer.config.features import HALF
from peer.config.swarm_file import MethodSettings
from peer.core.layouts import MAX_NAME, MAX_TENSORS, ModelLayout, TensorSpec
from peer.train.models.frozen_statistics import STATISTICS
from peer.train.models.losses import loss_buffers

WRAPPED = (
    "module",  # DataParallel, DistributedDataParallel, DeepSpeed
    "_module",  # Opacus
    "_orig_mod",  # torch.compile
    "_checkpoint_wrapped_module",
    "_fsdp_wrapped_module",
    "_forward_module",  # Lightning Fabric
)
"""The names under which wrappers keep their layer."""

HUGE = 1e30
FEW_FROZEN = 1_000_000  # frozen parameters that cost little to exchange: 4 MB


def inner_of(layer: nn.Module) -> nn.Module | None:
    """Return the layer that `layer` wraps, or None if it is no wrapper. A wrapper has one child and no tensors."""
    children = dict(layer.named_children())
    if len(children) != 1 or next(iter(children)) not in WRAPPED:
        return None
    has_tensors = any(True for _ in chain(layer.parameters(recurse=False), layer.buffers(recurse=False)))
    return None if has_tensors else next(iter(children.values()))


def unwrapped(layer: nn.Module) -> nn.Module:
    """Return a module tree without wrappers that shares all tensors with `layer`. `layer` is not changed."""
    if (inner := inner_of(layer)) is not None:
        return unwrapped(inner)
    # `named_children` would leave out a layer that has two names.
    children = {name: child if child is None else unwrapped(child) for name, child in layer._modules.items()}  # noqa: SLF001
    if all(child is layer._modules[name] for name, child in children.items()):  # noqa: SLF001  as above
        return layer
    view = object.__new__(type(layer))
    vars(view).update(vars(layer), _modules=children)
    return view


def written_names(model: nn.Module) -> dict[str, str]:
    """Return the name that each parameter and buffer has in `model`, by its canonical name."""
    plain = unwrapped(model)
    canonical = chain(plain.named_parameters(), plain.named_buffers())
    written = chain(model.named_parameters(), model.named_buffers())
    return {short: full for (short, _), (full, _) in zip(canonical, written, strict=True)}


def tied_names(model: nn.Module) -> tuple[tuple[str, str], ...]:
    """Return each further canonical name of a tensor that layers share, with its first name."""
    plain = unwrapped(model)
    first: dict[Tensor, str] = {}
    tensors = chain(plain.named_parameters(remove_duplicate=False), plain.named_buffers(remove_duplicate=False))
    pairs = [(name, first.setdefault(tensor, name)) for name, tensor in tensors]
    return tuple((name, original) for name, original in pairs if name != original)


def space_of(
    model: nn.Module, method: MethodSettings, thawing: Sequence[nn.Parameter] = (), *, is_script: bool = False
) -> ParamSpace:
    """Return the layout of the tensors that `model` exchanges. The frozen parameters `thawing` count as trained.

    Our own steps hold frozen layers still, but a script may let their statistics change.
    """
    selector = selectors.build(method.selector.name, method.selector.params)
    select = selector.space
    if is_script and edition_of(method).mixes_frozen_statistics and type(selector) is Trained:
        select = partial(selector.space, changing=STATISTICS)
    space = _selected(model, method, thawing, select)
    return with_exact_tensors(space) if method.exact_tensors else space


def with_huge_tensors(model: nn.Module, method: MethodSettings, space: ParamSpace) -> ParamSpace:
    """Return the layout in which half precision also spares the parameters whose first values it cannot hold."""
    if not method.exact_tensors or method.codec != HALF:
        return space
    tensors = dict(model.named_parameters())
    huge = {one.name for one in space.segments if one.name in tensors and is_huge(one, tensors[one.name])}
    segments = [replace(one, kind="huge") if one.name in huge else one for one in space.segments]
    return with_exact_tensors(ParamSpace(segments, space.base))


def without_buffers(model: nn.Module, space: ParamSpace) -> ParamSpace:
    """Return the layout of the parameters in `space`."""
    parameters = dict(model.named_parameters())
    return _without_gaps([one for one in space.segments if one.name in parameters], space.base)


def _without_gaps(segments: Sequence[Segment], base: bytes) -> ParamSpace:
    moved: list[Segment] = []
    for segment in segments:
        moved.append(replace(segment, offset=moved[-1].span.stop if moved else 0))
    return ParamSpace(moved, base)


def _selected(
    model: nn.Module, method: MethodSettings, thawing: Sequence[nn.Parameter], select: Callable[[nn.Module], ParamSpace]
) -> ParamSpace:
    with _trainable(thawing):
        if method.layout != "canonical":
            return select(model)
        space = select(unwrapped(model))
    written = written_names(model)
    segments: list[Segment] = []
    of_losses = loss_buffers(unwrapped(model)) if edition_of(method).separates_buffers else {}
    for segment in space.segments:
        is_mask = segment.kind == "buffer" and _is_mask(model.get_buffer(written[segment.name]))
        if not is_mask and segment.name not in of_losses:
            segments.append(replace(segment, name=written[segment.name], alias=segment.name))
    return _without_gaps(segments, space.base)


def _is_mask(buffer: Tensor) -> bool:
    """Return whether a buffer is a mask with the lowest finite number, which would overflow in a weighted sum."""
    return not buffer.is_meta and bool((buffer.float().nan_to_num(posinf=0, neginf=0).abs() >= HUGE).any())


def local_part(tensor: Tensor) -> Tensor:
    """Return the values of a tensor without its gradient. Of a sharded tensor, it returns the local shard."""
    local: Tensor = tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.data  # type: ignore[attr-defined]
    return local


def is_quantized(value: object) -> bool:
    """Return whether `value` only poses as a tensor, as those of torchao do. They support few operations."""
    return isinstance(value, Tensor) and type(local_part(value)).__torch_dispatch__ is not Tensor.__torch_dispatch__


def unfreezable_parameters(model: nn.Module, unfreezes: bool | None) -> list[nn.Parameter]:
    """Return the frozen parameters that a script may train later. See `murmuration.join` for `unfreezes`."""
    frozen = [one for one in model.parameters() if not one.requires_grad and one.is_floating_point()]
    frozen = [one for one in frozen if not is_quantized(one)]
    if unfreezes is None:
        has_adapters = any("lora_" in name for name, _ in model.named_parameters())
        num_trained = sum(one.numel() for one in model.parameters() if one.requires_grad)
        unfreezes = not has_adapters and sum(one.numel() for one in frozen) <= max(FEW_FROZEN, num_trained)
    return frozen if unfreezes else []


@contextlib.contextmanager
def _trainable(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    for parameter in parameters:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.requires_grad_(False)


def described(model: nn.Module, space: ParamSpace) -> ModelLayout:
    """Return the description of `space` that members compare."""
    forms = [TensorSpec(one.shared_name[:MAX_NAME], one.shape, one.kind) for one in space.segments]
    exchanged = {one.name for one in space.segments}
    if space.base:
        parameters = dict(model.named_parameters())
        for name, written in written_names(model).items():
            tensor = parameters.get(written)
            if tensor is not None and is_frozen(tensor) and written not in exchanged:
                role = f"frozen {str(tensor.dtype).removeprefix('torch.')}"
                forms.append(TensorSpec(name[:MAX_NAME], tuple(tensor.shape), role))
    return ModelLayout(space.space_hash, tuple(islice(forms, MAX_TENSORS)))


def module_for(segments: Sequence[Segment]) -> nn.Module:
    """Return a module with zeros under the names of `segments`. It cannot be called."""
    model = nn.Module()
    for segment in segments:
        values = torch.zeros(segment.shape)
        add_tensor(model, segment.name, values if segment.kind == "buffer" else nn.Parameter(values))
    return model


def add_tensor(model: nn.Module, name: str, tensor: Tensor) -> None:
    """Give `model` a parameter or a buffer under a dotted `name`, with all layers on its path."""
    *path, last = name.split(".")
    layer = model
    for part in path:
        if part not in dict(layer.named_children()):
            layer.add_module(part, nn.Module())
        layer = layer.get_submodule(part)
    if isinstance(tensor, nn.Parameter):
        layer.register_parameter(last, tensor)
    else:
        layer.register_buffer(last, tensor)
