"""All members compute the queue from these posts. Each member writes only its own posts.

    a founder     a `JobEntry` for each job that it has submitted, until all concerned members have the outcome
    each member   one `SitePost`, and a `JobPost` for each entry

The stage in a `JobPost` is also the member's saved state of that job:

    unapproved ─▶ approved ─▶ ready ─▶ done, failed
        └─▶ declined    └──────┴─▶ stopped, if the job has ended without this site
"""

from typing import Annotated, Literal

import msgspec

from peer.core.messages import Count, Digest
from peer.core.run.needs import FewMarks
from peer.core.versions.metrics import SiteMetrics

MAX_JOBS = 100  # in the queue, because a member's document has limited room for their posts
MAX_PLACES = 3
MAX_NAME = 80  # characters of a type, a file or a list of packages
MAX_MESSAGE = 400  # characters
MAX_WAIT = 300  # characters; a post has room for four bytes of each
MARK_BYTES = 8

Stage = Literal["", "unapproved", "declined", "approved", "ready", "done", "failed", "stopped"]
"""The stage "" is that of a member which is no site of the job, or still lacks its files."""

Mode = Literal["", "alone", "measure"]
"""The sites of a job train together, or each trains alone, or each only measures."""

Outcome = Literal["", "done", "poor", "failed", "cancelled"]
"""The outcome "poor" has a version that is no success. With the mode "alone", half of the sites have such a one."""

Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME)]
Mark = Annotated[bytes, msgspec.Meta(max_length=MARK_BYTES)]


def mark_of(digest: bytes) -> bytes:
    """Return the start of a hash. Posts use it as the name of a job or a model."""
    return digest[:MARK_BYTES]


class JobEntry(msgspec.Struct, frozen=True, array_like=True):
    """A submitted job. `id` is the digest of the file that describes it, and `at` is a time of the hybrid clock."""

    id: Digest
    at: Count


class SitePost(msgspec.Struct, frozen=True, array_like=True):
    """A member's abilities, and its current job."""

    trains: bool = False
    has_data: bool = False
    is_paused: bool = False
    running: Mark = b""  # of a job
    is_busy: bool = False  # enough sites run that job, so this one does not leave it
    only_measures: bool = False  # it has a trainer, although `trains` is false
    waits_for: Annotated[str, msgspec.Meta(max_length=MAX_WAIT)] = ""  # in that job; the words quote no record


class Place(msgspec.Struct, frozen=True, array_like=True):
    """A line in a job's files."""

    file: Name
    line: Count


class JobFailure(msgspec.Struct, frozen=True, array_like=True):
    """Why a job has failed at a site. Only `message` can quote a record."""

    kind: Name = ""  # the type of an exception, or a cause in a few fixed words
    places: Annotated[tuple[Place, ...], msgspec.Meta(max_length=MAX_PLACES)] = ()  # the innermost is the last
    signal: Count = 0
    message: Annotated[str, msgspec.Meta(max_length=MAX_MESSAGE)] = ""


class JobResult(msgspec.Struct, frozen=True, array_like=True):
    """A version that a member has. `file` is the digest of its description, or empty if the member has removed it."""

    members: Count  # that took part in it
    model: Mark
    is_poor: bool = False
    file: Annotated[bytes, msgspec.Meta(max_length=32)] = b""

    @property
    def rank(self) -> tuple[int, bytes]:
        """Both sides of a cut can finish a job that needs few sites. All members then keep the higher result."""
        return self.members, self.model


class JobMetrics(msgspec.Struct, frozen=True, array_like=True):
    """The result of a site's solo run. It is a file, because only the job's sites and its submitter may read it."""

    job: Digest
    metrics: SiteMetrics
    has_own_pool: bool = False  # its script has pooled values from this site's data only
    flaw: Name = ""  # of the version that it has trained alone; a key of `peer.status.versions.FLAWS`
    has_notes: bool = False  # that version has a remark on its training


class JobPost(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One member's part in a job."""

    stage: Stage = ""
    outcome: Outcome = ""  # once this member has all that it needs of the job
    result: JobResult | None = None
    duration_s: Count = 0  # from its first start at this site to its end
    cancels: bool = False  # this counts only from a founder
    reason: Name = ""  # why an approved job waits, or why the site's limits decline it
    failure: JobFailure | None = None
    metrics: Annotated[bytes, msgspec.Meta(max_length=32)] = b""  # the digest of its `JobMetrics`, after a solo run
    num_metrics: Count = 0  # the sites whose `JobMetrics` this member has, or no longer wants
    is_poor: bool = False  # the version that it has trained alone is no success
    given_up: FewMarks = frozenset()  # the missing sites that this one has stopped waiting for
