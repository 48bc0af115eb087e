"""Makes all decisions about a new swarm. It asks nothing and writes nothing.

    SwarmRequest ─ choose_task ─▶ ChosenTask ─ draft_plan ─▶ SwarmPlan ─ fitted(trial) ─▶ ─ founded_by(peer) ─▶

`plan_swarm` takes these steps with the default answers. `swarm new` takes them one by one, and asks in between.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from msgspec.structs import replace

from aggregation.algorithms import registry as algorithms
from aggregation.recipes import recipe_name
from peer.config.components import SCRIPT_TASK, check_versions
from peer.config.disclosure import Disclosure
from peer.config.peer_file import DataSettings, TrainSettings
from peer.config.protocols import traits_of
from peer.config.recipes import DEFAULT, PLAIN
from peer.config.swarm_file import MembershipSettings, SiteWeights, SwarmFile
from peer.config.template import swarm_toml
from peer.config.traits import traits_in
from peer.core.admission.messages import MAX_SWARM_FILE_BYTES
from peer.errors import ConfigError
from peer.planning.checks import check_components
from peer.planning.choices import with_attackers, with_own_settings
from peer.planning.chosen_task import ChosenTask, chosen_task, is_file, starting_from
from peer.planning.fitting import (
    draft_settings,
    fit_settings,
    may_fit_batches,
    message_bytes,
    with_classes_of,
    with_method,
    with_size_limit,
)
from peer.planning.hop_fits import with_small_tensors_exact
from peer.planning.method_fits import METHOD_FITS, compares_rates, with_tried_steps
from peer.planning.private_fits import LINEAR_TABLE, check_recipe, with_guarantee, with_person
from peer.planning.recipe_fits import NOT_CONVEX, WITH_NETWORK, check_head, needed_of_task, recipe_for
from peer.planning.script_fits import with_wait, without_interval
from peer.planning.site_fits import with_choice
from peer.planning.trial import try_task, wants_trial
from peer.train.client.trial import Trial
from peer.train.local_task import Ask
from peer.train.task import task_traits, tasks
from peer.train.team.task_files import check_packages
from topology.errors import ComponentError
from topology.registry import ComponentSpec
from topology.traits import Trait

PRIVATE_MEMBERS = 2  # that a swarm with epsilon waits for; a site that joins after the last round adds nothing
UNTRIED_RATE = "No learning rates were compared on your data. If the loss does not fall, change method.step.lr."

Admission = Literal["open", "invite", "allow-list"]


@dataclass(frozen=True, kw_only=True)
class SwarmRequest:
    """The founder's wishes, as the options of `swarm new` describe them. None: the planner or the old swarm decides."""

    name: str | None = None
    task: str | None = None
    data: Path | None = None
    test: str = ""
    params: Mapping[str, Any] = field(default_factory=dict)  # of the task
    added: tuple[str, ...] = ()  # classes that only other devices have
    start: Path | None = None
    method: str | None = None
    attackers: int | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)  # by path; they override the planner
    site_weights: SiteWeights | None = None
    max_share: float | None = None
    start_members: int | None = None
    epsilon: float | None = None
    person: str | None = None
    admission: Admission | None = None
    members_invite: bool = False


@dataclass(frozen=True)
class SwarmPlan:
    """The settings of a new swarm, and its task with the files that all members get."""

    swarm: SwarmFile
    task: ChosenTask
    is_settled: bool = False  # a trial must not change the settings
    notes: tuple[str, ...] = ()
    has_new_method: bool = True  # so the trial fits its steps, even in a settled plan
    own_settings: Mapping[str, Any] = field(default_factory=dict)

    @property
    def _compares_rates(self) -> bool:
        has_own_rate = not self.own_settings.keys().isdisjoint(("method.step", "method.step.lr"))
        return self.has_new_method and not has_own_rate and compares_rates(self.swarm)

    def try_on(self, device: str = "auto") -> Trial:
        """Try the task on the founder's data. Raises `ConfigError` with the cause if it does not train."""
        if "file" in self.task.files:
            check_packages(self.task.in_place, Path())
        data = DataSettings(path=self.task.data)
        fits_batches = not self.is_settled and may_fit_batches(self.swarm)
        return try_task(
            self.swarm,
            self.task.in_place,
            data,
            TrainSettings(device=device),
            fits_batches=fits_batches,
            compares_rates=self._compares_rates,
        )

    def fitted(self, trial: Trial | None) -> SwarmPlan:
        """Return the plan with its final settings for training. `trial` is None if the task was not tried."""
        swarm, notes = self.swarm, self.notes
        if trial is not None and swarm.task.name == "file":
            swarm = replace(swarm, task=ComponentSpec("file", {**swarm.task.params, **trial.conventions}))
        if trial is not None and self.has_new_method:
            swarm = with_own_settings(with_tried_steps(swarm, trial), self.own_settings)
        if not self.is_settled:
            swarm = with_own_settings(fit_settings(swarm, trial), self.own_settings)
        if not self.is_settled and "rounds.interval_s" not in self.own_settings:
            swarm = without_interval(swarm)
        swarm = with_wait(swarm, self.own_settings)
        if self._compares_rates and wants_trial(self.task) and (trial is None or trial.rate is None):
            notes += (UNTRIED_RATE,)
        if trial is not None and message_bytes(swarm, trial) > swarm.limits.model_max_bytes:  # as after further classes
            swarm = with_size_limit(swarm, trial)
        return dataclasses.replace(self, swarm=with_personal_layers(swarm), notes=notes)

    def founded_by(self, founder: str, request: SwarmRequest) -> SwarmPlan:
        """Return the plan with rules for admission, and with versions unless the method has no common model."""
        inviters: Literal["members", "founder"] = "members" if request.members_invite else "founder"
        membership = MembershipSettings(admission=request.admission or "invite", founder=founder, inviters=inviters)
        swarm = replace(self.swarm, membership=membership)
        if swarm.jobs:
            return dataclasses.replace(self, swarm=swarm)
        try:
            check_versions(swarm)
        except ComponentError as error:
            return dataclasses.replace(self, swarm=swarm, notes=(*self.notes, str(error)))
        return dataclasses.replace(self, swarm=replace(swarm, rounds=replace(swarm.rounds, versions=True)))


