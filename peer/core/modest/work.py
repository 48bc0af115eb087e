"""The parts of a MoDeST device's work, which `protocol.py` combines.

- `AggregationPools` gathers trained models at an aggregator, and `Participant` is the state machine of training.
- `ActiveRounds` reports both roles in pongs, and `Watchdog` restarts a lost round.
- `SampleSearches` finds live members, `Deliveries` tracks the models sent to them, and `JoinProtocol` handles joins and
  leaves.
"""

import enum
import statistics
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from peer.core.messages import Message, PeerId
from peer.core.modest.messages import (
    MAX_ENTRIES,
    Advertise,
    HeaderAck,
    ModelHeader,
    ModelKind,
    ModelRef,
    ModestConfig,
    ModestPong,
    SendModel,
    ViewDelta,
    ViewRequest,
    ViewStatus,
)
from peer.core.modest.timeouts import Timeouts
from peer.core.modest.view import LivenessScan, ModestSuspects, ModestView, ScanTiming
from peer.core.timers import UniformSource

MAX_POOLS = 4
PATIENCE = 3.0


@dataclass
class _Pool:
    opened_at: float
    deadline: float | None  # None without T_agg, and while the mean is computed
    refs: dict[PeerId, ModelRef] = field(default_factory=dict)
    took_s: list[float] = field(default_factory=list)  # training plus transfer time of each model
    is_averaging: bool = False


class AggregationPools:
    """The trained models at an aggregator, by round and sender. `patience_s` is the configured T_agg, or 0 for none.

        gathering ──enough, or late and not too few──▶ averaging ──the mean is ready──▶ removed
            └──late and too few, or outdated──▶ removed

    A round is *late* after `late_s()`, the current T_agg, and the core may then `extend` it. It is *overdue* when its
    first model has waited `patience_s`, and `PATIENCE` times the median time for training and transfer. Slower
    participants are then left out.

    At most `MAX_POOLS` rounds are kept, and the lowest is evicted. After a round is averaged, neither it nor an earlier
    one is gathered again.
    """

    def __init__(self, patience_s: float, late_s: Callable[[], float] | None = None) -> None:
        self._late_s = late_s or (lambda: patience_s)
        self.completed = 0  # highest round that was averaged here
        self._patience_s = patience_s
        self._pools: dict[int, _Pool] = {}

    def rounds(self) -> list[int]:
        """Return the rounds that are being gathered or averaged, in ascending order."""
        return sorted(self._pools)

    def under_way(self) -> int:
        """Return the highest round that is certain to close, or 0. Without T_agg, a gathering round may never close."""
        awaited = (round for round, pool in self._pools.items() if pool.is_averaging or pool.deadline is not None)
        return max(awaited, default=0)

    def put(self, round: int, sender: PeerId, ref: ModelRef, now: float, transfer_s: float = 0.0) -> bool:
        """Store the sender's model, or return False if it is a duplicate or the round is not gathered."""
        if round <= self.completed:
            return False
        pool = self._pools.get(round) or self._open(round, now)
        if pool is None or sender in pool.refs:
            return False
        pool.refs[sender] = ref
        pool.took_s.append(ref.trained_s + transfer_s)
        return True

    def takes(self, round: int, sender: PeerId) -> bool:
        """Return whether `put` would store the sender's model of this round."""
        if round <= self.completed or sender in self.senders(round):
            return False
        return round in self._pools or len(self._pools) < MAX_POOLS or min(self._pools) <= round

    def senders(self, round: int) -> list[PeerId]:
        """Return the senders of this round's models, sorted."""
        return sorted(self._pools[round].refs) if round in self._pools else []

    def first(self, round: int) -> ModelRef:
        """Return the model that opened the round."""
        return next(iter(self._pools[round].refs.values()))

    def average(self, round: int) -> tuple[ModelRef, ...]:
        """Close the round, drop all earlier ones, and return its models sorted by sender."""
        pool = self._pools[round]
        pool.is_averaging, pool.deadline = True, None
        self.completed = round
        self.drop_below(round)
        return tuple(ref for _, ref in sorted(pool.refs.items()))

    def averaged(self, round: int) -> list[PeerId] | None:
        """Remove an averaged round and return its senders, or None if the round was dropped meanwhile."""
        pool = self._pools.get(round)
        if pool is None or not pool.is_averaging:
            return None
        return sorted(self._pools.pop(round).refs)

    def late(self, now: float) -> list[int]:
        """Return the rounds whose T_agg is over. The latest is first, because closing it drops the earlier ones."""
        return [round for round in reversed(self.rounds()) if self._is_late(self._pools[round], now)]

    def extend(self, round: int, now: float) -> None:
        """Give the round another T_agg."""
        self._pools[round].deadline = now + self._late_s()

    def is_overdue(self, round: int, now: float) -> bool:
        pool = self._pools[round]
        return now >= pool.opened_at + max(self._patience_s, PATIENCE * statistics.median(pool.took_s))

    def drop(self, round: int) -> None:
        self._pools.pop(round, None)

    def drop_below(self, round: int) -> None:
        for lower in [gathered for gathered in self._pools if gathered < round]:
            del self._pools[lower]

    def clear(self) -> None:
        self._pools.clear()

    def next_deadline(self) -> float | None:
        """Return when the next T_agg ends."""
        return min((pool.deadline for pool in self._pools.values() if pool.deadline is not None), default=None)

    def refs(self) -> set[ModelRef]:
        return {ref for pool in self._pools.values() for ref in pool.refs.values()}

    def _open(self, round: int, now: float) -> _Pool | None:
        if len(self._pools) >= MAX_POOLS:
            lowest = min(self._pools)
            if lowest > round:
                return None
            del self._pools[lowest]
        pool = self._pools[round] = _Pool(now, deadline=now + self._late_s() if self._patience_s else None)
        return pool

    @staticmethod
    def _is_late(pool: _Pool, now: float) -> bool:
        return pool.deadline is not None and pool.deadline <= now


