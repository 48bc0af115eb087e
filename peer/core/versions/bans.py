"""Takes a banned member's data out of the swarm's model.

A ban becomes an entry of the log. That entry is a rollback to the last version that the member has not taught, and it
covers no data. So all members continue from that version.
If the member has taught every version, training continues from the current one.
A ban that keeps the model gets no entry.

The rollback needs a majority of the remaining members. Without one, they make a provisional version from their present
models. After the last round of `rounds.total`, they roll back, but train only if that limit is raised.
Only the bans of founders and majorities have this effect, and the automatic ban of a copied key has none.
`swarm unban` does not undo the rollback, but `swarm rollback` does.
"""

from peer.core.messages import PeerId
from peer.core.versions.log import Coverage, LogEntry, RollbackOrder, Version
from peer.core.versions.survey import Survey


def new_bans(survey: Survey) -> frozenset[PeerId]:
    """Return the banned members that have trained, and whose ban is not in the log yet."""
    return (survey.banned & survey.log.all_teachers) - survey.log.banned


def version_before_bans(survey: Survey) -> Version | None:
    """Return the version from which training continues after the new bans."""
    log = survey.log
    banned = new_bans(survey)
    clean = (version for version in log.lineage() if banned.isdisjoint(log.teachers_of(version)))
    return next(clean, log.current)


def ban_entry(survey: Survey, version: Version | None) -> LogEntry:
    """Return the entry that records the new bans, and returns to `version`."""
    log = survey.log
    banned = tuple(sorted(new_bans(survey)))
    voters = tuple(peer for peer in log.voters if peer not in banned) or tuple(sorted(survey.voters))
    if version is None:
        return LogEntry(log.head, voters, banned=banned)
    has_no_rounds = survey.has_last_round and survey.covers_settings and log.versions[len(log.versions)].is_last_round
    coverage = survey.present_coverage if has_no_rounds else Coverage(survey.settings, {})
    return LogEntry(
        log.head, voters, rollback=RollbackOrder(0, voters[0], version.number), coverage=coverage, banned=banned
    )


def is_ban_entry_due(survey: Survey, entry: LogEntry) -> bool:
    """Return whether an honest leader could have proposed this entry."""
    return entry in (ban_entry(survey, version_before_bans(survey)), ban_entry(survey, survey.log.current))
