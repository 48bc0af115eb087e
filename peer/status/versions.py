"""The status of versions, and its description for people."""

from collections.abc import Iterable
from typing import Literal

import msgspec

from peer.advice import Advice
from peer.evaluation.histograms import IntervalEstimate
from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import listed
from peer.status.metrics import MetricsTable

VersionState = Literal["training", "agreeing", "waiting", "fetching", "ready"]
"""The way to the next version.

    training   the members train
    agreeing   they merge and evaluate their models
    waiting    no majority of the training members is online; the others make a provisional version
    fetching   the current version is decided, and its model is on the way to this device
    ready      the current version is on this device, and there is nothing new to learn
"""

VersionFlaw = Literal["", "near chance", "far worse", "worse than alone", "swings", "diverged", "incomplete"]
FLAWS: dict[str, str] = {
    "near chance": "is hardly better than guessing",
    "far worse": "is far worse than the sites' own models",
    "worse than alone": "is worse than training alone at every site",
    "swings": "comes from a training that swings",
    "diverged": "comes from a training that has diverged",
    "incomplete": "is not ready, because its training has lacked a site",
}
CHECK_MEMBERS = "Check the data, and look for a broken member with `murmuration peers` and `murmuration doctor`."
INDEPENDENT_RUN = Advice("use jobs: `murmuration swarm new NEW_DIR --jobs`", "submit the job again").within(
    "For an independent run, {}."
)

HASH_DIGITS = 12  # that people see
MAX_EPSILONS = 16  # in one sentence; the report has those of all sites


class SiteRow(msgspec.Struct, frozen=True, kw_only=True):
    """A training member at the time of a version."""

    peer: str
    name: str
    rows: int  # in its training set; 0: the swarm hides them
    share: float  # its weight in the merge, 0..1
    value: float | None = None  # the version's metric at this site
    is_present: bool = True  # False: it was offline or paused at the merge
    has_signed: bool = True  # its evaluation
    epsilon: float | None = None  # that it has spent; until it has signed, the swarm's ε, if there is one
    steps: int = 0  # its local steps in a job; 0: unknown or hidden

    @property
    def spent(self) -> str:
        """`epsilon` in words."""
        if self.epsilon is None:
            return "unknown"
        return f"{self.epsilon:.3g}" if self.has_signed else f"at most {self.epsilon:.3g}"


class CommonFigure(msgspec.Struct, frozen=True, kw_only=True):
    """A version's metric on the common test set. The fields are as in `VersionRow`."""

    metric: str
    value: float
    low: float | None = None
    high: float | None = None
    rows: int = 0
    auc: IntervalEstimate | None = None


