"""Chooses the settings of a new swarm: fits a recipe to the task, and to a trial on the founder's data.

    recipe, task ── drafted ──▶ settings for the trial ── fitted ──▶ the settings that `swarm new` writes

Both steps are pure functions. They never change a default, because defaults are part of released swarm ids.
"""

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.step_counts.rules import Between
from peer.config.components import SCRIPT_TASK
from peer.config.editions import OF_TABLES
from peer.config.features import features_of
from peer.config.protocols import traits_of
from peer.config.reading import settings_of
from peer.config.recipes import DEFAULT, IN_SWARM, PLAIN
from peer.config.swarm_file import MethodSettings, SwarmFile, example_swarm
from peer.planning.hop_fits import (
    CHANGE_SHARE,
    for_language_adapters,
    for_model_size,
    with_fewer_bytes,
    with_profile,
    with_small_tensors_exact,
    without_hops,
)
from peer.planning.method_fits import ROUND_S, SHORT_ROUND_S, with_fitted_method
from peer.planning.recipe_fits import fit
from peer.planning.script_fits import for_script
from peer.planning.site_fits import BOUNDED, counted_by_rows, with_every_site
from peer.train.client.trial import MIN_STEPS, Trial, batch_size_for
from peer.train.local_task import LocalTask
from peer.train.profiles import LARGE_MODEL, kind_of
from peer.train.task import task_traits, tasks
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

PATIENCE = 200  # `rounds.patience` of new swarms
LONG_ROUND_S = 600.0
SHORT_STEPS, SHORT_BATCH = 5, 192  # for a table's network; longer rounds lose on unlike sites
SHORT_REST_S = 3600.0  # its best model is kept, so rounds without news gain nothing

BETWEEN, UNBOUNDED = "between", 1_000_000  # the step count of new swarms, and its `most` if there is no limit

ONE_NEIGHBOUR = ComponentSpec("graph-matching")

SLOWER = 3.0  # the deadline allows for devices that are this much slower than the founder's
SLOW_LINE_BYTES_PER_S = 1e6
MIN_DEADLINE_S = 10.0
MIB = 1024**2


def draft_settings(recipe: str, task: ComponentSpec) -> SwarmFile:
    """Return the settings of a new swarm, as far as recipe and task determine them. Raises `ConfigError`."""
    swarm = for_script(counted_by_rows(adapt_defaults(with_method(recipe, task), task)), recipe)
    return with_profile(swarm, kind_of(task)) if recipe == DEFAULT else swarm


def fit_settings(draft: SwarmFile, trial: Trial | None) -> SwarmFile:
    """Return the final settings of a new swarm. `trial` is None if the task was not tried, as with a script."""
    if trial is None:
        return with_small_tensors_exact(with_every_site(draft, None))
    swarm = for_language_adapters(draft, trial)
    swarm = with_fewer_bytes(with_every_site(settings_after(swarm, trial), trial.model_bytes), trial)
    return with_small_tensors_exact(for_model_size(swarm, trial.model_bytes))


def with_method(name: str, task: ComponentSpec) -> SwarmFile:
    """Return the default settings of a new swarm with the recipe `name`. Raises `ConfigError`."""
    example, fits = example_swarm(), fit(name, task)
    table = {
        "name": example.name,
        "task": {"name": task.name, **task.params},
        "recipe": name,
        **fits,
        "rounds": {"interval_s": example.rounds.interval_s, **fits.get("rounds", {})},
    }
    swarm = with_fitted_method(settings_of(table, SwarmFile, "--method", places=IN_SWARM))
    if not traits_of(swarm.protocol.name).mixes_in_rounds or swarm.rounds.patience:
        return swarm
    return msgspec.structs.replace(swarm, rounds=msgspec.structs.replace(swarm.rounds, patience=PATIENCE))


