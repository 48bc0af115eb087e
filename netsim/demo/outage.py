"""`--kill-one`: kills one daemon of a demo, and starts it again some rounds later."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from netsim.demo.results import say
from netsim.local_swarm import LocalDaemon
from peer.status.device import Status

KILLED_FROM, AWAY_ROUNDS = 1 / 3, 8  # killed after this share of the rounds, restarted this many rounds later


class Outage:
    """The outage of `victim`, which the user knows as `name`. `note` describes the newest step."""

    def __init__(self, victim: LocalDaemon, name: str, total_rounds: int) -> None:
        self.victim = victim
        self.killed_at_round: int | None = None
        self.restarted_at_round: int | None = None
        self.note = ""
        self._name = name
        self._total_rounds = total_rounds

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
            if own >= max(1, round(self._total_rounds * KILLED_FROM)):
                self.victim.kill()
                self.killed_at_round = own
                statuses[self.victim.index] = None
                self._tell(f"was killed (SIGKILL) in round {own}; the others go on", console)
        elif self.is_down(self.victim) and highest >= min(self.killed_at_round + AWAY_ROUNDS, self._total_rounds):
            self.victim.start()
            self.restarted_at_round = highest
            self._tell(f"was started again when the others were in round {highest}", console)

    def _tell(self, event: str, console: Console) -> None:
        self.note = f"{self._name} {event}"
        if not console.is_terminal:  # a terminal shows the note below its table
            say(console, self.note)
