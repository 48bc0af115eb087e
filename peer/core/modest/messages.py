"""The messages, settings and events of MoDeST. `modest.py` explains the protocol.

Ping -> <- Pong                 whether a candidate is alive, its round, and its current work
Advertise                       the sender joins or leaves
ModelHeader -> <- HeaderSeen    announces a model, which the receiver fetches by name, and carries view entries
AggAck                          the aggregator has used a trained model, or another aggregator is needed
Doubts                          members that did not answer the sender
ViewRequest -> <- ViewDelta     the whole view, in several parts
ResultWanted -> <- ModelHeader  the final model
"""

import enum
import functools
from dataclasses import dataclass
from typing import Annotated, Any, Literal, get_type_hints

import msgspec

from peer.core.messages import Count, Message, PeerId

MAX_ENTRIES = 256  # view entries per message, about 16 KiB
MAX_DOUBTS = 128  # peers named in one message
MAX_ROUND = 2**52  # higher rounds are rejected, so the next round always fits the wire format
NO_ACTIVITY = -1  # a peer that was never seen active
FIRST_ROUND = 1

PeerName = Annotated[PeerId, msgspec.Meta(min_length=1, max_length=128)]
Round = Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]
Nonce = Count
ContentName = Annotated[bytes, msgspec.Meta(max_length=64)]


class ViewStatus(enum.IntEnum):
    """Whether a peer takes part. At an equal index, LEAVE wins regardless of the order of arrival."""

    JOIN = 0
    LEAVE = 1


ModelKind = Literal["trained", "aggregated"]


class ModelRef(msgspec.Struct, frozen=True, array_like=True):
    """A reference to a model. The shell stores the bytes.

    `author` and `digest` identify the bytes and never change. `round` and `kind` are a label. S_k starts from the
    aggregated model k, and sends its trained models to A_{k+1} with the label k+1. The watchdog may send the same bytes
    with a later label. `trained_s` is the training time, from which an aggregator derives how long to wait.
    """

    round: Round
    kind: ModelKind
    author: PeerName
    digest: ContentName = b""
    trained_s: Count = 0
    rows: Count = 0  # the weight of a trained model in the mean; 0: all have the same weight
    reach: Count = 0  # of a mean: the members that its aggregator could reach

    @property
    def rank(self) -> tuple[int, bytes]:
        """Of two final models, the one with the higher rank wins."""
        return self.reach, self.digest


class ViewEntry(msgspec.Struct, frozen=True, array_like=True):
    """One member in a view: its newest known active round, and its status.

    `idx` counts the member's joins and leaves. Only the member itself raises it.
    """

    peer: PeerName
    last_round: Annotated[int, msgspec.Meta(ge=NO_ACTIVITY, le=MAX_ROUND)] = NO_ACTIVITY
    idx: Count = 0
    status: ViewStatus = ViewStatus.JOIN


Entries = Annotated[tuple[ViewEntry, ...], msgspec.Meta(max_length=MAX_ENTRIES)]


class ModestPing(Message, frozen=True, tag="SamplePing"):
    """Asks for a `ModestPong`.

    `round` is the sender's estimate of the swarm's round, and `idx` its membership index.
    """

    round: Round
    idx: Count
    nonce: Nonce


class ModestPong(Message, frozen=True, tag="Pong"):
    """Answers `ModestPing` with the same nonce."""

    round: Round
    idx: Count
    nonce: Nonce
    trains: Round = 0  # the round that it trains in, or 0
    gathers: Round = 0  # the round whose models it fetches or averages, or 0


class Advertise(Message, frozen=True):
    """The sender joins or leaves, with the new membership index `idx`."""

    round: Round
    idx: Count
    change: ViewStatus


class AggAck(Message, frozen=True):
    """The sender has aggregated the round. Without `success`, it is leaving and will not do so."""

    round: Round
    success: bool


class SuspectedMembers(Message, frozen=True, tag="Doubts"):
    """Members that recently did not answer the sender. The receiver waits less for them, but still asks them."""

    peers: Annotated[tuple[PeerName, ...], msgspec.Meta(max_length=MAX_DOUBTS)]