def adapt_defaults(swarm: SwarmFile, task: ComponentSpec) -> SwarmFile:
    """Adapt the defaults to a task on local data: use the task's local step, and send only trained parameters.

    Components that the method sets are kept.
    """
    if not reads_local_data(task) and task.name != SCRIPT_TASK:
        return swarm
    kind = tasks.piece(task.name)
    plain, method = MethodSettings(), swarm.method
    if issubclass(kind, LocalTask) and method.step == plain.step and method.algorithm == plain.algorithm:
        step = kind.step_for(task.params)  # other algorithms assume plain SGD
        method = msgspec.structs.replace(method, step=step)
    if task_traits(task.name).has_columns and task.params.get("embeds") and _takes_step_count(swarm):
        method = msgspec.structs.replace(method, local_steps=SHORT_STEPS, batch_size=SHORT_BATCH)
        rounds = msgspec.structs.replace(swarm.rounds, interval_s=SHORT_ROUND_S, rest_max_s=SHORT_REST_S)
        swarm = msgspec.structs.replace(swarm, rounds=rounds)
    elif issubclass(kind, LocalTask) and _takes_step_count(swarm):
        method = msgspec.structs.replace(method, step_count=kind.step_count_for(task.params))
    if task_traits(task.name).has_columns:
        method = msgspec.structs.replace(method, edition=OF_TABLES)
    if method.selector == plain.selector:
        method = msgspec.structs.replace(method, selector=ComponentSpec("trained"))
    if task.name in (SCRIPT_TASK, "file") or not tasks.is_builtin(task.name):  # only a team's model has wrappers
        method = msgspec.structs.replace(method, layout="canonical")
    return with_classes_of(msgspec.structs.replace(swarm, method=method), task)


def with_classes_of(swarm: SwarmFile, task: ComponentSpec) -> SwarmFile:
    """Give the task's number of classes to an algorithm that needs it."""
    algorithm, classes = swarm.method.algorithm, task.params.get("classes")
    if not classes or algorithms.build(algorithm.name, algorithm.params).public is None:
        return swarm
    counted = ComponentSpec(algorithm.name, {**algorithm.params, "classes": len(classes)})
    return msgspec.structs.replace(swarm, method=msgspec.structs.replace(swarm.method, algorithm=counted))


def _takes_step_count(swarm: SwarmFile) -> bool:
    """Return whether the number of local steps is still free to choose, without side effects on the method."""
    method = swarm.method
    is_plain = traits_of(swarm.protocol.name).mixes_in_rounds and method.algorithm == MethodSettings().algorithm
    return is_plain and method.step_count is None and _is_open(method)


