"""Drives a client of Flower as a training script: one call of `fit` is the local step of a round. Imports torch.

The trainer exchanges a module that has the client's arrays as float32 parameters. The swarm needs a site's number of
examples before its first round, and only `fit` returns it. So the first `fit` runs before the script joins. Its result
is used if the swarm then starts from the same parameters.
"""

import math
import socket
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Integral, Real
from typing import Any, NamedTuple, Protocol, cast, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from peer.errors import TrainerError
from peer.evaluation.metrics import ACCURACY, HELD_OUT, EvaluationResult, Sums
from peer.script.flower.steps import ClientTrainer, FlowerClient
from peer.script.joining import join_swarm
from peer.script.leader import LeaderSession
from peer.script.process import ScriptProcess
from peer.script.script import Script
from peer.script.session import ScriptSession
from peer.script.state import Stateful
from peer.train.client.app_requests import AppState
from peer.train.evaluation.measuring import DEFAULT_METRICS
from peer.train.failures import describe_error
from peer.train.models.statistics import bounds_in_arrays

Arrays = list[NDArray[Any]]
ClientConfig = Mapping[str, Any] | Callable[[int], Mapping[str, Any]]


@runtime_checkable
class NumPyClient(Protocol):
    """The methods of Flower's `NumPyClient`."""

    def get_parameters(self, config: dict[str, Any], /) -> Arrays: ...

    def fit(self, parameters: Arrays, config: dict[str, Any], /) -> tuple[Arrays, int, dict[str, Any]]: ...

    def evaluate(self, parameters: Arrays, config: dict[str, Any], /) -> tuple[float, int, dict[str, Any]]: ...


class FitResult(NamedTuple):
    """The checked result of `fit`. `loss` is NaN if the client reports none."""

    arrays: Arrays
    examples: int
    loss: float


class ClientModel(nn.Module):
    """A client's arrays as the parameters `array_000`, `array_001`, and so on."""

    def __init__(self, arrays: Arrays) -> None:
        super().__init__()
        self._types = [array.dtype for array in arrays]
        digits = max(3, len(str(len(arrays))))  # so that the names sort in the client's order
        for place, array in enumerate(arrays):
            self.register_parameter(f"array_{place:0{digits}}", nn.Parameter(torch.zeros(array.shape)))
        self.load(arrays)

    def arrays(self) -> Arrays:
        """Return copies in the client's types. Whole numbers are rounded."""
        values = (parameter.detach().numpy() for parameter in self.parameters())
        pairs = zip(values, self._types, strict=True)
        return [np.array(value if kind.kind == "f" else value.round(), dtype=kind) for value, kind in pairs]

    def bounds(self, arrays: Mapping[str, NDArray[Any]]) -> dict[str, float]:
        """Return the bound of each parameter that is a counter or a statistic among the client's `arrays`."""
        found = bounds_in_arrays(arrays)
        return {name: found[place] for place, (name, _) in enumerate(self.named_parameters()) if place in found}

    def load(self, arrays: Arrays) -> None:
        """Copy `arrays` into the parameters. Raises `TrainerError` if their shapes differ."""
        wanted, found = [tuple(one.shape) for one in self.parameters()], [one.shape for one in arrays]
        if found != wanted:
            raise TrainerError(f"fit returned arrays of the shapes {found}, and the initial parameters have {wanted}")
        for parameter, array in zip(self.parameters(), arrays, strict=True):
            parameter.detach().numpy()[...] = array


class ClientSession(LeaderSession):
    """The handle of a client or an app under a daemon."""

    def __init__(self, client: FlowerClient, script: Script, site: ScriptProcess, connection: socket.socket) -> None:
        self._advance = client.advance
        super().__init__(script, site, connection, partial(ClientTrainer, client=client, advance_app=self._advance_app))

    def count_as(self, examples: int) -> None:
        cast(ClientTrainer, self._trainer).count_as(examples)

    def _new_watch(self) -> None:
        """A client trains another model than ours, and a whole `fit` may well lead back to its last one."""

    def _advance_app(self) -> AppState:
        assert self._advance is not None, "only the daemon of an app sends this request"
        self._trainer.show()
        state = self._advance(self, self._trainer.learner.round)
        if state.has_ended:
            self._skip_steps()
            self._checkpoint()
        return state


def join_as(client: FlowerClient, model: ClientModel, examples: int, keep: Sequence[Stateful] = ()) -> ScriptSession:
    """Return a `ClientSession`, or a plain one if there is no daemon."""
    return join_swarm(model, examples, None, keep, new_leader=partial(ClientSession, client), is_client=True)


