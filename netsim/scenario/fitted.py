"""The swarm that `swarm new` would create for a scenario's task and recipe.

A built-in task on public data stands for a team's model, so it gets the settings of a Python file.
"""

import dataclasses
from pathlib import Path

from msgspec.structs import replace

from netsim.distributions import registry as distributions
from netsim.scenario.scenario_file import Scenario
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.planning.chosen_task import ChosenTask
from peer.planning.fitting import draft_settings
from peer.planning.plan import SwarmPlan, SwarmRequest, choose_task, draft_plan, proposal
from peer.planning.trial import wants_trial
from peer.tasks.public_sets import NUM_TRAIN, ClassTask
from peer.train.client.trial import Trial
from peer.train.task import task_traits, tasks
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

MIN_STEP_S = 1e-6
KEPT_STEP = (
    "Under {recipe}, this built-in task keeps its {own} if you change a part of method.step, or if the algorithm"
    ' rejects {usual}. To tune the fitted optimizer, first set method.step = {{ name = "{usual}" }}.'
)
DIGITS_PARAMETERS = 4810
DIGITS = Trial(
    samples=NUM_TRAIN,
    is_stream=False,
    batch_size=1,
    has_own_batches=False,
    is_public=True,
    parameters=DIGITS_PARAMETERS,
    trained=DIGITS_PARAMETERS,
    model_bytes=4 * DIGITS_PARAMETERS,
    step_s=MIN_STEP_S,
    device="cpu",
)
"""The sizes of the default task. A real trial would take seconds for each variant."""


def fitted_swarm(
    scenario: Scenario, recipe: str, files: list[Path], trials: dict[str, Trial], *, keeps_step: bool
) -> tuple[SwarmFile, tuple[str, ...]]:
    """Return the swarm, and the planner's notes. The founder has the first of the data's `files`.

    `trials` keeps the trials for later calls. Raises `ConfigError` and `ComponentError`.
    """
    task = scenario.task
    if reads_local_data(task) and not files:
        raise ConfigError(f"task {task.name!r} reads files: set data.path")
    request = SwarmRequest(task=task.name, data=next(iter(files), None), params=task.params, method=recipe or None)
    chosen = ChosenTask(task, data=request.data)
    if task_traits(task.name).has_columns:
        proposed = choose_task(request, proposal).piece
        chosen = chosen._replace(piece=ComponentSpec(task.name, {**proposed.params, **task.params}))
    plan = draft_plan(request, chosen)
    trial: Trial | None
    if tasks.is_builtin(task.name) and issubclass(tasks.piece(task.name), ClassTask):
        plan = _as_python_file(plan, keeps_step=keeps_step)
        trial = replace(_tried(plan, trials) if wants_trial(plan.task) else DIGITS, is_public=False)
    else:
        trial = _tried(plan, trials) if wants_trial(plan.task) else None
    plan = plan.fitted(trial and _on_simulated_peer(trial, scenario, len(files)))
    return plan.swarm, plan.notes


def _tried(plan: SwarmPlan, trials: dict[str, Trial]) -> Trial:
    key = repr((plan.swarm, plan.task.in_place, plan.task.data))
    if key not in trials:
        trials[key] = plan.try_on("cpu")
    return trials[key]


def _as_python_file(plan: SwarmPlan, *, keeps_step: bool) -> SwarmPlan:
    """Return the plan with the method of a Python file. The model keeps its layout.

    `keeps_step`: the scenario needs the task's own optimizer, or has parameters for a step that it does not name.
    """
    own = plan.swarm
    usual = draft_settings(own.recipe, ComponentSpec("file"))
    method = replace(usual.method, layout=own.method.layout, selector=own.method.selector)
    notes = plan.notes
    if keeps_step and method.step.name != own.method.step.name:
        notes += (KEPT_STEP.format(recipe=own.recipe, own=own.method.step.name, usual=method.step.name),)
        method = replace(method, step=own.method.step)
    return dataclasses.replace(plan, swarm=replace(usual, task=own.task, method=method), notes=notes)


def _on_simulated_peer(trial: Trial, scenario: Scenario, num_files: int) -> Trial:
    """Return the trial with a peer's share of the samples and with its speed, so that this machine has no effect."""
    step = scenario.world.step_s
    step_s = max(MIN_STEP_S, distributions.build(step.name, step.params).mean)
    share = trial.samples if scenario.peers.sites else trial.samples * max(1, num_files) // scenario.peers.count
    return replace(trial, samples=scenario.data.samples_per_peer or max(1, share), step_s=step_s)
