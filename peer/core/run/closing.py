"""The rounds of a device whose script has left its loop. They have no local steps. It does no I/O.

    a neighbour still trains     start a round when that neighbour has published its snapshot
    no neighbour trains          mix until the models agree
    the models agree             start a round only if a neighbour waits for it

Such a device must not run ahead, because a neighbour that catches up would lose its local steps.

If each mix has the steps of all members and gives all the same model, they end after the same round instead: the second
one without any steps. Each judges their agreement slightly differently, and a further round would change the last bits.
If the model is sent in pieces, each piece needs these rounds.

Under `modest`, `pairs` and `pushes`, the models never become equal, so the code after the loop gets the version.
"""

import math
from collections.abc import Sequence, Set
from typing import NamedTuple

from peer.core.messages import PeerId
from peer.core.run.loops import Loops
from peer.core.run.roll import FIFTH

CONSENSUS_DISTANCE = 1e-3  # mean of ||v - x|| / ||x|| over the neighbours
MAX_QUIET_ROUNDS = 20  # compressed or personal models never agree
QUIET_ROUNDS = 2  # a script that has ended early takes back its last pull in the second one
MOST_ROWS, LONG_WAIT = 2 / 3 - 1e-9, 20  # if so many rows are unreachable, the last lines wait that many times as long


class Sender(NamedTuple):
    """A neighbour whose model the next mix needs."""

    gossip_step: int
    trains: bool | None  # as in `StepCounts.trains`


class ClosingRounds:
    """With `needs_last_round`, a merge follows the rounds, so the models never agree earlier.

    With `has_partners`, the neighbours change in each round, so the device cannot wait for them. With
    `sees_all_steps`, the manifests of a mix have the steps of all members.
    """

    def __init__(self, *, needs_last_round: bool, has_partners: bool, sees_all_steps: bool = False) -> None:
        self.last_step: int | None = None  # the last gossip step without local steps
        self.has_partners = has_partners
        self._needs_last_round = needs_last_round
        self._sees_all_steps = sees_all_steps
        self._all_steps = -1  # in the newest mix
        self._num_quiet = 0  # rounds in a row in which no site has trained
        self._is_settled = False

    @property
    def models_agree(self) -> bool:
        return self._is_settled and not self._needs_last_round

    def note_loop(self) -> None:
        """Record that the script is in its loop. One that has gone back trains again."""
        self.last_step, self._is_settled = None, False

    def note_final(self, gossip_step: int) -> None:
        """Record that all scripts have ended before `gossip_step`, with the same model."""
        if not self._needs_last_round:
            self.last_step, self._is_settled = gossip_step - 1, True

    def note_all_steps(self, steps: int) -> None:
        """Record the sum of the steps in a mix."""
        if self._sees_all_steps:
            self._num_quiet = self._num_quiet + 1 if steps == self._all_steps else 0
            self._all_steps = steps

    def note_round(self, senders: Sequence[Sender], disagreement: float, num_pieces: int) -> None:
        """Judge the models after a round without local steps."""
        has_sent_all = self._num_quiet >= QUIET_ROUNDS * num_pieces
        if self._sees_all_steps:
            self._is_settled = has_sent_all
        elif any(sender.trains is not False for sender in senders):
            self._num_quiet, self._is_settled = 0, False
        else:
            self._num_quiet += 1
            are_close = disagreement < CONSENSUS_DISTANCE and (has_sent_all or num_pieces == 1)
            self._is_settled = are_close or self._num_quiet >= MAX_QUIET_ROUNDS

    def is_due(self, senders: Sequence[Sender], gossip_step: int, *, is_awaited: bool, all_have_ended: bool) -> bool:
        """Return whether `gossip_step` starts now. The first one does, and shows that this device has stopped.

        The steps of a sum also grow if a site returns to it. So the posts decide if `all_have_ended`.
        """
        if self.last_step is None:
            return True
        if self.models_agree:
            return is_awaited
        if self.has_partners:
            return True
        if not all_have_ended and any(sender.trains for sender in senders):
            return any(sender.gossip_step >= gossip_step for sender in senders if sender.trains is not False)
        steps = [sender.gossip_step for sender in senders]
        return min(steps, default=math.inf) >= self.last_step or max(steps) >= gossip_step


class LostWait(NamedTuple):
    """The awaited `sites` lack those whose documents are deleted."""

    sites: Set[PeerId]
    limit_s: float


class LostSites:
    """The wait of a script's last lines for sites that the run does not need. It begins at `now`."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._lost: set[PeerId] = set()  # since then

    def wait(self, loops: Loops, now: float) -> LostWait | None:
        """Return None after the wait.

        A site that has returned is still awaited until its loop ends, because it may yet call the others back.
        """
        absent = loops.shares.keys() - loops.online if loops.lacking is None else loops.lacking
        self._lost |= absent
        absent = absent | (self._lost & loops.positions.keys() & loops.shares.keys())
        awaited = {peer for peer in absent - loops.failing - loops.released if not loops.is_over(peer)}
        share = math.fsum(loops.marked(awaited).values())
        limit_s = loops.last_wait_s * (LONG_WAIT if share >= MOST_ROWS else 1)
        return LostWait(awaited, limit_s) if share >= FIFTH and now < self._began_at + limit_s else None