def plan_swarm(request: SwarmRequest, *, tries: bool = True) -> SwarmPlan:
    """Return what `swarm new -y` chooses, for a swarm that has no founder yet. Raises `ConfigError`."""
    plan = draft_plan(request, choose_task(request, proposal))
    trial = plan.try_on() if tries and wants_trial(plan.task) else None
    return plan.fitted(trial)


def plan_for_jobs(request: SwarmRequest) -> SwarmPlan:
    """Return the plan of a swarm that runs jobs instead of one task."""
    task = ChosenTask(ComponentSpec("jobs"), data=request.data)
    swarm = SwarmFile(name=request.name or "jobs", task=task.piece, jobs=True)
    return SwarmPlan(_starting_with(swarm, request.start_members), task, is_settled=True)


def proposal(question: str, proposed: str, parameter: str = "") -> str:  # noqa: ARG001  the signature of `Ask`
    """Answer a question as `swarm new -y` does."""
    return proposed


def default_task(*, has_data: bool) -> str:
    """Return the task of a founder who names none."""
    return "table" if has_data else "digits-mlp"


def choose_task(request: SwarmRequest, ask: Ask) -> ChosenTask:
    """Read the founder's data and files. `ask` gets the questions that they leave open. Raises `ConfigError`."""
    task = request.task or default_task(has_data=request.data is not None)
    params = dict(request.params)
    if request.epsilon and task_traits(task).has_columns:
        params = {**LINEAR_TABLE, **params}
        if request.person:
            params["person"] = request.person
    suited = _suited_parameters(task, recipe_name(request.method)) if request.method else {}
    chosen = chosen_task(task, request.data, request.test, params, ask, suited, request.added)
    return chosen if request.start is None else starting_from(chosen, request.start)


def draft_plan(
    request: SwarmRequest, task: ChosenTask, old: SwarmFile | None = None, path: Path = Path("swarm.toml")
) -> SwarmPlan:
    """Return the plan before the trial. It continues the swarm `old`, if given. `ConfigError` names the file `path`."""
    asked = recipe_name(request.method or DEFAULT)
    method = asked if request.epsilon else recipe_for(asked, task.piece, request.params)
    notes = () if method == asked else (NOT_CONVEX,)
    if request.epsilon and method == DEFAULT:  # hops need the sizes of the sites, and momentum would amplify the noise
        method = PLAIN
    members = request.start_members
    if old is None:
        task = _fit_task(task, method, request)
        swarm = draft_settings(method, task.piece)
    else:
        named = draft_settings(method, task.piece) if request.method else None
        swarm = with_classes_of(successor_settings(old, task.piece, named), task.piece)
    if request.epsilon:
        members = members or PRIVATE_MEMBERS
        swarm = with_guarantee(_starting_with(swarm, members), request.epsilon, per_person=bool(request.person))
    swarm = with_choice(swarm, request.site_weights, request.max_share)
    swarm = _starting_with(swarm, members)
    swarm = replace(swarm, name=request.name or swarm.name)
    own = with_attackers(swarm, request.settings, request.attackers)
    swarm = with_personal_layers(with_own_settings(swarm, own))
    if "method.exact_tensors" not in own:
        swarm = with_small_tensors_exact(swarm)
    check_components(swarm, path)
    check_head(swarm)
    if old is None and _may_fit_ridges(swarm, task, request):
        from peer.tasks.table.defaults import with_correlated

        params = with_correlated(swarm.task.params, str(task.data))
        task = task._replace(piece=ComponentSpec(swarm.task.name, dict(params)))
        swarm = replace(swarm, task=task.piece)
    _check_size(swarm)
    hides_trial = bool(request.epsilon) and swarm.task.name != SCRIPT_TASK  # it would reveal the number of records
    is_settled = old is not None or hides_trial
    return SwarmPlan(swarm, task, is_settled, notes, old is None or bool(request.method), own)


