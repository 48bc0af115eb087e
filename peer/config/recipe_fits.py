"""Fits the parameters that a paper chose for its experiment to the task and the size of a new swarm.

The results are written into `swarm.toml`. The recipes stay as they are, because they are part of released swarm ids.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from peer.errors import ConfigError
from peer.train.task import tasks
from peer.train.tasks.table import TableTask
from topology.errors import PieceError
from topology.registry import Piece

Settings = dict[str, Any]
"""Tables of a swarm file. They override the recipe."""

RIDGE = 0.1  # of a table for DADAO
DADAO_BATCH = 4096  # the paper uses all samples; the gradient of this many rows has little noise
DADAO_INTERVAL_S = 0.25  # a round is one gradient, and a model needs hundreds

FOLLOWING_F = {"f": 0, "neighbours_per_f": 3}
"""The largest f with n ≥ 3f + 1, for the n members that are online."""

LIMITS = {
    "dadao": "DADAO trains a linear model. Its ridge draws predictions towards the middle, so rare classes seem too"
    " likely.",
    "monna": "MoNNA withstands 1 attacker among 4 members, 2 among 7, and so on, if the honest ones have similar data.",
}
"""Facts that a founder must know about a recipe."""


def needed_of_task(recipe: str, task: Piece) -> Mapping[str, Any]:
    """Return the parameters that `task` needs for the recipe, unless the founder has set them."""
    return {"ridge": RIDGE} if recipe == "dadao" and task.name == "table" else {}


def fit(recipe: str, task: Piece) -> Settings:
    """Return the settings that replace those of the paper. Raises `ConfigError` if the recipe cannot learn the task."""
    if recipe == "dadao":
        return _dadao(task)
    if recipe == "monna":
        return {"method": {"mixer": FOLLOWING_F}}
    return {}


def _dadao(task: Piece) -> Settings:
    """Derive μ and L. Both are valid for the data of every device, because the model bounds its inputs."""
    if task.name != "table" or not task.params.get("ridge"):
        raise ConfigError(
            "--method dadao needs a strongly convex loss, which only a new table with a ridge has. "
            "Use --method a2cid2, its successor for any model"
        )
    try:
        config: TableTask.Config = tasks.check(task.name, task.params)
    except PieceError as error:
        raise ConfigError(str(error)) from error
    constants = {"mu": config.ridge, "smoothness": float(f"{1.05 * config.smoothness:.2g}")}  # rounded up
    return {"method": {"algorithm": constants, "batch_size": DADAO_BATCH}, "rounds": {"interval_s": DADAO_INTERVAL_S}}
