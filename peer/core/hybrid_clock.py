"""A hybrid logical clock, which follows the majority of the members when this device's clock is wrong.

A timestamp is one integer: Unix milliseconds shifted by `LOGICAL_BITS`, plus a counter, which may harmlessly overflow
into the milliseconds. After receiving a timestamp, a device issues only later ones. So an effect is always later than
its cause [Kulkarni, Demirbas, Madappa, Avva, Leone 2014, Logical Physical Clocks, figure 5].

The paper assumes bounded skew. Here a peer may lie, so timestamps more than `MAX_SKEW_MS` ahead are not accepted.
That would isolate a device with a wrong clock. So linked devices vote on the time (`ClockVotes`), and each adds a
*correction* to its wall clock. The correction outlasts the links, until the wall clock is set.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from peer.core.messages import PeerId

TOLERANCE_MS = 10_000  # smaller differences between clocks are ignored
MAX_HOPS = 8  # a forwarded time expires after this number of links, as in RIP
LOGICAL_BITS = 11  # leaves 42 bits of a `Count` for milliseconds, which last until the year 2109
MAX_SKEW_MS = 60_000  # NTP is accurate to a second, and a clock set by hand to a minute
LATEST_MS = 2**42 - 2**32  # some weeks before timestamps overflow a `Count`, so later clocks are ignored
JUMP_MS = 1000  # wall clock and steady clock drift apart by less than this between two readings


class ClockReport(NamedTuple):
    """A peer's report of its clock. Times are Unix milliseconds on the wire, and relative to the steady clock here."""

    wall_ms: int
    is_set: bool = False  # the clock is known to be synchronised (NTP)
    time_ms: int = 0  # the corrected time that the peer uses
    num_clocks: int = 0  # clocks that voted on that time
    num_hops: int = 0  # distance to the device that held the vote

    def plus(self, ms: int) -> ClockReport:
        """Return the report with both times shifted."""
        return self._replace(wall_ms=self.wall_ms + ms, time_ms=self.time_ms + ms)

    def differs(self, other: ClockReport) -> bool:
        """Return whether the change from `other` is worth reporting."""
        moved_ms = max(abs(self.wall_ms - other.wall_ms), abs(self.time_ms - other.time_ms))
        return moved_ms > TOLERANCE_MS or self._weight != other._weight

    @property
    def _weight(self) -> tuple[bool, int, int]:
        """The fields that affect the votes of others. Three clocks are enough to outvote one."""
        return self.is_set, self.num_hops, min(self.num_clocks, 3)


class AgreedTime(NamedTuple):
    """The result of a vote."""

    time_ms: int
    num_clocks: int = 1
    num_hops: int = 0
    is_sure: bool = True  # False if two clocks disagree and either could be wrong


class ClockVotes:
    """Chooses the time from the reports of linked peers. The first rule that applies wins:

    1. More than half of the visible wall clocks, including the local one, agree within `TOLERANCE_MS`.
    2. A peer sees more clocks. Its time is adopted, and forwarded over at most `MAX_HOPS` links.
    3. The median of the synchronised clocks, or of all if none is synchronised. Two devices that already use the same
       time keep it. Otherwise the later clock wins, because a clock without a battery starts in the past.

    Both ends of a link decide alike, so they accept each other's entries even if both are wrong. An attacker with
    half of a device's links can set its time.
    """

    def __init__(self) -> None:
        self.reports: dict[PeerId, ClockReport] = {}

    def shift(self, ms: int) -> None:
        """Adjust the reports after the steady clock was suspended for `ms`."""
        self.reports = {peer: report.plus(ms) for peer, report in self.reports.items()}

    def agree(self, own: ClockReport, *, is_sure: bool) -> AgreedTime:
        """Hold the vote. `own` is the local report, and `is_sure` is from the previous result."""
        votes = [own, *self.reports.values()]
        median_ms = _median(votes)
        if 2 * _num_near(votes, median_ms) > len(votes):
            return AgreedTime(median_ms, len(votes))
        seen = self._settle(own, votes, is_sure=is_sure)
        least = max(3, len(votes))  # with only two clocks, both ends see the same
        options = [seen] + [
            AgreedTime(report.time_ms, report.num_clocks, report.num_hops + 1)
            for report in self.reports.values()
            if report.num_clocks >= least and report.num_hops + 1 < MAX_HOPS
        ]
        best = max(options, key=lambda agreed: (agreed.num_clocks, agreed.time_ms))
        if best is not seen and _is_near(best.time_ms, seen.time_ms):
            return seen._replace(is_sure=True)
        return min((one for one in options if _is_near(one.time_ms, best.time_ms)), key=lambda one: one.num_hops)

    def _settle(self, own: ClockReport, votes: Sequence[ClockReport], *, is_sure: bool) -> AgreedTime:
        """Apply rule 3."""
        kept = [vote for vote in votes if vote.is_set]
        if len(votes) > 2:
            return AgreedTime(_median(kept or votes), len(votes))
        if not kept and _is_near(votes[1].time_ms, own.time_ms):
            return AgreedTime(own.time_ms, len(votes), is_sure=is_sure)
        median_ms = _median(kept or votes)
        is_right = [_is_near(vote.wall_ms, median_ms) for vote in votes if vote.is_set] == [True]
        return AgreedTime(median_ms, len(votes), is_sure=is_right)

    def ahead_ms(self, wall_ms: int, agreed: AgreedTime) -> int:
        """Return the lead of the local wall clock over the agreed time, or over the peer's clock if unsure."""
        if agreed.is_sure:
            return wall_ms - agreed.time_ms
        return max((wall_ms - report.wall_ms for report in self.reports.values()), key=abs, default=0)