class ViewRequest(Message, frozen=True):
    """Requests the receiver's whole view, unless it has this digest."""

    digest: ContentName = b""


class ViewDelta(Message, frozen=True):
    """A part of the sender's view."""

    entries: Entries


class ModelHeader(Message, frozen=True):
    """Announces a model, together with the view entries that the receiver may lack."""

    ref: ModelRef
    view: Entries = ()


class HeaderAck(Message, frozen=True, tag="HeaderSeen"):
    """Acknowledges a `ModelHeader`. The sender fetches the model if it needs it."""

    digest: ContentName


class ResultWanted(Message, frozen=True):
    """Requests the final model after the last round."""


ModestMessage = (
    ModestPing
    | ModestPong
    | Advertise
    | AggAck
    | SuspectedMembers
    | ViewRequest
    | ViewDelta
    | ModelHeader
    | HeaderAck
    | ResultWanted
)
"""The messages of MoDeST, which members exchange with or without a link."""


def _setting(description: str, **bounds: Any) -> msgspec.Meta:
    return msgspec.Meta(description=description, **bounds)


SampleSize = Annotated[
    int,
    _setting(
        "s: peers that train in a round. Larger: less noise per round, more traffic, and the slowest of more peers"
        " is waited for. Smaller: cheaper and quicker rounds, each on fewer peers' data.",
        ge=1,
        le=1024,
    ),
]
Aggregators = Annotated[
    int,
    _setting(
        "a: peers that each average the models of a round. Larger: a round survives the loss of a-1 of them, but"
        " transfers grow a-fold. Smaller: cheaper, but only the watchdog recovers from a dead aggregator.",
        ge=1,
        le=64,
    ),
]
SuccessFraction = Annotated[
    float,
    _setting(
        "sf: an aggregator continues with max(1, ⌊s·sf⌋) models. Larger: less work is lost, but stragglers and losses"
        " delay the round. Smaller: quicker, but slow peers are left out repeatedly.",
        gt=0,
        le=1,
    ),
]
PingTimeout = Annotated[
    float,
    _setting(
        "Δt: a candidate that has not answered for this long is skipped. Keep it above twice the largest RTT. Larger:"
        " tolerates slow links, but each dead candidate costs that much. Smaller: the reverse.",
        gt=0,
    ),
]
ActivityWindow = Annotated[
    int,
    _setting(
        "Δk: rounds for which a peer counts as active after its last activity. With n active peers it is at least"
        " 5·n/s, because each is sampled only every n/s rounds. Larger: dead peers stay candidates for longer."
        " Smaller: a small swarm forgets them sooner.",
        ge=1,
        le=MAX_ROUND,
    ),
]
AggregationTimeout = Annotated[
    float,
    _setting(
        "T_agg: this long after its first model, and every T_agg from then on, an aggregator asks whether others"
        " still train. If not, three models will do, and fewer are dropped. Peers that take four times as long as"
        " the others are left out. Larger: a lost model costs more time. Smaller: more pings. 0: no timeout.",
        ge=0,
    ),
]
WatchdogPeriod = Annotated[
    float,
    _setting(
        "A peer that sees no progress for 1 to 1.5 times this long asks which peers are working. If too few are, it"
        " starts the next round with its newest model. Training may take longer than this. Larger: a lost round"
        " costs more time. Smaller: idle peers ask more often. 0: off, so a lost round ends the training.",
        ge=0,
    ),
]
SuspicionLength = Annotated[
    float,
    _setting(
        "A candidate that did not answer comes last in this peer's orders for this long, or until it sends a message."
        " Larger: dead peers cause fewer delays. Smaller: the orders of peers agree again sooner. 0: no suspicion.",
        ge=0,
    ),
]
Adaptive = Annotated[
    bool,
    _setting(
        "Whether the three timeouts follow the measured rounds and round trips, up to their values. Costs more pings "
        "while a round stalls."
    ),
]
Hedge = Annotated[
    int,
    _setting(
        "Candidates that are pinged beyond those needed. Larger: more dead candidates share one Δt, but each search"
        " sends more pings. The sample is still the first live peers in hash order.",
        ge=0,
        le=64,
    ),
]