class FlowerScript:
    """Calls `client` in place of Flower's server."""

    def __init__(self, client: NumPyClient, config: ClientConfig, initial: Sequence[Any] | None) -> None:
        self._client, self._config = client, config
        self._round = 0  # of the last `fit` that counted; Flower's rounds start at 1
        given = client.get_parameters({}) if initial is None else initial
        self._model = ClientModel(checked_arrays(given, "get_parameters" if initial is None else "initial_parameters"))

    def run(self, rounds: int | None) -> Arrays:
        """Train until `rounds` rounds are done or the swarm ends, and return the final arrays."""
        initial = self._model.arrays()
        first = self._fit(1)
        bounds = self._model.bounds({str(place): array for place, array in enumerate(first.arrays)})
        with join_as(FlowerClient(self._measure, bounds), self._model, first.examples) as swarm:
            is_at_start = all(map(np.array_equal, initial, self._model.arrays(), strict=False))
            while (done := _rounds_done(swarm)) < _last_round(swarm, rounds):
                fitted = first if is_at_start and not done else self._fit_or_miss(swarm, done + 1)
                is_at_start = False
                swarm.count_as(fitted.examples)
                self._model.load(fitted.arrays)
                self._round = done + 1
                swarm.step(fitted.loss)
        return self._model.arrays()

    def _config_of(self, round: int) -> dict[str, Any]:
        given = self._config(round) if callable(self._config) else self._config
        return {"server_round": round, "current_round": round, **given}

    def _fit_or_miss(self, swarm: ScriptSession, round: int) -> FitResult:
        try:
            return self._fit(round)
        except Exception as error:  # the client may raise anything
            if not isinstance(swarm, ClientSession):
                raise
            traceback.print_exc()
            swarm.note_missed(f"round {round}", describe_error(error))
            return FitResult(self._model.arrays(), 0, math.nan)

    def _fit(self, round: int) -> FitResult:
        result = self._client.fit(self._model.arrays(), self._config_of(round))
        arrays, examples, metrics = _triple(result, "fit", "parameters")
        if examples < 1:
            raise TrainerError(f"fit returned {examples} examples; a site needs at least one")
        loss = metrics.get("train_loss", metrics.get("loss"))
        return FitResult(checked_arrays(arrays, "fit"), examples, float(loss) if isinstance(loss, Real) else math.nan)

    def _measure(self) -> EvaluationResult | None:
        result = self._client.evaluate(self._model.arrays(), self._config_of(max(1, self._round)))
        loss, examples, metrics = _triple(result, "evaluate", "loss")
        accuracy = metrics.get(ACCURACY)
        return client_evaluation(examples, float(loss), math.nan if accuracy is None else float(accuracy))


def client_evaluation(examples: int, loss: float, accuracy: float) -> EvaluationResult | None:
    """Return a client's figures with sums, which add up to the swarm's figure. A missing figure is NaN."""
    if examples < 1:  # the default of `NumPyClient`
        return None
    if 0 <= accuracy <= 1:
        metric, sums = ACCURACY, Sums("mean", (accuracy * examples, examples))
    elif math.isnan(loss):
        return None
    else:
        metric, sums = DEFAULT_METRICS["loss"], Sums("loss", (loss * examples, examples))
    judged = loss if 0 <= loss < math.inf else None  # it chooses the version's model
    return EvaluationResult(
        data=HELD_OUT, samples=examples, metric=metric, value=sums.value, sums=sums, log_loss=judged
    )


def run_client(client: object, rounds: int | None, config: ClientConfig, initial: Sequence[Any] | None) -> Arrays:
    """Implement `murmuration.flower`."""
    client = getattr(client, "numpy_client", client)  # the result of `to_client()`
    if isinstance(client, type) or not isinstance(client, NumPyClient):
        raise TrainerError(
            "murmuration.flower needs an object with get_parameters, fit and evaluate: a NumPyClient; for a ClientApp,"
            " use `murmuration swarm new --flower`"
        )
    if rounds is not None and rounds < 1:
        raise TrainerError(f"murmuration.flower: rounds={rounds}; train at least one round")
    return FlowerScript(client, config, initial).run(rounds)


def _rounds_done(swarm: ScriptSession) -> int:
    return swarm.round if isinstance(swarm, LeaderSession) else swarm.steps


def _last_round(swarm: ScriptSession, rounds: int | None) -> float:
    """Without `rounds`, the swarm ends the loop. A client without a daemon then fits once."""
    if rounds is not None:
        return rounds
    return math.inf if isinstance(swarm, LeaderSession) else 1


def _triple(result: object, method: str, first: str) -> tuple[Any, int, Mapping[str, Any]]:
    match result:
        case (value, Integral() as examples, Mapping() as metrics):
            return value, int(examples), metrics
    raise TrainerError(f"{method} must return ({first}, number of examples, dictionary of metrics)")


def checked_arrays(given: object, source: str) -> Arrays:
    """Return copies of a client's arrays. Raises `TrainerError` unless their mean makes sense."""
    if not isinstance(given, list | tuple) or not given:
        raise TrainerError(f"{source} must give a list of NumPy arrays, with at least one")
    arrays = [np.array(one) for one in given]
    for place, array in enumerate(arrays):
        if array.dtype.kind not in "fiub":
            raise TrainerError(f"{source}: array {place} has the type {array.dtype}; only real numbers can be averaged")
        if not (np.abs(array, dtype=np.float64) <= np.finfo(np.float32).max).all():
            raise TrainerError(f"{source}: array {place} has NaN, or a number too large for float32")
    return arrays
