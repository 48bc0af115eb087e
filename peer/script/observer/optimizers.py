"""Learns from torch's step hook which optimizers train a script's model, and reads their state. Imports torch.

Master weights are needed before the first step, so `join` also searches the heap once.
"""

import gc
import math
import weakref
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from functools import cache
from itertools import combinations, count
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from peer.script.copies import tensors_in
from peer.train.failures import Attempt
from peer.train.models.layout import is_quantized, local_part

SQUARES = "exp_avg_sq"
RATES = ("lr", "initial_lr", "max_lr")  # the keys of a group of parameters; schedulers add the last two

Closure = Callable[[], Any]

_ticks = count(1)
_steps: MutableMapping[Optimizer, tuple[int, int]] = WeakIdKeyDictionary()  # ticks of the first and last step, or 0


class _CompiledSteps:
    """Has an attribute for each optimizer whose compiled step has no tick yet.

    The compiler would watch the content of a list or a dictionary, and compile again when it changes.
    """


class StepWatcher(Protocol):
    """Sees each step of an optimizer, unless that is compiled."""

    def before_optimizer_step(self) -> None: ...


_compiled = _CompiledSteps()
_watchers: weakref.WeakSet[StepWatcher] = weakref.WeakSet()


class OptimizerFacts(NamedTuple):
    """The optimizers that train a model."""

    are_several: bool = False  # for separate parameters, as in a GAN
    is_split: bool = False  # their state, among processes
    adam_names: tuple[str, ...] = ()  # the classes of those with Adam's squares
    have_momentum: bool = True  # an optimizer that is not torch's may well have it
    rate: float | None = 0.0  # the highest learning rate; None unless all are relatives of Adam
    present_rate: float = math.inf  # the highest one of the next step; infinite if it is unknown


class AdamState(NamedTuple):
    """The state of one parameter in Adam or one of its relatives."""

    parameter: nn.Parameter
    squares: Tensor  # the optimizer's own tensor
    steps: int
    beta2: float

    @property
    def filled(self) -> float:
        """Adam's bias correction."""
        return 1.0 - self.beta2 ** max(1, self.steps)


class ScriptOptimizers:
    """The torch optimizers of `model`. Those among `kept` count even before their first step."""

    def __init__(self, model: nn.Module, kept: Sequence[object] = ()) -> None:
        self._model = model
        self._kept = [one for one in kept if isinstance(one, Optimizer)]
        _register_hook()
        for optimizer in _search():
            _steps.setdefault(optimizer, (0, 0))
        self._eager = {type(one) for one in live_optimizers() if one.state}  # their steps may not build a state

    @torch.no_grad()
    def recover(self) -> None:
        """Reset the optimizers after NaN, which would stay in their state for good."""
        for optimizer in live_optimizers():
            tensors = [local_part(one) for one in tensors_in(optimizer.state)]
            if type(optimizer) not in self._eager:
                optimizer.state.clear()
            elif not all(one.isfinite().all() for one in tensors):
                for tensor in tensors:
                    tensor.zero_()

    def facts(self) -> OptimizerFacts:
        working = self.working()
        groups = [group for one in working for group in one.param_groups]
        trained = [
            parameters for one in (*working, *self._kept, *self._waiting()) if (parameters := _parameters_of(one))
        ]
        is_sharded = any(hasattr(one, "device_mesh") and one.device_mesh.size() > 1 for one in self._model.parameters())
        return OptimizerFacts(
            are_several=any(one.isdisjoint(other) for one, other in combinations(trained, 2)),
            is_split=is_sharded or any(type(one).__name__ == "ZeroRedundancyOptimizer" for one in self._all()),
            adam_names=tuple(sorted({type(one).__name__ for one in working if any(_adam_states(one))})),
            have_momentum=not groups or any(group.get("momentum") or any(_betas(group)[:1]) for group in groups),
            rate=_highest_rate(groups) if all("betas" in group for group in groups) else None,
            present_rate=_highest_rate(groups, RATES[:1]) if groups else math.inf,
        )

    def adam_states(self) -> list[AdamState]:
        """Return the states of the parameters that Adam has trained, in the order of the model."""
        states = {state.parameter: state for one in self.working() for state in _adam_states(one)}
        return [states[parameter] for parameter in self._model.parameters() if parameter in states]

    def working(self) -> list[Optimizer]:
        """Return those that take steps, the most recent one last. Before the first step, any of them may do so."""
        found = sorted(self._all(), key=lambda one: (_steps[one][1], one in self._kept))
        stepping = [one for one in found if _steps[one][0]]
        return [one for one in stepping if not any(_has_replaced(other, one) for other in stepping)] or found

    def working_or_waiting(self) -> list[Optimizer]:
        """Return the working ones, and those of other parameters that may still begin."""
        return list(dict.fromkeys([*self.working(), *self._waiting()]))

    def _waiting(self) -> list[Optimizer]:
        """Return those without a step so far. A GAN may train its discriminator only after a warm-up."""
        trained = {one for optimizer in self.working() for one in _parameters_of(optimizer)}
        return [one for one in self._all() if not _steps[one][0] and trained.isdisjoint(_parameters_of(one))]

    def _all(self) -> list[Optimizer]:
        own = set(self._model.parameters())
        return [one for one in live_optimizers() if not own.isdisjoint(_parameters_of(one))]


