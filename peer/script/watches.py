"""Finds the parts of a script's training that the mixes do not reach. Imports torch."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.fx import GraphModule

from peer.errors import UnsafeScriptError
from peer.script.master_weights import MasterWeights
from peer.script.moving_average import MovingAverage, is_copy_of, is_named_average, weights_in
from peer.script.observer.interpreter import running_variables
from peer.script.observer.optimizers import live_optimizers
from peer.script.state import LoopState
from peer.train.client.notices import LATE_QUANTIZERS, LOCAL_AVERAGE, SECOND_ITERATE, UNMIXED, NoticeHook, Topic
from peer.train.failures import Attempt
from peer.train.models.layout import is_quantized
from peer.train.models.quantizers import quantizers_in
from peer.train.models.watch import OverwriteMonitor, fingerprint_of, named

NEAR = 0.5  # of a weight's norm; momenta and squares are much further away from it
NUM_LOOKS, NUM_TENSORS, MIN_ENTRIES = 3, 4, 32


class LoopWatch:
    """Checks the steps of a loop on `model`, and gives each mix to its master weights."""

    def __init__(self, model: nn.Module, state: LoopState, on_notice: NoticeHook) -> None:
        self._model, self._state, self._on_notice = model, state, on_notice
        self._masters, self._mixes = MasterWeights(model), OverwriteMonitor(model)
        self._checks: dict[Topic, Callable[[], str]] = {}  # from the first step on
        self._quantizers = QuantizerWatch(model)
        self._outside: UnmixedWatch | None = None  # of a script with a guarantee

    def note_step(self) -> None:
        """Raises `ConfigError` if the script undoes the mixes, or if a private one also learns without noise."""
        if not self._checks:
            model, kept = self._model, self._state.parts
            unmixed = UnmixedWatch([model, *(one for one in kept if isinstance(one, nn.Module))])
            self._checks[UNMIXED] = partial(unmixed.check, self._masters)
            self._checks[LOCAL_AVERAGE] = LocalAverageWatch(model, kept, self._state.averages).check
            self._checks[SECOND_ITERATE] = IterateWatch(model, self._masters).check
            self._checks[LATE_QUANTIZERS] = self._quantizers.check
            if self._state.private is not None and self._state.private.budget.folder:
                self._outside = UnmixedWatch([model])
        if self._outside is not None and self._outside.check(self._masters):
            raise UnsafeScriptError("another optimizer trains without noise; give all parameters to make_private")
        self._mixes.check()

    def note_trained(self) -> None:
        self._masters.note_trained()
        self._mixes.note_trained()
        for topic, check in self._checks.items():
            if says := check():
                self._on_notice(topic, says)

    def note_return(self) -> None:
        self._masters.note_return()

    def note_mixed(self) -> None:
        self._masters.follow()
        self._mixes.note_mixed()


class UnmixedWatch:
    """Watches the parameters of all optimizers that belong to none of the `known` modules.

    Create it after the first step, when the optimizers exist. Only a change of their values proves that they train.
    """

    def __init__(self, known: Iterable[nn.Module]) -> None:
        own = {parameter for module in known for parameter in module.parameters()}
        groups = (group for optimizer in live_optimizers() for group in optimizer.param_groups)
        others = (one for group in groups for one in group["params"] if type(one) is nn.Parameter and one not in own)
        self._first = {parameter: fingerprint_of(parameter) for parameter in others}

    def check(self, masters: MasterWeights) -> str:
        """Return a sentence that names the changed parameters, or "". It returns a sentence only once."""
        changed = [one for one, first in self._first.items() if not torch.equal(fingerprint_of(one), first)]
        if not changed:
            return ""
        self._first = {}
        trained = [one for one in changed if not masters.has(one)]
        names = dict(_names_in_script())
        listed = named([names.get(one, f"a tensor of shape {list(one.shape)}") for one in trained])
        count = sum(one.numel() for one in trained)
        return f"An optimizer of the script trains {count:,} parameters that no site mixes: {listed}." if count else ""


class LocalAverageWatch:
    """Watches the copies of `model` that no optimizer trains, except the `followed` ones.

    They are among the `kept` objects, or in variables whose name or class suggests an average.
    """

    def __init__(self, model: nn.Module, kept: Sequence[object], followed: Sequence[MovingAverage]) -> None:
        names = {id(value): name for name, value in running_variables()}
        alike = [value for name, value in running_variables() if is_named_average(name, value)]
        copies = [one for one in (*kept, *alike) if is_copy_of(one, model)]
        known = {one for found in live_optimizers() for group in found.param_groups for one in group["params"]}
        known.update(one for average in followed for one in weights_in(average.copy, model))
        self._model = model
        self._watched = {
            f"{names.get(id(one), 'object')} ({type(one).__name__})": (one, self._sample(one))
            for one in copies
            if known.isdisjoint(weights_in(one, model))
        }

    def check(self) -> str:
        """Return a sentence that names the changed copies, or "". It returns a sentence only once."""
        changed = [name for name, (one, first) in self._watched.items() if not torch.equal(self._sample(one), first)]
        if not changed:
            return ""
        self._watched = {}
        return f"The script's {named(changed)} seems to be a moving average, and it follows only the local model."

    def _sample(self, copy: object) -> Tensor:
        return torch.cat([torch.empty(0), *map(fingerprint_of, weights_in(copy, self._model))])


class IterateWatch:
    """Looks for other weights in the state of the optimizers of `model`, in the first rounds of each one."""

    def __init__(self, model: nn.Module, masters: MasterWeights) -> None:
        self._model, self._masters = model, masters
        self._looks: Counter[int] = Counter()  # by the id of the optimizer

    def check(self) -> str:
        """Return a sentence that names such an optimizer, or ""."""
        for optimizer in live_optimizers():
            self._looks[id(optimizer)] += bool(optimizer.state)
            if self._looks[id(optimizer)] <= NUM_LOOKS and self._has_iterate(optimizer.state):
                return (
                    f"The optimizer {type(optimizer).__name__} keeps a second iterate of the weights, as schedule-free"
                    " ones do. No site mixes it, so it pulls the model towards the local data."
                )
        return ""

    def _has_iterate(self, states: Mapping[Tensor, Any]) -> bool:
        trained = [one for one in self._model.parameters() if isinstance(states.get(one), dict)]
        largest = sorted(trained, key=Tensor.numel)[-NUM_TENSORS:]
        return any(self._is_iterate(key, value, one) for one in largest for key, value in states[one].items())

    def _is_iterate(self, key: object, value: object, weight: Tensor) -> bool:
        if not isinstance(value, Tensor) or value.shape != weight.shape or is_quantized(value) or is_quantized(weight):
            return False
        if key == "z":  # its name in the paper and in all schedule-free optimizers
            return True
        other, own = fingerprint_of(value).float(), fingerprint_of(weight).float()
        if str(key).endswith("0") or not len(other) == len(own) >= MIN_ENTRIES:  # Prodigy's p0 only sets its rate
            return False
        return bool((other - own).norm() < NEAR * (own - own.mean()).norm()) and not self._masters.has(value)


class QuantizerWatch:
    """Finds quantizers that `model` gets after `join`. FX puts them into another module with the same parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._is_done = bool(quantizers_in(model))

    def check(self) -> str:
        """Return a sentence about them, or "". It returns a sentence only once."""
        if self._is_done:
            return ""
        own = set(self._model.parameters())
        graphs = {id(one): one for _, one in running_variables() if issubclass(type(one), GraphModule)}
        sharing = [one for one in graphs.values() if not own.isdisjoint(one.parameters())]
        self._is_done = any(map(quantizers_in, [self._model, *sharing]))
        says = "The model got its quantizers after `join`. No site mixes their ranges, and the export lacks them."
        return says if self._is_done else ""


def _names_in_script() -> Iterator[tuple[Tensor, str]]:
    """Yield the parameters in the script's variables."""
    for name, value in running_variables():
        if issubclass(type(value), nn.Module):
            with Attempt():  # its `__init__` may still be running
                yield from ((parameter, path) for path, parameter in value.named_parameters(prefix=name))
        elif type(value) is nn.Parameter:
            yield value, name