class TrainingState(enum.Enum):
    """The participant's progress in its current round."""

    IDLE = "idle"  # it has not started any round
    UNDER_WAY = "under way"
    DONE = "done"


class ModelInput(enum.Enum):
    """An input of the participant's state machine."""

    BEHIND = enum.auto()  # a model of an earlier round arrives
    SAME = enum.auto()  # a model of the current round arrives
    AHEAD = enum.auto()  # a model of a later round arrives
    FINAL = enum.auto()  # the result of the last round arrives
    TRAINED = enum.auto()  # the training has finished
    LEAVE = enum.auto()  # this device leaves the swarm


class ParticipantAction(enum.Enum):
    """The participant's action on a transition."""

    NOTHING = enum.auto()
    START = enum.auto()
    CANCEL_AND_START = enum.auto()
    CANCEL = enum.auto()
    HAND_OVER = enum.auto()


_T, _M = TrainingState, ModelInput

TRANSITIONS: dict[tuple[TrainingState, ModelInput], tuple[TrainingState, ParticipantAction]] = {
    (_T.IDLE, _M.BEHIND): (_T.IDLE, ParticipantAction.NOTHING),
    (_T.UNDER_WAY, _M.BEHIND): (_T.UNDER_WAY, ParticipantAction.NOTHING),
    (_T.DONE, _M.BEHIND): (_T.DONE, ParticipantAction.NOTHING),
    (_T.IDLE, _M.SAME): (_T.UNDER_WAY, ParticipantAction.START),
    (_T.UNDER_WAY, _M.SAME): (_T.UNDER_WAY, ParticipantAction.NOTHING),
    (_T.DONE, _M.SAME): (_T.DONE, ParticipantAction.NOTHING),
    (_T.IDLE, _M.AHEAD): (_T.UNDER_WAY, ParticipantAction.START),
    (_T.UNDER_WAY, _M.AHEAD): (_T.UNDER_WAY, ParticipantAction.CANCEL_AND_START),
    (_T.DONE, _M.AHEAD): (_T.UNDER_WAY, ParticipantAction.START),
    (_T.IDLE, _M.FINAL): (_T.DONE, ParticipantAction.NOTHING),
    (_T.UNDER_WAY, _M.FINAL): (_T.DONE, ParticipantAction.CANCEL),
    (_T.DONE, _M.FINAL): (_T.DONE, ParticipantAction.NOTHING),
    (_T.IDLE, _M.TRAINED): (_T.IDLE, ParticipantAction.NOTHING),
    (_T.UNDER_WAY, _M.TRAINED): (_T.DONE, ParticipantAction.HAND_OVER),
    (_T.DONE, _M.TRAINED): (_T.DONE, ParticipantAction.NOTHING),  # an answer that crossed with `CancelTraining`
    (_T.IDLE, _M.LEAVE): (_T.IDLE, ParticipantAction.NOTHING),
    (_T.UNDER_WAY, _M.LEAVE): (_T.DONE, ParticipantAction.CANCEL),  # not IDLE, or a return could train a round twice
    (_T.DONE, _M.LEAVE): (_T.DONE, ParticipantAction.NOTHING),
}


