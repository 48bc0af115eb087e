"""The jobs of a swarm as users see them. `job list --json` and `job show --json` print these structs."""

import itertools
import re
import shlex
from collections.abc import Sequence
from typing import Literal

import msgspec

from peer.core.jobs.posts import Mode
from peer.core.messages import PeerId
from peer.evaluation.metrics import format_metric
from peer.quoting import listed
from peer.status.metrics import MetricsTable
from peer.status.progress import JobProgress, Progress
from peer.status.versions import VersionRow
from peer.status.waiting import ENDS_WAIT

MAX_ROWS = 30  # in the status
MAX_PROGRESS_LINES = 8
OVER = "--over"
IN_SEARCH = re.compile(r"(?P<search>.+)\+\d+of(?P<size>\d+)")
ID_DIGITS = 6  # they distinguish jobs of one name

JobState = Literal["waiting", "training", "done", "poor", "failed", "cancelled"]
"""The state "poor" is that of a job whose version is no success. Its model can still be exported."""

SiteState = Literal[
    "receiving", "unapproved", "declined", "approved", "ready", "training", "done", "failed", "stopped", "gone"
]
"""The state "stopped": the job has ended without this site. The state "gone": it has left, or was banned."""


class FailureRow(msgspec.Struct, frozen=True, kw_only=True):
    """Why a job has failed at a site."""

    type: str = ""  # of the exception, or a cause such as "exit code 2"
    lines: tuple[str, ...] = ()  # such as "train.py:17"; the innermost is the last
    signal: str = ""  # such as "SIGKILL"
    message: str = ""  # only if the site shares it, or at the site itself

    @property
    def summary(self) -> str:
        """The failure in a few words, without its message."""
        cause = self.type
        if self.signal:
            cause = f"killed by {self.signal}" + ", probably for lack of memory" * (self.signal == "SIGKILL")
        return " at ".join(filter(None, [cause or "an error", *self.lines[-1:]]))


class JobSiteRow(msgspec.Struct, frozen=True, kw_only=True):
    """One site's part in a job."""

    peer: str
    name: str
    state: SiteState
    is_online: bool = True
    is_external: bool = False  # it only measures the model that the others train
    waits_for: str = ""  # in words
    reason: str = ""  # why its limits have declined the job
    advice: str = ""  # the details of either; only at the site itself, because they can quote records
    failure: FailureRow | None = None


class SitePlace(msgspec.Struct, frozen=True, kw_only=True):
    """How far a training site is."""

    peer: str
    name: str
    newest: Progress


