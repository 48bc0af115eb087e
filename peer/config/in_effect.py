"""Selects the settings that have had an effect on a training."""

from collections.abc import Mapping
from typing import Any

from peer.config.changes import flat_settings
from peer.config.components import SCRIPT_TASK
from peer.config.features import features_of, waits_for_sites
from peer.config.protocols import ignored_by
from peer.config.swarm_file import MethodSettings, SwarmFile

HELD_SQUARES = "method.held_squares_every"
RETIRED = ("method.squares_packed", "method.script_squares", "method.limits_momentum", "method.half_start")
OF_SCRIPTS = (
    *("method.script_fit", "method.script_rounds", "method.script_momentum", HELD_SQUARES),
    *("method.limits_growth", "rounds.repeats", "rounds.last_wait_s"),
)
DETAILS = {
    "method.limits_growth": ("method.max_growth",),
    "method.contribution_every": ("method.contribution",),
}
"""The settings that count only together with one of some others."""


def settings_in_effect(swarm: SwarmFile, reported: Mapping[str, float] | None = None) -> dict[str, Any]:
    """Return the settings by their paths. `reported` has the features that a trainer has used, by their names."""
    settings, asked = flat_settings(swarm), features_of(swarm).asked()
    unused = {*ignored_by(swarm, swarm.protocol), *_unused_by_task(swarm), *(one.name for one in asked if not one)}
    unused.update(RETIRED)
    if reported is not None:
        unused |= {HELD_SQUARES, *(one.name for one in asked)} - reported.keys()
        settings |= {path: type(settings[path])(round(reported[path], 3)) for path in reported.keys() & settings.keys()}
    if not waits_for_sites(swarm):
        unused |= {"rounds.needs", "rounds.site_wait_s"}
    if not swarm.privacy.is_on:
        unused |= {path for path in settings if path.startswith("privacy.")}
    used = {path for path, value in settings.items() if value} - unused
    unused |= {detail for detail, needed in DETAILS.items() if used.isdisjoint(needed)}
    return {path: value for path, value in settings.items() if path not in unused}


def _unused_by_task(swarm: SwarmFile) -> tuple[str, ...]:
    """A script has its own optimizer and batches. `method.batch_size` can still set the length of its rounds."""
    method = swarm.method
    if swarm.task.name != SCRIPT_TASK:
        return OF_SCRIPTS
    sets_length = method.script_rounds != "counted" or method.batch_size != MethodSettings().batch_size
    return (
        "method.step",
        "privacy.clip",
        "privacy.steps",
        *(() if sets_length or swarm.rounds.total else ("method.batch_size",)),
    )
