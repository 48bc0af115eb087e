"""Further metrics of each measured model: the functions in the Python file `measure.metrics`, and those of the task.

Shapes: B rows, D entries of a model.
"""

import copy
import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.errors import ConfigError
from peer.train.data.loaders import to_device
from peer.train.data.seeding import all_seeded
from peer.train.failures import describe_error
from peer.train.team.running import run_user_file

KEY = "measure.metrics"
Functions = Mapping[str, Callable[[nn.Module, Any], Any]]


def functions_in(path: str, model: nn.Module) -> Functions:
    """Return the public functions of a file by name, or none without a path. Raises `ConfigError`."""
    if not path:
        return {}
    try:
        with all_seeded(0, next(model.parameters()).device):
            module = run_user_file(Path(path), "")
    except Exception as error:
        raise ConfigError(f"{KEY}: {describe_error(error)}") from error
    functions = {
        name: function
        for name, function in vars(module).items()
        if inspect.isfunction(function) and function.__module__ == module.__name__ and not name.startswith("_")
    }
    if not functions:
        raise ConfigError(f"{KEY}: {path} has no function; write one such as `def f1(model, batch)`")
    for name, function in functions.items():
        try:
            inspect.signature(function, annotation_format=Format.FORWARDREF).bind("model", "batch")
        except TypeError:
            raise ConfigError(f"{KEY}: {name}() must take (model, batch); call a helper _{name}()") from None
    return functions


class UserMetrics:
    """Calls each function `f(model, batch)`. `batch` is the whole test set.

    A function returns a number, or a dictionary or sequence of numbers. It gets a copy of the model and separate random
    numbers, so it cannot change the run. Raises `ConfigError` for a fault in a function.
    """

    def __init__(self, functions: Functions, model: nn.Module, space: ParamSpace, batch: Any) -> None:
        self._model, self._space = copy.deepcopy(model), space
        self._device = next(model.parameters()).device
        self._batch = to_device(batch, self._device)
        self._functions = functions

    def of(self, x_D: Tensor, private: Mapping[str, Tensor]) -> dict[str, float]:
        """Return all metrics of a model by name. `private` has the buffers that its peer does not exchange."""
        found: dict[str, float] = {}
        with torch.no_grad(), all_seeded(0, self._device):
            for name, function in self._functions.items():
                self._model.load_state_dict(private, strict=False)
                self._space.unflatten_(self._model, x_D.to(self._device))
                try:
                    result = function(self._model.eval(), self._batch)
                except Exception as error:
                    raise ConfigError(f"{KEY}: {name}(): {describe_error(error)}") from error
                found |= _numbers(name, result)
        return found


def _numbers(name: str, result: Any) -> dict[str, float]:
    """Name the numbers in a result: `recall` for one, `recall 0`, `recall 1` or `recall cat` for several."""
    result = result.tolist() if hasattr(result, "tolist") else result
    if isinstance(result, int | float):
        return {name: float(result)}
    if not isinstance(result, Mapping | list | tuple):
        raise ConfigError(f"{KEY}: {name}() returns {type(result).__name__}; return a number, or a dictionary of them")
    parts = result.items() if isinstance(result, Mapping) else enumerate(result)
    return {whole: value for key, part in parts for whole, value in _numbers(f"{name} {key}", part).items()}
