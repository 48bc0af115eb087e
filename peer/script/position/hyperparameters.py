"""Records and restores what a script's lines change between its steps. Imports torch.

A restarted script skips some of these lines, and runs others twice. So a record is restored at the point of the loop
at which it was made.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from peer.script.copies import copied
from peer.script.position.schedules import scheduler_of
from peer.script.restoring import update_group

PLAIN = (int, float, str, Tensor, type(None))  # other values may refuse to be saved

Group = dict[str, Any]
Key = tuple[int, int, str]  # the places of an optimizer and its group, and a name
Numbers = dict[Key, float]
"""The numbers of all groups, such as their rates."""


class Hyperparameters(NamedTuple):
    """The record of one moment."""

    trainable: dict[str, bool]  # `requires_grad`, by name
    groups: list[list[Group]]  # of each optimizer; "params" has names
    schedulers: list[Any]  # their states
    replaced: tuple[Key, ...] = ()  # the tensors in groups that the script replaces, instead of writing into them

    @property
    def numbers(self) -> Numbers:
        return _numbers_of(self.groups)

    def update(self, numbers: Numbers) -> None:
        for optimizer, group, name in numbers.keys() & self.numbers.keys():
            self.groups[optimizer][group][name] = numbers[optimizer, group, name]


class Recorder:
    """Reads and writes the hyperparameters of `model`, and of the optimizers and schedulers among `kept`."""

    def __init__(self, model: nn.Module | None, kept: Sequence[object]) -> None:
        self._schedulers = [found for one in kept if (found := scheduler_of(one)) is not None]
        self._kept = set(map(id, kept))
        parts: list[Any] = [*kept, *(getattr(one, "optimizer", None) for one in self._schedulers)]
        self._optimizers: list[Optimizer] = list({id(one): one for one in parts if _has_groups(one)}.values())
        self._names: dict[Tensor, str] = {}
        for place, part in enumerate([model, *kept]):
            for name, parameter in part.named_parameters() if isinstance(part, nn.Module) else ():
                self._names.setdefault(parameter, f"{place}.{name}")
        for optimizer in self._optimizers:
            for other in _parameters_of(optimizer):
                self._names.setdefault(other, str(len(self._names)))
        self._parameters = {name: parameter for parameter, name in self._names.items()}
        self._num_groups = [len(one.param_groups) for one in self._optimizers]  # at `join`
        self._first_tensors: dict[Key, Tensor] = {}
        self._replaced: set[Key] = set()

    def record(self, *, is_in_step: bool = False) -> Hyperparameters:
        """A record inside a step omits the frozen parameters, because a GAN may freeze them only for that moment."""
        flags = ((name, one.requires_grad) for name, one in self._parameters.items())
        trainable = {name: flag for name, flag in flags if flag or not is_in_step}
        groups = [[self._described(group) for group in one.param_groups] for one in self._optimizers]
        self._note_replaced()
        states = [copied(self._state_of(one)) for one in self._schedulers]
        return Hyperparameters(trainable, groups, states, tuple(sorted(self._replaced)))

    def numbers(self) -> Numbers:
        self._note_replaced()
        return _numbers_of([one.param_groups for one in self._optimizers])

    def restore(self, record: Hyperparameters) -> None:
        """Raises `ValueError` if the record does not fit."""
        self.restore_groups(record)
        for name, parameter in self._parameters.items():
            if parameter.requires_grad != record.trainable.get(name, parameter.requires_grad):
                parameter.requires_grad_(record.trainable[name])
        for scheduler, state in zip(self._schedulers, record.schedulers, strict=True):
            is_whole = id(scheduler) in self._kept or not isinstance(state, dict)
            scheduler.load_state_dict(copied(state) if is_whole else scheduler.state_dict() | copied(state))

    def restore_groups(self, record: Hyperparameters) -> None:
        """Give the optimizers the groups that their saved states need. Raises `ValueError` if that is impossible."""
        self._note_replaced()
        self._replaced.update(record.replaced)
        for key, group in self._entries():
            if key in self._replaced and isinstance(tensor := group[key[2]], Tensor):
                group[key[2]] = tensor.detach().clone()  # it may be the script's base rate, or a part of its schedule
        for optimizer, num_first, described in zip(self._optimizers, self._num_groups, record.groups, strict=True):
            groups = [self._resolved(group) for group in described]
            while len(optimizer.param_groups) > len(groups):
                for parameter in optimizer.param_groups.pop()["params"]:
                    optimizer.state.pop(parameter, None)
            for present, group in zip(optimizer.param_groups, groups, strict=False):
                update_group(present, group)
            for group in groups[len(optimizer.param_groups) :]:
                if "params" in group:
                    _add_group(optimizer, group)
                elif id(optimizer) in self._kept:
                    raise ValueError(
                        "an optimizer had parameters that are neither in the model nor in a module of `keep`"
                    )
                else:  # it has no saved state, so the script can add the group again
                    break
            for added in optimizer.param_groups[num_first:]:
                _allow_again(optimizer, added)

    def clear_gradients(self) -> None:
        """Keep the tensors of trained parameters, because a CUDA graph may write into them."""
        for parameter in self._parameters.values():
            if parameter.grad is not None and parameter.requires_grad:
                parameter.grad.detach().zero_()
            else:
                parameter.grad = None

    def _entries(self) -> Iterator[tuple[Key, Group]]:
        for number, optimizer in enumerate(self._optimizers):
            for place, group in enumerate(optimizer.param_groups):
                yield from (((number, place, name), group) for name in group if isinstance(name, str))

    def _note_replaced(self) -> None:
        for key, group in self._entries():
            if isinstance(value := group[key[2]], Tensor):
                self._first_tensors.setdefault(key, value)
            if self._first_tensors.get(key, value) is not value:
                self._replaced.add(key)

    def _state_of(self, scheduler: LRScheduler) -> Any:
        """If only its owner is kept, the script has not promised that its whole state can be saved."""
        state = scheduler.state_dict()
        if id(scheduler) in self._kept or not isinstance(state, dict):
            return state
        return {key: value for key, value in state.items() if _is_plain(value)}

    def _described(self, group: Group) -> Group:
        values = {key: value for key, value in group.items() if key != "params" and _is_plain(value)}
        return {**copied(values), "params": [self._names.get(one) for one in group["params"]]}

    def _resolved(self, described: Group) -> Group:
        """The result lacks "params" if the script has made one of them after `join`."""
        group: Group = copied(described)
        names = group.pop("params")
        if all(name in self._parameters for name in names):
            group["params"] = [self._parameters[name] for name in names]
        return group


def _add_group(optimizer: Optimizer, group: Group) -> None:
    if "param_names" in group:
        group["params"] = list(zip(group.pop("param_names"), group["params"], strict=True))
    optimizer.add_param_group(group)


def _allow_again(optimizer: Optimizer, group: Group) -> None:
    """Let the script add a restored `group` once more. torch would raise an error if that line is repeated."""
    add = vars(optimizer).get("add_param_group")
    if not isinstance(add, _AddUnlessRestored):
        add = _AddUnlessRestored(optimizer, optimizer.add_param_group)
        optimizer.add_param_group = add  # type: ignore[method-assign]
    add.restored.add(frozenset(group["params"]))


class _AddUnlessRestored:
    """Replaces the method `add` of `optimizer`."""

    def __init__(self, optimizer: Optimizer, add: Callable[[Group], None]) -> None:
        self.restored: set[frozenset[Tensor]] = set()  # the parameters of each such group
        self._optimizer, self._add = optimizer, add

    def __call__(self, param_group: Group) -> None:
        given = param_group["params"]
        param_group["params"] = [given] if isinstance(given, Tensor) else list(given)
        parameters = frozenset(one[1] if isinstance(one, tuple) else one for one in param_group["params"])
        if parameters not in self.restored or parameters.isdisjoint(_parameters_of(self._optimizer)):
            self._add(param_group)


def _numbers_of(optimizers: Sequence[Sequence[Group]]) -> Numbers:
    return {
        (optimizer, place, name): value.item() if isinstance(value, Tensor) else value
        for optimizer, groups in enumerate(optimizers)
        for place, group in enumerate(groups)
        for name, value in group.items()
        if isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)
    }


def _is_plain(value: object) -> bool:
    if isinstance(value, dict | list | tuple):
        return all(map(_is_plain, value.items() if isinstance(value, dict) else value))
    return isinstance(value, PLAIN)


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [one for group in optimizer.param_groups for one in group["params"]]


def _has_groups(part: object) -> bool:
    """A wrapper of an optimizer may lack them."""
    return isinstance(part, Optimizer) and isinstance(getattr(part, "param_groups", None), list)
