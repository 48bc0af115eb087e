"""The description of a model that members compare, so that they can name the tensor in which they differ."""

from typing import Annotated

import msgspec

from peer.core.messages import Count, Digest, Message, Word

MAX_TENSORS = 4096  # further tensors count for the hash, but cannot be named
MAX_NAME = 160


class TensorSpec(msgspec.Struct, frozen=True, array_like=True):
    """One tensor of a model. `role` is its kind if it is exchanged, and otherwise "frozen" with its type."""

    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME)]
    shape: Annotated[tuple[Count, ...], msgspec.Meta(max_length=64)]
    role: Word


class ModelLayout(Message, frozen=True, tag="Layout"):
    """The hash of a member's `ParamSpace`, and its tensors. A message without tensors only compares the hashes."""

    space: Digest
    tensors: Annotated[tuple[TensorSpec, ...], msgspec.Meta(max_length=MAX_TENSORS)] = ()


def difference(own: ModelLayout, theirs: ModelLayout) -> str:
    """Describe the first difference between two layouts whose hashes differ."""
    here, there = ({one.name: one for one in layout.tensors} for layout in (own, theirs))
    only_here = [one for name, one in here.items() if name not in there]
    only_there = [one for name, one in there.items() if name not in here]
    common = [(one, there[name]) for name, one in here.items() if name in there]
    for ours, other in common:
        if ours.shape != other.shape:
            return f"{ours.name} has the shape {list(ours.shape)} here, and {list(other.shape)} there"
    lone = [(only_here, "here"), (only_there, "there")]
    if found := [f"{some[0].name} {list(some[0].shape)} exists only {place}" for some, place in lone if some]:
        return ", and ".join(found)
    for ours, other in common:
        if ours.role != other.role:
            return f"{ours.name} is {_role(ours)} here, and {_role(other)} there"
    for name, other_name in zip(here, there, strict=True):
        if name != other_name:
            return f"the layers have another order, with {name} here in the place of {other_name} there"
    if len(here) >= MAX_TENSORS:
        return f"a tensor after the first {MAX_TENSORS:,} differs, or the frozen weights have other values"
    return "the frozen weights have other values"


def _role(tensor: TensorSpec) -> str:
    return tensor.role if tensor.role.startswith("frozen") else f"exchanged as {tensor.role}"
