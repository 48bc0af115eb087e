"""A job's version, for the members that were not there at its end: an offline site, or a submitter without data.

They get the version log, the model, and what an export needs besides. Nothing in that describes a single site's data,
beyond the figures that all sites of the job have.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from peer.config.swarm_file import swarm_id
from peer.core.jobs.posts import JobResult, mark_of
from peer.core.messages import PeerId, decoded_in_threads
from peer.core.pooling.results import PoolResult
from peer.core.versions.log import Provisional, Version, VersionLog
from peer.errors import NetError
from peer.identity import public_key_of, verify
from peer.jobs.job import Job, digest_of
from peer.script.files import LAYOUT_COPIES, ScriptLayout, find_layout
from peer.status.versions import VersionRow
from peer.store.content_folder import as_store_errors, make_private
from peer.store.pooled import PoolRecord, read_pooled
from peer.store.record import write_record
from peer.store.state_files import POOLED_FILE
from peer.system.atomic import atomic_write
from peer.versions.ledger import LEDGER_FILE, Ledger, Partners, SavedMetrics, SavedVersions, read_ledger
from peer.versions.origin import recorded_features, recorded_optimizers

RESULT_FILE = "job-result"  # in the job's state folder
MAX_RESULT_BYTES = 64 * 1024**2


@decoded_in_threads
class ResultFile(msgspec.Struct, frozen=True, array_like=True):
    """All of a result but its model."""

    job: bytes
    entries: tuple[tuple[bytes, bytes], ...]
    provisionals: tuple[Provisional, ...]
    layout: ScriptLayout | None
    pooled: tuple[PoolResult, ...]
    used: frozenset[str] | None  # as in `PoolRecord`
    metrics: tuple[SavedMetrics, ...] = ()
    features: dict[str, float] | None = None  # of the method, as in `Stint`; None: unknown
    optimizers: tuple[str, ...] = ()  # only their classes, because a rate can follow a site's data


class Result(NamedTuple):
    """A checked result file, and the version in it that commands use."""

    content: bytes
    file: ResultFile
    version: Version


def saved_versions(state: Path) -> SavedVersions:
    """Return the versions in a job's state folder."""
    ledger = read_ledger(state)
    return SavedVersions(state, ledger.log(PeerId("")), ledger, is_job=True)


def version_row(state: Path) -> VersionRow | None:
    """Return the version that an export of a job has."""
    saved = saved_versions(state)
    return saved.row(saved.current) if saved.current else None


def is_vouched_for(log: VersionLog, version: Version, job: Job) -> bool:
    """Return whether most of the sites that a job needs have signed a version. So no single site can invent one."""
    signed = swarm_id(job.swarm)
    signers = [
        peer
        for peer, one in log.evaluations(version).items()
        if peer in job.together and one.model == version.model
        if verify(public_key_of(peer), one.signed_part(signed), one.signature)
    ]
    return 2 * len(signers) > job.min_sites


def local_result(job: Job, state: Path) -> Result | None:
    """Describe the version in a job's state folder, if it has one."""
    ledger, saved = read_ledger(state), saved_versions(state)
    if saved.current is None:
        return None
    layout = find_layout(state / "snapshots", saved.space_of(saved.current)) if job.is_script else None
    pooled = read_pooled(state)
    public = layout and layout.public
    features = recorded_features(saved, saved.current)
    optimizers = recorded_optimizers(saved, saved.current)
    file = ResultFile(
        job.id,
        ledger.entries,
        ledger.provisionals,
        public,
        pooled.results,
        pooled.used,
        ledger.metrics,
        features,
        optimizers,
    )
    return Result(msgspec.msgpack.encode(file), file, saved.current)


def saved_result(state: Path) -> ResultFile | None:
    """Return the result in a job's state folder, or None without a readable one."""
    try:
        return msgspec.msgpack.decode((state / RESULT_FILE).read_bytes(), type=ResultFile)
    except OSError, ValueError:
        return None


def read_result(content: bytes, job: Job, posted: JobResult) -> Result:
    """Check another member's result file against its post. Raises `NetError`."""
    try:
        file = msgspec.msgpack.decode(content, type=ResultFile)
        log = Ledger(file.entries, provisionals=file.provisionals).log(PeerId(""))
    except (ValueError, RecursionError) as error:
        raise NetError(f"the job's result is invalid: {error}") from None
    version = log.default
    if file.job != job.id or version is None or mark_of(version.sha256) != posted.model:
        raise NetError("the job's result has another version than its post")
    if not is_vouched_for(log, version, job):
        raise NetError("too few sites have signed the job's result")
    return Result(content, file, version)


def adopt(result: Result, state: Path) -> None:
    """Make another member's result the version of a job's state folder, which has its model already."""
    file = result.file
    if file.layout is not None and find_layout(state / "snapshots", file.layout.space.space_hash) is None:
        with as_store_errors(state):
            make_private(state / LAYOUT_COPIES)
        write_record(state / LAYOUT_COPIES / file.layout.space.space_hash.hex(), file.layout)
    if file.pooled:
        write_record(state / POOLED_FILE, PoolRecord(file.pooled, used=file.used))
    ledger = replace(read_ledger(state), entries=file.entries, provisionals=file.provisionals, rolled_back_to=0)
    write_record(state / LEDGER_FILE, replace(ledger, metrics=(*file.metrics, *ledger.metrics)))


def add_metrics(state: Path, added: SavedMetrics) -> None:
    """Add a site's metrics to the ledger in a job's state folder."""
    ledger = read_ledger(state)
    write_record(state / LEDGER_FILE, replace(ledger, metrics=(*ledger.metrics, added)))


def keep(result: Result, job: Job, state: Path) -> JobResult:
    """Save the result file, make its version the one that commands use, and return its post."""
    write_record(state / LEDGER_FILE, replace(read_ledger(state), partners=Partners()))
    atomic_write(state / RESULT_FILE, result.content)
    row = saved_versions(state).row(result.version)
    is_poor = bool(row.flaw) or (row.is_partial and row.members < job.min_sites)
    return JobResult(row.members, mark_of(result.version.sha256), is_poor, digest_of(result.content))