@dataclass
class Participant:
    """The training state of a sampled device. It starts each round at most once, and ignores earlier rounds.

             ┌────── AHEAD (cancels) ─────┐
             ▼                            │
    IDLE ──SAME, AHEAD──▶ UNDER_WAY ──────┘    UNDER_WAY ──TRAINED──▶ DONE ──AHEAD──▶ UNDER_WAY
    """

    round: int = 0
    state: TrainingState = TrainingState.IDLE
    started_from: ModelRef | None = None

    def classify(self, round: int, newest_round: int, total_rounds: int) -> ModelInput:
        """Classify a model of `round`, given that the newest local aggregated model is of `newest_round`."""
        if round < max(self.round, newest_round):
            return ModelInput.BEHIND
        if round == self.round:
            return ModelInput.SAME
        return ModelInput.FINAL if total_rounds and round > total_rounds else ModelInput.AHEAD

    def apply(self, happened: ModelInput) -> ParticipantAction:
        """Make a transition and return its action."""
        self.state, act = TRANSITIONS[self.state, happened]
        if self.state is not TrainingState.UNDER_WAY:
            self.started_from = None
        return act


class ActiveRounds:
    """The rounds that this device works on. Pongs report them, so that a slow round does not look lost.

    Fetching counts as work, because a large model on a slow line can take longer than its training. A failing trainer
    does not count, so that no member waits for it. The shell bounds the number of fetches.
    """

    def __init__(self, participant: Participant, pools: AggregationPools) -> None:
        self.has_failed = False  # the trainer failed at its last task, and is retrying
        self._participant = participant
        self._pools = pools
        self._fetched_since: dict[tuple[PeerId, ModelRef], float] = {}

    def begin_fetch(self, ref: ModelRef, sender: PeerId, now: float) -> None:
        self._fetched_since.setdefault((sender, ref), now)

    def end_fetch(self, ref: ModelRef, sender: PeerId, now: float) -> float:
        """End a fetch and return its duration in seconds, or 0 if it never began."""
        return now - self._fetched_since.pop((sender, ref), now)

    def num_coming(self, round: int) -> int:
        """Return the number of trained models of this round that are being fetched."""
        return sum(ref.kind == "trained" and ref.round == round for _, ref in self._fetched_since)

    def is_coming(self, round: int) -> bool:
        """Return whether an aggregated model of this round or a later one is being fetched."""
        return self._newest_fetched("aggregated") >= round

    def trains(self) -> int:
        """Return the round that this device trains in or fetches the model for, or 0."""
        if self.has_failed:
            return 0
        is_training = self._participant.state is TrainingState.UNDER_WAY
        return self._participant.round if is_training else self._newest_fetched("aggregated")

    def gathers(self) -> int:
        """Return the highest round whose models this device fetches, waits for or averages, or 0."""
        return 0 if self.has_failed else max(self._pools.under_way(), self._newest_fetched("trained"))

    def _newest_fetched(self, kind: ModelKind) -> int:
        return max((ref.round for _, ref in self._fetched_since if ref.kind == kind), default=0)


_JITTER = 0.5  # of T_w
_MAX_DOUBLINGS = 52  # the distance then exceeds any possible round
_PATIENCE_PERIODS = 100  # 50 minutes with the default T_w
_PATIENCE_ROUNDS = 8


