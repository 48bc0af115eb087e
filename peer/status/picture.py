"""The data of the page's picture of the swarm: its links, and each member's share in the model.

Only this device's links show relays and arriving models, because other members do not report theirs.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from peer.status.device import Status, resting_version
from peer.status.members import PeerRow

MAX_LINKS_SHOWN = 2000


class SwarmGraph(NamedTuple):
    """The edges between members, and the weight that is due to each online member that trains."""

    edges: Sequence[tuple[str, str]] = ()
    weights: Mapping[str, float] = {}


NO_GRAPH = SwarmGraph()


class LinkRow(msgspec.Struct, frozen=True, kw_only=True):
    """An edge of the swarm's graph, or another connection of this device. Only this device's links have details."""

    ends: tuple[str, str]  # peer ids; this device is the first
    path: str = ""  # as in `PeerRow`
    is_down: bool = False
    received_age_s: float | None = None  # since the last model arrived over it


def links_between(status: Status, members: Sequence[PeerRow], graph: SwarmGraph) -> tuple[LinkRow, ...]:
    """Return the links between `members`. Those of this device are last, so that they are drawn on top."""
    own, listed = status.peer, {row.peer for row in members}
    local = {row.peer: LinkRow(ends=(own, row.peer), path=row.path) for row in members if row.path}
    for row in status.neighbours:
        local[row.peer] = LinkRow(ends=(own, row.peer), path=row.path, is_down=not row.linked, received_age_s=row.age_s)
    remote = sorted({(min(ends), max(ends)) for ends in graph.edges if own not in ends and listed.issuperset(ends)})
    remote_links = (LinkRow(ends=ends) for ends in remote[:MAX_LINKS_SHOWN])
    return (*remote_links, *(link for link in local.values() if listed.issuperset(link.ends)))


def shares_of(status: Status, members: Sequence[PeerRow], graph: SwarmGraph) -> tuple[dict[str, float], str]:
    """Return each member's share in the model, 0..1, and how the shares were found.

    A device can measure the shares only if all members are its neighbours.
    """
    if (version := resting_version(status)) is not None:
        return {site.peer: site.share for site in version.sites}, f"shares in version {version.number}"
    training = [row for row in members if row.trains and row.state not in ("lost", "left")]
    measured = {row.peer: row.weight_got for row in training if row.weight_got is not None}
    if measured and len(measured) == len(training):
        return measured, "shares in this device's recent mixes"
    total = sum(graph.weights.values())
    planned = {peer: weight / total for peer, weight in graph.weights.items() if weight}
    return planned, "planned shares" if planned else ""
