"""Reads from autograd's graph which operations have made a model's output, and how a loss uses it.

The graph depends on the code, and not on the weights. So an untrained and a trained model get the same answers.
An operation that is not listed here proves nothing. No walk follows each path, because a loop has exponentially many.
"""

import functools
import math
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

Node = Any  # of autograd; each kind has its own saved attributes

MAX_DEPTH = 32  # operations between two that tell something
SLACK = 1e-4  # for rounding

_SELECTING = re.compile(
    r"Alias|Clone|ToCopy|(Unsafe)?View|Reshape(Alias)?|(Uns|S)queeze|Expand|Repeat|Permute|T|Transpose|AsStrided|Flip"
    r"|Roll|Select|Slice|Index(Select)?|Gather|MaskedSelect|Unbind|Split(WithSizes)?|Cat|Stack|Where"
    r"|Mean|A?[Mm]ax|A?[Mm]in|Maximum|Minimum|(Adaptive)?(Avg|Max)Pool\w+|Upsample(Nearest|(Bi|Tri)?[Ll]inear)\w+"
)
"""Operations whose results lie between their inputs."""
_AFFINE = re.compile(
    r"Add(b?mm|mv)|Baddbmm|B?[Mm]m|Mv|Dot|Sum|\w*Convolution|Embedding(Bag)?|\w+(Batch|Layer|Group)Norm"
)
_RISING = re.compile(r"Add|Clamp(Min|Max)?|Log|Exp|Softmax|LogSoftmax|Sigmoid")


class Bounds(NamedTuple):
    """The values that a tensor can have, for any weights. `is_shifted`: an unknown constant was added to them."""

    low: float
    high: float
    is_shifted: bool = False

    @property
    def may_be_probabilities(self) -> bool:
        """With a shift, the tensor's values must confirm this."""
        if self.is_shifted:
            return self.high - self.low <= 1 + SLACK
        return self.low >= -SLACK and self.high <= 1 + SLACK

    @property
    def has_both_signs(self) -> bool:
        return self[:2] == ANY[:2] or (not self.is_shifted and self.low < 0 < self.high)

    def times(self, other: Bounds) -> Bounds:
        ends = [one * two if one and two else 0.0 for one in self[:2] for two in other[:2]]
        return Bounds(min(ends), max(ends), self.is_shifted or other.is_shifted)

    def plus(self, other: Bounds) -> Bounds:
        if ANY in (self, other):
            return ANY
        return Bounds(self.low + other.low, self.high + other.high, self.is_shifted or other.is_shifted)


ANY = Bounds(-math.inf, math.inf)
PROBABILITIES = Bounds(0.0, 1.0)
LOGARITHMS = Bounds(-math.inf, 0.0)
_CONSTANT = Bounds(0.0, 0.0, is_shifted=True)  # autograd does not save a summand
_MINUS = Bounds(-1.0, -1.0)
_FIXED = {
    "AccumulateGrad": ANY,  # a weight
    "Sigmoid": PROBABILITIES,
    "Hardsigmoid": PROBABILITIES,
    "Softmax": PROBABILITIES,
    "LogSigmoid": LOGARITHMS,
    "LogSoftmax": LOGARITHMS,
    "Tanh": Bounds(-1.0, 1.0),
}


def name_of(node: Node) -> str:
    """Return the name of an operation, such as "Sigmoid"."""
    return re.sub(r"Backward\d*$", "", type(node).__name__)


def inputs_of(node: Node) -> list[Node | None]:
    """Return the operations that have made the arguments of `node`. A constant argument has None."""
    return [source for source, _ in node.next_functions]


def operations_of(tensor: Tensor) -> Iterator[Node]:
    """Yield each operation that has led to `tensor` once, after those that have made its arguments."""
    waiting: list[tuple[Node, bool]] = [(tensor.grad_fn, False)]
    seen = {None}
    while waiting:
        node, is_ready = waiting.pop()
        if is_ready:
            yield node
        elif node not in seen:
            seen.add(node)
            waiting += [(node, True), *((one, False) for one in inputs_of(node))]


def bounds_of(last: Node | None) -> Bounds | None:
    """Return the bounds of the result of `last`, or None if its operations do not show them."""

    @functools.cache
    def within(depth: int, node: Node | None) -> Bounds | None:
        return None if node is None or not depth else _bounds(node, functools.partial(within, depth - 1))

    found = within(MAX_DEPTH, last)
    within.cache_clear()  # frees the graph without the garbage collector
    return found


