"""The data of the status page and of `murmuration top`: the current `View`, and the `RoundHistory` of the metric."""

import math
from collections.abc import Mapping, Sequence

import msgspec

from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import capitalised
from peer.status.device import (
    FRESH,
    Finding,
    GainStatus,
    State,
    Status,
    describe_common_metric,
    progress_of,
    resting_version,
    round_time_line,
)
from peer.status.history import OutageSpan, Point, finite, outage_spans
from peer.status.job_columns import differing_arguments, has_both_scores
from peer.status.jobs import JobRow, JobState, queue_line
from peer.status.lead import PageLead, lead_of
from peer.status.members import PeerRow
from peer.status.picture import NO_GRAPH, LinkRow, SwarmGraph, links_between, shares_of
from peer.status.recent_rounds import RoundTable, round_table
from peer.status.waiting import Wait
from peer.store.daily_totals import DailyTotals

MAX_MEMBERS_SHOWN = 200
HOUR_S = 3600

HEADLINES: dict[State, str] = {
    "starting": "Starting",
    "training": "Learning",
    "gathering": "Learning",
    "mixing": "Learning",
    "waiting": "Waiting",
    "done": "Done",
    "relay": "Relaying",
    "stopping": "Stopping",
}


class JobLine(msgspec.Struct, frozen=True, kw_only=True):
    """One job in the table of a site's page."""

    name: str
    state: JobState
    detail: str  # the state with its cause; "": there is no cause
    progress: tuple[str, ...]  # of each training site
    score: str
    unweighted_score: str  # only if other jobs have scores that count each row
    time_s: float | None
    program: str
    arguments: str  # that differ from those of the other jobs


