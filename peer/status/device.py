"""The daemon's status document, and the HTTP client that commands use to reach the daemon.

Fields may be added. `schema` increases when a field changes its meaning or is removed. The document has one row for
each neighbour, and a remote peer cannot make it long.

The client uses only the standard library, so that `murmuration status` starts quickly.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

from aggregation.features import Feature
from peer.core.rounds.round_time import RoundTime
from peer.core.routing.reachability import ReachStatus
from peer.errors import NO_CAUSE, Cause
from peer.evaluation.histograms import RankingMetrics
from peer.evaluation.metrics import ACCURACY, format_metric, interval_suffix
from peer.quoting import short_id
from peer.status.jobs import JobRow
from peer.status.progress import Progress
from peer.status.recent_rounds import RoundRow
from peer.status.versions import VersionRow, VersionStatus

SCHEMA = 1
MIN_NAMED_WAIT_S = 0.5
FRESH = 0.9  # a member's figures are current if they are from at least this share of its rounds


State = Literal["starting", "training", "gathering", "mixing", "waiting", "done", "relay", "stopping"]
"""The daemon's current activity.

    starting   the network or the trainer is not up yet
    training   local steps run
    gathering  waits for the neighbours' models, until quorum or deadline
    mixing     mixes the received models
    waiting    is blocked by missing members, a crashed trainer, a full disk or bad data; see `waiting_for`
    done       has finished all rounds, and still serves its model
    relay      has no trainer (`train.enabled = false`)
    stopping   saves and closes

A site of jobs is training while it runs a job, and else it is waiting.
"""


class NeighbourRow(msgspec.Struct, frozen=True, kw_only=True):
    """One neighbour in the swarm's graph."""

    peer: str  # full peer id
    linked: bool
    path: str = ""  # "direct", "quic" (direct, but slow) or "relayed"; "" if not connected
    round: int | None = None  # of the newest model received from it
    lag_rounds: int | None = None  # the local round minus `round`
    age_s: float | None = None  # since that model was received
    mixed_last: bool = False  # its model was in the last mix
    awaited: bool = False  # this round waits for it beyond the deadline, because it still works


class WeightRow(msgspec.Struct, frozen=True, kw_only=True):
    """The mean weight, 0..1, that was due to a member's models in this device's recent mixes, and the one they got."""

    peer: str
    due: float
    got: float
    left_out: str = ""  # if it got less than half, the cause (`peer.core.rounds.influence.WeightLossCause`)


class TrainerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The trainer process."""

    state: Literal["off", "starting", "ready", "busy", "backoff", "stopped"] = "off"
    pid: int | None = None
    device: str = ""
    restarts: int = 0
    failures: int = 0  # in a row, since its last success
    last_error: str = ""
    last_cause: Cause = NO_CAUSE
    resident_bytes: int | None = None
    steps_done: int = 0  # of the local steps that are running
    steps_planned: int = 0  # 0: unknown, or no steps are running


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A current problem that needs the operator's attention."""

    topic: str  # a file, "clock", "identity", ...; each topic has one notice at most
    says: str  # the cause
    do: str = ""  # the remedy
    since_s: float = 0.0  # Unix time
    is_blocking: bool = False  # the run cannot end well, and neither the network nor the disk is the cause


class DataStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The data that this device trains on."""

    samples: int  # in the training set; for a stream, those of one round
    held_out: int | None = None  # None: there are none, or their number is unknown
    is_stream: bool = False
    since_s: float | None = None  # Unix time at which these files were first loaded; None: the trainer reads no files
    version: str = ""  # a hash of the names, sizes and times of these files
    is_noisy: bool = False  # `samples` is a count of records or persons with noise, under `privacy.epsilon`
    persons_in_loss: int | None = None  # that hide each other in the training error; None: unknown
    notices: tuple[Notice, ...] = ()  # about this data; `Status.notices` has them too


class SharedStatus(msgspec.Struct, frozen=True, kw_only=True):
    """This device's copy of the swarm's shared state."""

    documents: int = 0  # one for each author
    keys: int = 0  # written with `murmuration kv`
    own_entries: int = 0  # keys in this device's document
    is_banned: bool = False  # this device signed two conflicting entries
    refused_by: dict[str, int] = {}  # reason -> number of members that reject this device for it
    is_founder: bool = False
    is_founder_online: bool = True  # also True if the swarm has never had one


class SavedStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The newest checkpoint that is on disk."""

    round: int | None = None
    age_s: float | None = None
    error: str = ""  # why the last try failed; empty after a success


class SourceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one source of discovery."""

    num_named: int = 0  # peers that it lists now
    num_linked: int = 0  # peers that it has listed and that were then linked


class PrivacyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The privacy spent so far: (ε, δ)-differential privacy of this site's data, of a record or of a person."""

    epsilon: float
    delta: float
    rounds: int
    unit: Literal["site", "record", "person"] = "site"
    budget: float | None = None  # the ε at which local steps end
    is_spent: bool = False


class CommonStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The metric of the mixed model on the held-out rows of all members that share their sums."""

    value: float
    members: int
    rows: int  # for texts: tokens
    rounds_without_progress: int = 0  # 0: the metric improves, or there are too few rounds to judge
    ranked: RankingMetrics | None = None  # None: the classes are about equally common, or members share no histograms
    effective_rows: int = 0  # as many rows of equal weight would be as certain; 0: all rows have the same weight
    num_missing: int = 0  # online members that train, and are not in these figures
    missing: tuple[str, ...] = ()  # the names of some of them
    oldest_round: int | None = None  # in which an online member has last published its sums


class GainStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The benefit of the swarm for this device: two models, measured on the same rows that neither was trained on.

    For a table, the model alone is the best of scikit-learn's, and the rows are `data`. For other tasks, it is this
    device's last model before it first mixed, and the rows are those that several members hold out.
    """

    together: float  # the mixed model
    alone: float
    rounds_alone: int = 0  # the rounds that trained that model
    members: int = 0  # that have measured both, this device included
    rows: int = 0  # for texts: tokens
    alternative: str = ""  # the kind of scikit-learn's model; "": the task is not a table
    metric: str = ""  # "": that of the status
    data: str = ""
    margin: float = 0.0  # with an `alternative`: a smaller difference may be chance (95 %)

    @property
    def basis(self) -> str:
        """With an `alternative`: what was compared, and what follows from it."""
        basis = f"on {self.rows:,} samples of {self.data}. Alone is {self.alternative} on this site's samples."
        if abs(self.together - self.alone) <= self.margin:
            margin = format_metric(self.metric, self.margin)
            advice = "The command evaluate compares on a larger test file."
            return f"{basis} These samples show no clear difference: up to {margin} may be chance. {advice}"
        return basis if self.together > self.alone else f"{basis} This site does better alone, so far."


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The whole document. `None` means not known (yet). Accuracy is 0..1, ages and durations are seconds."""

    schema: int = SCHEMA
    peer: str
    name: str = ""  # of this device; "": it has none
    swarm: str  # name
    swarm_id: str  # hex
    agent: str
    pid: int
    uptime_s: float
    state: State
    waiting_for: str = ""  # in words, which may change
    wait_reason: str = ""  # the same as a value of `peer.status.waiting.Wait`; a newer daemon may have more values
    wait_detail: str = ""  # the variable part of `waiting_for`
    held_back: bool = False  # paused by the user or by a condition of `[when]`; see `waiting_for`
    not_judged: tuple[str, ...] = ()  # conditions of `[when]` that this system cannot check; they are ignored
    round: int = 0
    total_rounds: int = 0  # 0: unlimited
    epoch: float | None = None  # that a script has finished, with a fraction
    total_epochs: float = 0.0  # that the script has stated so far; 0: unknown
    remaining_s: float | None = None  # an estimate, until the end of the rounds or the epochs
    metric: str = ACCURACY  # the metric in the `accuracy` fields; only accuracy itself must be 0..1
    accuracy_local: float | None = None  # after local steps, before mixing; see `method.evaluate_local_every`
    accuracy_mixed: float | None = None  # None: before the first exchange
    measured_round: int | None = None  # of `accuracy_mixed`, if only aggregators measure it; None: each round does
    is_mixed: bool = True  # False: no model has been received since the daemon started
    accuracy_own: float | None = None  # of the mixed model on this device's held-out data; None: it has none
    ranked: RankingMetrics | None = None  # on the same rows as `accuracy_own`, if their classes are unequal
    has_common_test: bool = True  # False: members measure only on local data; the figures above are `accuracy_own`
    common: CommonStatus | None = None  # None: no member shares sums
    gain: GainStatus | None = None  # None: not measured
    why_not_common: str = ""  # why devices must not share sums; "": they may
    members_apart: int = 0  # above 0: this many have models unlike the others', so `common` and `gain` are None
    sites_count: str = ""  # how sites of unequal size count, in words
    turned_off: tuple[str, ...] = ()  # a line for each setting that keeps other settings from having an effect
    features: tuple[Feature, ...] = ()  # that the swarm has asked for, as the trainer reports them
    weights: tuple[WeightRow, ...] = ()  # of this device and its recent neighbours, the largest due first
    rounds_without_mix: int = 0  # in a row, although this device had neighbours
    round_time: RoundTime | None = None  # of the last round with steps; None: no common rounds, or none yet
    loss: float | None = None
    learning_rate: float | None = None  # of the local steps that gave `loss`; None: a script sets it
    data: DataStatus | None = None  # None: the trainer has not loaded any
    disagreement: float | None = None  # mean of ||v_j - x|| / ||x|| over the models in the last mix
    num_neighbours_linked: int = 0
    num_neighbours: int = 0
    num_links: int = 0
    num_members: int = 0
    neighbours: tuple[NeighbourRow, ...] = ()
    has_samples: bool = False  # a new sample of the members trains in each round, so there are no neighbours
    recent_rounds: tuple[RoundRow, ...] = ()  # the last ones in which this device took part, the oldest first
    bytes_in: int = 0
    bytes_out: int = 0
    mixed_age_mean_s: float | None = None  # age of the models that were mixed last
    mixed_age_max_s: float | None = None
    trainer: TrainerStatus = TrainerStatus()
    saved: SavedStatus = SavedStatus()
    events: dict[str, int] = {}  # counts, by the names in `peer.status.prometheus.EVENTS`
    faults: dict[str, int] = {}  # protocol violations of all peers, by kind
    versions: dict[str, int] = {}  # version of Murmuration -> number of linked members that report it
    addresses: tuple[str, ...] = ()
    reach: ReachStatus | None = None  # None: a network without routers (tests)
    dht_mode: Literal["", "client", "server"] = ""  # "": off
    dht_peers: int | None = None  # that are known to serve the DHT
    shared: SharedStatus = SharedStatus()
    discovery: dict[str, SourceStatus] = {}  # by source: bootstrap, mdns, rendezvous, dht, swarm, address_book
    clock_behind_s: float | None = None  # the neighbours' clocks are ahead of ours by at least this
    privacy: PrivacyStatus | None = None  # None: the swarm adds no noise
    labels_unchecked: str = ""  # why labels are not compared with the models of others; "": they are
    notices: tuple[Notice, ...] = ()  # the oldest first
    version: VersionStatus | None = None  # of the model; None: the swarm has no versions
    jobs: tuple[JobRow, ...] | None = None  # the newest ones, without their details; None: the swarm runs no jobs
    epsilon_left: float | None = None  # for further jobs, if the site has a limit
    is_job: bool = False  # this is the folder of a job, whose members are those of its site
    http: str = ""  # where the loopback HTTP listens, "" when it is off


def progress_of(status: Status) -> Progress:
    """Return how far a device is in its training."""
    return Progress(
        round=status.round,
        total_rounds=status.total_rounds,
        epoch=status.epoch,
        total_epochs=status.total_epochs,
        remaining_s=status.remaining_s,
    )


def resting_version(status: Status) -> VersionRow | None:
    """Return the current version if it is on this device and the swarm has nothing new to learn."""
    return status.version.resting if status.version else None


def round_time_line(status: Status, names: Mapping[str, str]) -> str:
    """Describe where the time of the last round went. `names` has the members' names by peer id."""
    if (time := status.round_time) is None:
        return ""
    digits = 3 if time.training_s < 0.1 else 1
    parts = {"training": time.training_s, "transfer": time.transfer_s, "waiting": time.waiting_s}
    line = ", ".join(f"{part_s:.{digits}f} s {name}" for name, part_s in parts.items())
    if time.waited_for and time.longest_wait_s >= MIN_NAMED_WAIT_S:
        line += f", longest for {names.get(time.waited_for) or short_id(time.waited_for)}"
    others = {"mixing": time.mixing_s, "checkpoints": time.saving_s}
    shown = (f"{part_s:.{digits}f} s {name}" for name, part_s in others.items() if round(part_s, digits))
    return ", ".join([line, *shown])


