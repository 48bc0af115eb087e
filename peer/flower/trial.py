"""Tries a Flower app before a device is made, and compares it with the app of a swarm.

These examples of Flower's repository (March 2026) ran unchanged on two sites, with small local data:

    Flower 1.42   quickstart-pytorch, quickstart-pytorch-lightning, quickstart-sklearn, quickstart-numpy, fl-tabular,
                  federated-vae, opacus, embedded-devices, supernode-authentication
    Flower 1.27   advanced-pytorch and custom-mods, whose imports 1.42 lacks
"""

from collections.abc import Mapping
from contextlib import closing
from typing import Any, NamedTuple

import numpy as np
import safetensors.numpy

from peer.config.peer_file import FlowerConfig, FlowerSettings
from peer.errors import ConfigError, TrainerError
from peer.flower import wire
from peer.flower.process import AppProcess


class AppTrial(NamedTuple):
    """An app's strategy, and its initial arrays as a file."""

    strategy: wire.StrategyFacts
    start: bytes


def try_app(settings: FlowerSettings, run_config: FlowerConfig, *, probes: bool) -> AppTrial:
    """Run the app until its first instruction. Raises `ConfigError` if a swarm cannot run it.

    With `probes`, an app with a strategy of its own trains once, and must then compute the weighted mean.
    """
    try:
        with closing(AppProcess(settings, run_config, is_quiet=True)) as app:
            _, strategy, initial = app.instruction
            if odd := [array.dtype for array in initial if array.dtype.kind not in "fiub"]:
                raise ConfigError(f"{settings.app}: an array has the type {odd[0]}; only real numbers can be averaged")
            if probes and strategy.is_custom:
                _probe(app, settings)
    except TrainerError as error:
        raise ConfigError(str(error)) from None
    return AppTrial(strategy, start_file(initial))


def _probe(app: AppProcess, settings: FlowerSettings) -> None:
    _, strategy, initial = app.instruction
    trained = app.run_client(wire.RunClient(wire.TRAIN, initial, b""))
    if trained.error:
        raise ConfigError(f"{settings.app}: the ClientApp cannot train: {trained.error}")
    app.proceed(wire.Proceed(list(trained.arrays.values()), is_probe=True))
    if app.instruction.kind == wire.END:
        raise ConfigError(f"{settings.app}: the strategy {strategy.name} can only be checked with two rounds")


def start_file(arrays: wire.Arrays) -> bytes:
    """Return the content for `read_start`."""
    return safetensors.numpy.save({str(place): np.array(array, order="C") for place, array in enumerate(arrays)})


def read_start(content: bytes) -> wire.Arrays:
    """Return the arrays of `AppTrial.start`."""
    arrays = safetensors.numpy.load(content)
    return [arrays[name] for name in sorted(arrays, key=int)]


def check_strategy(strategy: wire.StrategyFacts, params: Mapping[str, Any]) -> None:
    """Raise `ConfigError` unless this is the strategy in the parameters of the swarm's task."""
    if strategy.name != params["flower"]:
        raise ConfigError(
            f"the app's strategy is {strategy.name!r}, but the swarm has {params['flower']!r}; use the founder's app"
        )
