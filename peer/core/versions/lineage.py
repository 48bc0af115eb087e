"""Finds the training that is in a version's model.

    version 1 ─▶ version 2 ─▶ rollback to 1 ─▶ version 3

Version 3 has the steps before version 1, and those since the rollback. A version with the model of an earlier one has
no steps of its own.
"""

from collections.abc import Callable, Iterator

from peer.core.versions.log import Version, VersionLog


def maker_of(log: VersionLog, version: Version) -> Version:
    """Return the first version with the model of `version`."""
    return next((one for one in log.versions.values() if one.model == version.model), version)


def parent_of(log: VersionLog, version: Version) -> Version | None:
    """Return the version from which the training for `version` has continued."""
    return log.versions.get(log.parents.get(version.number) or 0) if version.number else log.current


def makers_of(log: VersionLog, version: Version) -> Iterator[Version]:
    """Yield the versions whose training is in the model of `version`, newest first."""
    later: Version | None = version
    while later is not None:
        maker = maker_of(log, later)
        yield maker
        later = parent_of(log, maker)


def base_of(log: VersionLog, number: int = 0) -> bytes:
    """Return the digest of the last version or rollback before version `number`, by default before the next one."""
    base = b""
    for digest, entry in log.entries.items():
        if entry.version is not None and entry.version.number == number:
            break
        if entry.version is not None or entry.rollback is not None:
            base = digest
    return base


def steps_in(
    log: VersionLog, version: Version, counts: Callable[[Version], tuple[int | None, int | None]]
) -> int | None:
    """Return a site's local steps in the model of `version`, or None if it has not published them.

    `counts` returns the site's count of all steps at the start of a version's training, and at its end.
    """
    if counts(version)[1] is None:
        return None
    total = 0
    for maker in makers_of(log, version):
        first, last = counts(maker)
        if last is None:  # the next version with a count includes these steps
            continue
        base = log.entries.get(base_of(log, maker.number))
        if first is None or base is None or base.rollback is None:
            numbers = range((maker.number or log.next_number) - 1, 0, -1)
            first = next(filter(None, (counts(log.versions[number])[1] for number in numbers)), 0)
        if last < first:  # the site has lost its checkpoint, and counts from 0 again
            first = 0
        total += last - first
    return total


def continued_by(log: VersionLog, version: Version, run_starts: set[int]) -> int | None:
    """Return the version whose model a script's later run has continued, on the way to `version`.

    `run_starts` has the sites' `ScriptRun.first_version`. 0: the earlier run has no version. None: there is none.
    """
    later: Version | None = version
    while later is not None:
        parent = parent_of(log, later)
        if (later.number or log.next_number) in run_starts:
            return parent.number if parent else 0
        later = parent
    return None
