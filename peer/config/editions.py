"""`method.edition`: one key for the facts of a swarm's stored data, and for the usual values of its settings.

An edition fills in the settings that a file leaves out, after the recipe has. So it only shortens files: structs,
messages and the swarm's id have the resolved values. A released edition must never change. It decides no rule of
training, because all swarms have the same ones (`peer.config.retired`).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from peer.config.components import SCRIPT_TASK
from peer.config.swarm_file import MethodSettings
from peer.config.toml_text import as_tables

Table = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Edition:
    """The stored facts of an edition, and its values for `[method]`. The defaults are those without the key."""

    separates_buffers: bool = False  # those of a loss stay local
    splits_equal_rows: bool = False  # a table's equal rows of different records are held out in proportion
    mixes_frozen_statistics: bool = False  # of a script's frozen norm layers, which `model.train()` lets change
    of_scripts: Table = field(default_factory=dict)
    of_features: Mapping[str, Table] = field(default_factory=dict)  # a setting -> the values that apply if it is on
    tasks_without_values: tuple[str, ...] = ()  # by name, because a swarm's id must not depend on installed plug-ins


NEWEST: Final = 2
OF_TABLES: Final = 1  # the later one changes only scripts

_FIRST = Edition(
    separates_buffers=True,
    splits_equal_rows=True,
    of_scripts={
        "selector": {"name": "trained"},
        "layout": "canonical",
        "site_weights": "rows",
        "exact_tensors": True,
        "script_fit": "automatic",
        "script_rounds": "counted",
        "evaluate_local_every": 4,  # a version is compared with the site's own model, also after a short run
    },
    of_features={
        "squares_every": {"squares_packed": True, "script_squares": "all", "mean_of_two": True},
        "script_momentum": {"limits_momentum": True},
        "max_growth": {"limits_growth": True},
        "changes": {
            "pairs_from": 2_250_000,  # on the usual line, this change takes as long as a further hop
            "held_squares_every": 16,
            "half_start": True,
        },
    },
    tasks_without_values=("table",),
)

EDITIONS: Mapping[int, Edition] = {0: Edition(), 1: _FIRST, 2: replace(_FIRST, mixes_frozen_statistics=True)}


def edition_of(method: MethodSettings) -> Edition:
    """Return the edition of a swarm with these settings."""
    return EDITIONS[method.edition]


def edition_values(given: Table) -> dict[str, Any]:
    """Return the values for `[method]` that the edition of a parsed file implies. The reader reports invalid files."""
    method, task = given.get("method"), given.get("task")
    if not isinstance(method, Mapping) or not isinstance(number := method.get("edition"), int):
        return {}
    edition = EDITIONS.get(number, Edition())
    task = task if isinstance(task, Mapping) else {}
    if task.get("name") in edition.tasks_without_values:
        return {}
    is_script = task.get("name") == SCRIPT_TASK and not task.get("flower")
    values = dict(edition.of_scripts) if is_script else {}
    for feature, implied in edition.of_features.items():
        if method.get(feature):
            values |= implied
    return values


def with_edition(given: Table) -> Table:
    """Return parsed TOML with its edition expanded. Written settings override the edition."""
    values = edition_values(given)
    return {**given, "method": {**values, **given["method"]}} if values else given


def changes_for_edition(table: Table, number: object) -> dict[str, Any]:
    """Return the values, by path, that move resolved settings to an edition.

    They replace only the values that a file of the present edition could leave out.
    """
    method = table["method"]
    defaults = as_tables(MethodSettings())
    before = defaults | edition_values(table)
    after = defaults | edition_values({**table, "method": {**method, "edition": number}})
    moved = {key: value for key, value in after.items() if method[key] == before[key] != value}
    return {f"method.{key}": value for key, value in {**moved, "edition": number}.items()}
