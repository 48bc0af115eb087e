"""Collects the facts of a job for its report and its export."""

from pathlib import Path

from peer.jobs.results import saved_result
from peer.jobs.sent_files import hashes_in
from peer.status.jobs import JobRow
from peer.versions.origin import JobFacts


def facts_of(row: JobRow, state: Path) -> JobFacts:
    """Describe the job with this state folder. One that ended before 0.12.0 has no hashes and no features."""
    result = saved_result(state)
    return JobFacts(
        name=row.name,
        id=row.id,
        command=row.command,
        sha256=hashes_in(state),
        features=result.features if result else None,
        optimizers=result.optimizers if result else (),
    )