def version_line(status: Status) -> str:
    """Describe the current version and the next one. The text is empty if the swarm has no versions."""
    return "" if status.version is None else status.version.in_words()


def describe_common_metric(status: Status) -> tuple[str, str]:
    """Describe the metric on the held-out rows of all members, and any lack of progress. Each part may be empty."""
    common = status.common
    if status.members_apart:
        return "no figure, because members have different models", ""
    if common is None:
        return "", ""
    members = "one member" if common.members == 1 else f"{common.members} members"
    flat = common.rounds_without_progress
    between = interval_suffix(status.metric, common.value, common.effective_rows or common.rows)
    figure = f"{format_metric(status.metric, common.value)} on {common.rows:,} held-out samples of {members}{between}"
    if common.ranked is not None:
        figure = f"{common.ranked}; {status.metric} {figure}"
    if common.num_missing:
        more = common.num_missing - len(common.missing)
        figure += f"; without {', '.join(common.missing)}{f' and {more} more' if more else ''}"
    if common.oldest_round is not None and common.oldest_round < int(FRESH * status.round):
        figure += f"; as of round {common.oldest_round:,}"
    return figure, f"no progress for {flat:,} rounds" if flat else ""


Level = Literal["fine", "note", "problem"]


class Finding(msgspec.Struct, frozen=True):
    """The result of one rule: `says` describes the situation, and `do` recommends an action."""

    topic: str
    level: Level
    says: str
    do: str = ""
