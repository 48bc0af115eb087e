"""Shows who is in the model: the weight that was due to each member in recent mixes, and the weight that it got.

The *due* weight is the one that a member would get if all models arrived in time and were accepted. A member is *left
out* if it has got less than half of that, in at least `MIN_ROUNDS` mixes. The device itself is recorded too, because
it gives up its own model whenever it catches up. An absent member has *returned* after half as many mixes in a row.
"""

import enum
from collections import deque
from collections.abc import Collection, Mapping
from itertools import takewhile
from typing import NamedTuple

from peer.core.messages import PeerId
from peer.core.rounds.snapshots import RoundReady

MIN_PART = 0.5  # of its expected weight
MIN_ROUNDS = 10
RECENT_ROUNDS = 20
NEWCOMER_S = 60.0  # a new neighbour may load its data and catch up for this long, before its absence counts
MAX_MEMBERS = 4096  # that are remembered


class WeightLossCause(enum.Enum):
    """Why a model got less than its expected weight."""

    UNLINKED = "unlinked"  # there is no link to its author
    LATE = "late"  # it arrived too late, or not at all
    STARTING = "starting"  # its author's trainer could not take part yet
    TOO_FEW = "too_few"  # too few models arrived for the mixing rule
    REJECTED = "rejected"  # the mixing rule gave it less weight
    INVALID = "invalid"  # it failed the check on receipt, so the link to its author was closed
    BEHIND = "behind"  # it is the local model, and this device had to catch up
    ENDED = "ended"  # it is the local model, and has no local steps, because the training script has ended


ABSENT = (WeightLossCause.UNLINKED, WeightLossCause.LATE, WeightLossCause.STARTING)


class ModelWeight(NamedTuple):
    """The weight of a received model in a mix: by the mixing weights, and after the mixing rule."""

    planned: float
    got: float


class ModelChange(NamedTuple):
    """How a received model has changed in its round (`aggregation.stages.bound`)."""

    ratio: float  # to the usual change
    is_outlier: bool  # it is far or reversed


class MixShare(NamedTuple):
    """One member in one mix. `cause` explains any missing weight."""

    due: float
    got: float
    cause: WeightLossCause


class RecentWeights(NamedTuple):
    """A member's mean weights in its recent mixes. `cause` is the one that has cost the most weight."""

    due: float
    got: float
    cause: WeightLossCause
    is_left_out: bool
    has_returned: bool = False  # it was only absent, and its last turns have all counted


class Influence:
    """The recent turns of each member. A member is judged after `least` of them, and `kept` are remembered."""

    def __init__(self, own_id: PeerId, *, least: int = MIN_ROUNDS, kept: int = RECENT_ROUNDS) -> None:
        self.rounds_without_mix = 0  # in a row, although there are neighbours
        self._own_id = own_id
        self._least, self._kept = least, kept
        self._turns: dict[PeerId, deque[MixShare]] = {}  # least recently seen first
        self._met_at: dict[PeerId, float] = {}

    def note_mix(self, turns: Mapping[PeerId, MixShare], now: float) -> None:
        """Record the members of one mix."""
        for peer, turn in turns.items():
            is_absent = not turn.got and turn.cause in ABSENT
            if not (self._meet(peer, now) and is_absent):
                self._turns[peer].append(turn)

    def note_round(self, neighbours: Collection[PeerId], now: float, *, has_mixed: bool) -> None:
        """Record the end of a round that should have mixed models of `neighbours`."""
        are_new = [self._meet(peer, now) for peer in neighbours]
        if has_mixed:
            self.rounds_without_mix = 0
        elif not all(are_new):
            self.rounds_without_mix += 1

    def _meet(self, peer: PeerId, now: float) -> bool:
        """Remember a member, and return whether it is a newcomer that has not yet had a turn."""
        self._turns[peer] = self._turns.pop(peer, deque(maxlen=self._kept))
        met_at = self._met_at.setdefault(peer, now)
        if len(self._turns) > MAX_MEMBERS:
            oldest = next(iter(self._turns))
            del self._turns[oldest], self._met_at[oldest]
        return not self._turns[peer] and now - met_at < NEWCOMER_S

    def of(self, peer: PeerId) -> RecentWeights | None:
        """Return a member's recent weights, or None if it has had no turn."""
        turns = self._turns.get(peer)
        if not turns:
            return None
        lost = dict.fromkeys((turn.cause for turn in turns), 0.0)
        for turn in turns:
            lost[turn.cause] += max(0.0, turn.due - turn.got)
        due = sum(turn.due for turn in turns) / len(turns)
        got = sum(turn.got for turn in turns) / len(turns)
        cause = max(lost, key=lost.__getitem__)
        in_a_row = len([*takewhile(lambda turn: turn.got >= MIN_PART * turn.due, reversed(turns))])
        has_returned = cause in ABSENT and 2 * in_a_row >= self._least
        is_left_out = len(turns) >= self._least and got < MIN_PART * due and not has_returned
        return RecentWeights(due, got, cause, is_left_out, has_returned)

    def among(self, members: Collection[PeerId]) -> dict[PeerId, RecentWeights]:
        """Return the recent weights of those `members` that have had a turn."""
        found = {peer: self.of(peer) for peer in self._turns if peer in members}
        return {peer: recent for peer, recent in found.items() if recent is not None}

    def is_apart(self, members: Collection[PeerId]) -> bool:
        """Return whether the local model differs from those of the `members`, because it gets too little of them."""
        if self.rounds_without_mix >= MIN_ROUNDS:
            return True
        others = [recent for peer, recent in self.among(members).items() if peer != self._own_id]
        got, due = sum(one.got for one in others), sum(one.due for one in others)
        return got < MIN_PART * due and any(one.is_left_out for one in others)


