"""Computes the current settings of a running swarm from the revisions that its founders wrote.

    swarm.toml ──▶ revision ──▶ revision ──▶ ...       ordered by (time, author), each from its round on

Founders write revisions into their replicated documents. The result does not depend on the order of arrival, so
concurrent changes or a partition cannot divide the swarm. The later of two revisions of a setting wins. All members
skip a revision that makes the settings unusable.

The swarm id does not change. Two devices may use different settings for a while, so only settings that tolerate this
can be revised (`peer.config.template`).
"""

import copy
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from peer.core.messages import Count, PeerId

MAX_SETTINGS = 16  # in one revision

Table = Mapping[str, Any]
"""Settings as nested TOML tables."""

Path = Annotated[str, msgspec.Meta(max_length=128)]


class Revision(msgspec.Struct, frozen=True, omit_defaults=True):
    """A founder's change of settings."""

    set: Annotated[dict[Path, Any], msgspec.Meta(max_length=MAX_SETTINGS)] = {}  # "method.step.lr" -> 0.02
    from_round: Count = 0  # 0: immediately
    undoes: Count = 0  # time of the revision that this one cancels, or 0


class DatedRevision(NamedTuple):
    """A revision with its time and author, which define the order."""

    at: int  # hybrid clock
    author: PeerId
    revision: Revision


def in_force(revisions: Iterable[DatedRevision], round: int) -> list[DatedRevision]:
    """Return the revisions that apply in `round`, oldest first."""
    begun = sorted((one for one in revisions if one.revision.from_round <= round), key=lambda one: one[:2])
    undone = {one.revision.undoes for one in begun}
    return [one for one in begun if one.revision.set and one.at not in undone]


def revised(settings: Table, revisions: Iterable[DatedRevision], is_usable: Callable[[Table], bool]) -> Table:
    """Return the settings after applying the sorted revisions."""
    for one in revisions:
        changed = with_settings(settings, one.revision.set)
        if is_usable(changed):
            settings = changed
    return settings


def with_settings(settings: Table, changes: Mapping[str, Any]) -> Table:
    """Return a copy of the settings with new values at these dotted paths."""
    changed = copy.deepcopy(dict(settings))
    for path, value in changes.items():
        *tables, key = path.split(".")
        table = changed
        for name in tables:
            within = table.get(name)
            if not isinstance(within, dict):
                within = table[name] = {}
            table = within
        table[key] = copy.deepcopy(value)
    return changed


def superseded(own: Iterable[DatedRevision], others: Iterable[DatedRevision], before: int) -> list[DatedRevision]:
    """Return the revisions in `own` that are older than `before` and can be deleted.

    These are cancelled revisions, cancellations whose target is deleted, and revisions that later ones overwrite
    completely. The cancelling or overwriting revision must also be older than `before`.
    """
    own = list(own)
    every = [*own, *others]
    old = [one for one in every if one.at < before]
    undone = {one.revision.undoes for one in old}
    active = [one for one in old if one.at not in {other.revision.undoes for other in every}]
    times = {one.at for one in every}
    needless = []
    for one in own:
        if one.at >= before:
            continue
        later = {path for other in active if other[:2] > one[:2] for path in other.revision.set}
        if one.revision.undoes:
            is_needless = one.revision.undoes not in times
        else:
            is_needless = one.at in undone or one.revision.set.keys() <= later
        if is_needless:
            needless.append(one)
    return needless