def _median(votes: Sequence[ClockReport]) -> int:
    """Return the median. Of two middle values, choose the one that more clocks agree with."""
    walls = sorted(vote.wall_ms for vote in votes)
    middle = (walls[(len(walls) - 1) // 2], walls[len(walls) // 2])
    return max(middle, key=lambda ms: (_num_near(votes, ms), ms))


def _num_near(votes: Sequence[ClockReport], ms: int) -> int:
    return sum(_is_near(vote.wall_ms, ms) for vote in votes)


def _is_near(one_ms: int, other_ms: int) -> bool:
    return abs(one_ms - other_ms) <= TOLERANCE_MS


class HybridClock:
    """The clock of one device.

    `wall_ms` returns Unix milliseconds and may jump in both directions. `steady_ms` never jumps, but may stop while the
    device sleeps. `is_set` returns whether the wall clock is known to be synchronised.

    After a correction, earlier entries have wrong timestamps. `peer.state.journal` uses `stepped_ms` to redate them.
    """

    def __init__(
        self,
        wall_ms: Callable[[], int],
        steady_ms: Callable[[], int] | None = None,
        *,
        is_set: Callable[[], bool] = lambda: False,
    ) -> None:
        self.stepped_ms = 0  # sum of all jumps of the corrected time
        self.missed_ms = 0  # the part of it that really passed before `resume`, according to peers
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms or wall_ms
        self._is_set = is_set
        self._lead_ms = wall_ms() - self._steady_ms()  # wall clock minus steady clock
        self._correction_ms = 0
        self._is_resumed = False  # resumed, and no peer has reported its time since
        self._is_sure = False  # the last vote was conclusive
        self._votes = ClockVotes()
        self._agreed = AgreedTime(self._lead_ms)
        self._last_report = self._local_report()
        self._newest = 0  # the last timestamp, possibly from an earlier run

    def resume(self, newest: int) -> None:
        """Continue after `newest`, the last timestamp of an earlier run, even if the wall clock is behind it.

        Linked peers will reveal whether that run's clock was ahead or this one's is behind.
        """
        if self.is_ahead(newest):
            self._correction_ms += unix_ms(newest) - self.now_ms()
            self._is_resumed = True
        self._newest = max(self._newest, newest)

    def timestamp(self) -> int:
        """Return a timestamp later than all that were issued or received.

        Timestamps decrease only if the corrected time is set back by more than `MAX_SKEW_MS`.
        """
        if self.is_ahead(self._newest):
            self._newest = 0
        self._newest = max(self._newest + 1, self.now_ms() << LOGICAL_BITS)
        return self._newest

    def is_ahead(self, at: int) -> bool:
        """Return whether a timestamp is too far in the future to accept yet."""
        return unix_ms(at) > self.now_ms() + MAX_SKEW_MS

    def observe(self, at: int) -> bool:
        """Receive a remote timestamp. Return False and ignore it if it is too far ahead."""
        if self.is_ahead(at):
            return False
        self._newest = max(self._newest, at)
        return True

    def now_ms(self) -> int:
        """Return the corrected time in Unix milliseconds."""
        self._detect_jump()
        return min(max(0, self._steady_ms() + self._lead_ms + self._correction_ms), LATEST_MS)

    # Reports of linked peers -----------------------------------------------------------------------------------------

    def compare(self, peer: PeerId, report: ClockReport) -> None:
        """Record a linked peer's report and vote again."""
        if max(report.wall_ms, report.time_ms) > LATEST_MS:
            return
        self._detect_jump()
        report = report.plus(-self._steady_ms())
        if self._is_resumed:
            self.missed_ms = max(0, report.time_ms - self._lead_ms - self._correction_ms)
            self._is_resumed = False
        self._votes.reports[peer] = report
        self._agree()

    def forget(self, peer: PeerId) -> None:
        self._detect_jump()
        self._votes.reports.pop(peer, None)
        self._agree()

    def own_report(self) -> ClockReport:
        """Return the report for linked peers."""
        self._detect_jump()
        return self._local_report().plus(self._steady_ms())._replace(time_ms=self.now_ms())

    def has_news(self) -> bool:
        """Return whether the report has changed notably since the previous call."""
        self._detect_jump()
        before, self._last_report = self._last_report, self._local_report()
        return self._last_report.differs(before)

    def fault(self) -> ClockFault | None:
        """Return the error of the wall clock according to linked peers, or None if it is right."""
        self._detect_jump()
        if self._votes.reports:
            ahead_ms = self._votes.ahead_ms(self._lead_ms, self._agreed)
        else:
            ahead_ms = -self._correction_ms if self._is_sure else 0
        return ClockFault(ahead_ms, self._is_sure) if abs(ahead_ms) > MAX_SKEW_MS else None

    def _local_report(self) -> ClockReport:
        agreed, time_ms = self._agreed, self._lead_ms + self._correction_ms
        return ClockReport(self._lead_ms, self._is_set(), time_ms, agreed.num_clocks, agreed.num_hops)

    def _agree(self) -> None:
        """Adopt the result of the vote. Without links, keep the correction."""
        if not self._votes.reports:
            self._agreed = AgreedTime(self._lead_ms)
        else:
            self._agreed = self._votes.agree(self._local_report(), is_sure=self._is_sure)
            self._is_sure = self._agreed.is_sure
            self._correct(self._agreed.time_ms - self._lead_ms)

    def _correct(self, correction_ms: int) -> None:
        """Set the correction, ignoring changes within the tolerance."""
        if abs(correction_ms) <= TOLERANCE_MS:
            correction_ms = 0
        elif abs(correction_ms - self._correction_ms) <= TOLERANCE_MS:
            return
        self.stepped_ms += correction_ms - self._correction_ms
        self._correction_ms = correction_ms

    def _detect_jump(self) -> None:
        lead_ms = self._wall_ms() - self._steady_ms()
        jump_ms, self._lead_ms = lead_ms - self._lead_ms, lead_ms
        if abs(jump_ms) <= JUMP_MS:
            return
        if jump_ms > 0 and abs(jump_ms - self._correction_ms) > MAX_SKEW_MS:
            self._votes.shift(jump_ms)  # the device slept, and the steady clock stopped
        else:  # the wall clock was set, which may replace a part of the correction
            before_ms = self._correction_ms
            self._correction_ms = _remaining_correction(before_ms, jump_ms)
            self.stepped_ms += jump_ms + self._correction_ms - before_ms
        self._agree()


def _remaining_correction(correction_ms: int, jump_ms: int) -> int:
    """Return the correction that remains after a jump of the wall clock."""
    if correction_ms * jump_ms > 0:
        correction_ms -= min(correction_ms, jump_ms, key=abs)
    return correction_ms if abs(correction_ms) > TOLERANCE_MS else 0


class ClockFault(NamedTuple):
    """The local wall clock is wrong. Unless `is_sure`, the only linked peer's clock may be the wrong one."""

    ahead_ms: int  # negative: behind
    is_sure: bool


def unix_ms(at: int) -> int:
    """Convert a timestamp to Unix milliseconds."""
    return at >> LOGICAL_BITS