class Watchdog:
    """Decides when a device that sees no progress restarts the training. The paper has no such rule.

    Progress is a rise of the round estimate. The device wakes after a silence of T_w·(1 + u/2). `period_s` is the
    configured T_w, where 0 turns the watchdog off, and `timeouts` may shorten it. u = `place(round)` in [0, 1) is its
    position in the next order, so the next aggregator wakes first.
    The watchdog stops after `total_rounds`, unless that is 0.

    After the first silence, a device starts the round after its newest model, if that model is at most one round old.
    (The newest known round may never have completed.) Each further silence doubles the allowed age, so eventually any
    survivor can continue. It then starts the round after all known ones, because no sample has trained that one.

    A report of work ends the silence. Reports count for `_PATIENCE_PERIODS` T_w, since the first training time is
    unknown, or for `_PATIENCE_ROUNDS` times the longest recent round. This bounds the delay that a liar can cause. Work
    that takes longer is overrun once.
    """

    def __init__(
        self, period_s: float, *, total_rounds: int, place: Callable[[int], float], timeouts: Timeouts
    ) -> None:
        self._timeouts = timeouts
        self.timer: float | None = None
        self._period_s = period_s
        self._total_rounds = total_rounds
        self._place = place
        self._short_period = (period_s, 0.0)  # its length, and until when it applies
        self._known_round = 0
        self._silences = 0
        self._progress_at = 0.0
        self._long_s = 0.0  # longest time between two rounds, halved with each round

    def begin(self, now: float) -> None:
        """Start watching."""
        self._progress_at = now
        self.arm(now)

    def arm(self, now: float) -> None:
        """Start a new period."""
        is_over = 0 < self._total_rounds < self._known_round
        self.timer = None
        if self._period_s and not is_over:
            short_s, until = self._short_period
            period_s = min(self._timeouts.watchdog_s, short_s if now < until else self._period_s)
            self.timer = now + period_s * (1 + _JITTER * self._place(self._known_round + 1))

    def hurry(self, period_s: float, now: float) -> None:
        """Use shorter periods for twice T_w, because a change of the members may have ended the training."""
        self._short_period = (min(period_s, self._period_s), now + 2 * self._period_s)
        before = self.timer
        self.arm(now)
        if before is not None and self.timer is not None:
            self.timer = min(before, self.timer)

    def rest(self) -> None:
        self.timer = None

    def note(self, estimate: int, now: float) -> bool:
        """Record the round estimate. Return whether it rose, which starts a new period."""
        if estimate <= self._known_round:
            return False
        self._known_round, self._silences = estimate, 0
        self._timeouts.note_round(now - self._progress_at)
        self._long_s = max(now - self._progress_at, self._long_s / 2)
        self._progress_at = now
        self.arm(now)
        return True

    def is_patient(self, now: float) -> bool:
        """Return whether reports of work still count, which they do for a limited time after the last progress."""
        patience_s = max(_PATIENCE_PERIODS * self._period_s, _PATIENCE_ROUNDS * self._long_s)
        return now < self._progress_at + patience_s

    def note_work(self, now: float) -> None:
        """End the silence, because a member is working on the round."""
        self._silences = 0
        self.arm(now)

    def wake(self, newest_round: int, now: float) -> int | None:
        """Handle a silent period. Return the round to start, or None if the model of `newest_round` is too old."""
        distance = 2 ** min(self._silences, _MAX_DOUBLINGS)
        next_round = (self._known_round if self._silences else newest_round) + 1
        self._silences += 1
        self.arm(now)
        return next_round if newest_round >= self._known_round - distance else None


class Deliveries:
    """Tracks the `ModelHeader`s that were sent but not acknowledged within `patience_s()`.

        sender     SendModel ─▶ ModelHeader ─────▶ receiver: merges the view in it, then
                          seen ◀── HeaderAck ─────┤
                                 ◀── FileRequest ─┘ if `ModestCore.wants` it, followed by `receive_model`

    The shell reports a late receiver with `ModestCore.send_failed`. The watchdog handles failures after `HeaderAck`.
    """

    def __init__(self, patience_s: Callable[[], float]) -> None:
        self._patience_s = patience_s
        self._unseen: dict[tuple[PeerId, bytes], tuple[float, ModelRef]] = {}  # in the order of sending

    def begin(self, event: SendModel, now: float) -> ModelHeader:
        """Start tracking a delivery, and return the header to send."""
        key = (event.to, event.ref.digest)
        self._unseen.pop(key, None)
        self._unseen[key] = (now + self._patience_s(), event.ref)
        return ModelHeader(event.ref, event.view_delta)

    def seen(self, message: HeaderAck, sender: PeerId) -> None:
        self._unseen.pop((sender, message.digest), None)

    def lost(self, peer: PeerId) -> list[ModelRef]:
        """Remove and return the unacknowledged models of an unreachable peer."""
        keys = [key for key in self._unseen if key[0] == peer]
        return [self._unseen.pop(key)[1] for key in keys]

    def get_timer(self) -> float | None:
        return min((until for until, _ in self._unseen.values()), default=None)

    def late(self, now: float) -> list[tuple[PeerId, ModelRef]]:
        """Remove and return the deliveries that have timed out."""
        keys = [key for key, (until, _) in self._unseen.items() if until <= now]
        return [(key[0], self._unseen.pop(key)[1]) for key in keys]


