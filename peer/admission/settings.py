"""The settings of a running swarm: the swarm file plus the founders' later changes (revisions).

    founder ──set, undo──▶ documents ──revisions──▶ Settings ──present──▶ learning, graph, membership

`peer.core.admission.revisions` decides which revisions apply. A change takes effect in a round that is far enough ahead
for all online members to receive it. An offline member gets it with the first documents after it reconnects.
"""

import contextlib
import math
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import structlog

from peer.admission.statements import Changes, announce_revision, delete_revisions
from peer.advice import command_to_add
from peer.config.changes import (
    can_change,
    change_of,
    changed,
    differing,
    effective_settings,
    flat_settings,
    needs_new_file,
)
from peer.config.components import has_flower_app
from peer.config.swarm_file import SwarmFile, canonical, read_canonical, swarm_id
from peer.config.toml_text import toml_value
from peer.config.traits import traits_in
from peer.core.admission.revisions import DatedRevision, Revision, in_force, superseded
from peer.core.messages import PeerId, PublicKey
from peer.errors import ConfigError, UnknownSettingError
from peer.planning.checks import check_components
from peer.planning.choices import with_replaced
from peer.state.schema import Entries, read
from peer.system.atomic import atomic_write

LEAD_S = 90.0  # twice the time for a change to reach all members after a partition (`benchmarks.swarm_life`)
KEPT_REVISIONS = 32  # per founder, including obsolete ones, for `--history`
ROUND = ("member", "active_round")  # the document key for a member's round
FILE = "swarm.json"  # a copy of the swarm file from this device's first run, to detect edits
RULES_FILE = "changed-rules"

log = structlog.get_logger()


class RevisionSource(Protocol):
    """The part of `AdmissionService` that `LiveSettings` needs."""

    def revisions(self) -> list[DatedRevision]: ...

    def timestamp(self) -> int: ...

    def check_limit(self, limit: int) -> None: ...

    async def say(self, changes: Changes) -> None: ...


class RoundPace(NamedTuple):
    """The swarm's round and speed."""

    round: int  # the newest known round
    round_s: float  # from the end of one round to the end of the next
    counts_rounds: bool  # members share a round counter, and at least one other member trains
    pause_s: float = 0.0  # the idle part of `round_s`


