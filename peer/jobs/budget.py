"""The ε that a site's jobs have reserved or spent. Their sum is the site's guarantee.

    reserve ─▶ note_stop ─▶ … further starts … ─▶ settle ─▶ released, or it waits for `confirm`, or it stays spent

Each start reserves the job's whole ε. The job gets the unused part back only if each start has ended in order, without
a paid step and without a model that has left. A kill prevents that note, so it releases nothing. Members can see a
release, and so learn how early the job has ended. Therefore only `FREE_RELEASES` happen without the operator.

Only the commands that create a device open this file. A site without it cannot know what it has sent, so it counts its
budget as spent, as in `peer.store.privacy_ledger`.

A job that ends before it has counted the records costs nothing. A job that has only counted them costs 5 % of its ε.
"""

import contextlib
import math
import threading
from collections.abc import Collection, Iterator
from pathlib import Path

import msgspec

from peer.errors import ConfigError
from peer.jobs.job import Job
from peer.store.content_folder import as_store_errors
from peer.store.incarnation import TRACES
from peer.store.privacy_ledger import COUNT_SHARE, PrivacyLedger, open_ledger
from peer.store.record import read_record, write_record

BUDGET_FILE = "job-budget"  # in the state folder
ROUNDING = 1e-9  # so that three jobs of 0.1 fit into 0.3
FREE_RELEASES = 3
WHY_ASKED = "Each early end can disclose one bit about the records, so further releases need the operator."


class Accounts(msgspec.Struct, array_like=True):
    """The content of the file. The keys are the ids of jobs."""

    by_job: dict[bytes, float] = {}
    unproven_starts: dict[bytes, int] = {}  # of each job that is not settled
    unconfirmed: dict[bytes, float] = {}  # the ε that a job has used, while its release waits for the operator
    num_releases: int = 0


class JobBudget:
    """The budget in a site's state folder. Threads may share one object. Methods raise `StoreError`."""

    def __init__(self, state: Path) -> None:
        self._path = state / BUDGET_FILE
        self._lock = threading.Lock()

    def open(self) -> None:
        """Give a new device its budget. A state folder that was used may have spent one, and gets none."""
        folder = self._path.parent
        if not any((folder / name).exists() for name in (*TRACES, BUDGET_FILE)):
            with as_store_errors(folder):
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_record(self._path, Accounts())

    def close(self) -> None:
        """Give up the budget of a copied device, because the original may spend it too."""
        self._path.unlink(missing_ok=True)

    def accounts(self) -> Accounts | None:
        """Return None if the file is lost."""
        return read_record(self._path, Accounts)

    def left(self, limit: float, without: bytes = b"") -> float:
        """Return the ε that is neither reserved nor spent, by any job but that with the id `without`."""
        if (accounts := self.accounts()) is None:
            return 0.0
        return max(0.0, limit - math.fsum(one for key, one in accounts.by_job.items() if key != without))

    def has_paid_only_for(self, jobs: Collection[bytes]) -> bool:
        """Return whether the budget proves that no other job has used any ε."""
        accounts = self.accounts()
        return accounts is not None and all(key in jobs for key, one in accounts.by_job.items() if one)

    def objection(self, job: Job, limit: float) -> str:
        """Return why a site with this limit declines a job, or "". The limit 0 is none."""
        if not limit:
            return ""
        epsilon = job.swarm.privacy.epsilon
        if not epsilon:
            return "it runs only jobs with --epsilon"
        left = self.left(limit, without=job.id)
        return f"the job needs ε = {epsilon:g}, and {left:.3g} is left" if epsilon > left + ROUNDING else ""

    def reserve(self, job: Job, job_state: Path) -> None:
        """Record a start durably. The first one opens the ledger in the job's state folder."""
        if not (epsilon := job.swarm.privacy.epsilon):
            return
        with self._changing() as accounts:
            if accounts is None:
                return
            if job.id not in accounts.by_job:
                open_ledger(job_state)
            may_be_released = accounts.by_job.get(job.id, 0.0) < epsilon or job.id in accounts.unconfirmed
            if may_be_released or job.id in accounts.unproven_starts:
                accounts.unproven_starts[job.id] = accounts.unproven_starts.get(job.id, 0) + 1
            accounts.unconfirmed.pop(job.id, None)
            accounts.by_job[job.id] = epsilon

    def note_stop(self, job: Job, job_state: Path) -> None:
        """Record that a start has ended in order, and that no model has left."""
        with self._changing() as accounts:
            if accounts is not None and job.id in accounts.unproven_starts and _used(job, job_state) is not None:
                accounts.unproven_starts[job.id] -= 1

    def settle(self, job: Job, job_state: Path) -> None:
        """Decide what a job has cost. It has ended at this site, and does not run."""
        with self._changing() as accounts:
            if accounts is None or accounts.unproven_starts.pop(job.id, None) != 0:
                return
            if (used := _used(job, job_state)) is None:
                return
            accounts.unconfirmed[job.id] = used
            if accounts.num_releases < FREE_RELEASES:
                _release(accounts, job.id)

    def confirm(self, job: Job, name: str) -> None:
        """Release a job's unused ε by the operator's word. Raises `ConfigError` if none waits for that."""
        with self._changing() as accounts:
            if accounts is None or job.id not in accounts.unconfirmed:
                raise ConfigError(f"job {name} has no unused ε that waits for a release")
            _release(accounts, job.id)

    @contextlib.contextmanager
    def _changing(self) -> Iterator[Accounts | None]:
        with self._lock:
            accounts = self.accounts()
            before = msgspec.msgpack.encode(accounts)
            yield accounts
            if accounts is not None and msgspec.msgpack.encode(accounts) != before:
                write_record(self._path, accounts)


def _release(accounts: Accounts, job_id: bytes) -> None:
    accounts.by_job[job_id] = accounts.unconfirmed.pop(job_id)
    accounts.num_releases += 1


def _used(job: Job, job_state: Path) -> float | None:
    """Return the ε of a job whose ledger has no step, or else None.

    A count costs its share of the job's ε. A script may choose a smaller one, but members could read that number.
    """
    ledger = PrivacyLedger.read(job_state)
    if ledger is None or ledger.steps:
        return None
    return 0.0 if ledger.plan is None else COUNT_SHARE * job.swarm.privacy.epsilon
