"""Checks the components in a swarm file, as far as that is possible without torch.

A relay checks only the topology, because it computes the graph but does not train. For a component from another
package, only the name is checked, because its module may import torch. The trainer checks its parameters later.
The combinations that do not work are listed in `peer.config.components`.
"""

import importlib.util
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from aggregation.algorithms import registry as algorithms
from aggregation.codecs import registry as codecs
from aggregation.contribution import check_scoring
from aggregation.contribution import registry as contribution
from aggregation.errors import ConditionError
from aggregation.mixers import registry as mixers
from aggregation.outer import registry as outer
from aggregation.selectors import registry as selectors
from aggregation.step_counts import registry as step_counts
from aggregation.steps import check_schedule
from aggregation.steps import registry as steps
from aggregation.weights import registry as weights
from peer.advice import new_swarm
from peer.config.components import (
    SCRIPT_TASK,
    ComponentChoice,
    check_codec,
    check_conflicts,
    check_profiles,
    check_versions,
)
from peer.config.peer_file import AttackerSettings, check_attack
from peer.config.protocols import (
    Modest,
    Pairs,
    Pushes,
    Rounds,
    check_channels,
    check_secret,
    protocols,
    traits_of,
    unused_setting,
)
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile
from peer.config.traits import traits_in
from peer.errors import ConfigError, UnknownSettingError, need, not_installed
from peer.train.local_task import LocalTask
from peer.train.task import task_traits, tasks
from topology.errors import BadParameterError, ComponentError, UnknownComponentError, UnknownParameterError
from topology.families import registry as families
from topology.registry import ComponentSpec, Registry
from topology.samplers import registry as samplers
from topology.traits import Trait

MANY_MEMBERS = 65
"""The size of the swarm for checks of the graph. A degree that grows with the swarm is large at this size."""


def check_components(swarm: SwarmFile, path: Path, *, trains: bool = True) -> None:
    """Raise `ConfigError` for an unusable component. The message names the swarm file `path` and the setting."""
    for setting, check in _checks(swarm, trains=trains):
        try:
            check()
        except (ComponentError, ConditionError) as error:
            cause = f" (see recipe {swarm.recipe!r})" if swarm.recipe and setting.startswith("method.") else ""
            is_unknown = isinstance(error, UnknownComponentError | UnknownParameterError)
            raise (UnknownSettingError if is_unknown else ConfigError)(f"{path}: {setting}: {error}{cause}") from error


