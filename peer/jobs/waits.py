"""Describes a running job's wait at one site, for all members. It does no I/O.

Each `Wait` appears with its detail, unless one of the two tables names it.
"""

from peer.core.jobs.posts import MAX_WAIT
from peer.core.jobs.queue import PATIENCE_S
from peer.status.waiting import Wait, Waiting
from peer.versions.until_done import QUIET_S

LAST_LINES = "the end of the script's last lines"

UNPOSTED = (
    *(Wait.NEXT_ROUND, Wait.TURN, Wait.EXCHANGES, Wait.SLOWER_SCRIPTS, Wait.FIRST_NEIGHBOUR),  # in each round
    *(Wait.NEWS, Wait.VERSION_TO_MEASURE),  # the job is about to end
    *(Wait.PLATEAU, Wait.CORRECTION, Wait.MEMORY, Wait.TRAINER_RESTART),  # records can cause these
    *(Wait.CONSENT, Wait.CONDITION),  # these concern only the operator
)

WITHOUT_DETAIL = {Wait.DISK: "the disk, which is full or fails", Wait.POOL: "a pooled value"}
"""The details of these have paths, or names that a script may have taken from its records."""


def public_words(wait: Waiting) -> str:
    """Return the words after "waits for" that may leave the site, or ""."""
    if wait.reason in UNPOSTED:
        return ""
    return WITHOUT_DETAIL.get(wait.reason) or wait.sentence[:MAX_WAIT]


class PostedWait:
    """Keeps a post steady. A wait appears after `QUIET_S`, and its detail changes at most once in `PATIENCE_S`."""

    def __init__(self) -> None:
        self.words = ""
        self._reason = ""
        self._due_at = 0.0

    def note(self, reason: str, words: str, now: float) -> None:
        """Record the present wait. Call this regularly."""
        if reason != self._reason:
            self.words, self._reason, self._due_at = "", reason, now + QUIET_S
        elif now >= self._due_at and words != self.words:
            self.words, self._due_at = words, now + PATIENCE_S
