"""Fits the parameters that a paper chose for its experiment to the task and the size of a new swarm.

The results are written into `swarm.toml`. The recipes stay as they are, because they are part of released swarm ids.
`benchmarks/hospitals.py` tries each recipe with these settings.
"""

from collections.abc import Iterator, Mapping
from typing import Any, cast

from aggregation.selectors import registry as selectors
from peer.config.swarm_file import SwarmFile
from peer.errors import ConfigError
from peer.tasks.table.config import ROUNDED, TableTaskConfig
from peer.train.task import task_traits, tasks
from topology.errors import ComponentError
from topology.registry import ComponentSpec

Settings = Mapping[str, Any]

RIDGE = 0.01

WITH_NETWORK = ("hops", "d-psgd", "epidemic-learning", "fedau", "g-rank", "dfedsam-mgs", "modest", "vc-average")
"""Recipes that average, and whose local steps are open or fitted. A table's network needs short rounds."""

_CONSTANT_SCALES: Settings = {"scales": ROUNDED, "sends_scales": False}
_MEASURE_DISTANCES = ("balance", "clipped-gossip", "fixing-by-mixing", "ubar", "update-clustering")
_MIX_NO_STATISTICS = ("demo", "dgc", "distributed-lion", "knfu", "one-bit-adam", "one-byte-zo")

TABLE_MODELS: Mapping[str, Settings] = {
    **dict.fromkeys(_MEASURE_DISTANCES, _CONSTANT_SCALES),  # the columns' variances would outweigh all weights
    **dict.fromkeys(_MIX_NO_STATISTICS, _CONSTANT_SCALES),  # each device would scale its columns differently
    "a2cid2": _CONSTANT_SCALES,  # pairs keep the sum of all models, so also the empty statistics of a late member
    "dadao": {"ridge": RIDGE},
    "frl": {**_CONSTANT_SCALES, "with_linear": False},  # it selects among random weights, and `Blend` begins with zeros
    "monna": {**_CONSTANT_SCALES, "ridge": RIDGE},  # it drops the most unusual site, which a perceptron misses more
    "prototypes": {**_CONSTANT_SCALES, "with_linear": False, "hidden": []},  # the columns are the embedding
}
"""Recipe -> the parameters of the task `table` that it needs."""

_OFTEN_WHOLE: Settings = {"model_every": 10}  # a table's model is small, and a newcomer needs it

TABLE_METHODS: Mapping[str, Settings] = {
    "demo": {"step": {"lr": 0.01}, "algorithm": {"ratio": 0.1, **_OFTEN_WHOLE}},
    "dgc": {"algorithm": {"ratio": 0.01, **_OFTEN_WHOLE}},
    "distributed-lion": {"step": {"lr": 0.003}, "algorithm": _OFTEN_WHOLE},
    "eager-diloco": {"local_steps": 100},
    "one-bit-adam": {"algorithm": _OFTEN_WHOLE},
    "qsr": {"step_count": {"most": 200}},
    "ubar": {"mixer": {"rho": 0.7}},  # with fewer candidates, four sites form two pairs
}
"""Recipe -> its changes to `[method]` for a table. Their papers train far larger models for far more steps."""

NOT_FOR_TABLES = {
    "bristle": "sends only the last layer of a pretrained model, and a table has none. Against attackers, use"
    " --method monna",
    "pbt": "never averages models, so sites with different samples learn no more than alone. Use --method d-psgd",
}
NEED_CLASSES = ("knfu", "prototypes")

FOLLOWING_F: Settings = {"f": 0, "neighbours_per_f": 3}
"""The largest f with n ≥ 3f + 1, for the n members that are online."""

LOWER_PRICE = "See --attackers N, and --set method.mixer.gate=true."
NOT_CONVEX = "DADAO needs a convex loss. This swarm runs A²CiD² (a2cid2), its authors' Poisson gossip for networks."

DADAO_BATCH = 4096  # the paper uses all samples; the gradient of this many rows has little noise
DADAO_INTERVAL_S = 0.25  # a round is one gradient, and a model needs several hundred


