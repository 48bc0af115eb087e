"""The swarm that `swarm new` would create for a scenario's task and recipe."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from netsim.distributions import registry as distributions
from netsim.scenario.scenario_file import Scenario
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.planning.chosen_task import ChosenTask
from peer.planning.plan import SwarmRequest, choose_task, draft_plan, proposal
from peer.planning.trial import wants_trial
from peer.train.client.trial import Trial
from peer.train.task import task_traits
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

MIN_STEP_S = 1e-6


def fitted_swarm(scenario: Scenario, recipe: str, files: list[Path]) -> tuple[SwarmFile, tuple[str, ...]]:
    """Return the swarm, and the planner's notes. The founder has the first of the data's `files`.

    Raises `ConfigError` and `ComponentError`.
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
    trial = _on_simulated_peer(plan.try_on("cpu"), scenario, len(files)) if wants_trial(plan.task) else None
    plan = plan.fitted(trial)
    return plan.swarm, plan.notes


def _on_simulated_peer(trial: Trial, scenario: Scenario, num_files: int) -> Trial:
    """Return the trial with a peer's share of the samples and with its speed, so that this machine has no effect."""
    step = scenario.world.step_s
    step_s = max(MIN_STEP_S, distributions.build(step.name, step.params).mean)
    share = trial.samples if scenario.peers.sites else trial.samples * max(1, num_files) // scenario.peers.count
    return replace(trial, samples=scenario.data.samples_per_peer or max(1, share), step_s=step_s)