class LiveSettings:
    """The settings as the device `own` sees them. `genesis` is the swarm file, and `present` includes the revisions."""

    def __init__(
        self, genesis: SwarmFile, own: PeerId, documents: RevisionSource, *, is_founder: Callable[[], bool]
    ) -> None:
        self.genesis = self.present = genesis
        self._own = own
        self._documents = documents
        self._is_founder = is_founder
        self._active: list[DatedRevision] = []
        self._reached = 0

    def look(self, round: int, *, is_stuck: bool = False) -> bool:
        """Update `present` for this round, and return whether it has changed.

        `is_stuck` means that the trainer fails. Scheduled revisions then apply at once, because one may be the fix.
        """
        revisions = self._documents.revisions()
        ahead = [one.revision.from_round for one in revisions] if is_stuck else []
        self._reached = max(self._reached, round, *ahead)
        active = in_force(revisions, self._reached)
        if active == self._active:
            return False
        before, self._active = self.present, active
        self.present = effective_settings(self.genesis, active, self._reached)
        return self.present != before

    async def set(self, changes: Mapping[str, Any], pace: RoundPace) -> DatedRevision:
        """Change settings for all members. Raises `ConfigError` for an invalid value or a fixed setting."""
        self._must_be_founder()
        if "task.classes" in changes:
            raise ConfigError(
                "task.classes cannot change in a swarm that runs, because the model has one output for each class. "
                f"Continue in a new swarm, which keeps the model: `{command_to_add(['CLASS'])}`"
            )
        if "task.run_config" in changes and has_flower_app(self.genesis):
            option = shlex.quote(str(changes["task.run_config"]))
            raise ConfigError(
                "another run config needs a new run of the app. It keeps the model, and members follow without a "
                f"ticket: `murmuration swarm new NEW_DIR --from DIR --run-config {option} --run`"
            )
        changes = self._completed(changes)
        changes = {**changes, **with_replaced(self.coming(), changes)}
        if self._checked(changes) == self.coming():
            raise ConfigError("the settings already have these values")
        return await self._publish(Revision(dict(changes), self._begins(pace, changes)))

    def _completed(self, changes: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the first valid one of `changes` and their completions, or else the last one."""
        *earlier, last = changes, *_with_fewer_parameters(self.coming(), changes)
        for candidate in earlier:
            with contextlib.suppress(ConfigError):
                self._checked(candidate)
                return candidate
        return last

    def _checked(self, changes: Mapping[str, Any]) -> SwarmFile:
        """Return the settings after `changes`. Raises `ConfigError`."""
        after = changed(self.coming(), changes)
        for path in changes:
            if not can_change(path):
                raise ConfigError(
                    f"{path} cannot change in a swarm that runs, because all members must use one value from the "
                    "start. Begin a new swarm with this one's model: `murmuration swarm new NEW_DIR --from DIR`"
                )
        if needs_new_file(self.genesis, after):
            raise ConfigError("topology: the other members do not have this graph file; choose another graph")
        if traits_in(after.method, "algorithm") != traits_in(self.genesis.method, "algorithm"):
            raise ConfigError("method.traits: those of the algorithm cannot change, because they shape the messages")
        check_components(after, Path("the new settings"))
        return after

    async def undo(self, pace: RoundPace) -> DatedRevision:
        """Undo the newest change that is still in force. Raises `ConfigError` if there is none."""
        self._must_be_founder()
        standing = in_force(self._documents.revisions(), 2**53)
        if not standing:
            raise ConfigError("nothing has been changed since the swarm began")
        newest, begins = standing[-1], self._begins(pace, standing[-1].revision.set)
        if newest.revision.from_round > pace.round:  # it may break the trainer, so that no later round is reached
            begins = min(begins, newest.revision.from_round)
        return await self._publish(Revision({}, begins, undoes=newest.at))

    def coming(self) -> SwarmFile:
        """Return the settings after all scheduled revisions have taken effect."""
        return effective_settings(self.genesis, self._documents.revisions(), 2**53)

    def unknown(self) -> list[str]:
        """Return the settings whose newest change this release cannot follow."""
        standing = in_force(self._documents.revisions(), 2**53)
        newest = {path: value for one in standing for path, value in one.revision.set.items()}
        found = [path for path in newest if not can_change(path) or _is_unknown(self.genesis, {path: newest[path]})]
        if found or not newest:
            return found
        coming = self.coming()
        components = [path for path, (_, value) in differing(self.genesis, coming).items() if isinstance(value, dict)]
        return components if _lacks_component(coming) and not _lacks_component(self.genesis) else []

    def history(self) -> list[tuple[DatedRevision, bool]]:
        """Return all changes, the oldest first, each with whether it is still in force."""
        revisions = sorted(self._documents.revisions(), key=lambda one: one[:2])
        standing = in_force(revisions, 2**53)
        return [(one, one in standing) for one in revisions if one.revision.set]

    def without(self, founder: PeerId) -> Changes:
        """Return the revisions that keep the settings unchanged when `founder` is demoted."""
        revisions = self._documents.revisions()
        rest = effective_settings(self.genesis, [one for one in revisions if one.author != founder], 2**53)
        kept = {path: now for path, (_, now) in differing(rest, self.coming()).items() if now is not None}
        return self._written(kept) if kept else {}

    def differing_with(self, founder: PeerId, revisions: Mapping[int, Revision]) -> list[str]:
        """Return the settings that would have other values if these were the revisions of `founder`."""
        others = [one for one in self._documents.revisions() if one.author != founder]
        others += [DatedRevision(at, founder, revision) for at, revision in revisions.items()]
        return list(differing(self.coming(), effective_settings(self.genesis, others, 2**53)))

    def _written(self, kept: Mapping[str, Any]) -> Changes:
        """Encode these settings in as many revisions as needed. A setting that is too long for one is left out."""
        try:
            return announce_revision(Revision(dict(kept)), self._documents.timestamp())
        except ValueError:
            names, middle = list(kept), len(kept) // 2
            halves = (names[:middle], names[middle:]) if middle else ()
            return {key: text for half in halves for key, text in self._written({n: kept[n] for n in half}).items()}

    def needless(self) -> Changes:
        """Return the deletions of this founder's obsolete revisions."""
        revisions = self._documents.revisions()
        own = sorted((one for one in revisions if one.author == self._own), key=lambda one: one.at)
        if len(own) <= KEPT_REVISIONS:
            return {}
        others = [one for one in revisions if one.author != self._own]
        return delete_revisions(one.at for one in superseded(own, others, own[-KEPT_REVISIONS].at))

    def _begins(self, pace: RoundPace, paths: Collection[str]) -> int:
        """Return the round in which a change takes effect. 0 means at once, as when training would end before it."""
        if all(change_of(path) == "at once" for path in paths):  # a user waits, and rounds do not depend on them
            return 0
        begins = _from_round(pace)
        total = effective_settings(self.genesis, self._documents.revisions(), begins).rounds.total
        return 0 if 0 < total <= begins else begins

    async def _publish(self, revision: Revision) -> DatedRevision:
        at = self._documents.timestamp()
        written = DatedRevision(at, self._own, revision)
        limit = effective_settings(self.genesis, [*self._documents.revisions(), written], 2**53).limits.max_members
        if limit != self.coming().limits.max_members:
            self._documents.check_limit(limit)
        try:
            changes = announce_revision(revision, at)
        except ValueError as error:
            raise ConfigError(f"this change is too large ({error}); change fewer settings at once") from None
        await self._documents.say(changes)
        return written

    def _must_be_founder(self) -> None:
        if not self.genesis.membership.founder:
            raise ConfigError(
                "this swarm has no founder who could change its settings; begin a new one with its model: "
                "`murmuration swarm new NEW_DIR --from DIR`"
            )
        if not self._is_founder():
            raise ConfigError("only founders can change settings; `murmuration swarm founders` shows who they are")


def _with_fewer_parameters(swarm: SwarmFile, changes: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """If the only change is a component's name, yield it with each subset of its parameters, the largest first."""
    component, _, key = next(iter(changes), "").rpartition(".")
    present = flat_settings(swarm).get(component)
    if len(changes) != 1 or key != "name" or not (isinstance(present, dict) and can_change(component)):
        return
    params = [item for item in present.items() if item[0] != "name"]
    for count in reversed(range(len(params))):
        for kept in combinations(params, count):
            yield {component: {"name": changes[f"{component}.name"], **dict(kept)}}


def _is_unknown(swarm: SwarmFile, changes: Mapping[str, Any]) -> bool:
    try:
        changed(swarm, changes)
    except ConfigError as error:
        return isinstance(error, UnknownSettingError)
    return False


def _lacks_component(swarm: SwarmFile) -> bool:
    try:
        check_components(swarm, Path())
    except ConfigError as error:
        return isinstance(error, UnknownSettingError)
    return False


def _from_round(pace: RoundPace) -> int:
    """Return the round in which a change takes effect, or 0 (at once) if rounds are not shared or are far apart."""
    if not pace.counts_rounds or pace.pause_s >= LEAD_S:
        return 0
    return pace.round + 2 + math.ceil(LEAD_S / max(pace.round_s, 0.01))


def median_round(documents: Mapping[PublicKey, Entries]) -> int:
    """Return the median of the rounds that members publish, or 0. A lying member cannot move the median far."""
    rounds = sorted(read(*ROUND, entries[ROUND]) for entries in documents.values() if ROUND in entries)
    return rounds[len(rounds) // 2] if rounds else 0


def check_unchanged(folder: Path, swarm: SwarmFile, path: Path) -> None:
    """Raise `ConfigError` if the swarm file at `path` has an edit that should be made with `murmuration swarm set`."""
    noted = _noted(folder)
    changes = differing(noted, swarm) if noted is not None else {}
    if not changes or not all(map(can_change, changes)):
        return  # unchanged, or the file of another swarm
    before = ", ".join(f"{key} = {toml_value(old)}" for key, (old, _) in changes.items() if old is not None)
    added = ", ".join(key for key, (old, _) in changes.items() if old is None)
    undo = ". ".join([*([f"Put back {before}"] if before else []), *([f"Remove {added}"] if added else [])])
    commands = [f"murmuration swarm set {key} {_quoted(new)}" for key, (_, new) in changes.items() if new is not None]
    then = f"; then change it for all members, while the daemon runs: `{'; '.join(commands)}`" if commands else ""
    raise ConfigError(
        f"{path}: members would reject this device, because its swarm file would differ from theirs. {undo}{then}"
    )


def save_file_copy(folder: Path, swarm: SwarmFile) -> None:
    """Save a copy of the swarm file for `check_unchanged`. Raises `StoreError`."""
    noted = _noted(folder)
    if noted is None or swarm_id(noted) != swarm_id(swarm):
        atomic_write(folder / FILE, canonical(swarm))


def log_changed_rules(folder: Path, rules: Sequence[str]) -> None:
    """Log the rules that an update has changed, unless an earlier start has done so. Raises `StoreError`."""
    if rules and not (folder / RULES_FILE).exists():
        log.warning("rules_changed", rules=" ".join(rules))
        atomic_write(folder / RULES_FILE, "\n".join([*rules, ""]).encode())


def _noted(folder: Path) -> SwarmFile | None:
    try:
        return read_canonical((folder / FILE).read_bytes())
    except OSError, ConfigError:
        return None


def _quoted(value: object) -> str:
    return shlex.quote(toml_value(value))
