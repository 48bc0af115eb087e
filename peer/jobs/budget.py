"""The ε that a site's jobs have spent. A job pays its whole ε before its first start, and the sum is the guarantee.

Only the commands that create a device open this file. A site without it cannot know what it has sent, so it counts its
budget as spent, as in `peer.store.privacy_ledger`.
"""

from __future__ import annotations

import math
from pathlib import Path

import msgspec

from peer.jobs.job import Job
from peer.store.content_folder import as_store_errors
from peer.store.incarnation import TRACES
from peer.store.privacy_ledger import open_ledger
from peer.store.record import read_record, write_record

BUDGET_FILE = "job-budget"  # in the state folder
ROUNDING = 1e-9  # so that three jobs of 0.1 fit into 0.3


class _Spent(msgspec.Struct, frozen=True, array_like=True):
    by_job: dict[bytes, float] = {}


class JobBudget:
    """The budget in a site's state folder. Methods raise `StoreError`."""

    def __init__(self, state: Path) -> None:
        self._path = state / BUDGET_FILE

    def open(self) -> None:
        """Give a new device its budget. A state folder that was used may have spent one, and gets none."""
        folder = self._path.parent
        if not any((folder / name).exists() for name in (*TRACES, BUDGET_FILE)):
            with as_store_errors(folder):
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_record(self._path, _Spent())

    def close(self) -> None:
        """Give up the budget of a copied device, because the original may spend it too."""
        self._path.unlink(missing_ok=True)

    def objection(self, job: Job, limit: float) -> str:
        """Return why a site with this limit declines a job, or "". The limit 0 is none."""
        if not limit:
            return ""
        epsilon = job.swarm.privacy.epsilon
        if not epsilon:
            return "it runs only jobs with --epsilon"
        spent = read_record(self._path, _Spent)
        others = math.inf if spent is None else math.fsum(one for key, one in spent.by_job.items() if key != job.id)
        left = max(0.0, limit - others)
        return f"the job needs ε = {epsilon:g}, and {left:.3g} is left" if epsilon > left + ROUNDING else ""

    def pay(self, job: Job, job_state: Path) -> None:
        """Record a job's ε durably, and open the ledger in its state folder. A job gets only one ledger."""
        spent, epsilon = read_record(self._path, _Spent), job.swarm.privacy.epsilon
        if spent is not None and epsilon and job.id not in spent.by_job:
            open_ledger(job_state)
            write_record(self._path, _Spent({**spent.by_job, job.id: epsilon}))