def _checks(swarm: SwarmFile, *, trains: bool) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield each check with the setting that it blames. A check may assume that the earlier ones have passed."""
    task, protocol, method = swarm.task, swarm.protocol, swarm.method
    yield "topology", lambda: families.check(swarm.topology.name, swarm.topology.params)
    if not trains or swarm.jobs:
        return
    yield "protocol", lambda: _check_protocol(swarm)
    yield "task", lambda: tasks.check(task.name, task.params)
    if swarm.privacy.epsilon and not (task.name == SCRIPT_TASK or issubclass(tasks.piece(task.name), LocalTask)):
        needed = "a table, images, texts, a Python file or a script"
        yield "privacy", lambda: _reject(f"epsilon needs {needed}, not {task.name!r}")
    if task.name == SCRIPT_TASK:
        yield "method", lambda: check_conflicts("script", ComponentChoice(method))
    yield "method.step", lambda: _check(steps, method.step)
    yield "method.step", lambda: check_schedule(method.step, swarm.rounds.total)
    yield "method.mixer", lambda: _check(mixers, method.mixer)
    yield "method.weights", lambda: _check(weights, method.weights)
    yield "method.algorithm", lambda: _check(algorithms, method.algorithm)
    if algorithms.is_builtin(method.algorithm.name):
        yield "method.algorithm", lambda: check_channels(protocol, method.algorithm)
    yield "method.algorithm", lambda: check_algorithm(method, task)
    yield "protocol", lambda: check_overlap(task, protocol, method, swarm.privacy)
    yield "protocol", lambda: check_secret(protocol, method, swarm.rounds.start_members)
    yield "sampler", lambda: _check(samplers, swarm.sampler)
    yield "sampler", lambda: _check_sampler(swarm)
    yield "sampler", lambda: check_profiles(swarm.sampler, protocol, swarm.privacy)
    yield "method.outer", lambda: _check(outer, method.outer)
    yield "method.step_count", lambda: _check(step_counts, method.step_count)
    yield "method.selector", lambda: _check(selectors, method.selector)
    yield "method.selector", lambda: check_selector(method.selector)
    yield "method.codec", lambda: _check(codecs, method.codec)
    yield "method.codec", lambda: check_codec(method, protocol.name)
    yield "method.first_weights", lambda: check_first_weights(task, protocol, method)
    yield "method.contribution", lambda: check_contribution(method)
    if unused := unused_setting(protocol, method):
        yield f"method.{unused}", lambda: _reject(f"protocol {protocol.name!r} makes no use of it: leave it out")
    if swarm.rounds.patience and not traits_of(protocol.name).mixes_in_rounds:
        yield (
            "rounds.patience",
            lambda: _reject(f"only protocol 'rounds' can rest, not {protocol.name!r}: leave it out"),
        )
    if swarm.rounds.versions:
        yield "rounds.versions", lambda: check_versions(swarm)
    yield "privacy", lambda: check_privacy(swarm.privacy, task, protocol, method)
    if swarm.privacy.is_on:
        need("opacus")
    yield "method.mixer", lambda: _check_neighbourhoods(swarm)


def _reject(reason: str) -> None:
    raise BadParameterError(reason)


def check_first_weights(task: ComponentSpec, protocol: ComponentSpec, method: MethodSettings) -> None:
    """Raise `BadParameterError` if devices start from different weights, but a component needs common ones."""
    if method.first_weights != "common":
        check_conflicts(
            "own first weights", ComponentChoice(method, protocol.name, task.name), "{}: leave first_weights out"
        )


def overlap_of(protocol: ComponentSpec) -> float:
    """Return the parameter `overlap` of protocol `rounds`, or 0 for other protocols."""
    return float(protocol.params.get("overlap", 0.0)) if traits_of(protocol.name).mixes_in_rounds else 0.0


def check_overlap(
    task: ComponentSpec, protocol: ComponentSpec, method: MethodSettings, privacy: PrivacySettings
) -> None:
    """Raise `BadParameterError` if local steps overlap the exchange, but need the result of its mix."""
    if overlap_of(protocol):
        check_conflicts("overlap", ComponentChoice(method, protocol.name, task.name, privacy), "{}: leave overlap out")


def check_contribution(method: MethodSettings) -> None:
    """Raise `ComponentError` for an unknown contribution score, or for weights that need a score and have none."""
    algorithm, weighing, score = method.algorithm, method.weights, method.contribution
    _check(contribution, score)
    if algorithms.is_builtin(algorithm.name) and weights.is_builtin(weighing.name):
        channels = algorithms.build(algorithm.name, algorithm.params).channels
        check_scoring(channels, weights.build(weighing.name, weighing.params), has_score=score is not None)


def check_attacker(settings: AttackerSettings, path: Path) -> None:
    """Raise `ConfigError` for an attack that a device cannot make. The message names the device's file `path`."""
    try:
        if settings.attack is not None:
            check_attack(settings.attack)
    except ComponentError as error:
        raise ConfigError(f"{path}: attack.attack: {error}") from error


def _check_sampler(swarm: SwarmFile) -> None:
    if samplers.piece(swarm.sampler.name).changes:
        check_conflicts("changing neighbours", ComponentChoice(swarm.method, swarm.protocol.name))


def _check_protocol(swarm: SwarmFile) -> None:
    protocol = swarm.protocol
    built = protocols.build(protocol.name, protocol.params)
    if isinstance(built, Rounds):
        built.check(swarm.method.codec, swarm.rounds.total)
    if not isinstance(built, Modest | Pairs | Pushes | Rounds):
        live = protocols.builtin_names()
        raise BadParameterError(f"protocol {protocol.name!r} runs in simulation only so far; write one of {live}")
    if isinstance(built, Pairs):
        _check_pairs(built, swarm.method)


def _check_pairs(protocol: Pairs, method: MethodSettings) -> None:
    if protocol.config.gradients_at != "start":
        raise BadParameterError(
            "gradients_at: a device computes its steps from the model that they begin with; leave it out"
        )
    if protocol.config.rates == "optimal" and importlib.util.find_spec("cvxpy") is None:
        raise BadParameterError(
            f"rates: optimal ones need a solver on each device; {not_installed(['cvxpy', 'clarabel'])}"
        )
    if Trait.PACED in traits_in(method, "algorithm") and method.local_steps != 1:
        raise BadParameterError(
            f"algorithm {method.algorithm.name!r} counts time in gradients: set method.local_steps = 1"
        )


def check_selector(spec: ComponentSpec) -> None:
    """Raise `BadParameterError` for a selector that only works in the library."""
    if selectors.is_builtin(spec.name) and (reason := selectors.piece(spec.name).library_only):
        raise BadParameterError(f"selector {spec.name!r} is for programs that use the library: {reason}")


def min_members(method: MethodSettings) -> int:
    """Return the number of members that the mixing rule needs before it mixes at all; 1 if it is unknown."""
    if not mixers.is_builtin(method.mixer.name):
        return 1
    rule = mixers.build(method.mixer.name, method.mixer.params)

    def suffices(count: int) -> bool:
        try:
            rule.require(count)
        except ConditionError:
            return False
        return True

    return 1 if suffices(2) else next(filter(suffices, range(3, MANY_MEMBERS)), MANY_MEMBERS)


