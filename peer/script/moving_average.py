"""Lets a script's moving average of its weights (EMA) follow the swarm's models. Imports torch.

The script updates its average e with a rate of its own choice, e ← e + r·(x − e). A few weights show r in each step, so
any decay, warm-up and interval work. After several steps, the share a = Π (1 − r) of the earlier average e⁰ is left.
The rest is local models, which the swarm's model y replaces:

    e ← a·e⁰ + (1 − a)·y

Shapes: T steps, S sampled weights.
"""

import contextlib
import inspect
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from peer.errors import TrainerError
from peer.train.failures import Attempt
from peer.train.models.layout import local_part
from peer.train.models.watch import sample_of, trained_parameters

NUM_WATCHED = 6  # tensors
MAX_UNREAD = 256  # steps; reading their rates waits for the GPU
OTHER_CHANGE = 0.01  # of the average's norm; a larger change that no rate explains is no rounding error
STATISTICS = ("running_mean", "running_var")
LIKE_AN_AVERAGE = re.compile(r"(?<![a-z])(ema|swa)(?![a-z])|EMA|Ema|[Aa]verag")


class _Pair(NamedTuple):
    averaged: Tensor
    source: Tensor  # in the model


class _Sample(NamedTuple):
    averaged: Tensor  # [S]
    source: Tensor


