"""Names each setting of a swarm or scenario that has no effect, and the setting that is the cause."""

from __future__ import annotations

from collections.abc import Iterator

from peer.config.protocols import traits_of, unused_by_protocol
from peer.config.sites import (
    SharedSettings,
    why_no_change_bound,
    why_no_changes,
    why_no_hops,
    why_no_leaves,
    why_no_momentum,
    why_no_pace,
    why_no_running_mean,
    why_no_squares,
    why_no_stretch,
    why_not_by_rows,
    why_not_in_hops,
)
from peer.config.swarm_file import SwarmFile
from peer.config.traits import REGISTRIES, traits_in
from topology.registry import ComponentSpec

GRAPH_WITH_HOPS, COMPLETE_GRAPH = "hops", "complete"


def warnings_of_unused(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> list[str]:
    """Return a line for each cause, with all that it turns off."""
    by_reason: dict[str, list[str]] = {}
    for what, reason in _turned_off(settings, topology, sampler):
        if reason:
            by_reason.setdefault(reason, []).append(what)
    lines = [f"{reason}, which turns off {', '.join(lost)}" for reason, lost in by_reason.items()]
    return [*unused_by_protocol(settings, settings.protocol), *lines]


def warnings_of_swarm(swarm: SwarmFile) -> list[str]:
    """Return `warnings_of_unused`, with advice if the cause may be a plug-in that was written into the file by hand."""
    lines = warnings_of_unused(swarm, swarm.topology, swarm.sampler)
    mixer = swarm.method.mixer.name
    if lines and not REGISTRIES["mixer"].is_builtin(mixer) and not traits_in(swarm.method, "mixer"):
        command = f"murmuration swarm set method.mixer.name {mixer}"
        lines.append(f"mixer {mixer!r} has no recorded traits; if its class declares some, `{command}` records them")
    return lines


def _turned_off(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> Iterator[tuple[str, str]]:
    """Yield each feature that the settings ask for, with the reason why it is off, or with ""."""
    method = settings.method
    if topology.name == GRAPH_WITH_HOPS:
        yield "hops", why_no_hops(settings, sampler)
    if method.site_weights == "rows":
        yield "weights by rows", why_not_by_rows(settings)
    elif method.max_share < 1:
        yield "method.max_share", f"method.site_weights is {method.site_weights!r}"
    if method.max_stretch > 1:
        yield "method.max_stretch", why_no_stretch(settings)
    if not traits_of(settings.protocol.name).mixes_in_rounds:  # the protocol's warnings name the others
        return
    if method.round_momentum:
        yield _momentum(settings, topology, sampler)
    without_hops = why_not_in_hops(settings, topology, sampler)
    if method.max_growth:
        yield "method.max_growth", why_no_pace(settings, topology, sampler)
    if settings.rounds.leaves:
        yield "rounds.leaves", without_hops or why_no_leaves(settings)
    if method.script_momentum and not method.round_momentum:
        yield "method.script_momentum", why_no_momentum(settings, sampler)
    if method.squares_every:
        yield "method.squares_every", why_no_squares(settings)
    if method.changes:
        yield "method.changes", why_no_changes(settings, topology, sampler)
    if method.max_change:
        yield "method.max_change", why_no_change_bound(settings, sampler)
    if method.mean_rounds > 1:
        yield "method.mean_rounds", why_no_running_mean(settings)


def _momentum(settings: SharedSettings, topology: ComponentSpec, sampler: ComponentSpec) -> tuple[str, str]:
    reason = why_no_momentum(settings, sampler)
    if reason or topology.name == COMPLETE_GRAPH:
        return "method.round_momentum", reason
    return "method.round_momentum while the graph is not complete", why_not_in_hops(settings, topology, sampler)
