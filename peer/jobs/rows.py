"""Describes a job and its sites for users, from the queue. It does no I/O."""

import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from peer.core.jobs.posts import JobFailure, JobMetrics, SitePost, mark_of
from peer.core.jobs.queue import DROPPED, QueuedJob, QueueView
from peer.core.messages import PeerId
from peer.jobs.job import Job
from peer.quoting import listed
from peer.status.jobs import FailureRow, JobRow, JobSiteRow, JobState, SiteState
from peer.status.metrics import MetricsTable, metrics_table
from peer.status.site_metrics import metrics_row
from peer.status.versions import FLAWS, VersionRow
from peer.status.waiting import ENDS_WAIT
from peer.store.dag import root_cid

LEFT_QUEUE = "it has left the queue, because its submitter is no longer a founder, or this device was offline for long"


def first_row(job: Job, own: PeerId, submitter: str) -> JobRow:
    """Return the row of a job that has just arrived."""
    return JobRow(
        name=job.name,
        id=job.id.hex(),
        submitter=submitter,
        submitted_s=job.submitted_ms / 1000,
        program=job.program,
        command=job.command,
        options=job.options,
        start_from=job.start_from,
        min_sites=job.min_sites,
        is_own=job.author == own,
        gets_model=own in job.audience,
        mode=job.mode,
        code=job.code.sha256.hex(),
    )


def with_version(row: JobRow, version: VersionRow | None) -> JobRow:
    """Return a row with the job's version and its score."""
    if version is None:
        return row if row.mode else replace(row, version=None, metric="", score=None, score_rows=0)
    shown = version.headline
    return replace(row, version=version, metric=shown.metric, score=shown.value, score_rows=shown.rows)


def with_metrics(row: JobRow, job: Job, of_solo_sites: Mapping[PeerId, JobMetrics]) -> JobRow:
    """Return a row with the metrics of all sites.

    Without a version, its score is the mean of their first metric. Sites count by their rows there, as in a version.
    """
    names = {site.peer: site.name for site in row.sites}
    sites = {site.peer: site for site in row.version.metrics.sites} if row.version else {}
    for peer, one in of_solo_sites.items():
        if job.mode or (row.version and row.version.cid == root_cid(one.metrics.model)):
            found = metrics_row(peer, names.get(peer, ""), None, one.metrics)
            sites[peer] = replace(found, is_external=peer in job.external)
    has_further = bool(of_solo_sites) or (row.version is not None and row.version.metrics.has_further)
    table = metrics_table(sites.values(), has_further=has_further)
    remarks = [row.detail, *_remarks_on_metrics(row, table, of_solo_sites)]
    row = replace(row, metrics=table, detail="; ".join(filter(None, remarks)))
    if job.mode and (first := next(iter(table.mean.validation.items()), None)):
        metric, plain_mean = first
        score, num_rows = table.weighted_mean(metric) or (plain_mean, 0)
        return replace(row, metric=metric, score=score, score_rows=num_rows)
    return row


def _remarks_on_metrics(row: JobRow, table: MetricsTable, of_solo_sites: Mapping[PeerId, JobMetrics]) -> Iterator[str]:
    if row.state not in ("done", "poor"):
        return
    yield from (f"{site.name}: {site.remark}" for site in table.sites if site.remark)
    for site in row.sites:
        if (found := of_solo_sites.get(PeerId(site.peer))) and found.flaw in FLAWS:
            yield f"{site.name}: its model {FLAWS[found.flaw]}"
        elif found and found.has_notes:
            yield f"{site.name}: the report in its folder of the job has a remark on its training"
    measured = {site.peer for site in table.sites}
    lacking = [site.name for site in row.sites if site.peer not in measured and site.state not in (*DROPPED, "gone")]
    if lacking and row.gets_model and (row.mode or row.version):
        yield f"the metrics of {listed(lacking)} are still missing"
    if any(one.has_own_pool for one in of_solo_sites.values()):
        yield "its pooled values come from each site alone, so they may not fit a trained model"