def _check_neighbourhoods(swarm: SwarmFile) -> None:
    """Reject a mixing rule that needs more neighbours than this graph gives, even in a large swarm."""
    if not mixers.is_builtin(swarm.method.mixer.name):
        return
    family = families.build(swarm.topology.name, swarm.topology.params)
    given = getattr(family, "graph", None)  # from a file, which may have fewer nodes
    graph = family.build(range(MANY_MEMBERS if given is None else min(MANY_MEMBERS, len(given))), swarm.seed)
    least = min(graph.degree(node) for node in graph.nodes)
    mixers.build(swarm.method.mixer.name, swarm.method.mixer.params).require(least + 1)


def _check(registry: Registry[Any], spec: ComponentSpec | None) -> None:
    """Check a built-in component with its parameters, and any other only by its name."""
    if spec is not None and (registry.is_builtin(spec.name) or spec.name not in registry.names()):
        registry.check(spec.name, spec.params)


def check_algorithm(method: MethodSettings, task: ComponentSpec) -> None:
    """Raise `ComponentError` or `ConditionError` if the algorithm conflicts with the local step or the task."""
    name = method.algorithm.name
    traits = traits_in(method, "algorithm")
    if method.gossip_steps > 1 and Trait.ONE_MESSAGE in traits:
        raise BadParameterError(f"algorithm {name!r} sends one message in each round: leave method.gossip_steps out")
    if Trait.PACED in traits and task_traits(task.name).has_columns and (ridge := task.params.get("ridge")):
        convexity = ridge + method.step.params.get("weight_decay", 0.0)
        if method.algorithm.params.get("mu", 0.0) > convexity:
            raise BadParameterError(f"mu must be at most {convexity:g} with this ridge; `--method dadao` derives it")
    if not algorithms.is_builtin(name):
        return
    algorithm = algorithms.build(name, method.algorithm.params)
    algorithm.require(method.step, method.outer, traits_in(method, "step"))
    reads_files = tasks.is_builtin(task.name) and issubclass(tasks.piece(task.name), LocalTask)
    if algorithm.public is None or not reads_files:
        return
    if not task.params.get("public"):
        raise BadParameterError(
            f"algorithm {name!r} compares models on public samples: name a file with --param public=FILE (task.public)"
        )
    classes = task.params.get("classes")
    if isinstance(classes, list) and classes and len(classes) != algorithm.public[1]:
        raise BadParameterError(
            f"algorithm {name!r}: the task has {len(classes)} classes: set classes = {len(classes)}"
        )


def check_privacy(
    privacy: PrivacySettings, task: ComponentSpec, protocol: ComponentSpec, method: MethodSettings
) -> None:
    """Raise `BadParameterError` if a device would send something that the noise does not protect."""
    if privacy.is_on:
        check_conflicts("privacy", ComponentChoice(method, protocol.name, task.name, privacy))
        if privacy.epsilon and (reason := _why_no_epsilon(privacy, task, protocol, method)):
            raise BadParameterError(f"with epsilon, {reason}")
        given = {name for name, value in task.params.items() if value}
        if task_traits(task.name).has_columns and given & {"numbers", "dates"} and not given & {"scales", "start"}:
            raise BadParameterError(
                "under noise, a table cannot learn the mean and spread of its columns; set `scales` in the task, or"
                f" begin with {new_swarm('--param scales=rounded')}"
            )


def _why_no_epsilon(
    privacy: PrivacySettings, task: ComponentSpec, protocol: ComponentSpec, method: MethodSettings
) -> str:
    """Return why these settings cannot give each record a guarantee, or ""."""
    params = task.params
    trained = params.get("train", "head" if task.name == "images" else "lora")
    if not traits_of(protocol.name).mixes_in_rounds:
        return f"the protocol must be 'rounds', not {protocol.name!r}"
    if params.get("flower"):
        return "a Flower app cannot train; use a script with murmuration.make_private"
    if task.name == SCRIPT_TASK and method.step.name == "sam":
        return "a script cannot take sharpness-aware steps, whose closure has no noise; choose another method"
    if not (method.local_steps or task.name == SCRIPT_TASK):
        return "set method.local_steps, because epochs would reveal the number of records"
    if params.get("start"):
        return "a swarm cannot start from a trained model, which the guarantee does not cover"
    if privacy.unit == "person" and not (task_traits(task.name).has_columns and params.get("person")):
        return "only a table with a column for persons can protect persons"
    if task_traits(task.name).has_columns and any(params.get(name) for name in ("with_linear", "embeds", "ridge")):
        return "a table cannot have with_linear, embeds or ridge; leave them out"
    if task_traits(task.name).has_columns and params.get("scales") and params.get("sends_scales", True):
        return "a table needs sends_scales = false"
    if task.name == "language" or (task.name in ("images", "text") and trained not in ("head", "sentence")):
        return "only the last layer of a pretrained classifier can be trained; use --param train=head"
    return ""