def live_optimizers() -> list[Optimizer]:
    """Return the optimizers of this process that existed at `join`, or have taken a step since."""
    _note_steps()
    return list(filter(_is_whole, list(_steps)))


def live_plateaus() -> list[ReduceLROnPlateau]:
    """Search the heap for these schedulers, because they leave no mark in their optimizer."""
    return live_objects(ReduceLROnPlateau)


def live_objects(*kinds: type) -> list[Any]:
    """Search the heap for the objects of these classes."""
    return [one for one in gc.get_objects() if issubclass(type(one), kinds)]


def before_steps(optimizer: Optimizer, call: Callable[[Sequence[object]], None]) -> None:
    """Let `call` see the arguments of each step of `optimizer`, before that step."""
    optimizer.register_step_pre_hook(lambda _, arguments, named: call((*arguments[1:], *named.values())))


def after_steps(optimizer: Optimizer, call: Callable[[], None]) -> None:
    """Run `call` after each step of `optimizer`."""
    optimizer.register_step_post_hook(lambda *_: call())


def wrap_closures(wrapped: Callable[[Optimizer, Closure], Closure]) -> RemovableHandle:
    """Replace the closure of each optimizer's step with the result of `wrapped`."""

    def before_step(optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if callable(named.get("closure")):
            return arguments, {**named, "closure": wrapped(optimizer, named["closure"])}
        if len(arguments) > 1 and callable(arguments[1]):
            return (arguments[0], wrapped(optimizer, arguments[1]), *arguments[2:]), named
        return None

    return register_optimizer_step_pre_hook(before_step)


def watch_steps(watcher: StepWatcher) -> None:
    """Call `watcher` for as long as it lives."""
    _register_hook()
    _watchers.add(watcher)


@cache
def _register_hook() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, *_: object) -> None:
    """The compiler traces this. It must read nothing that changes, and call nothing that ends a graph."""
    if torch.compiler.is_compiling():
        setattr(_compiled, str(id(optimizer)), optimizer)  # the compiled code repeats this in each call
    else:  # but maybe between two graphs
        torch.compiler.disable(_before_eager_step)(optimizer)  # type: ignore[no-untyped-call]


def _before_eager_step(optimizer: Optimizer) -> None:
    _note_steps(optimizer)
    for watcher in _watchers:
        watcher.before_optimizer_step()


def _note_steps(*latest: Optimizer) -> None:
    """Give ticks to the compiled steps since the last call, and then to `latest`.

    Compiled steps leave no order. An optimizer's first step counts as the later one, because it may begin a phase.
    """
    compiled = [vars(_compiled).pop(name) for name in list(vars(_compiled))]
    compiled.sort(key=lambda one: _steps.get(one, (0, 0))[0] or math.inf)
    for optimizer in (*compiled, *latest):
        first, _ = _steps.get(optimizer, (0, 0))
        tick = next(_ticks)
        _steps[optimizer] = first or tick, tick


def _has_replaced(later: Optimizer, earlier: Optimizer) -> bool:
    return _steps[later][0] > _steps[earlier][1] and not _parameters_of(later).isdisjoint(_parameters_of(earlier))


def _search() -> list[Optimizer]:
    found: list[Optimizer] = live_objects(Optimizer)
    if not found and gc.get_freeze_count():  # `gc.freeze` hides objects from the search
        gc.collect()  # frozen garbage would never be freed
        gc.unfreeze()
        found = live_objects(Optimizer)
        gc.freeze()
    return found


def _is_whole(optimizer: Optimizer) -> bool:
    """Return whether it has groups and a state. A wrapper may lack them, but its inner optimizer has them."""
    with Attempt():
        return hasattr(optimizer.state, "get") and all("params" in group for group in optimizer.param_groups)
    return False


def _highest_rate(groups: Sequence[dict[str, Any]], keys: Sequence[str] = RATES) -> float:
    with Attempt():  # a rate may be a function
        return max((float(group.get(key) or 0.0) for group in groups for key in keys), default=0.0)
    return math.inf


def _parameters_of(optimizer: Optimizer) -> set[Tensor]:
    return {one for group in getattr(optimizer, "param_groups", ()) for one in group["params"]}


def _betas(group: dict[str, Any]) -> list[float]:
    with Attempt():  # an optimizer may use this name for anything
        return [float(beta or 0.0) for beta in group.get("betas", ())]
    return []


def _adam_states(optimizer: Optimizer) -> Iterator[AdamState]:
    if any(is_quantized(state.get(SQUARES)) for state in optimizer.state.values()):
        return  # only its small tensors have plain squares
    for group in optimizer.param_groups:
        if len(betas := _betas(group)) < 2 or group.get("amsgrad"):  # its maximum would keep the local squares
            continue
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            squares = state.get(SQUARES)
            if type(squares) is Tensor and squares.shape == parameter.shape and "step" in state:
                yield AdamState(parameter, squares, int(state["step"]), betas[1])