class View(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of the swarm for people. `None` means not known. Ages are seconds."""

    swarm: str  # name
    swarm_id: str  # hex
    agent: str
    at_s: float  # Unix time
    state: State
    headline: str
    metric: str = ACCURACY  # the metric in `accuracy`
    accuracy: float | None = None
    explains: str = ""
    auc: float | None = None  # replaces `accuracy` in the headline, if the classes are unequal
    gain: GainStatus | None = None
    gain_basis: str = ""  # for a table
    is_paused: bool = False  # by the user
    round: int = 0
    total_rounds: int = 0  # 0: unlimited
    outlook: str = ""  # a script's epoch, and the remaining time
    cares: tuple[Finding, ...] = ()  # current problems and notices
    members: tuple[PeerRow, ...] = ()  # this device first
    num_members: int = 0  # all known members, also those that are not listed
    day: DailyTotals | None = None
    saved_round: int | None = None
    saved_age_s: float | None = None
    lead: PageLead = PageLead()
    links: tuple[LinkRow, ...] = ()
    shares: dict[str, float] = {}  # peer id -> its share in the model, 0..1
    shares_basis: str = ""
    round_time: str = ""  # where the time of the last round went
    recent_rounds: RoundTable = RoundTable()
    outages: tuple[OutageSpan, ...] = ()  # in the rounds of the curve
    jobs: tuple[JobLine, ...] | None = None  # as in `Status`
    is_job: bool = False


def view_of(
    status: Status,
    members: Sequence[PeerRow],
    findings: Sequence[Finding],
    day: DailyTotals | None,
    history: Sequence[Point],
    now_s: float,
    graph: SwarmGraph = NO_GRAPH,
) -> View:
    """Return the view at Unix time `now_s`. For this device and its neighbours, the status has the newest figures."""
    known = {row.peer: row.round for row in status.neighbours if row.round is not None}
    shown = [_fresh(row, known, status) for row in members[:MAX_MEMBERS_SHOWN]]
    accuracy = finite(status.accuracy_mixed)
    trend = _trend(status.metric, accuracy, history, now_s)
    has_all = status.common is not None and status.common.members > 1
    ranked = status.common.ranked if status.common is not None and has_all else status.ranked
    if shown and status.state != "relay" and status.jobs is None:
        shown[0] = msgspec.structs.replace(shown[0], round=status.round, accuracy=accuracy, loss=finite(status.loss))
    shown = _as_in_version(shown, status)
    is_paused = status.wait_reason == Wait.PAUSE
    title = "Paused" if is_paused else HEADLINES[status.state]
    noticed = {notice.topic for notice in status.notices}
    shares, shares_basis = shares_of(status, members, graph)
    return View(
        swarm=status.swarm,
        swarm_id=status.swarm_id,
        agent=status.agent,
        at_s=now_s,
        state=status.state,
        headline=HEADLINES[status.state],
        metric=status.metric,
        accuracy=accuracy,
        explains=" ".join(filter(None, (_doing(status), trend, _common(status), _company(status)))),
        auc=None if ranked is None else ranked.auc.value,
        gain=status.gain,
        gain_basis=status.gain.basis if status.gain is not None and status.gain.alternative else "",
        is_paused=is_paused,
        round=status.round,
        total_rounds=status.total_rounds,
        outlook=progress_of(status).outlook,
        cares=tuple(finding for finding in findings if finding.level == "problem" or finding.topic in noticed),
        members=tuple(shown),
        num_members=len(members),
        day=day,
        saved_round=status.saved.round,
        saved_age_s=status.saved.age_s,
        lead=lead_of(status, title, f"{_doing(status)} {_company(status)}".strip()),
        links=links_between(status, shown, graph),
        shares={row.peer: shares[row.peer] for row in shown if row.peer in shares},
        shares_basis=shares_basis,
        round_time=round_time_line(status, {row.peer: row.name for row in members}),
        recent_rounds=round_table(status.recent_rounds, "\N{EN DASH}"),
        outages=tuple(outage_spans(history, sum(row.state != "left" for row in members))),
        jobs=None if status.jobs is None else _job_lines(status.jobs, now_s),
        is_job=status.is_job,
    )


def _job_lines(jobs: Sequence[JobRow], now_s: float) -> tuple[JobLine, ...]:
    has_both = has_both_scores(jobs)
    return tuple(
        JobLine(
            name=job.name,
            state=job.state,
            detail=job.detail and job.state_line,
            progress=tuple(job.progress_lines),
            score=job.figure if job.score_rows or not has_both else "",
            unweighted_score=job.figure if has_both and not job.score_rows else "",
            time_s=job.time_s(now_s),
            program=job.program,
            arguments=arguments,
        )
        for job, arguments in zip(jobs, differing_arguments(jobs), strict=True)
    )


def _fresh(row: PeerRow, known: Mapping[str, int], status: Status) -> PeerRow:
    """Leave out the outdated figures of a member that trains. `known` has the newest round of each neighbour.

    Members publish figures about once a minute. Other members than neighbours are assumed to be in the local round.
    A figure on held-out rows stays, because the swarm's figure is made of it.
    """
    published = row.round or 0
    is_in_step = bool(known) and row.state == "alive" and row.trains
    newest = max(published, known.get(row.peer, status.round if is_in_step else 0))
    is_over = 0 < status.total_rounds <= newest
    if published < (status.total_rounds if is_over else math.floor(FRESH * newest)):
        accuracy = None if status.has_common_test else row.accuracy
        row = msgspec.structs.replace(row, round=None, accuracy=accuracy, loss=None)
    return msgspec.structs.replace(row, round=newest) if row.peer in known else row


def _as_in_version(rows: list[PeerRow], status: Status) -> list[PeerRow]:
    """While the swarm rests, give the members of its version that model's round and figures."""
    version = resting_version(status)
    if version is None:
        return rows
    sites = {site.peer: {"round": version.round, "accuracy": site.value} for site in version.sites if site.is_present}
    return [msgspec.structs.replace(row, **sites.get(row.peer, {})) for row in rows]


def _doing(status: Status) -> str:
    if status.jobs is not None:
        own = "This device does not train. " * (status.state == "relay")
        wait = f"This device waits for {status.waiting_for}. " * (status.wait_reason not in (Wait.NOTHING, Wait.JOB))
        return f"{own}{wait}{capitalised(queue_line(status.jobs))}."
    match status.state:
        case "starting":
            return "The network and the trainer are starting."
        case "waiting":
            return f"This device waits for {status.waiting_for}."
        case "done":
            return "All rounds are over. Others can still get the model from this device."
        case "relay":
            return "This device does not train. It helps the others to find and reach each other."
        case "stopping":
            return "The model is saved, then the daemon ends."
    return ""


def _trend(metric: str, accuracy: float | None, history: Sequence[Point], now_s: float) -> str:
    """Describe the metric of an hour ago, or of this device's start if that was later."""
    earlier = [point for point in history if point.accuracy is not None and point.at_s <= now_s - 60]
    if accuracy is None or not earlier:
        return ""
    then = min(earlier, key=lambda point: abs(now_s - HOUR_S - point.at_s))
    minutes = round((now_s - then.at_s) / 60)
    if minutes < 55:
        ago = "a minute ago" if minutes == 1 else f"{minutes} minutes ago"
    else:
        ago = "an hour ago" if minutes < 90 else f"{round(minutes / 60)} hours ago"
    assert then.accuracy is not None
    return f"{capitalised(metric)} was {format_metric(metric, then.accuracy)} {ago}."


def _common(status: Status) -> str:
    measured, flat = describe_common_metric(status)
    return f"All together: {measured}.{flat and f' {flat.capitalize()}.'}" if measured else ""


def _company(status: Status) -> str:
    if status.num_members <= 1:
        return "No other member is online."
    if not status.num_neighbours:
        return f"Other members: {status.num_members - 1}."
    return f"Neighbours linked: {status.num_neighbours_linked} of {status.num_neighbours}."