def _bounds(node: Node, of_input: Callable[[Node | None], Bounds | None]) -> Bounds | None:
    name, inputs = name_of(node), inputs_of(node)
    if name in _FIXED:
        return _FIXED[name]
    if _AFFINE.fullmatch(name):  # the weights come last
        return ANY if any(of_input(one) == ANY for one in reversed(inputs)) else None
    if name in ("Clamp", "Hardtanh") and (limits := _limits_of(node)).may_be_probabilities:
        return limits
    found = [_constant(node, place) if one is None else of_input(one) for place, one in enumerate(inputs)]
    known = [one for one in found if one is not None]
    return _combined(name, known, is_by_constant=inputs[-1] is None) if known and len(known) == len(found) else None


def _combined(name: str, parts: list[Bounds], *, is_by_constant: bool) -> Bounds | None:
    first, last = parts[0], parts[-1]
    if _SELECTING.fullmatch(name):
        lows, highs, shifts = zip(*parts, strict=True)
        if any(shifts) and all(one.may_be_probabilities for one in parts):  # such as 1 - p beside p
            return PROBABILITIES.plus(_CONSTANT)
        return Bounds(min(lows), max(highs), any(shifts))
    match name:
        case "Add":
            return first.plus(last if len(parts) > 1 else _CONSTANT)
        case "Sub":
            return first.plus(last.times(_MINUS) if len(parts) > 1 else _CONSTANT)
        case "Rsub":
            return first.times(_MINUS).plus(last if len(parts) > 1 else _CONSTANT)
        case "Neg":
            return first.times(_MINUS)
        case "Mul" if len(parts) > 1:
            return first.times(last)
        case "Div" if len(parts) > 1 and is_by_constant and last.low > 0:
            return first.times(Bounds(1 / last.high, 1 / last.low))
        case "Log" if first.may_be_probabilities:
            return LOGARITHMS
        case "Exp" if first == LOGARITHMS:
            return PROBABILITIES
        case "Relu" | "Clamp" | "ClampMin" | "ClampMax" | "Hardtanh" if first.may_be_probabilities:
            return first
        case "Relu" | "LeakyRelu" | "Gelu" | "Silu" | "Elu" | "Clamp" | "Hardtanh" if first == ANY:
            return ANY
    return None


def _limits_of(node: Node) -> Bounds:
    low, high = (getattr(node, f"_saved_{end}", getattr(node, f"_saved_{end}_val", None)) for end in ("min", "max"))
    return Bounds(low, high) if isinstance(low, int | float) and isinstance(high, int | float) else ANY


def _constant(node: Node, place: int) -> Bounds | None:
    """Return the bounds of a constant argument of `node`."""
    if name_of(node) in ("Add", "Sub", "Rsub"):
        return _CONSTANT
    if name_of(node) not in ("Mul", "Div"):
        return None
    factor = saved_by(node, "other" if place else "self")
    if not isinstance(factor, Tensor):
        return Bounds(factor, factor) if isinstance(factor, int | float) else None
    is_plain = factor.layout == torch.strided and not (factor.is_complex() or factor.is_nested)
    return Bounds(float(factor.min()), float(factor.max())) if is_plain and factor.numel() else None


def saved_by(node: Node, name: str) -> Any:
    """Return an argument or the "result" of an operation, or None if autograd does not have it."""
    try:
        return getattr(node, f"_saved_{name}", None)
    except RuntimeError:  # the team's code has freed it, or changed it in place
        return None


def signs_in(loss: Tensor, outputs: Collection[Node]) -> dict[Node, set[int]]:
    """Return for each operation of `loss` {1} if its result rises with one of the `outputs`, and {-1} if it falls.

    The set has both if that depends on the sample. It is empty if other operations lie between.
    """
    signs: dict[Node, set[int]] = {}
    for node in operations_of(loss):
        given = [signs.get(one, set()) for one in inputs_of(node)]
        pairs = zip(given, _directions(node) if any(given) else [], strict=False)
        signs[node] = {1} if node in outputs else {one * two for ones, twos in pairs for one in ones for two in twos}
    return signs


def _directions(node: Node) -> list[set[int]]:
    """Return for each argument whether the result rises or falls with it."""
    name, inputs = name_of(node), inputs_of(node)
    if _SELECTING.fullmatch(name) or _RISING.fullmatch(name):
        return [{1}] * len(inputs)
    if name in ("Neg", "Rsub"):
        return [{-1}, {1}]
    if name == "Sub":
        return [{1}, {-1}]
    if name in ("Mul", "Div") and None in inputs and (factor := _constant(node, inputs.index(None))):
        return [{1 if end >= 0 else -1 for end in factor[:2]}] * (2 if name == "Mul" else 1)
    return []
