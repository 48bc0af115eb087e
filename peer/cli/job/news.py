"""Prints the news of the jobs that `job wait` waits for."""

import math
import time
from collections.abc import Sequence

import click

from peer.cli.job.site import Site
from peer.cli.job_progress import with_progress
from peer.cli.job_view import news_lines
from peer.jobs.records import JobRecord
from peer.quoting import escape_unprintable

STEADY_S = 2.0  # a job passes through shorter waits while its sites' posts arrive
FIRST_PAUSE_S, LONGEST_PAUSE_S = 5.0, 300.0  # between two reports of the progress


class JobNews:
    """Prints each lasting change of the state. It prints the progress ever more rarely, so that a log stays short."""

    def __init__(self, site: Site, name: str) -> None:
        self._site = site
        self._name = name
        self._state = self._shown_state = ""
        self._state_since = self._shown_since = self._looked_at = -math.inf
        self._shown: list[str] = []

    def show(self, unended: Sequence[JobRecord]) -> None:
        """Call this regularly. Of a search, it shows the job that trains, or else the oldest one."""
        now = time.monotonic()
        record = min(unended, key=lambda one: one.row.state != "training", default=None)
        state = news_lines(record.row)[0] if record else f"{self._name}: it has not arrived yet"
        if state != self._state:
            self._state, self._state_since = state, now
        if state != self._shown_state:
            if self._shown_state and now < self._state_since + STEADY_S:
                return
            self._shown_state, self._shown_since = state, now
        elif now < self._looked_at + min(LONGEST_PAUSE_S, FIRST_PAUSE_S + (now - self._shown_since) / 10):
            return
        self._looked_at = now
        lines = news_lines(with_progress(self._site.peer, record).row) if record else [state]
        if lines not in (self._shown, self._shown[:1]):
            click.echo("\n".join(map(escape_unprintable, lines)), err=True)
        self._shown = lines
