"""The invariants that are checked while a world runs."""

from collections.abc import Mapping, Sequence

from netsim.virtual.event_queue import EventQueue
from netsim.virtual.model_interface import ReceivedSlot, Version
from peer.core.rounds.snapshots import RoundReady
from peer.errors import MurmurationError

SLACK_S = 1e-6
MAX_JUMP = 1e-5  # of the conserved sum's relative drift, between two checks
MAX_IMBALANCE = 1e-3  # in all: the rounding errors of float32 add up over thousands of exchanges


class InvariantError(MurmurationError):
    """An invariant is broken, which is a bug in the simulated code or in the simulator."""


class InvariantChecker:
    """Checks the invariants of the daemon's design during a run. A violation raises an error that names `run`.

        admitted    a peer mixes only the newest snapshot of an author that it has admitted
        newest      a mix has at most one snapshot of each author, and none older than one mixed before
        alive       an online peer ends its round no later than its local steps and its deadline
        balanced    `pairs` and `pushes` conserve their sum over all peers, online or not, and all messages

    With `in_step`, a peer may mix an author's snapshot of this round although newer ones have arrived.
    """

    def __init__(self, run: str, queue: EventQueue, names: Sequence[str], *, in_step: bool = False) -> None:
        self._run = run
        self._off = 0.0  # the drift at the last check
        self._queue = queue
        self._names = names
        self._admitted: list[dict[int, list[Version]]] = [{} for _ in names]  # per peer: author -> newest admitted
        self.in_step = in_step
        self._newest: list[dict[int, int]] = [{} for _ in names]  # per peer: author -> seq mixed last

    def checked(self, peer: int, author: int, version: Version, reason: str) -> None:
        """Record the result of a snapshot's check at `peer`."""
        if not reason:
            several = self._admitted[peer].setdefault(author, [])
            several.append(version)
            if not self.in_step:
                del several[:-1]

    def forget(self, peer: int) -> None:
        """Forget the snapshots of a peer that goes offline."""
        self._admitted[peer].clear()

    def mixed(self, peer: int, ready: RoundReady, received: Sequence[ReceivedSlot]) -> None:
        """Check a mix."""
        admitted, newest = self._admitted[peer], self._newest[peer]
        previous = -1
        for slot in received:
            author = slot.author
            if author <= previous:
                self._fail(peer, f"round {ready.gossip_step}: author {author} has two snapshots in one mix")
            previous = author
            if slot.version not in admitted.get(author, ()):
                self._fail(peer, f"round {ready.gossip_step}: snapshot {slot.version} of {author} was never admitted")
            if slot.seq < newest.get(author, -1) and slot.share is None:  # a restarted peer repeats its hops
                self._fail(peer, f"round {ready.gossip_step}: {author}'s snapshot is older than one mixed before")
            newest[author] = slot.seq
            if self.in_step:
                del admitted[author][: admitted[author].index(slot.version)]

    def progress(self, late_s: Mapping[int, float]) -> None:
        """Check that no peer is late. `late_s` has the result of `ExchangeProtocol.late_by` for each."""
        for peer, late in late_s.items():
            if late > SLACK_S:
                self._fail(peer, f"its round should have ended {late:.3f} s ago")

    def balance(self, off: float) -> None:
        """Check the relative drift of the conserved sum."""
        jump, self._off = abs(off - self._off), off
        if not (jump <= MAX_JUMP and off <= MAX_IMBALANCE):
            self._fail(None, f"the sum over all peers is off by {off:.2g} of itself: an exchange was half done")

    def _fail(self, peer: int | None, what: str) -> None:
        who = "" if peer is None else f"{self._names[peer]}: "
        raise InvariantError(f"{self._run}, at {self._queue.now:.6f} s: {who}{what}")