def limits_of(swarm: SwarmFile) -> Iterator[str]:
    """Yield the facts that a founder must know about a fitted recipe."""
    recipe, task = swarm.recipe, swarm.task
    if recipe == "monna" and not swarm.method.mixer.params.get("gate"):
        yield f"MoNNA also drops honest sites with unusual data. {LOWER_PRICE}"
    if recipe == "monna" and swarm.method.mixer.params.get("neighbours_per_f"):
        yield "MoNNA withstands 1 attacker among 4 members, 2 among 7, and so on, if the honest ones have similar data."
    if recipe == "modest":
        yield "Training begins when a second device has joined."
    if (
        task_traits(task.name).has_columns
        and any(task.params.get("quantiles", {}).values())
        and not task.params.get("start")
    ):
        yield "Members see rounded quantiles of columns, unless --param embeds=false."
    if task_traits(task.name).has_columns and task.params.get("correlated") and not task.params.get("start"):
        yield "Columns are strongly correlated, so sites also share rounded scales and ridge regressions."
    if task_traits(task.name).has_columns and task.params.get("ridge"):
        yield "The model is linear. Its ridge draws predictions to the middle, so rare classes seem too likely."
        if recipe == "monna":
            yield "For a large table, --param ridge=0 adds a perceptron."


def recipe_for(recipe: str, task: ComponentSpec, given: Settings) -> str:
    """Return the recipe that runs if the founder asks for `recipe`, and has `given` these parameters of the task."""
    ridge = {**task.params, **needed_of_task(recipe, task, given)}.get("ridge")
    is_convex = task_traits(task.name).has_columns and ridge
    return "a2cid2" if recipe == "dadao" and not is_convex else recipe


def needed_of_task(recipe: str, task: ComponentSpec, given: Settings) -> Settings:
    """Return the parameters that `task` needs for the recipe. Those that the founder has `given` take precedence."""
    if not task_traits(task.name).has_columns or task.params.get("start"):  # a model that exists already cannot change
        return {}
    if recipe == "a2cid2" and given.get("embeds"):  # the network cannot have constant scales
        return {}
    settled = {*given, "ridge"} if any(map(given.get, ("hidden", "with_linear", "embeds"))) else set(given)
    needed = {**({} if recipe in WITH_NETWORK else {"embeds": False}), **TABLE_MODELS.get(recipe, {})}
    return {name: value for name, value in needed.items() if name not in settled}


def fit(recipe: str, task: ComponentSpec) -> Settings:
    """Return tables of a swarm file that override the recipe. Raises `ConfigError` if it cannot learn the task."""
    if recipe == "dadao":
        return _dadao(task)
    method = {"mixer": FOLLOWING_F} if recipe == "monna" else {}
    rounds = {"start_members": 2} if recipe == "modest" else {}  # its rounds have no pause, so one device would overfit
    if not task_traits(task.name).has_columns:
        return {"method": method, "rounds": rounds}
    if recipe in NOT_FOR_TABLES:
        raise ConfigError(f"--method {recipe} {NOT_FOR_TABLES[recipe]}")
    if recipe in NEED_CLASSES and not task.params.get("classes"):
        raise ConfigError(f"--method {recipe} predicts classes, but the target is an amount. Use --method d-psgd")
    return {"method": {**method, **TABLE_METHODS.get(recipe, {})}, "rounds": rounds}


def check_head(swarm: SwarmFile) -> None:
    """Raise `ConfigError` if Bristle would find no last layer, so that each mix of a new swarm would fail."""
    selector = swarm.method.selector.name
    if swarm.method.mixer.name == "bristle" and selector != "head" and selectors.is_builtin(selector):
        raise ConfigError(
            "Bristle mixes only the model's last layer. Select it by --set method.selector=head, with "
            "--set 'method.selector.layers=[\"NAME\"]' for an unusual name. To train all layers, use --method monna"
        )


def _dadao(task: ComponentSpec) -> Settings:
    """Derive μ and L. Both are valid for the data of every device, because the model bounds its inputs."""
    if not task_traits(task.name).has_columns or not task.params.get("ridge"):
        raise ConfigError(
            "--method dadao needs a strongly convex loss, which only the linear model of a table with `ridge` has. "
            "Use --method a2cid2, which trains any model in random pairs"
        )
    try:
        config = cast(TableTaskConfig, tasks.check(task.name, task.params))
    except ComponentError as error:
        raise ConfigError(str(error)) from error
    constants = {"mu": config.ridge, "smoothness": float(f"{1.05 * config.smoothness:.2g}")}  # rounded up
    return {"method": {"algorithm": constants, "batch_size": DADAO_BATCH}, "rounds": {"interval_s": DADAO_INTERVAL_S}}
