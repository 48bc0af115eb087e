"""Chooses the model and the settings of a new swarm with `--epsilon`. Nothing here depends on the founder's rows."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from aggregation.recipes import RECIPES
from peer.config.column_map import key
from peer.config.components import SCRIPT_TASK, ComponentChoice, first_conflict
from peer.config.protocols import traits_of
from peer.config.recipes import PLAIN
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile
from peer.errors import ConfigError
from peer.planning.site_fits import MAX_COMPLETE, with_every_site
from peer.train.task import task_traits
from topology.registry import ComponentSpec

ROUNDS, LOCAL_STEPS = 60, 5
DEADLINE_S = 60.0  # a measured time would reveal the founder's number of rows

LINEAR_TABLE = {
    "with_linear": False,
    "embeds": False,
    "hidden": [],
    "sends_scales": False,
    "scales": "rounded",
    "spreads": 2,
}
"""The parameters of a table's model. The usual one learns from held-out rows and from statistics without noise.

Numbers are divided by two standard deviations [Gelman 2008], so that they take no more of the clip than categories.
"""


class StepSizes(NamedTuple):
    """The expected batch, the bound on a record's gradient, and the first learning rate."""

    batch_size: int
    clip: float
    lr: float


OF_LAST_LAYER = StepSizes(1024, 1.0, 10.0)
OF_OWN_MODEL = StepSizes(256, 1.0, 1.0)

KEPT_STEPS: Mapping[str, Mapping[str, float]] = {"momentum": {"beta": 0.9}, "sam": {"rho": 0.05}}
"""Local steps that define a method, with their parameters. They are as long as those of SGD, which replaces others."""


def check_recipe(name: str) -> None:
    """Raise `ConfigError` if the method `name` cannot give each record a guarantee."""
    if name not in RECIPES:  # the draft reports it
        return
    recipe = RECIPES[name]
    method = MethodSettings(algorithm=recipe.composition.algorithm, mixer=recipe.composition.mixer)
    reason = ""
    if recipe.protocol is not None and (
        not traits_of(recipe.protocol.name).mixes_in_rounds or recipe.protocol.params.get("overlap")
    ):
        reason = "the noise is planned for rounds in which all sites train and then mix"
    if conflict := first_conflict("privacy", ComponentChoice(method)):
        reason = conflict.reason
    if reason:
        raise ConfigError(f"--epsilon excludes --method {name}, because {reason}; leave out one of the two options")


def change_to_recipe(swarm: SwarmFile) -> str:
    """Return a line on how `with_guarantee` has changed the founder's method, or "" for the default one."""
    if swarm.recipe in ("", PLAIN) or swarm.task.name == SCRIPT_TASK:
        return ""
    steps = {
        "sam": "sharpness-aware steps a round, each with two noisy gradients on different records",
        "momentum": "noisy steps with momentum a round",
        "sgd": "noisy steps of plain SGD a round",
    }
    return f"With --epsilon, {swarm.recipe} mixes as usual, and takes {LOCAL_STEPS} {steps[swarm.method.step.name]}."


def with_person(params: Mapping[str, Any], person: str) -> dict[str, Any]:
    """Return the parameters of a table whose column `person` identifies persons, and is no input.

    Raises `ConfigError`.
    """
    if key(params.get("target", "")) == key(person):
        raise ConfigError(f"--person: {person!r} would be predicted; name another column with --param target=COLUMN")
    kept = {**params, "person": person}
    for name in params.keys() & {"numbers", "dates"}:
        kept[name] = [column for column in params[name] if key(column) != key(person)]
    for name in params.keys() & {"categories", "scales", "missing"}:
        kept[name] = {column: value for column, value in params[name].items() if key(column) != key(person)}
    return kept


def with_guarantee(draft: SwarmFile, epsilon: float, *, per_person: bool) -> SwarmFile:
    """Return the settings for DP-SGD. The falling learning rate averages the noise of the last rounds."""
    if draft.topology.name == "hops":
        draft = _with_gossip_steps(draft)
    if draft.task.name == SCRIPT_TASK:  # it plans its own steps, and has no budget to repeat epochs for a late site
        return replace(draft, privacy=PrivacySettings(epsilon=epsilon), rounds=replace(draft.rounds, repeats=0.0))
    sizes = _step_sizes(draft.task)
    step = draft.method.step.name if draft.method.step.name in KEPT_STEPS else "sgd"
    num_gradients = ROUNDS * LOCAL_STEPS * (2 if step == "sam" else 1)
    method = replace(
        draft.method,
        step=ComponentSpec(step, {"lr": sizes.lr, "schedule": "linear", **KEPT_STEPS.get(step, {})}),
        step_count=None,
        local_steps=LOCAL_STEPS,
        batch_size=sizes.batch_size,
        site_weights="off",
        max_stretch=1.0,
        max_growth=0.0,
        max_change=0.0,
        mean_rounds=1,
    )
    privacy = PrivacySettings(
        epsilon=epsilon, unit="person" if per_person else "record", steps=num_gradients, clip=sizes.clip
    )
    rounds = replace(draft.rounds, total=ROUNDS, patience=0, deadline_s=DEADLINE_S, leaves=False)
    return with_every_site(replace(draft, method=method, privacy=privacy, rounds=rounds), None)


def _with_gossip_steps(draft: SwarmFile) -> SwarmFile:
    """Replace hops, which need the sizes of the sites. Few members get their exact mean in one gossip step."""
    is_small = draft.rounds.start_members <= MAX_COMPLETE
    steps = 1 if is_small else RECIPES[draft.recipe].composition.gossip_steps
    topology = ComponentSpec("regular", {"degree": 4, "complete_up_to": MAX_COMPLETE})
    return replace(draft, topology=topology, method=replace(draft.method, gossip_steps=steps))


def _step_sizes(task: ComponentSpec) -> StepSizes:
    """The sizes for a table follow the usual squared length of a row. The loss of an amount is steeper."""
    if not task_traits(task.name).has_columns:
        return OF_LAST_LAYER if task.name in ("images", "text") else OF_OWN_MODEL
    params = task.params
    num_numbers = len(params.get("numbers", ())) + len(params.get("dates", ()))
    squared = 1 + num_numbers / 4 + len(params.get("categories", ()))
    clip, lr = (0.5, 6.0) if task.params.get("classes") else (2.0, 1.0)
    return StepSizes(1024, round(clip * math.sqrt(squared), 1), float(f"{lr / squared:.2g}"))