def _may_fit_ridges(swarm: SwarmFile, task: ChosenTask, request: SwarmRequest) -> bool:
    """They need averaging and held-out losses. A founder who shares no quantiles shares no scales either."""
    if Disclosure.for_swarm(swarm).why_hidden:
        return False
    start = task.files.get("start")
    is_open = request.params.get("embeds", True) and "correlated" not in swarm.task.params
    suits_start = start is None or b'"ridges.weights"' in start.content
    is_averaged_table = task_traits(swarm.task.name).has_columns and swarm.recipe in WITH_NETWORK
    return bool(is_averaged_table and task.data and is_open and suits_start)


def _fit_task(task: ChosenTask, method: str, request: SwarmRequest) -> ChosenTask:
    """Return the task with the model that the method or epsilon needs. The founder's parameters stay."""
    name = task.piece.name
    params = {**_suited_parameters(name, method), **task.piece.params}
    if request.epsilon:
        check_recipe(method)
    elif task.data is not None and (needed := needed_of_task(method, task.piece, request.params)):
        kind: Any = tasks.piece(name)
        params = dict(kind.completed({**params, **needed}, str(task.data)))
    if request.person and task_traits(name).has_columns:
        params = with_person(params, request.person)
    return task._replace(piece=ComponentSpec(name, params))


def with_personal_layers(swarm: SwarmFile) -> SwarmFile:
    """Let devices train the layers that the selector excludes, unless the founder or a guarantee decides otherwise."""
    selector = swarm.method.selector
    has_gradients = Trait.SLOPES not in traits_in(swarm.method, "step") and not swarm.privacy.epsilon
    if (
        selector.name != "regex"
        or not selector.params.get("exclude")
        or not has_gradients
        or swarm.task.name == SCRIPT_TASK
    ):
        return swarm
    trained = ComponentSpec(selector.name, {"trains_excluded": True, **selector.params})
    return replace(swarm, method=replace(swarm.method, selector=trained))


def _starting_with(swarm: SwarmFile, members: int | None) -> SwarmFile:
    """Return the settings with `rounds.start_members`. Raises `ConfigError` if the swarm could never start."""
    if members is None:
        return swarm
    if members > swarm.limits.max_members:
        raise ConfigError(f"--start-members {members}: a swarm has at most {swarm.limits.max_members} members")
    return replace(swarm, rounds=replace(swarm.rounds, start_members=members))


def _check_size(swarm: SwarmFile) -> None:
    """Raise `ConfigError` if newcomers could not receive the swarm file."""
    if (size_bytes := len(swarm_toml(swarm).encode())) > MAX_SWARM_FILE_BYTES:
        raise ConfigError(
            f"the swarm's settings, with all columns, categories and classes, take {size_bytes:,} bytes, beyond the"
            f" limit of {MAX_SWARM_FILE_BYTES:,}; use fewer columns or shorter names"
        )


def _suited_parameters(task: str, method: str) -> Mapping[str, str]:
    """Return the task parameters that the method needs."""
    from peer.tasks.pretrained.tasks import PretrainedTask

    if is_file(task) or task not in tasks.names():
        return {}
    kind = tasks.piece(task)
    if not issubclass(kind, PretrainedTask):
        return {}
    spec = ComponentSpec(task)
    algorithm = with_method(recipe_for(method, spec, {}), spec).method.algorithm
    return kind.embedding if algorithms.build(algorithm.name, algorithm.params).embeds else {}


def successor_settings(old: SwarmFile, task: ComponentSpec, method: SwarmFile | None) -> SwarmFile:
    """Return the old settings with another task, and with the method of `method` if that is given."""
    if method is not None:
        patience = (
            old.rounds.patience if traits_of(method.protocol.name).mixes_in_rounds else 0
        )  # other protocols have no pauses
        rounds = replace(old.rounds, patience=patience, versions=False)  # `swarm new` decides again
        rounds = replace(rounds, leaves=method.rounds.leaves)
        if method.recipe in METHOD_FITS:
            rounds = replace(rounds, quorum=max(rounds.quorum, method.rounds.quorum))
        has_own_graph = {old.recipe, method.recipe} & {DEFAULT, *METHOD_FITS}
        if has_own_graph and not old.recipe == method.recipe == DEFAULT:
            old = replace(old, topology=method.topology, sampler=method.sampler)
        old = replace(old, recipe=method.recipe, method=method.method, protocol=method.protocol, rounds=rounds)
    return replace(old, task=task)
