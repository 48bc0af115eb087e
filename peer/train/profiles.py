"""What a swarm with the default method gets: one row for each kind of task, and the choice of its codec.

`swarm new` writes a row into `swarm.toml`, so a changed row changes only new swarms. The thresholds of scripts are the
exception, because each member reads them when its script joins. Other thresholds need a new row, and a new value of
`method.script_fit`. Imports no torch.
"""

import enum
import math
from collections.abc import Mapping
from typing import Literal, NamedTuple

from aggregation.stages.bound import OUTLIER_RATIO
from peer.config.components import PRETRAINED_TASKS, SCRIPT_TASK
from peer.train.local_task import LocalTask
from peer.train.task import task_traits, tasks
from peer.train.team.task_files import reads_local_data
from topology.registry import ComponentSpec

Sent = Literal["float32", "half", "changes"]

LARGE_MODEL = 10_000_000  # trained parameters
SCRIPT_CHANGES = 1_000_000  # parameters; built-in adapters have the same threshold as those of a script
HALF_BYTES = 100_000  # from this size of a model, half precision saves noticeable time
HALF_RATE, HALF_WEIGHT = 5e-4, 8.0  # below this rate, or above this weight, rounding could undo the steps of a round


class Kind(enum.Enum):
    """A kind of task, with its name in the manual."""

    FILE = "Python file"
    TABLE_NETWORK = "a table's network"
    TABLE = "other models of a table"
    PRETRAINED = "pretrained model"
    ADAPTERS = "adapters of a classifier"
    LANGUAGE_ADAPTERS = "adapters of a language model"
    SCRIPT = "script"
    PLAIN = "Flower app, which expects the plain mean"
    OTHER = "public data, or a plug-in without Adam"


class Profile(NamedTuple):
    """The settings of one kind of task, and the sizes from which its models are rounded."""

    momentum: float = 0.0
    squares_every: int = 0  # rounds; a period below 4 costs more bytes than it saves rounds
    mean_rounds: int = 8
    max_growth: float = 0.0  # a factor of 6 would save more time than 2, but cost the version over a point
    max_change: float = 0.0  # only for the kinds whose honest swarms were measured with it
    leaves: bool = True
    changes_from: float = LARGE_MODEL  # parameters
    half_from: float = LARGE_MODEL  # parameters, if the swarm cannot send changes
    networks: Sent = "changes"  # a smaller model from `HALF_BYTES` on, if it shares squares and rounding loses nothing


_NETWORK = Profile(squares_every=4, max_growth=2.0, max_change=OUTLIER_RATIO)
_TABLE = Profile(squares_every=4, max_change=OUTLIER_RATIO, networks="float32")

PROFILES: Mapping[Kind, Profile] = {
    Kind.FILE: _NETWORK._replace(momentum=0.8),
    Kind.TABLE_NETWORK: _TABLE._replace(momentum=0.5),
    Kind.TABLE: _TABLE,  # it keeps no best model, so momentum would only make it overfit sooner
    Kind.PRETRAINED: _NETWORK._replace(momentum=0.7),
    Kind.ADAPTERS: _NETWORK._replace(momentum=0.7, changes_from=SCRIPT_CHANGES, networks="half"),
    Kind.LANGUAGE_ADAPTERS: Profile(changes_from=SCRIPT_CHANGES, networks="half"),
    Kind.SCRIPT: Profile(
        momentum=0.8,
        squares_every=4,
        mean_rounds=1,  # it gets the mean of two rounds, which hardly lags
        max_growth=2.0,
        leaves=False,
        changes_from=SCRIPT_CHANGES,
        networks="float32",
    ),
    Kind.PLAIN: Profile(mean_rounds=1, leaves=False, changes_from=math.inf, half_from=math.inf, networks="float32"),
    Kind.OTHER: Profile(),
}

SCRIPT_KINDS: Mapping[str, Kind] = {"automatic": Kind.SCRIPT, "off": Kind.PLAIN}
"""The row that a script reads when it joins, by `method.script_fit`."""


def kind_of(task: ComponentSpec) -> Kind:
    """Return the row for a new swarm with this task."""
    if task.name == SCRIPT_TASK:
        return Kind.PLAIN if task.params.get("flower") else Kind.SCRIPT
    if task.name in PRETRAINED_TASKS:
        if task.params.get("train", "head" if task.name == "images" else "lora") != "lora":
            return Kind.PRETRAINED
        return Kind.LANGUAGE_ADAPTERS if task.name == "language" else Kind.ADAPTERS
    traits = task_traits(task.name)
    if not (traits.trains_from_scratch and _trains_with_adam(task)):
        return Kind.OTHER
    if traits.has_columns:
        return Kind.TABLE_NETWORK if task.params.get("embeds") else Kind.TABLE
    return Kind.FILE


def _trains_with_adam(task: ComponentSpec) -> bool:
    piece = tasks.piece(task.name)
    return reads_local_data(task) and issubclass(piece, LocalTask) and piece.step_for(task.params).name == "adam"


class ModelFacts(NamedTuple):
    """What is known of a model and its training. A trial measures all of it, and a script has only its size."""

    parameters: int
    size_bytes: int = 0
    largest_weight: float = math.inf
    has_huge_tensors: bool = False  # that half precision cannot hold
    shares_squares: bool = False  # in the form that fits beside a codec
    rate: float = 0.0


def codec_for(profile: Profile, model: ModelFacts, *, allows_changes: bool) -> Sent:
    """Return the form in which members send this model."""
    if model.has_huge_tensors:
        return "float32"
    if allows_changes and model.parameters >= profile.changes_from:
        return "changes"
    if model.parameters >= profile.half_from:
        return "half"
    is_worth_it = model.shares_squares and model.size_bytes >= HALF_BYTES and model.largest_weight <= HALF_WEIGHT
    if not is_worth_it or profile.networks == "float32":
        return "float32"
    if allows_changes and profile.networks == "changes":
        return "changes"
    return "half" if model.rate >= HALF_RATE else "float32"