class MovingAverage:
    """The average `copy` of `model`, or of one of its modules."""

    def __init__(self, copy: Any, model: nn.Module) -> None:
        self.copy = copy
        self._model = model
        self._source = min(_sources_for(copy, model), key=self._distance_to)
        self._is_new = not self._distance_to(self._source)  # it has the first weights, which the swarm may replace
        self._watched: list[_Pair] = []
        self._earlier: list[Tensor] = []  # e⁰ of each pair, in main memory
        self._left = 1.0  # a
        self._was_replaced = False  # the script has written other values into it
        self._samples: list[_Sample] = []
        self.accept()
        self.restart_samples()

    def observe(self) -> None:
        """Note the updates since the last call, before the model gets other weights."""
        self._is_new = False
        self._samples.append(self._sample())
        if len(self._samples) > MAX_UNREAD:
            self._read_rates()

    @torch.no_grad()
    def settle(self) -> None:
        """Replace the local models in the average with the model's present weights."""
        self._read_rates()
        left, pairs = 0.0 if self._is_new else self._left, self._pairs(self._source)
        has_nan = not all(local_part(pair.averaged).sum(dtype=torch.float32).isfinite() for pair in pairs)
        if has_nan:  # the trainer undoes these steps
            left = 1.0
        if (has_nan or (left < 1 and not self._was_replaced)) and len(pairs) == len(self._earlier):
            for (averaged, source), earlier in zip(pairs, self._earlier, strict=True):
                local_part(averaged).copy_(earlier.lerp_(local_part(source).to(earlier), 1 - left))
        self._left, self._was_replaced = 1.0, False

    def accept(self) -> None:
        """Take the present average as e⁰."""
        pairs = self._pairs(self._source)
        self._earlier = [local_part(pair.averaged).to("cpu", torch.float32, copy=True) for pair in pairs]
        trained = [pair for pair in pairs if isinstance(pair.source, nn.Parameter)]
        self._watched = trained[:: -max(1, len(trained) // NUM_WATCHED)]

    def restart_samples(self) -> None:
        """Note that the model has got other weights."""
        self._samples = [self._sample()]

    def state_dict(self) -> Any:
        self._read_rates()
        return self.copy.state_dict(), self._earlier, self._left, self._was_replaced, self._is_new

    def load_state_dict(self, state: Any) -> None:
        own, self._earlier, self._left, self._was_replaced, *is_new = state  # releases before 0.11.0 lack that
        self.copy.load_state_dict(own)
        self._is_new = any(is_new)

    def _read_rates(self) -> None:
        """Fit r to each step. The script may update before or after `swarm.step`, so either model may be its x."""
        samples, self._samples = self._samples, self._samples[-1:]
        if len(samples) < 2:
            return
        e_TS, x_TS = (torch.stack(values).cpu().double().nan_to_num() for values in zip(*samples, strict=True))
        fits = (_fitted_rates(e_TS.diff(dim=0), sources_TS - e_TS[:-1]) for sources_TS in (x_TS[1:], x_TS[:-1]))
        rates_T, unexplained_T = min(fits, key=lambda fit: float(fit[1].norm()))
        self._was_replaced |= bool((unexplained_T > OTHER_CHANGE * e_TS[1:].norm(dim=1)).any())
        self._left *= float((1 - rates_T).prod())

    def _sample(self) -> _Sample:
        return _Sample(*(_sample_of_all(tensors) for tensors in zip(*self._watched, strict=True)))

    def _pairs(self, source: nn.Module) -> list[_Pair]:
        """Return the tensors that training changes. They are looked up each time, because code may replace them."""
        weights, parameters = weights_in(self.copy, self._model), list(source.parameters())
        trained = trained_parameters(source)
        averages = dict(zip(parameters if len(weights) == len(parameters) else trained, weights, strict=False))
        pairs = [_Pair(averages[one], one) for one in trained if one in averages]
        own = set(self._model.buffers())
        averaged = [one for one in _statistics_in(self.copy) if one not in own]
        if _shapes(averaged) == _shapes(statistics := _statistics_in(source)):
            pairs += map(_Pair, averaged, statistics, strict=False)
        return pairs

    def _distance_to(self, source: nn.Module) -> float:
        averaged, sources = (_sample_of_all(tensors).cpu() for tensors in zip(*self._pairs(source), strict=True))
        return float((averaged - sources).norm())


@contextlib.contextmanager
def following(
    averages: Sequence[MovingAverage], showing: AbstractContextManager[None], *, is_mixed: bool = False
) -> Iterator[None]:
    """Enter `showing`, which gives the model the swarm's weights, and settle the averages with those.

    `is_mixed`: the model has got other weights since their last observation.
    """
    for average in () if is_mixed else averages:
        average.observe()
    try:
        with showing:
            for average in averages:
                average.settle()
            yield
    finally:
        for average in averages:
            average.accept()  # an update inside the block has had the swarm's weights
            average.restart_samples()


def averages_of(given: object, model: nn.Module) -> list[MovingAverage]:
    """Return the averages for the argument `average` of `join`. Raises `TrainerError`."""
    copies = given if isinstance(given, list | tuple) else [given]
    for copy in copies:
        if not is_copy_of(copy, model):
            raise TrainerError(
                "murmuration.join: `average` is a copy of the model or of one of its modules, such as torch's "
                f"AveragedModel, or it has `shadow_params`; this {type(copy).__name__} is neither"
            )
    return [MovingAverage(copy, model) for copy in copies]


def is_copy_of(value: object, model: nn.Module) -> bool:
    """Return whether `value` has other weights with the shapes of `model`, or of one of its trained modules."""
    return bool(_sources_for(value, model))


def is_named_average(name: str, value: object) -> bool:
    """Return whether the name of a variable, or its class, suggests a moving average."""
    return bool(LIKE_AN_AVERAGE.search(f"{name} {type(value).__name__}"))


def weights_in(value: Any, model: nn.Module) -> list[Tensor]:
    """Return the weights of a module that are not those of `model`, or the list that diffusers and torch-ema keep."""
    found: list[Any] = []
    with Attempt():  # `value` may be any variable of the script
        if inspect.getattr_static(value, "shadow_params", None) is not None:
            found = [] if isinstance(value.shadow_params, Iterator) else list(value.shadow_params)
        elif issubclass(type(value), nn.Module):
            own = set(model.parameters())
            found = [one for one in value.parameters() if one not in own]
    return [one for one in found if isinstance(one, Tensor) and not is_lazy(one)]


def _fitted_rates(changes_TS: Tensor, ways_TS: Tensor) -> tuple[Tensor, Tensor]:
    """Return the share of its way that each change covers, and the norm of the rest. Both are [T]."""
    rates_T = ((changes_TS * ways_TS).sum(dim=1) / ways_TS.square().sum(dim=1)).nan_to_num().clamp(0.0, 1.0)
    return rates_T, (changes_TS - rates_T[:, None] * ways_TS).norm(dim=1)


def _sources_for(value: object, model: nn.Module) -> list[nn.Module]:
    shapes, found = _shapes(weights_in(value, model)), []
    for layer in model.modules() if shapes else ():
        trained = trained_parameters(layer)
        if trained and shapes in (_shapes(list(layer.parameters())), _shapes(trained)):
            found.append(layer)
    return found


def _statistics_in(value: object) -> list[Tensor]:
    buffers = value.named_buffers() if isinstance(value, nn.Module) else ()
    return [buffer for name, buffer in buffers if name.endswith(STATISTICS)]


def _shapes(tensors: Sequence[Tensor]) -> list[torch.Size]:
    return [one.shape for one in tensors]


def _sample_of_all(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([sample_of(one).to(tensors[0].device, torch.float32) for one in tensors])