class SearchPurpose(enum.Enum):
    """The purpose of a search. Searches advance in this order, because an earlier one may start a later one."""

    OTHERS = enum.auto()  # after T_agg, an aggregator looks for participants that are still working
    PROBE = enum.auto()  # the watchdog asks whether a member knows a newer round
    WORKERS = enum.auto()  # the watchdog then checks whether enough of the sample are working
    HAND_OVER = enum.auto()  # finds the next round's aggregators for the trained model
    HAND_OUT = enum.auto()  # finds the sample for the aggregated model
    RESULT = enum.auto()  # finds a member that has the final model


@dataclass
class SampleSearch:
    """One search on behalf of the model `ref`."""

    scan: LivenessScan
    ref: ModelRef
    num_models: int = 0
    is_restart: bool = False
    at_work_for: int = 0  # find only members that train in this round, or any live member if 0
    sent: set[PeerId] = field(default_factory=set)
    sent_at: float = 0.0  # time of the last send


class SampleSearches:
    """The open searches, at most one per `SearchPurpose`. `rng` draws the nonces of their pings."""

    def __init__(
        self, config: ModestConfig, view: ModestView, suspicion: ModestSuspects, timeouts: Timeouts, rng: UniformSource
    ) -> None:
        self.open: dict[SearchPurpose, SampleSearch] = {}
        self._config = config
        self._timeouts = timeouts
        self._view = view
        self._suspicion = suspicion
        self._rng = rng

    def begin(
        self,
        purpose: SearchPurpose,
        ref: ModelRef,
        wanted: int,
        *,
        round: int = 0,
        num_models: int = 0,
        is_restart: bool = False,
        at_work_for: int = 0,
    ) -> None:
        """Start find(k, wanted), replacing any search with this purpose. k is `round`, `at_work_for` or `ref.round`."""
        own_id = self._view.own_id
        candidates = self._candidates(round or at_work_for or ref.round, wanted)
        if purpose not in (SearchPurpose.HAND_OVER, SearchPurpose.HAND_OUT):
            candidates = [peer for peer in candidates if peer != own_id]
        scan = LivenessScan(
            wanted,
            candidates,
            own_id=own_id,
            doubted=frozenset(self._suspicion.doubted),
            nonce=int(self._rng.uniform(0, 2**52)),
            pace=self._timing(),
            among=self._config.sample_size if at_work_for else None,
        )
        self.open[purpose] = SampleSearch(scan, ref, num_models, is_restart, at_work_for)

    def _timing(self) -> ScanTiming:
        config = self._config
        ping_s = self._timeouts.ping_s
        reping_s = config.reping_s if ping_s == config.ping_timeout_s else min(config.reping_s, ping_s / 2)
        return ScanTiming(config.hedge, reping_s, ping_s)

    def _candidates(self, round: int, wanted: int) -> list[PeerId]:
        """Return the round's order with suspects last. Only one batch of them is included, unless all are suspects."""
        ordered, suspected = self._view.ordered(round), self._suspicion.suspects
        fresh = [peer for peer in ordered if peer not in suspected]
        suspects = [peer for peer in ordered if peer in suspected]
        if any(peer != self._view.own_id for peer in fresh):
            suspects = suspects[: wanted + self._config.hedge]
        return fresh + suspects

    def end(self, *purposes: SearchPurpose) -> None:
        for purpose in purposes:
            self.open.pop(purpose, None)

    def drop_below(self, round: int) -> None:
        """End the searches for models of earlier rounds."""
        self.open = {purpose: search for purpose, search in self.open.items() if search.ref.round >= round}

    def pong(self, pong: ModestPong, sender: PeerId, now: float) -> None:
        self._timeouts.note_pong(sender, pong.nonce, now)
        for search in self.open.values():
            search.scan.shorten(self._timing(), now)  # the first search of a device begins without a measured time
            if search.scan.nonce == pong.nonce:
                search.scan.pong(sender)
                if pong.trains < search.at_work_for:
                    search.scan.rests(sender)

    def not_sent(self, ref: ModelRef, to: PeerId) -> None:
        """Record that a model did not reach a member that was found."""
        for search in self.open.values():
            if search.ref == ref and to in search.sent:
                search.scan.lost(to)

    def forwarding_round(self, purpose: SearchPurpose, now: float) -> int:
        """Return the round of the model being sent, or 0 once its receivers have had time to request it."""
        search = self.open.get(purpose)
        if search is None or (search.sent and now >= search.sent_at + self._config.ping_timeout_s):
            return 0
        return search.ref.round


