"""Keeps a `swarm set` working that relied on what `swarm new` wrote in an earlier release.

Such a change is completed with the settings that it needs. The revision names them all, so the founder sees them, and
members of all versions read it alike.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any

from peer.config.changes import can_change, flat_settings
from peer.config.swarm_file import SwarmFile
from topology.families import registry as families
from topology.families.hops import Hops

REGULAR = {"name": "regular", "degree": 4}  # the graph of new swarms until 0.4.0
BOUNDED = {"name": "between"}  # their step count


def completions(swarm: SwarmFile, changes: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the changes to try in turn if `changes` alone are invalid. Only a single change has any."""
    if len(changes) != 1:
        return
    ((path, value),) = changes.items()
    component, _, key = path.rpartition(".")
    has_hops = component == "topology" and families.piece(swarm.topology.name) is Hops
    if has_hops and key == "name":
        yield {component: {**REGULAR, key: value}}
    if key == "name" and can_change(component):
        for params in _subsets(flat_settings(swarm).get(component)):
            yield {component: {"name": value, **params}}
    if has_hops and key in ("degree", "complete_up_to"):
        complete_up_to = Hops.Config(**swarm.topology.params).complete_up_to
        yield {component: {**REGULAR, "complete_up_to": complete_up_to, key: value}}
    if path in ("method.step_count.least", "method.step_count.most") and swarm.method.step_count is None:
        yield {component: {**BOUNDED, key: value}}
    if path in ("method.mixer", "method.mixer.name"):  # some give sites different models
        yield {path: value, "rounds.versions": False}


def _subsets(component: object) -> Iterator[dict[str, Any]]:
    """Yield the parameters that another component might keep, the most first."""
    if isinstance(component, dict):
        params = [(key, value) for key, value in component.items() if key != "name"]
        for count in reversed(range(len(params))):
            yield from map(dict, combinations(params, count))
