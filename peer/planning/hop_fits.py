"""Fits the default recipe, `hops`, to a task and to the size of its model."""

from __future__ import annotations

from msgspec.structs import replace

from aggregation.weights.outliers import OUTLIER_RATIO
from peer.config.components import PRETRAINED_TASKS, SCRIPT_TASK
from peer.config.recipes import DEFAULT, PLAIN
from peer.config.sites import HALF, sends_changes, squares_every, why_no_change_bound
from peer.config.swarm_file import SwarmFile
from peer.train.client.trial import Trial
from peer.train.task import task_traits
from topology.families.hops import MAX_GROUP
from topology.registry import ComponentSpec

SQUARES_EVERY = 4  # rounds; a shorter period costs more bytes than it saves rounds
TABLE_MOMENTUM = 0.5
TUNING_MOMENTUM = 0.7
MAX_GROWTH = 2.0  # a factor of 6 would save more time, but cost the version over a point
HALF_BYTES = 100_000  # from this size of a model, half precision saves noticeable time
HALF_RATE, HALF_WEIGHT = 5e-4, 8.0  # below this rate, or above this weight, rounding could undo the steps of a round
LARGE_MODEL = 10_000_000  # trained parameters, from which every method sends half precision
CHANGE_SHARE = 4.5 / 32  # of the bytes of float32: four bits, and a scale for each block
LINE_BYTES_PER_S = 2.5e6
HOP_S = 0.5  # that a further hop may take besides its transfer: round trips, and writing, checking and mixing a file


def for_task(swarm: SwarmFile) -> SwarmFile:
    """Return the settings with momentum and shared squares only for networks that Adam trains."""
    method, traits = swarm.method, task_traits(swarm.task.name)
    is_tuned = _gains_from_sharing(swarm.task)
    if swarm.task.name == SCRIPT_TASK:  # Flower expects the plain mean; other scripts get more in `script_fits.py`
        method = replace(method, round_momentum=0.0, mean_rounds=1)
    elif method.step.name != "adam" or not (traits.trains_from_scratch or is_tuned):
        method = replace(method, round_momentum=0.0)
    elif is_tuned:
        method = replace(method, round_momentum=TUNING_MOMENTUM, squares_every=SQUARES_EVERY, max_growth=MAX_GROWTH)
    elif traits.has_columns:
        keeps_best = bool(swarm.task.params.get("embeds"))  # other models of a table would only overfit sooner
        method = replace(method, round_momentum=TABLE_MOMENTUM * keeps_best, squares_every=SQUARES_EVERY)
    else:
        method = replace(method, squares_every=SQUARES_EVERY, max_growth=MAX_GROWTH)
    method = replace(method, squares_packed=method.squares_every > 0)
    is_measured = method.step.name == "adam" and (traits.trains_from_scratch or is_tuned)  # on honest swarms
    if is_measured and not why_no_change_bound(replace(swarm, method=method), swarm.sampler):
        method = replace(method, max_change=OUTLIER_RATIO)
    return replace(swarm, method=method, rounds=replace(swarm.rounds, leaves=swarm.task.name != SCRIPT_TASK))


def _gains_from_sharing(task: ComponentSpec) -> bool:
    """Return whether the task tunes a classifier (`benchmarks.tuning`), or all weights of a language model."""
    return task.name in PRETRAINED_TASKS and not (task.name == "language" and _trains_adapters(task))


def _trains_adapters(task: ComponentSpec) -> bool:
    default = "head" if task.name == "images" else "lora"
    return task.name in PRETRAINED_TASKS and task.params.get("train", default) == "lora"


def with_fewer_bytes(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Return the settings with changes in four bits, or else with half precision, where that loses nothing."""
    if trial.has_huge_tensors:
        return swarm
    method = swarm.method
    changing = replace(swarm, method=replace(method, codec=HALF, changes=True))
    if method.codec not in (None, HALF) or not sends_changes(changing, swarm.topology, swarm.sampler):
        return _in_half_precision(swarm, trial)
    if _trains_adapters(swarm.task) and trial.trained < LARGE_MODEL:  # changes cost accuracy in `benchmarks.tuning`
        return _in_half_precision(swarm, trial)
    is_network = squares_every(changing) and not task_traits(swarm.task.name).has_columns
    is_worth_it = is_network and trial.model_bytes >= HALF_BYTES and trial.largest_weight <= HALF_WEIGHT
    return changing if swarm.recipe == DEFAULT and (is_worth_it or trial.trained >= LARGE_MODEL) else swarm


def _in_half_precision(swarm: SwarmFile, trial: Trial) -> SwarmFile:
    """Return the settings with the codec `half` if that saves time, and if Adam's steps are far above its error."""
    method = swarm.method
    is_network = squares_every(swarm) and method.squares_packed and not task_traits(swarm.task.name).has_columns
    has_long_steps = method.step.params.get("lr", 0.0) >= HALF_RATE and trial.largest_weight <= HALF_WEIGHT
    if method.codec is None and is_network and has_long_steps and trial.model_bytes >= HALF_BYTES:
        return replace(swarm, method=replace(method, codec=HALF))
    return swarm


def with_small_tensors_exact(swarm: SwarmFile) -> SwarmFile:
    """Return the settings with `exact_tensors` if the swarm sends half precision, or if its script may do so."""
    method = swarm.method
    may_be_half = method.codec == HALF or (method.codec is None and method.script_fit != "off")
    return replace(swarm, method=replace(method, exact_tensors=True)) if may_be_half else swarm


def for_model_size(swarm: SwarmFile, model_bytes: int) -> SwarmFile:
    """Return the settings with the complete graphs and groups that are fastest for a model of this size in float32."""
    if swarm.topology != ComponentSpec("hops"):
        return swarm
    transfer_s = model_bytes * (CHANGE_SHARE if swarm.method.changes else 1.0) / LINE_BYTES_PER_S

    def saved_s(members: int) -> float:
        in_two_hops = (members + 1) // 2
        return (members - 1 - in_two_hops) * transfer_s

    faster = [members for members in range(MAX_GROUP, 2 * MAX_GROUP + 1) if saved_s(members) <= HOP_S]
    if not faster and swarm.method.changes:  # a quorum needs larger groups, and rules out changes
        return replace(swarm, topology=ComponentSpec("hops", {"complete_up_to": 3, "group": 2}))
    return replace(swarm, topology=ComponentSpec("hops", {"complete_up_to": max(faster, default=MAX_GROUP)}))


def without_hops(swarm: SwarmFile) -> SwarmFile:
    """Return plain gossip, for a large model whose other settings rule out hops."""
    method = replace(swarm.method, round_momentum=0.0, squares_every=0, squares_packed=False, mean_rounds=1)
    swarm = replace(
        swarm, method=replace(method, max_growth=0.0, max_change=0.0), rounds=replace(swarm.rounds, leaves=False)
    )
    return replace(swarm, recipe=PLAIN, topology=SwarmFile(name=swarm.name, task=swarm.task).topology)
