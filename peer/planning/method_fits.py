"""Fits the rate, the steps, the graph and the running mean of the main methods to the task of a new swarm.

All get the same rounds and the same SGD, as far as their papers allow, so that a comparison measures the mixing.
The papers chose theirs for other models, and for far more rounds. No rate here falls to zero, because a swarm must
still learn new data after a year. No setting depends on the number of members, which a founder rarely knows. Instead,
the graphs and MoNNA's f follow the members that are online. `benchmarks/methods.py` measures the results.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from aggregation.method import Composition
from aggregation.recipes import RECIPES
from peer.config.changes import changed
from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.recipes import DEFAULT
from peer.config.swarm_file import MethodSettings, SwarmFile
from peer.config.toml_text import as_tables
from peer.config.traits import traits_in
from peer.train.client.trial import Trial
from peer.train.local_task import LocalTask
from peer.train.task import tasks
from topology.traits import Trait

Changes = Mapping[str, Any]
"""New values of settings, by their paths."""

ROUND_S = 30.0  # target duration of the local steps, if they are slow
SHORT_ROUND_S = 0.2  # for a table's network; longer rounds lose on unlike sites


class MethodFit(NamedTuple):
    """The changes to one recipe."""

    always: Changes
    for_table: Changes
    takes_any_step: bool = False  # so a pretrained model keeps the optimizer of its task


_ROUND: Changes = {"method.local_steps": 20, "method.batch_size": 32, "method.local_epochs": 1}
_SHORT_ROUND: Changes = {"method.local_steps": 5, "method.batch_size": 128, "rounds.interval_s": SHORT_ROUND_S}
_SGD: Changes = {"method.step.lr": 0.05, "method.step.momentum": 0.9, "method.step.weight_decay": 1e-4}
_RUNNING_MEAN: Changes = {"method.mean_rounds": 8}
_PACE: Changes = {"method.max_growth": 1.0}  # slow devices do fewer and longer steps, and keep their weight

_DAMPED_ADAM: Changes = {"method.step": {"name": "adam", "lr": 0.02, "epsilon": 0.1, "weight_decay": 0.01}}
"""Plain Adam enlarges the tiny gradients of the sites that lack a class, so they outvote the site that has it."""

METHOD_FITS: Mapping[str, MethodFit] = {
    "dfedsam-mgs": MethodFit(
        always={
            **_RUNNING_MEAN,
            **_PACE,
            **_SGD,
            "method.step.decay": 1.0,
            "method.gossip_steps": 1,
            "topology": {"name": "hops"},  # each hop is a gossip step, and there are as many as the exact mean needs
        },
        for_table={"method.step.lr": 0.1},
    ),
    "modest": MethodFit(
        always=_SGD,
        for_table=_DAMPED_ADAM,
        takes_any_step=True,
    ),
    "vc-average": MethodFit(
        always={**_RUNNING_MEAN, **_PACE, **_SGD},
        for_table={},
        takes_any_step=True,
    ),
    "monna": MethodFit(
        always={
            **_RUNNING_MEAN,
            "method.step.lr": 0.2,
            "method.step.beta": 0.9,
            "method.step.hold": 0,
            "rounds.quorum": 1.0,  # otherwise it would lose the slowest models besides the f farthest ones
        },
        for_table={},
    ),
    "a2cid2": MethodFit(
        always={**_SGD, "protocol.rate": 2.0},
        for_table={},
        takes_any_step=True,
    ),
}

PLAIN_FIT = MethodFit(always={**_SGD, "method.step.keep": True}, for_table={})
"""The fit of plain gossip, and of the other recipes that only choose partners or a mixing rule.

Tables and pretrained models keep the optimizer of their task, which was tuned for plain averaging.
"""


def fit_of(swarm: SwarmFile) -> MethodFit | None:
    """Return the fit of a swarm's recipe, if it has one."""
    if swarm.recipe in METHOD_FITS:
        return METHOD_FITS[swarm.recipe]
    if not _only_mixes(swarm.recipe) or swarm.task.name not in tasks.names():  # a later check names an unknown task
        return None
    kind = tasks.piece(swarm.task.name)
    is_network = issubclass(kind, LocalTask) and kind.traits.trains_from_scratch and not kind.traits.has_columns
    return PLAIN_FIT if is_network else None


def _only_mixes(name: str) -> bool:
    """Return whether a recipe leaves the local training open. The default one shares the state of Adam."""
    if name == DEFAULT or name not in RECIPES:
        return False
    own, plain = RECIPES[name].composition, Composition()
    is_plain = (own.step, own.algorithm, own.step_count, own.outer) == (plain.step, plain.algorithm, None, None)
    return is_plain and _ROUND.keys().isdisjoint(RECIPES[name].further)


def with_fitted_method(swarm: SwarmFile) -> SwarmFile:
    """Return the settings with the changes to their recipe. `script_fits.py` then removes those of the optimizer."""
    fit = fit_of(swarm)
    is_script = swarm.task.name == SCRIPT_TASK
    if fit is None or has_flower_app(swarm) or (is_script and swarm.method.step == MethodSettings().step):
        return swarm
    fitted = changed(swarm, {**_ROUND, **fit.always})
    kind = tasks.piece(swarm.task.name)
    if issubclass(kind, LocalTask) and kind.traits.has_columns:
        fitted = changed(fitted, {**_SHORT_ROUND, **fit.for_table})
    elif issubclass(kind, LocalTask) and fit.takes_any_step and not kind.traits.trains_from_scratch:
        fitted = changed(fitted, {"method.step": as_tables(kind.step_for(swarm.task.params))})
    return replace(fitted, recipe=swarm.recipe)


def steps_of_fit(recipe: str) -> int:
    """Return the local steps of a round under a recipe in `METHOD_FITS`."""
    return int({**_ROUND, **METHOD_FITS[recipe].always}["method.local_steps"])


def compares_rates(swarm: SwarmFile) -> bool:
    """Return whether the trial should look for a rate. Adam needs none, and under epsilon it would reveal data."""
    is_scaled = "lr" in swarm.method.step.params and Trait.SCALE_FREE not in traits_in(swarm.method, "step")
    return fit_of(swarm) is not None and is_scaled and not swarm.privacy.is_on


def with_tried_steps(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Return the settings with the rate that the trial has found, and with fewer steps if they are slow."""
    if fit_of(swarm) is None or swarm.privacy.is_on:
        return swarm
    changes: dict[str, float] = {"method.local_steps": min(swarm.method.local_steps, 1 + int(ROUND_S / trial.step_s))}
    if trial.rate is not None:
        changes["method.step.lr"] = trial.rate
    return replace(changed(swarm, changes), recipe=swarm.recipe)
