"""Decides which of two contradicting logs all members keep.

A log can only branch if some voters did not count, as after `swarm finish --without-offline`. The next entry of that
branch then drops them. An entry that drops at least half of the voters is *forced*, because it has had no majority.
The branch that stays without a forced entry for longer has the majority's votes, so it wins.

The order of two logs depends only on their entries. So all members choose the same one, without a further vote.
"""

import math
from collections.abc import Collection
from itertools import pairwise
from typing import NamedTuple

from peer.core.versions.log import VersionLog
from peer.core.versions.paxos import LearnEntries, Poll


class BranchRank(NamedTuple):
    """The higher rank wins."""

    forced_at: tuple[float, ...]
    num_members: int
    length: int
    head: bytes


def rank_of(log: VersionLog) -> BranchRank:
    """Return the rank of a log."""
    changes = enumerate(pairwise(set(entry.voters) for entry in log.entries.values()))
    forced_at = [place for place, (before, after) in changes if 2 * len(before & after) <= len(before)]
    return BranchRank((*forced_at, math.inf), len(log.all_teachers), len(log), log.head)


def without_heads(poll: Poll, heads: Collection[bytes]) -> Poll:
    """Return the poll without the votes of the members whose log ends with one of these entries."""
    return poll._replace(votes={peer: vote for peer, vote in poll.votes.items() if vote.head not in heads})


def other_branch(poll: Poll, log: VersionLog) -> LearnEntries | None:
    """Return the step that fetches an online member's log, if that log is no part of the local one."""
    online = {peer: vote for peer, vote in sorted(poll.votes.items()) if peer in poll.online}
    for vote in online.values():
        if not log.contains(vote.head):
            return LearnEntries(vote.head, vote.length, [peer for peer in online if online[peer].head == vote.head])
    return None