class JobDescriber:
    """Describes the jobs in `view`. `job_names` has their local names by their marks."""

    def __init__(self, view: QueueView, name_of: Callable[[PeerId], str], job_names: Mapping[bytes, str]) -> None:
        self._view = view
        self._name_of = name_of
        self._job_names = job_names

    def row(self, job: QueuedJob, before: JobRow) -> JobRow:
        """Return the present row. It keeps the details of `before` that a site no longer posts."""
        known = {site.peer: site for site in before.sites}
        sites = tuple(self._site(job, site, known.get(site)) for site in (*job.sites, *job.solo))
        state = self._state(job)
        durations = [job.post_of(site).duration_s for site in job.sites or job.solo]
        row = replace(
            before,
            state=state,
            submitter=before.submitter if job.author in self._view.gone else self._name_of(job.author),
            needs_approval=job.post_of(self._view.own).stage == "unapproved",
            trains_here=state == "training" and self._view.own in self._view.runners(job),
            duration_s=max(durations) or before.duration_s,
            sites=tuple(sorted(sites, key=lambda site: site.name)),
        )
        return replace(row, detail=self._detail(job, row))

    def _state(self, job: QueuedJob) -> JobState:
        view = self._view
        is_training = bool(view.runners(job)) and (
            not job.sites or view.has_enough_runners(job) or view.is_trained(job)
        )
        return job.post_of(view.own).outcome or ("training" if is_training else "waiting")

    def _site(self, job: QueuedJob, site: PeerId, before: JobSiteRow | None) -> JobSiteRow:
        view, post = self._view, job.post_of(site)
        is_open = view.is_open_for(job, site) and (site in job.solo or not job.post_of(view.own).outcome)
        if before is not None and site not in job.posts and before.state != "receiving" and not is_open:
            return before  # that site has deleted its post, because the job is leaving the queue
        state: SiteState = post.stage or "receiving"
        if site in view.gone and state != "done":
            state = "gone"
        elif site in view.runners(job) and state == "ready":
            state = "training"
        elif not is_open and state not in (*DROPPED, "done"):
            state = "stopped"
        failure = _failure_row(post.failure) if post.failure else None
        if failure == FailureRow() and before is not None:
            failure = before.failure or failure
        return JobSiteRow(
            peer=site,
            name=before.name if before and site in view.gone else self._name_of(site),
            state=state,
            is_online=site in view.online or not is_open,
            is_external=bool(job.sites) and site in job.solo,
            waits_for=self._posted_wait(job, site) or (self._site_wait(job, site, state) if is_open else ""),
            reason=post.reason if state == "declined" else "",
            failure=failure,
        )

    def _posted_wait(self, job: QueuedJob, site: PeerId) -> str:
        """Return the wait of the job's daemon at a site. A pause goes first."""
        present = self._view.members[site] if site in self._view.runners(job) else SitePost()
        return "" if present.is_paused else present.waits_for

    def _site_wait(self, job: QueuedJob, site: PeerId, state: SiteState) -> str:
        view = self._view
        if state in (*DROPPED, "done", "gone"):
            return ""
        if site not in view.online:
            return "a connection"
        if state == "receiving":
            return "the job's files"
        if state == "unapproved":
            return "an approval"
        if state == "approved":
            return job.post_of(site).reason or "a check of packages and data"
        present = view.members.get(site)
        if present is not None and present.is_paused:
            return "the end of a pause"
        if present is not None and present.running not in (b"", mark_of(job.id)) and present.is_busy:
            return f"the end of job {self._job_names.get(present.running, present.running.hex())}"
        if site in job.solo:
            return "" if state == "training" else "other sites" if view.is_open(job) else "its turn"
        if state == "training":
            return "" if view.has_enough_runners(job) else "other sites"
        return "its turn" if view.can_run(job) else "other sites"

    def _detail(self, job: QueuedJob, row: JobRow) -> str:
        view = self._view
        if row.state == "cancelled":
            founders = [self._name_of(one) for one in view.founders if job.post_of(one).cancels]
            return f"by {listed(founders)}" if founders else row.detail
        if row.state == "waiting" and view.lacks_result(job, view.own):
            return f"for its model from {listed([self._name_of(one) for one in view.holders(job)])}"
        running = [site for site in row.sites if self._posted_wait(job, PeerId(site.peer))]
        posted = [f"{listed(names)} wait{'s' * (len(names) == 1)} for {wait}" for wait, names in _by_wait(running)]
        if row.state == "waiting":
            ignored = [*(job.solo if view.is_open(job) else ()), *(site.peer for site in running)]
            has_made_way = row.started_s is not None and not posted and bool(view.lacking_sites(job))
            return "; ".join([*_waits_of(row, ignored), *posted, *[ENDS_WAIT] * has_made_way]) or _last_wait(view, job)
        remarks = [*posted, *(remark for site in row.sites if (remark := _remark_on(site)))]
        return "; ".join([*remarks, *(_remarks_on_version(row.version, len(job.sites)) if row.version else ())])


def _last_wait(view: QueueView, job: QueuedJob) -> str:
    """Name a wait that no single site causes."""
    return "for the sites' last reports" if view.is_trained(job) else "for its turn"


def _remarks_on_version(version: VersionRow, num_sites: int) -> Iterator[str]:
    if version.flaw:
        yield f"its version {FLAWS[version.flaw]}"
    if (taught := sum(site.is_present and site.share > 0 for site in version.sites)) < num_sites:
        yield f"its version has {taught} of {num_sites} sites"
    if version.script_notes:
        yield "`job show` has a remark on its training"


def _by_wait(sites: Iterable[JobSiteRow]) -> Iterable[tuple[str, list[str]]]:
    """Return each wait with the names of its sites."""
    by_wait: dict[str, list[str]] = {}
    for site in sites:
        if site.waits_for not in ("", "other sites", "its turn"):
            by_wait.setdefault(site.waits_for, []).append(site.name)
    return by_wait.items()


def _waits_of(row: JobRow, ignored: Collection[str]) -> list[str]:
    """Name the sites that keep a job waiting, by their reason."""
    return [
        f"for {wait}" if len(names) == len(row.sites) > 1 else f"for {wait} at {listed(names)}"
        for wait, names in _by_wait(site for site in row.sites if site.peer not in ignored)
    ]


def _remark_on(site: JobSiteRow) -> str:
    if site.state == "failed":
        return f"{site.name}: {(site.failure or FailureRow()).summary}"
    if site.state == "declined":
        return f"{site.name} has declined it" + f", because {site.reason}" * bool(site.reason)
    return f"{site.name} has left, or was banned" if site.state == "gone" else ""


def _failure_row(failure: JobFailure) -> FailureRow:
    is_known = failure.signal in list(signal.Signals)
    return FailureRow(
        type=failure.kind,
        lines=tuple(f"{place.file}:{place.line}" for place in failure.places),
        signal=signal.Signals(failure.signal).name if is_known else "",
        message=failure.message,
    )