def settings_after(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Return the settings with limits that leave room for honest work: slower devices, a slow line."""
    replace = msgspec.structs.replace
    swarm = _for_large_models(swarm, trial)
    method = _for_few_samples(swarm.method, trial) if may_fit_batches(swarm) else swarm.method
    sending_s = 4 * trial.model_bytes / SLOW_LINE_BYTES_PER_S
    usual_s = CHANGE_SHARE * sending_s if swarm.recipe == DEFAULT else sending_s
    method = _for_slow_steps(_for_long_sending(method, trial, usual_s), trial)
    swarm = replace(swarm, method=method)
    if (
        not trial.is_public
        and not method.local_steps
        and not only_embeds(method)
        and (trial.is_stream or steps_in(swarm, trial) * trial.step_s > LONG_ROUND_S)
    ):
        method = replace(method, local_steps=max(1, min(1000, _bounds(method).most, round(ROUND_S / trial.step_s))))
    swarm = replace(swarm, method=method)
    steps = steps_in(swarm, trial)
    if not method.local_steps and _bounds(method).most < UNBOUNDED:
        steps = _bounds(method).most  # others may have more data
    deadline_s = max(MIN_DEADLINE_S, _two_digits(SLOWER * steps * trial.step_s + sending_s))
    if (count := method.step_count) is not None and count.name == "compass":  # the founder sets the first group's pace
        round_s = _two_digits(min(86_400.0, max(steps * trial.step_s, swarm.rounds.interval_s)))
        timed = ComponentSpec(count.name, {**count.params, "round_s": round_s})
        swarm = replace(swarm, method=replace(method, step_count=timed))
        deadline_s = max(1.0, _two_digits(round_s / 5 + sending_s))
    return with_size_limit(replace(swarm, rounds=replace(swarm.rounds, deadline_s=min(deadline_s, 86_400.0))), trial)


def message_bytes(swarm: SwarmFile, trial: Trial) -> int:
    """Return an upper bound for the size of a snapshot. The trial sends no squares."""
    return trial.model_bytes * (2 if swarm.method.squares_every else 1)


def with_size_limit(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Limit models to twice the measured size."""
    limits = msgspec.structs.replace(swarm.limits, model_max_bytes=MIB * -(-2 * message_bytes(swarm, trial) // MIB))
    return msgspec.structs.replace(swarm, limits=limits)


def _for_large_models(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Send a large model under plain gossip to one neighbour, unless the founder has chosen."""
    if trial.trained < LARGE_MODEL:
        return swarm
    if swarm.recipe == DEFAULT and not features_of(swarm).hops:
        swarm = without_hops(swarm)
    if swarm.recipe in ("", PLAIN) and _exchange(swarm) == _exchange(SwarmFile(name=swarm.name, task=swarm.task)):
        return msgspec.structs.replace(swarm, sampler=ONE_NEIGHBOUR)
    return swarm


def _exchange(swarm: SwarmFile) -> tuple[ComponentSpec, ...]:
    """Return the components that decide where models are sent and how they are mixed."""
    return swarm.protocol, swarm.topology, swarm.sampler, swarm.method.algorithm, swarm.method.mixer


def _for_few_samples(method: MethodSettings, trial: Trial) -> MethodSettings:
    """Use small batches and several epochs if one epoch would have only a few steps.

    A task with its own data loader keeps its batches.
    """
    if trial.is_public or trial.is_stream or trial.has_own_batches:
        return method
    batch_size = batch_size_for(trial.samples)
    steps = -(-trial.samples // batch_size)
    passes = min(-(-min(MIN_STEPS, _bounds(method).most) // steps), int(ROUND_S / (steps * trial.step_s)))
    return msgspec.structs.replace(method, batch_size=batch_size, local_epochs=max(1, passes))


def _for_long_sending(method: MethodSettings, trial: Trial, sending_s: float) -> MethodSettings:
    """Allow more local steps if sending a large model would take longer than they do."""
    most = min(UNBOUNDED - 1, int(_two_digits(sending_s / trial.step_s)))
    if method.step_count != BOUNDED or sending_s <= MIN_DEADLINE_S or most <= _bounds(method).most:
        return method
    return msgspec.structs.replace(method, step_count=ComponentSpec(BETWEEN, {"least": 1, "most": most}))


def _for_slow_steps(method: MethodSettings, trial: Trial) -> MethodSettings:
    """Lower the bounds of the local steps if they would take longer than `LONG_ROUND_S`."""
    bounds, fitting = _bounds(method), max(1, int(LONG_ROUND_S / trial.step_s))
    if bounds.most <= fitting or bounds.most == UNBOUNDED:
        return method
    lowered = ComponentSpec(BETWEEN, {"least": min(bounds.least, fitting), "most": fitting})
    return msgspec.structs.replace(method, step_count=lowered)


def _bounds(method: MethodSettings) -> Between.Config:
    """Return the fewest and the most local steps of a round."""
    count = method.step_count
    params = count.params if count is not None and count.name == BETWEEN else {"least": 1, "most": UNBOUNDED}
    return msgspec.convert(params, Between.Config)


def may_fit_batches(swarm: SwarmFile) -> bool:
    """Return whether batch size and epochs may be adapted to the founder's number of samples."""
    return _is_open(swarm.method) and getattr(tasks.piece(swarm.task.name), "fits_batches", True)


def _is_open(method: MethodSettings) -> bool:
    """Return whether the method leaves batch size, epochs and steps at their defaults."""
    plain = MethodSettings()
    cut = [(one.batch_size, one.local_epochs, one.local_steps) for one in (method, plain)]
    return cut[0] == cut[1] and not only_embeds(method)


def only_embeds(method: MethodSettings) -> bool:
    """Return whether devices only embed each sample once, without local steps."""
    return algorithms.build(method.algorithm.name, method.algorithm.params).embeds


def steps_in(swarm: SwarmFile, trial: Trial) -> int:
    """Return the number of local steps, or of embedded batches, in a round on the founder's device."""
    method = swarm.method
    batch_size = trial.batch_size if trial.has_own_batches else method.batch_size
    usual = method.local_steps or method.local_epochs * -(-trial.samples // batch_size)
    bounds = _bounds(method)
    return min(bounds.most, max(bounds.least, usual))


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")