MAX_ASKERS = 256  # peers whose last request for the whole view is remembered
NUM_ASKED = 3  # peers that a newcomer asks for their view


class JoinProtocol:
    """The joins and leaves of this device and of others. Outgoing messages go to `queue`.

        newcomer    ViewRequest ─▶ some members ─▶ ViewDelta*        once any member is known
                    Advertise ───▶ many members                      each admits it when sending its next model

    A newcomer must not enter a sample that is already being searched, so it stays pending until that sample is chosen.
    """

    def __init__(
        self,
        config: ModestConfig,
        view: ModestView,
        queue: list[tuple[PeerId, Message]],
        counters: Counter[str],
        rng: UniformSource,
        now: float,
    ) -> None:
        self._config = config
        self._view = view
        self._queue = queue
        self._counters = counters
        self._rng = rng
        self._pending: dict[PeerId, int] = {}  # newcomers and their indices
        self._answered_at: OrderedDict[PeerId, float] = OrderedDict()
        self._is_to_ask = False
        self._advertised_idx = view.own.idx
        self._may_advertise_at = now

    # This device ----------------------------------------------------------------------------------------------------

    def enter(self) -> None:
        """Request the view of other members as soon as any is known."""
        self._is_to_ask = True
        self.request_views()

    def request_views(self) -> None:
        """Send the view requests of `enter`, if they are still outstanding."""
        others = self._draw_others(NUM_ASKED) if self._is_to_ask else []
        for peer in others:
            self._queue.append((peer, ViewRequest(self._view.digest())))
        self._is_to_ask = self._is_to_ask and not others

    @property
    def timer(self) -> float | None:
        """When to advertise the local index, or None if it has not changed."""
        return self._may_advertise_at if self._view.own.idx > self._advertised_idx else None

    def advertise(self, round: int, now: float) -> None:
        """Send the local status to random members. `round` is the newest known round."""
        own = self._view.own
        self._advertised_idx = own.idx
        self._may_advertise_at = now + self._config.ping_timeout_s
        for peer in self._draw_others(self._config.advertise_fanout * self._config.sample_size):
            self._queue.append((peer, Advertise(round, own.idx, own.status)))

    def _draw_others(self, number: int) -> list[PeerId]:
        others = [peer for peer in self._view.active(None) if peer != self._view.own_id]
        return [peer for _, peer in sorted((self._rng.uniform(0, 1), peer) for peer in others)[:number]]

    # Others ---------------------------------------------------------------------------------------------------------

    def add_members(self, peer: PeerId) -> None:
        if peer not in self._view:
            self._pending.setdefault(peer, 0)

    def receive_advertise(self, advertise: Advertise, sender: PeerId) -> None:
        if advertise.change is ViewStatus.LEAVE:
            self._pending.pop(sender, None)
            self._view.note_membership(sender, advertise.round, advertise.idx, ViewStatus.LEAVE)
        elif len(self._pending) < self._config.max_members:
            self._pending[sender] = max(advertise.idx, self._pending.get(sender, 0))

    def admit_pending(self, round: int) -> None:
        """Admit the pending newcomers, now that the sample is chosen."""
        for peer, idx in sorted(self._pending.items()):
            self._view.note_membership(peer, round, idx, ViewStatus.JOIN)
        self._pending.clear()

    def forget_all(self) -> None:
        """Drop the pending newcomers, because this device has left."""
        self._pending.clear()

    def receive_view_request(self, request: ViewRequest, sender: PeerId, now: float) -> None:
        """Send the whole view, at most once per Δt to each peer."""
        answered_at = self._answered_at.get(sender)
        if answered_at is not None and now < answered_at + self._config.ping_timeout_s:
            self._counters["view_requests_refused"] += 1
            return
        self._answered_at[sender] = now
        self._answered_at.move_to_end(sender)
        if len(self._answered_at) > MAX_ASKERS:
            self._answered_at.popitem(last=False)
        if request.digest == self._view.digest():
            return
        entries = self._view.entries()
        for start in range(0, len(entries), MAX_ENTRIES):
            self._queue.append((sender, ViewDelta(entries[start : start + MAX_ENTRIES])))
