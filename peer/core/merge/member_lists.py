"""Decides which list of members a device merges with, when the members' lists differ.

*The group.* `group` is a hash of the epoch and the members. Until it has joined a ballot, a device adopts the member
list of any MergePrepare for its epoch, so views may differ by a newcomer. A member that arrives after the end gets the
result too, even if it has a different list. A device leaves a failing group for a larger one, such as that of all
online members. Of two lists of one length, the one that sorts last wins, if it has all online members. A holder
whose list lacks an online member moves to a larger list before it proposes anything.

*Small groups.* An isolated device or minority settles alone. That result does not bind a larger group in which it is
not the majority, so all merge again with their original parts. If too few members are online for `forget_s`, they merge
among themselves. A device that gives up a result brings the online members of its group along. An offline member can
keep the earlier result.
"""

import math
from collections.abc import Collection

from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import MAX_GROUP, Members
from peer.core.messages import PeerId


class MemberLists:
    """Judges sorted lists of members by those that are online. `least_share` is as in `GroupConfig`."""

    def __init__(self, least_share: float) -> None:
        self.online: frozenset[PeerId] | None = None  # None: not known yet
        self._least_share = least_share

    def least_parts(self, listed: Collection[PeerId]) -> int:
        """Return the minimum number of parts for a group of these members."""
        return max(len(listed) // 2 + 1, math.ceil(self._least_share * len(listed)))

    def are_too_few(self, listed: Collection[PeerId]) -> bool:
        """Return whether too few of these members are known to be online for a merge."""
        return self.online is not None and len(self.online.intersection(listed)) < self.least_parts(listed)

    def with_partners(self, listed: Members, state: GroupJournal) -> Members:
        """Add the online members of the settled group, because they would otherwise keep its result."""
        if not state.is_settled or self.online is None:
            return listed
        widened = tuple(sorted({*listed, *self.online.intersection(state.members)}))
        return widened if len(widened) <= MAX_GROUP else listed

    def with_all_online(self, members: Members) -> Members:
        """Return a list that can replace `members`, if that lacks an online member. Otherwise it is empty."""
        if self.online is None or self.online.issubset(members):
            return ()
        lists = (tuple(sorted(one)) for one in (self.online, self.online.union(members)))
        larger = (one for one in lists if len(one) <= MAX_GROUP and self._rank(one) > self._rank(members))
        return next((one for one in larger if not self.are_too_few(one)), ())

    def outgrows(self, listed: Members, state: GroupJournal, attempts: int, *, is_invited: bool = False) -> bool:
        """Return whether to leave the group of `state` permanently for this larger one, after `attempts` ballots.

        `is_invited` means that the larger group holds a ballot, which would leave out a member that hesitates.
        """
        if len(listed) > MAX_GROUP:
            return False
        if not state.is_settled:
            is_larger = self._rank(listed) > self._rank(state.members)
            is_eager = state.is_again or (is_invited and self._has_all(listed))
            may_leave = attempts > 1 or (is_eager and not state.voted)  # a vote may have settled the group
            return is_larger and may_leave and not self.are_too_few(listed)
        if len(listed) <= len(state.members):
            return False
        return 2 * len({part.peer for part in state.parts}.intersection(listed)) <= len(listed)

    def may_adopt(self, listed: Members, state: GroupJournal) -> bool:
        """Return whether to take another member's list. A device that has left a group keeps a list that can work."""
        is_better = self.are_too_few(state.members) and not self.are_too_few(listed)
        return not state.joined and (not state.is_again or is_better)

    def _rank(self, listed: Members) -> tuple[int, Members]:
        """Order lists by length. Only a list with all online members can win a tie."""
        return len(listed), listed if self._has_all(listed) else ()

    def _has_all(self, listed: Collection[PeerId]) -> bool:
        return self.online is not None and self.online.issubset(listed)