@dataclass(frozen=True)
class ModestConfig:
    """Settings of MoDeST. Raises `ValueError` for a value that is out of bounds.

    The first six are from the paper, with the defaults of its authors' code. Only the success fraction is from Plexus,
    because 1 stalls on the first lost model. The other settings keep a swarm alive.
    """

    sample_size: SampleSize = 10
    aggregators: Aggregators = 1
    success_fraction: SuccessFraction = 0.8
    ping_timeout_s: PingTimeout = 5.0
    activity_window: ActivityWindow = 50
    aggregation_timeout_s: AggregationTimeout = 20.0
    watchdog_s: WatchdogPeriod = 30.0
    suspicion_s: SuspicionLength = 300.0
    hedge: Hedge = 2
    adaptive: Adaptive = False
    reping_s: Annotated[
        float,
        _setting("A ping without answer is repeated once after this long. Larger: slower over lossy links.", gt=0),
    ] = 1.0
    advertise_fanout: Annotated[
        int,
        _setting(
            "Joins and leaves are sent to this many times s random peers. Larger: faster spread, but more messages.",
            ge=1,
            le=100,
        ),
    ] = 10
    delta_entries: Annotated[
        int,
        _setting("View entries that travel with a model, at most. Larger: views agree sooner.", ge=1, le=MAX_ENTRIES),
    ] = MAX_ENTRIES
    max_members: Annotated[
        int,
        _setting("Peers that are remembered, gone ones included. Costs memory; beyond it newcomers are refused.", ge=2),
    ] = 4096
    total_rounds: Annotated[
        int,
        _setting("Rounds to train; the aggregated model after the last is the result. 0: no limit.", ge=0, le=2**40),
    ] = 0

    def __post_init__(self) -> None:
        for name, hint in _hints().items():
            try:
                msgspec.convert(getattr(self, name), hint)
            except msgspec.ValidationError as error:
                raise ValueError(f"modest: {name} = {getattr(self, name)!r}: {error}") from None

    @property
    def num_needed(self) -> int:
        """Models that complete a round of a full sample: max(1, ⌊s·sf⌋)."""
        return self.needed_of(self.sample_size)

    def needed_of(self, sample_size: int) -> int:
        """Return max(1, ⌊sample_size·sf⌋), tolerating rounding errors in the product."""
        return max(1, int(sample_size * self.success_fraction + 1e-9))


@functools.cache
def _hints() -> dict[str, Any]:
    return get_type_hints(ModestConfig, include_extras=True)


@dataclass(frozen=True)
class TrainModel:
    """Event: train from this model, then call `trained`. At most one training runs at a time."""

    round: int
    start_from: ModelRef


@dataclass(frozen=True)
class CancelTraining:
    """Event: stop the outdated training of this round, and do not answer."""

    round: int


@dataclass(frozen=True)
class AggregateModels:
    """Event: take the mean of these models, which are sorted by sender, then call `aggregated`."""

    round: int
    refs: tuple[ModelRef, ...]


@dataclass(frozen=True)
class SendModel:
    """Event: send `ModelHeader(ref, view_delta)` to `to`, and serve the bytes. On failure, call `send_failed`."""

    to: PeerId
    ref: ModelRef
    view_delta: tuple[ViewEntry, ...]


@dataclass(frozen=True)
class RoundProgress:
    """Event: this device now has a newer aggregated model."""

    round: int
    model: ModelRef


@dataclass(frozen=True)
class SampleServed:
    """Event: this device, as aggregator or watchdog, has found the round's sample and is sending it the model."""

    round: int
    sample: tuple[PeerId, ...]
    num_models: int  # in the mean, or 0 if the watchdog started the round with an older model
    is_restart: bool


ModestEvent = TrainModel | CancelTraining | AggregateModels | SendModel | RoundProgress | SampleServed
