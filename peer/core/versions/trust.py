"""Decides which entries a member accepts under a robust rule, where less than a third of the members may be hostile.

Each member approves a candidate only if it is about as good on its rows as an honest merge. A version needs the
approval of a quorum. All voters judge an entry by the same posts, so they never split over it for long.

This is no Byzantine agreement. `docs/training/security.md` lists what a hostile member can still do.
"""

from collections.abc import Collection

from peer.core.messages import PeerId
from peer.core.versions.bans import is_ban_entry_due
from peer.core.versions.log import LogEntry, ProvisionalId
from peer.core.versions.paxos import Poll
from peer.core.versions.survey import Survey, includes_honest

APPROVED_RISE, APPROVED_MARGIN = 0.2, 0.05  # of the loss, above that of an honest model


def deserves_approval(loss: float | None, honest_loss: float | None) -> bool:
    """Return whether a candidate is about as good as an honest model. A site without figures approves all."""
    if honest_loss is None:
        return True
    return loss is not None and loss <= honest_loss + APPROVED_RISE * abs(honest_loss) + APPROVED_MARGIN


def _approvers(survey: Survey, model: bytes) -> set[PeerId]:
    return {peer for peer, approval in survey.approvals.items() if model in approval.models}


def is_approved(survey: Survey, model: bytes) -> bool:
    """Return whether a model may become the version."""
    return not survey.is_robust or survey.is_quorum(_approvers(survey, model))


def is_acceptable(survey: Survey, entry: LogEntry) -> bool:
    """Return whether a voter may accept a proposed entry."""
    if not survey.is_robust:
        return True
    if entry.banned:
        return is_ban_entry_due(survey, entry)
    if entry.rollback is not None and not any(order >= entry.rollback for order in survey.rollbacks):
        return False
    if (version := entry.version) is not None and not (version.is_robust and is_approved(survey, version.model)):
        return False
    active = survey.voters & survey.training.keys()
    return 3 * len(active.difference(entry.voters)) <= len(active)  # a leader must not remove its critics


def without_proposals(poll: Poll, entries: Collection[bytes]) -> Poll:
    """Return the poll as if the voters that have accepted these entries were silent. Paxos allows that."""
    silent = {peer for peer, vote in poll.votes.items() if vote.accepted and vote.accepted.entry in entries}
    if len(silent & poll.voters) >= poll.num_needed:
        return poll
    votes = {peer: vote for peer, vote in poll.votes.items() if peer not in silent}
    return poll._replace(votes=votes, leaders=[peer for peer in poll.leaders if peer not in silent])


def provisional_to_adopt(survey: Survey) -> ProvisionalId | None:
    """Return the newest provisional version of the online members, if this member should take it."""
    if survey.has_majority or survey.rollbacks:
        return None
    held = {peer: found for peer in survey.training if (found := survey.provisional_of(peer))}

    def is_backed(one: ProvisionalId) -> bool:
        holders = {peer for peer, found in held.items() if found == one}
        return not survey.is_robust or includes_honest(holders | _approvers(survey, one.model), survey.training)

    own = survey.log.provisional_id
    return max((one for one in held.values() if (own is None or one > own) and is_backed(one)), default=None)
