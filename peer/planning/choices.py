"""Applies the founder's `--set` and `--attackers`, which override the settings that the planner has fitted."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from aggregation.mixers import registry as mixers
from peer.config.changes import changed, differing
from peer.config.declarations import value_at
from peer.config.recipes import steps_without_hops
from peer.config.retired import as_run_today
from peer.config.swarm_file import SwarmFile
from peer.config.traits import with_recorded_traits
from peer.errors import ConfigError
from topology.errors import ComponentError

SECTIONS = ("method", "protocol", "rounds", "sampler", "topology")
STEPS = ("method.local_epochs", "method.local_steps", "method.step_count")  # if chosen, they do not follow the speeds


def with_own_settings(swarm: SwarmFile, settings: Mapping[str, Any]) -> SwarmFile:
    """Return the swarm with these values, and with the traits of its plug-ins. Raises `ConfigError`."""
    for path in settings:
        if path.partition(".")[0] not in SECTIONS or path in ("rounds.versions", "method.traits"):
            raise ConfigError(f"--set cannot choose {path}; it takes most settings of {', '.join(SECTIONS)}")
    settings = with_replaced(swarm, settings)
    if settings:
        had_hops = swarm.topology.name == "hops"
        swarm = replace(changed(swarm, settings), recipe=swarm.recipe)
        if had_hops and swarm.topology.name != "hops" and "method.gossip_steps" not in settings:
            steps = steps_without_hops(swarm.recipe, swarm.method)
            swarm = replace(swarm, method=replace(swarm.method, gossip_steps=steps))
    today = as_run_today(swarm).settings  # so that the previous release can join
    if retired := sorted(differing(swarm, today).keys() & settings.keys()):
        raise ConfigError(f"--set {retired[0]}: leave it out, because all swarms now have the same rule for this")
    return replace(today, method=with_recorded_traits(today.method))


def with_replaced(swarm: SwarmFile, written: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `written` values, and the changes that turn off the automatic choices which they replace.

    A value counts because it is written, even if it equals the default. `swarm new` and `swarm set` both use this.
    """
    replaced = {"method.max_growth": 0.0} if any(path.startswith(STEPS) for path in written) else {}
    if swarm.method.script_fit != "off":
        replaced |= _replaced_for_script({**replaced, **written})
    return {path: value for path, value in replaced.items() if value != value_at(swarm, path)} | dict(written)


def _replaced_for_script(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes that turn off a script's automatic choices where the founder has chosen."""
    replaced: dict[str, Any] = {}
    if "method.batch_size" in settings:
        replaced |= {"method.script_rounds": "assumed", "method.max_growth": 0.0}
    if "method.max_growth" in settings:
        replaced["method.limits_growth"] = False
    if "method.squares_every" in settings:
        replaced["method.held_squares_every"] = 0
    if "method.mean_rounds" in settings:
        replaced["method.mean_of_two"] = False
    if "method.round_momentum" in settings:
        replaced["method.script_momentum"] = 0.0
    return replaced


def with_attackers(swarm: SwarmFile, settings: Mapping[str, Any], attackers: int | None) -> Mapping[str, Any]:
    """Return the founder's `settings` with a fixed f for the mixing rule. Raises `ConfigError` if it has no f."""
    if attackers is None:
        return settings
    mixer = with_own_settings(swarm, settings).method.mixer
    try:
        parameters = mixers.config(mixer.name).__struct_fields__
    except ComponentError as error:
        raise ConfigError(f"method.mixer: {error}") from error
    if "f" not in parameters:
        raise ConfigError(f"--attackers: mixer {mixer.name!r} takes no number of attackers. Use --method monna")
    fixed = {"method.mixer.neighbours_per_f": 0} if "neighbours_per_f" in parameters else {}
    return {**settings, **fixed, "method.mixer.f": attackers}