class VersionRow(msgspec.Struct, frozen=True, kw_only=True):
    """One version. Its metric is on the held-out rows of all sites, or else on the common test set."""

    number: int  # 0: it is provisional
    hash: str  # SHA-256 of the model's file, hex
    cid: str
    round: int
    made_s: float  # Unix time
    reason: str  # "no progress", "last round" or "finish"
    members: int  # that took part in the merge
    sites: tuple[SiteRow, ...] = ()
    metric: str = ""  # "": no site may or can publish one
    value: float | None = None
    low: float | None = None  # `low` and `high` are its 95 % interval
    high: float | None = None
    rows: int = 0  # on which it was measured
    auc: IntervalEstimate | None = None  # only of two unequal classes, where accuracy says little
    is_held_out: bool = True  # False: these rows are the common test set
    is_current: bool = False  # commands use it by default
    is_rollback: bool = False  # it is current, because a founder has returned to it
    is_stored: bool = False  # its model is on this device
    is_partial: bool = False  # it was made without a third of the rows
    is_median: bool = False  # its metric is that of the median site, because sites may be hostile
    common: CommonFigure | None = None  # None: there is no common test set
    may_be_too_high: bool = False  # an earlier version may have trained on held-out rows
    flaw: VersionFlaw = ""  # why it is no success
    script_notes: tuple[str, ...] = ()  # the flaws that the sites' scripts have found, each with its remedy
    metrics: MetricsTable = MetricsTable()  # all metrics of each site
    continues: int | None = None  # the version whose model its script's run began with; 0: a run without a version
    disturbances: tuple[str, ...] = ()  # the repeats and outages of a job, each in a few words

    @property
    def headline(self) -> VersionRow:
        """This row with the metric that people see first: that on the common test set, if there is one."""
        if self.common is None:
            return self
        fields = msgspec.structs.asdict(self.common)
        return msgspec.structs.replace(
            self, **fields, is_held_out=False, is_median=False, common=None, may_be_too_high=False
        )

    @property
    def title(self) -> str:
        return f"Version {self.number}" if self.number else "A provisional version"

    @property
    def outcome(self) -> str:
        """A clause such as "Version 1 is ready", or one that names its flaw."""
        return f"{self.title} {FLAWS.get(self.flaw, 'is ready')}"

    @property
    def advice(self) -> str:
        """Sentences with a leading space that name what to try against a flaw or a doubtful score, or ""."""
        notes = self.script_notes or (CHECK_MEMBERS,) * bool(self.flaw)
        if self.continues is not None:
            notes = (*notes, continuation_note("Its run", self.continues))
        return "".join(f" {note}" for note in notes)

    @property
    def unlearned_note(self) -> str:
        """A sentence with a leading space if it has not learned from sites that were present, or else ""."""
        names = [site.name for site in self.sites if site.is_present and not site.share]
        return f" It has not learned from {listed(names)}." if names else ""

    @property
    def privacy_note(self) -> str:
        """A sentence with a leading space that has each site's spent ε, or else ""."""
        if all(site.epsilon is None for site in self.sites):
            return ""
        spent = [f"{one.spent} at {one.name}" for one in self.sites]
        return f" Spent ε: {listed(spent, MAX_EPSILONS)}."

    @property
    def attendance(self) -> str:
        """Its members in words, such as "3 members" or "2 of 3 members, 41 % of the rows"."""
        if self.members >= len(self.sites):
            return f"{self.members} member{'s' * (self.members != 1)}"
        members = f"{self.members} of {len(self.sites)} members"
        total = sum(site.rows for site in self.sites)
        present = sum(site.rows for site in self.sites if site.is_present)
        return f"{members}, {100 * present / total:.0f} % of the samples" if total else members

    @property
    def figure(self) -> str:
        """The metric of `headline` in words, or ""."""
        return self.headline.in_words() + ", perhaps too high" * self.headline.may_be_too_high

    @property
    def facts(self) -> str:
        """Its members, metric and hash in words."""
        return "; ".join(filter(None, [self.attendance, self.figure, f"hash {self.hash[:HASH_DIGITS]}"]))

    def in_words(self) -> str:
        if self.value is None:
            return ""
        data = "held-out samples" if self.is_held_out else "samples of the common test set"
        data += " at the median site" * self.is_median
        auc = "" if self.auc is None else f"AUC {self.auc}, "
        figure = f"{auc}{self.metric} {format_metric(self.metric, self.value)}" + f" on {self.rows:,} {data}" * bool(
            self.rows
        )
        if self.low is None or self.high is None:
            return figure
        if self.metric == ACCURACY:
            return f"{figure}, likely {100 * self.low:.0f} to {100 * self.high:.0f} %"
        return f"{figure}, likely {self.low:.3g} to {self.high:.3g}"


class VersionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The current version, and the progress towards the next one. Voters are the training members."""

    state: VersionState
    current: VersionRow | None = None  # the newest version, or the target of a rollback
    next_number: int = 1
    num_voters: int = 0
    num_needed: int = 0
    num_online: int = 0
    missing: tuple[str, ...] = ()  # the names of some voters that are offline or paused
    rounds_without_progress: int = 0
    patience: int = 0  # such rounds lead to a version; 0: only the last round, a script or a founder does
    provisional: VersionRow | None = None  # it is newer than `current`
    default: VersionRow | None = None  # an earlier version that commands use, because the newest one lacks sites
    is_resting: bool = False  # there is nothing new to learn, although the state may be "waiting"
    awaited: tuple[str, ...] = ()  # the names of some members whose next step the agreement waits for
    is_stuck: bool = False  # a step keeps failing on this device, and a notice has the cause
    missed_epochs: tuple[tuple[str, float], ...] = ()  # the name of each site whose script has skipped any in this run
    repeat_notes: tuple[str, ...] = ()  # the epochs that scripts have repeated in this run, and why

    @property
    def resting(self) -> VersionRow | None:
        """The newest version, if it is on this device and the swarm has nothing new to learn."""
        if self.state == "waiting" and self.is_resting:
            return self.provisional
        return self.current if self.state == "ready" else None

    @property
    def epochs_note(self) -> str:
        """The sentences about missed and repeated epochs, each with a leading space."""
        return "".join(f" {note}" for note in (*missed_notes(self.missed_epochs), *self.repeat_notes))

    def in_words(self) -> str:
        """Return a few sentences, and the command that comes next."""
        newest = self.provisional or self.current
        if newest is None:
            return self._of_next() + self.epochs_note
        if self.state == "fetching":
            return f"{newest.title} is agreed. This device is downloading and checking its model."
        notes = newest.unlearned_note + newest.privacy_note + self.epochs_note + self.default_note
        ready = f"{newest.outcome}{', after a rollback' * newest.is_rollback}: {newest.facts}.{notes}{newest.advice}"
        if self.state == "ready" and newest.flaw:
            return ready
        if self.state == "ready":
            return f"{ready} Next: `murmuration report`, or `murmuration export -o model`"
        return f"{ready} {self._of_next()}"

    @property
    def default_note(self) -> str:
        """A sentence with a leading space if commands do not use the newest version, or else ""."""
        if self.default is None:
            return ""
        name = f"version {self.default.number}" if self.default.number else "an earlier one"
        return f" Commands use {name} until the others reconnect, or a founder types `murmuration swarm finish`."

    def _of_next(self) -> str:
        version = f"Version {self.next_number}"
        if self.state == "agreeing" and self.is_stuck:
            return f"{version} is late, because a step keeps failing here. `murmuration doctor` shows the cause."
        if self.state == "agreeing":
            awaited = f" It waits for {', '.join(self.awaited)}." if self.awaited else ""
            return f"{version} is being merged and evaluated.{awaited}"
        if self.state == "waiting":
            more = self.num_voters - self.num_online - len(self.missing)
            missing = ", ".join(self.missing) + f" and {more} more" * (more > 0)
            return (
                f"{version} is waiting for a majority. It needs {self.num_needed} of {self.num_voters} training "
                f"members, and has {self.num_online}. Offline or paused: {missing}. "
                "If they are lost, a founder types `murmuration swarm finish --without-offline`."
            )
        if not self.patience:
            return f"{version} comes when the training ends, or by a founder's `murmuration swarm finish`."
        return f"{version} comes after {self.patience} rounds without progress ({self.rounds_without_progress} so far)."


def continuation(run: str, earlier: int) -> str:
    """Return the warning for a `run` that began with the version `earlier`. 0: the earlier run has no version."""
    model = f"version {earlier}" if earlier else "the model of an earlier run"
    return (
        f"{run} continues {model}. "
        "So its score may be too high if an earlier run has trained on the tested samples, as in a cross-validation."
    )


def continuation_note(run: str, earlier: int) -> str:
    """Return `continuation` with its remedy."""
    return f"{continuation(run, earlier)} {INDEPENDENT_RUN}"


def missed_notes(epochs_by_site: Iterable[tuple[str, float]]) -> list[str]:
    """Return a sentence about the sites that have missed epochs, or nothing."""
    sites = [f"{epochs:g} at {name}" for name, epochs in sorted(epochs_by_site) if epochs]
    return [f"Missed epochs: {listed(sites)}."] if sites else []