class JobRow(msgspec.Struct, frozen=True, kw_only=True):
    """One job, as this device knows it."""

    name: str  # of its folder in DIR/jobs; a job whose name was taken has "@" and the start of its id
    id: str  # hex
    state: JobState = "waiting"
    detail: str = ""  # why it waits, or why it is no success
    submitter: str = ""  # its name
    submitted_s: float = 0.0  # Unix time
    program: str = ""  # such as "train.py" or "table"
    command: tuple[str, ...] = ()  # of a script
    options: tuple[str, ...] = ()  # of `job submit`, for task and method
    start_from: str = ""  # the name of an earlier job
    min_sites: int = 0
    is_own: bool = False  # this device has submitted it
    gets_model: bool = False  # this device is a site or the submitter
    needs_approval: bool = False  # at this device
    trains_here: bool = False  # a job can train on at other sites after it has stopped here
    started_s: float | None = None  # Unix time of its first start at this device
    duration_s: float | None = None  # once it has ended
    metric: str = ""
    score: float | None = None
    score_rows: int = 0  # on which it was measured, if that is known; methods can hold out unequal numbers
    version: VersionRow | None = None
    sites: tuple[JobSiteRow, ...] = ()
    mode: Mode = ""  # with "alone" or "measure", the job has no version, and its score is the mean of the sites
    code: str = ""  # SHA-256 of its files, hex
    metrics: MetricsTable = MetricsTable()  # of all sites, also of those that only measure
    progress: tuple[SitePlace, ...] = ()  # of the sites that train now; no record on the disk has it

    def with_progress(self, known: JobProgress) -> JobRow:
        """Return it with the newest figures of the sites that train now."""
        found = ((site, known.sites.get(PeerId(site.peer))) for site in self.sites if site.state == "training")
        places = (SitePlace(peer=site.peer, name=site.name, newest=one.newest) for site, one in found if one)
        return msgspec.structs.replace(self, progress=tuple(place for place in places if place.newest.round))

    @property
    def progress_lines(self) -> list[str]:
        """A line for each training site. Of many sites, only the slowest ones have one."""
        slowest = sorted(self.progress, key=lambda site: site.newest.share_done or 0.0)[:MAX_PROGRESS_LINES]
        return [f"{site.name}: {site.newest.in_words()}" for site in self.progress if site in slowest]

    @property
    def given_name(self) -> str:
        return self.name.partition("@")[0]

    @property
    def long_name(self) -> str:
        """A name that means this job at every site."""
        return self.name if "@" in self.name else f"{self.name}@{self.id[:ID_DIGITS]}"

    @property
    def search(self) -> str:
        """The name of its search, or ""."""
        found = IN_SEARCH.fullmatch(self.given_name)
        return found["search"] if found and OVER in self.options else ""

    @property
    def search_size(self) -> int:
        found = IN_SEARCH.fullmatch(self.given_name)
        return int(found["size"]) if found else 1

    @property
    def values(self) -> dict[str, str]:
        """Its values in a search, by their keys."""
        pairs = (word.partition("=") for option, word in itertools.pairwise(self.options) if option == OVER)
        return {key: value for key, _, value in pairs}

    @property
    def has_ended(self) -> bool:
        return self.state not in ("waiting", "training")

    @property
    def lacks_sites(self) -> bool:
        """Whether it has begun at this device, and now waits for a missing site."""
        return self.started_s is not None and not self.has_ended and ENDS_WAIT in self.detail

    @property
    def state_line(self) -> str:
        """The state with its cause."""
        is_clause = self.detail.startswith(("for ", "by "))
        return self.state + (f"{' ' if is_clause else ': '}{self.detail}" if self.detail else "")

    def time_s(self, now_s: float) -> float | None:
        """Return how long the job took, or how long it has trained here at the Unix time `now_s`."""
        if self.state == "training" and self.started_s is not None:
            return max(0.0, now_s - self.started_s)
        return self.duration_s

    @property
    def figure(self) -> str:
        """The score in words, or ""."""
        if self.score is None:
            return ""
        rows = f" on {self.score_rows:,} samples" if self.score_rows else ""
        median = " at the median site" * (self.version is not None and self.version.headline.is_median)
        return f"{self.metric} {format_metric(self.metric, self.score)}{rows}{median}"

    @property
    def arguments(self) -> list[str]:
        """Each option with its value, and each further word of the command."""
        start = self.command.index(self.program) + 1 if self.program in self.command else 1
        groups: list[list[str]] = []
        for word in (*self.command[start:], *self.options):
            last = groups[-1] if groups else [""]
            if len(last) == 1 and is_option(last[0]) and "=" not in last[0] and not is_option(word):
                last.append(word)
            else:
                groups.append([word])
        return [shlex.join(group) for group in groups if group[0] != OVER]


class JobList(msgspec.Struct, frozen=True, kw_only=True):
    """A device's jobs, oldest first."""

    jobs: tuple[JobRow, ...] = ()


class SiteRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member that a new job could name."""

    peer: str
    name: str
    is_online: bool
    is_known: bool  # its daemon has reported the following
    trains: bool = False
    has_data: bool = False
    only_measures: bool = False


class SiteList(msgspec.Struct, frozen=True, kw_only=True):
    """The members, as the device `own` knows them."""

    own: str
    is_founder: bool
    sites: tuple[SiteRow, ...]


def name_in_search(search: str, number: int, size: int) -> str:
    """Return the name of a search's job. It has the size, so that a site knows when all have arrived."""
    return f"{search}+{number}of{size}"


def queue_line(jobs: Sequence[JobRow]) -> str:
    """Describe the jobs in a status: those that train, the number of those that wait, and a wait for missing sites."""
    if not jobs:
        return "there are no jobs"
    here = [job.name for job in jobs if job.trains_here]
    elsewhere = [job.name for job in jobs if job.state == "training" and not job.trains_here]
    num_waiting = sum(job.state == "waiting" for job in jobs)
    is_cut = len(jobs) >= MAX_ROWS and not any(job.has_ended for job in jobs)
    parts = [
        f"this site runs job {listed(here)}" if here else "",
        f"other sites run job {listed(elsewhere)}" if elsewhere else "",
        f"{'at least ' * is_cut}{num_waiting} job{' waits' if num_waiting == 1 else 's wait'}" if num_waiting else "",
    ]
    held_up = [f"job {job.name} is {job.state_line}" for job in jobs if job.lacks_sites]
    return "; ".join([", and ".join(filter(None, parts)) or "all jobs have ended", *held_up[:1]])


def is_option(word: str) -> bool:
    """Return whether a word of a command is an option, and no negative number."""
    return word.startswith("-") and word.lstrip("-")[:1].isalpha()