def mix_shares(
    ready: RoundReady,
    weighed: Mapping[PeerId, ModelWeight],
    *,
    own_id: PeerId,
    due: Mapping[PeerId, float],
    linked: Collection[PeerId],
) -> dict[PeerId, MixShare]:
    """Return the turns in an exchange of the protocol `rounds`.

    `due` has the weights of this device and of each neighbour. `weighed` has the models that the mixing rule has seen.
    """
    turns = {
        peer: MixShare(due[peer], 0.0, WeightLossCause.LATE if peer in linked else WeightLossCause.UNLINKED)
        for peer in due
    }
    for slot in ready.slots:
        turns[slot.peer] = _mix_share(due[slot.peer], weighed.get(slot.peer), is_late=slot.age_rounds > 0)
    own_weight = max(0.0, 1.0 - sum(one.got for one in weighed.values()))
    is_catching_up = ready.next_gossip_step > ready.gossip_step + 1
    own_due = due[own_id] if is_catching_up else min(due[own_id], own_weight)
    return turns | {own_id: MixShare(own_due, own_weight, WeightLossCause.BEHIND)}


def hop_shares(
    ready: RoundReady,
    missing: Collection[PeerId],
    *,
    own_id: PeerId,
    due: Mapping[PeerId, float],
    unlinked: Collection[PeerId],
) -> dict[PeerId, MixShare]:
    """Return the turns of all members in a round with several hops, whose mean lacks the models of `missing`."""
    counted = {peer: 0.0 if peer in missing else weight for peer, weight in due.items()}
    counted[own_id] = 0.0 if ready.next_gossip_step > ready.gossip_step + 1 else due[own_id]
    total = sum(counted.values()) or 1.0
    causes = dict.fromkeys(unlinked, WeightLossCause.UNLINKED) | {own_id: WeightLossCause.BEHIND}
    return {peer: MixShare(due[peer], counted[peer] / total, causes.get(peer, WeightLossCause.LATE)) for peer in due}


def _mix_share(due: float, weighed: ModelWeight | None, *, is_late: bool) -> MixShare:
    if weighed is None:
        return MixShare(due, 0.0, WeightLossCause.TOO_FEW)
    if not is_late:  # the mixing weights may give it less on purpose, as Metropolis weights do with a hub
        due = min(due, weighed.planned)
    return MixShare(
        due, weighed.got, WeightLossCause.REJECTED if weighed.got < weighed.planned else WeightLossCause.LATE
    )
