"""`--kill-one`: kills one daemon of a demo, and starts it again some rounds later, or when the others wait."""

from collections.abc import Sequence
from time import monotonic

from rich.console import Console

from netsim.demo.results import say
from netsim.local_swarm import LocalDaemon
from netsim.standstill import Standstill, waits_for_site
from peer.status.device import Status

KILLED_FROM, AWAY_ROUNDS = 1 / 3, 8  # killed after this share of the rounds, restarted this many rounds later
KILLED_IN, AWAY_S = 3, 5.0  # if the number of rounds is unknown, because a script may end at any time
SCRIPT_INTERVAL_S = 1.0  # between two rounds, because a small script would otherwise end before the kill or the return


class KillOne:
    """Kills and restarts `victim`, which the user knows as `name`. `note` describes the newest step.

    `total_rounds` is 0 if it is unknown.
    """

    def __init__(self, victim: LocalDaemon, name: str, total_rounds: int) -> None:
        self.victim = victim
        self.killed_at_round: int | None = None
        self.restarted_at_round: int | None = None
        self.note = ""
        self._name = name
        self._total_rounds = total_rounds
        self._kill_round = max(1, round(total_rounds * KILLED_FROM)) if total_rounds else KILLED_IN
        self._killed_s = 0.0
        self._standstill = Standstill()

    def is_down(self, daemon: LocalDaemon) -> bool:
        """Return whether `daemon` was killed and has not been started again."""
        return daemon is self.victim and self.killed_at_round is not None and self.restarted_at_round is None

    def is_behind(self, statuses: Sequence[Status | None]) -> bool:
        """Return whether the victim was killed and has not caught up yet."""
        if self.restarted_at_round is None:
            return self.killed_at_round is not None
        status = statuses[self.victim.index]
        return status is None or status.round < self.restarted_at_round

    def advance(self, statuses: list[Status | None], console: Console) -> None:
        """Kill or start the victim if its round has come. A kill removes its entry in `statuses`."""
        rounds = [0 if status is None else status.round for status in statuses]
        own, highest = rounds[self.victim.index], max(rounds)
        if self.killed_at_round is None:
            if own >= self._kill_round:
                self.victim.kill()
                self.killed_at_round = own
                self._killed_s = monotonic()
                statuses[self.victim.index] = None
                self._tell(f"was killed (SIGKILL) in round {own}", console)
        elif self.is_down(self.victim):
            others = [status for place, status in enumerate(statuses) if place != self.victim.index]
            if self._standstill.has_lasted(others, monotonic()) or self._is_over(
                highest - self.killed_at_round, highest
            ):
                self.victim.start()
                self.restarted_at_round = highest
                were = "waited for it" if any(map(waits_for_site, others)) else "were"
                self._tell(f"was started again when the others {were} in round {highest}", console)

    def _is_over(self, missed_rounds: int, highest: int) -> bool:
        is_late = highest >= self._total_rounds if self._total_rounds else monotonic() > self._killed_s + AWAY_S
        return missed_rounds >= AWAY_ROUNDS or is_late

    def _tell(self, event: str, console: Console) -> None:
        self.note = f"{self._name} {event}"
        if not console.is_terminal:  # a terminal shows the note below its table
            say(console, self.note)
