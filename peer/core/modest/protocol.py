"""MoDeST: in each round a small, changing sample of the swarm trains, without a server.

Each round k orders the members by a hash. Its sample S_k is the first s live members. They train and send their models
to A_{k+1}, the first a live members of the next order. These aggregators send the mean to S_{k+1}. Each device computes
the orders from its local view, and finds live members by pings (`view.py`). There is no clock, so a round starts
when its first model arrives.

    aggregated model k ─▶ participant: train ─▶ find(k+1, a) ─▶ trained model, labelled k+1
                                                                        │
    find(k, s) ◀─ mean ◀─ aggregator: max(1, ⌊s·sf⌋) models ◀────────────┘

A participant trains each round at most once, so duplicate models are harmless. A model of a later round cancels its
training. An aggregator takes one model per sender and round. Once T_agg is over and no other participant is working,
three models suffice, and fewer are dropped. The parts of both roles are in `work.py`.

In the paper, training stops if all aggregators or too many participants of a round die. These rules prevent that:

- *Watchdog.* A device that sees no progress pings the first live member of the next order. If that one knows nothing
  newer and the sample is not working, the device starts the next round with its newest model.
- *Work reports.* No timeout fits every training time and line. So a pong reports the rounds for which its sender trains
  and aggregates. A round is not lost while an aggregator gathers it or enough participants train.
- *Measured timeouts.* With `adaptive`, they follow the rounds and the round trips (`timeouts.py`).
- *Suspicion.* Members that did not answer move to the end of the local orders.
- *Lost members.* If the shell cannot reach a member any more, no search and no aggregator waits for it.
- *Shrunken swarm.* With fewer than s unsuspected members, an aggregator expects fewer models, but at least two if there
  are two members. So two survivors of a large swarm keep learning.
- *Result.* Only the last sample receives the final model. Other devices request it from that sample.
- *Two results.* Parts of a split swarm may each end the last round. With `ranks_results`, the larger part wins.
- *Isolation.* A device that reaches none of its known members waits. Otherwise its round would run ahead and win when
  it reconnects.

Senders are trusted for rounds, activity, membership and labels. A liar can push the swarm to a high round, but cannot
exhaust memory. `admits` decides which peers are members.

Invariants (tests/core/modest/test_properties.py): Rounds only increase, and a device trains and aggregates each at most
once. It gathers at most MAX_POOLS rounds of at most s models. The open pings of a search are bounded. With a watchdog,
two connected live devices make progress.

Source: [de Vos et al. 2023, MoDeST, arXiv 2302.13837, §3]. Completion by T_agg is from its later version, Plexus.
Watchdog, suspicion, hedging and shrunken samples are ours.
"""

from collections.abc import Callable, Iterable

import msgspec

from peer.core.interface import QueuedCore
from peer.core.messages import Message, PeerId
from peer.core.modest.messages import (
    FIRST_ROUND,
    MAX_ROUND,
    Advertise,
    AggAck,
    AggregateModels,
    CancelTraining,
    ModelRef,
    ModestConfig,
    ModestEvent,
    ModestPing,
    ModestPong,
    ResultWanted,
    RoundProgress,
    SampleServed,
    SendModel,
    SuspectedMembers,
    TrainModel,
    ViewDelta,
    ViewEntry,
    ViewRequest,
    ViewStatus,
)
from peer.core.modest.timeouts import Timeouts
from peer.core.modest.view import ModestSuspects, ModestView, admit_all, utf8
from peer.core.modest.work import (
    ActiveRounds,
    AggregationPools,
    JoinProtocol,
    ModelInput,
    Participant,
    ParticipantAction,
    SampleSearch,
    SampleSearches,
    SearchPurpose,
    Watchdog,
)
from peer.core.timers import UniformSource
from topology.samplers import hash_position

ROUNDS_AHEAD = 4  # trained models further ahead of the estimated round are rejected
FEW_MODELS = 3  # enough for a mean when T_agg is over (Plexus)
RESULT_PATIENCE = 4.0  # multiple of Δt before each request for the result


class ModestCore(QueuedCore[ModestEvent]):
    """One device under MoDeST.

    `first_idx` is the initial membership index, which should increase with each restart. `rng` draws nonces and the
    receivers of joins and leaves. `id_bytes` and `admits` go to `ModestView`.
    """

    def __init__(
        self,
        config: ModestConfig,
        own_id: PeerId,
        *,
        rng: UniformSource,
        now: float,
        first_idx: int = 0,
        id_bytes: Callable[[PeerId], bytes] = utf8,
        admits: Callable[[PeerId], bool] = admit_all,
        ranks_results: bool = False,
    ) -> None:
        super().__init__()
        self.config = config
        self.own_id = own_id
        self.is_member = False
        self.newest: ModelRef | None = None  # aggregated model
        self.has_contributed = False  # an aggregator has averaged a model of this device
        self.participant = Participant()
        self.view = ModestView(
            own_id,
            activity_window=config.activity_window,
            sample_size=config.sample_size,
            max_members=config.max_members,
            first_idx=first_idx,
            id_bytes=id_bytes,
            admits=admits,
        )
        self.timeouts = Timeouts(config)
        self._pools = AggregationPools(config.aggregation_timeout_s, lambda: self.timeouts.aggregation_s)
        self._work = ActiveRounds(self.participant, self._pools)
        self._watchdog = Watchdog(
            config.watchdog_s,
            timeouts=self.timeouts,
            total_rounds=config.total_rounds,
            place=lambda round: int.from_bytes(hash_position(id_bytes(own_id), round)[:4], "big") / 2**32,
        )
        self._suspicion = ModestSuspects(config.suspicion_s, self.view)
        self._searches = SampleSearches(config, self.view, self._suspicion, self.timeouts, rng)
        self._joining = JoinProtocol(config, self.view, self._queue, self.counters, rng, now)
        self._lost_in: dict[PeerId, int] = {}  # unreachable members, and the newest round at that time
        self._ranks_results = ranks_results
        self._results_wanted = 0  # requests for the result so far
        self._may_want_result_at = now  # time of the next one

    # Calls from the shell --------------------------------------------------------------------------------------

    def start(self, members: Iterable[PeerId], first_model: ModelRef, now: float) -> None:
        """Start a swarm whose members all know each other and the initial model.

        The first sample starts round 1. If that round is lost, the other members can restart it.
        """
        self._enter(members, first_model, now)
        assert self.newest is not None
        if self.own_id in self.view.ordered(FIRST_ROUND)[: self.config.sample_size]:
            self._participate(self.newest)
        self._settle(now)

    def join(self, members: Iterable[PeerId], first_model: ModelRef | None, now: float) -> None:
        """Join a running swarm through some known members. On a return, `members` may be empty.

        A member samples this device only after it has sent its next model. `first_model` is the newest available model,
        which the watchdog uses if all others are lost.
        """
        self._enter(members, first_model, now)
        self.view.change_own(ViewStatus.JOIN)
        self._joining.advertise(self.round_estimate, now)
        self._settle(now)

    def continue_rounds(self, members: Iterable[PeerId], result: ModelRef, now: float) -> None:
        """Resume after `total_rounds` was raised. The next sample starts from `result`, which all members have."""
        self.view.merge(ViewEntry(peer, result.round) for peer in members)
        self.join((), result, now)
        if self.own_id in self.view.ordered(result.round)[: self.config.sample_size]:
            self._participate(result)
        self._settle(now)

    def add_members(self, members: Iterable[PeerId]) -> None:
        """Add members. They can be sampled from now on, except by a search that is already running."""
        for peer in members:
            self._suspicion.clear(peer)
            self._joining.add_members(peer)
        if not self._searches.open:
            self._joining.admit_pending(self.round_estimate)
            self._joining.request_views()

    def check_progress(self, now: float) -> None:
        """Have the watchdog look soon, because members have come or gone."""
        self._watchdog.hurry(self.timeouts.ping_s, now)

    def check_member(self, peer: PeerId) -> None:
        """Ping a member whose link has closed. If that cannot be delivered, the shell calls `lose_member`."""
        if self.is_member:
            self._ping([peer], nonce=0)

    def offer_result(self, peers: Iterable[PeerId]) -> None:
        """Offer the final model to members that may have ended with another one."""
        if self.is_member and (result := self._ranked_result()) is not None:
            self._events.extend(SendModel(peer, result, ()) for peer in peers)

    def correct_result(self, ref: ModelRef, sender: PeerId) -> None:
        """Answer the offer of a final model with a better one. The sender may have missed that during its start."""
        result = self._ranked_result()
        if result is not None and (ref.round, ref.kind) == (result.round, result.kind) and ref.rank < result.rank:
            self.offer_result([sender])

    def suspect_members(self, members: Iterable[PeerId], now: float) -> None:
        """Suspect members that the swarm has lost, until they send a message."""
        self._suspicion.suspect(members, now)

    def lose_member(self, peer: PeerId, now: float) -> None:
        """Continue at once without a member that cannot be reached."""
        if not self.is_member or peer not in self.view:
            return
        if peer not in self._suspicion.suspects:
            self._lost_in[peer] = self.round_estimate
            self.check_progress(now)  # it may have had the only copy of a mean
        self._suspicion.suspect([peer], now)
        for search in self._searches.open.values():
            search.scan.lost(peer)
        for round in reversed(self._pools.rounds()):
            if round > self._pools.completed and len(self._pools.senders(round)) >= self._num_needed(round):
                self._average(round)
        self._settle(now)

    def leave(self, now: float) -> None:
        """Leave the swarm. Participants of rounds that are gathered here are sent to another aggregator."""
        if not self.is_member:
            return
        for round in self._pools.rounds():
            expected = self.view.ordered(round - 1)[: self.config.sample_size]
            for peer in sorted({*expected, *self._pools.senders(round)} - {self.own_id}):
                self._queue.append((peer, AggAck(round, success=False)))
        self._move(ModelInput.LEAVE)
        self.view.change_own(ViewStatus.LEAVE)
        self._joining.advertise(self.round_estimate, now)
        self.is_member = False
        self._searches.open.clear()
        self._pools.clear()
        self._joining.forget_all()
        self._watchdog.rest()

    def trained(self, round: int, ref: ModelRef, now: float) -> None:
        """Answer a `TrainModel` event. The result of a cancelled training is ignored."""
        self._work.has_failed = False
        is_asked_for = self.is_member and round == self.participant.round and round < self._last_label()
        if not is_asked_for or self._move(ModelInput.TRAINED) is not ParticipantAction.HAND_OVER:
            self.counters["trained_in_vain"] += 1
            return
        labelled = msgspec.structs.replace(ref, round=round + 1, kind="trained")
        self._searches.begin(SearchPurpose.HAND_OVER, labelled, self.config.aggregators)
        self._settle(now)

    def aggregated(self, round: int, ref: ModelRef, now: float) -> None:
        """Answer an `AggregateModels` event. The mean of an outdated round is ignored."""
        self._work.has_failed = False
        senders = self._pools.averaged(round)
        if senders is None:
            self.counters["aggregated_in_vain"] += 1
            return
        labelled = msgspec.structs.replace(ref, round=round, kind="aggregated")
        self.has_contributed |= self.own_id in senders
        self._take_newest(labelled)
        self._queue.extend((peer, AggAck(round, success=True)) for peer in senders if peer != self.own_id)
        self._searches.begin(SearchPurpose.HAND_OUT, labelled, self.config.sample_size, num_models=len(senders))
        self._settle(now)

    def trainer_failed(self) -> None:
        """Report that the trainer failed and is retrying, so that other members do not wait for it."""
        self._work.has_failed = True

    def wants(self, ref: ModelRef, sender: PeerId) -> bool:
        """Return whether this model is worth fetching.

        In either case, the shell passes the view in its `ModelHeader` to `receive_message` as a `ViewDelta`.
        """
        if not self.is_member or not FIRST_ROUND <= ref.round <= self._last_label():
            return False
        if ref.kind == "trained":
            return self._is_gathered(ref.round) and self._pools.takes(ref.round, sender)
        total = self.config.total_rounds
        begins = self.participant.classify(ref.round, self._newest_round(), total) is ModelInput.AHEAD
        return begins or self._supersedes(ref)

    def fetch_begins(self, ref: ModelRef, sender: PeerId, now: float) -> None:
        """Report that a wanted model is being fetched. `receive_model` or `fetch_failed` must follow."""
        self._work.begin_fetch(ref, sender, now)

    def fetch_failed(self, ref: ModelRef, sender: PeerId, now: float) -> None:
        """Report that a model could not be fetched or was rejected."""
        self._work.end_fetch(ref, sender, now)

    def receive_model(self, ref: ModelRef, view_delta: Iterable[ViewEntry], sender: PeerId, now: float) -> None:
        """Handle a fetched and admitted model from an authenticated sender."""
        transfer_s = self._work.end_fetch(ref, sender, now)
        if not self.is_member:
            return
        self._suspicion.clear(sender)
        self.view.merge(view_delta, sender)
        if FIRST_ROUND <= ref.round <= self._last_label():
            self._take_model(ref, sender, now, transfer_s)
        else:
            self.counters["models_out_of_range"] += 1
        self._settle(now)

    def send_failed(self, to: PeerId, ref: ModelRef, now: float) -> None:
        """Report that a `SendModel` event failed, so that another receiver replaces `to`."""
        self.counters["sends_failed"] += 1
        self.view.reset_sent(to)
        self._suspicion.suspect([to], now)
        self._searches.not_sent(ref, to)
        self._settle(now)

    # The `Core` interface --------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if not self.is_member or sender == self.own_id:
            return
        self._suspicion.clear(sender)
        match message:
            case ModestPing():
                self._receive_ping(message, sender, now)
            case ModestPong():
                self._receive_pong(message, sender, now)
            case Advertise():
                self._joining.receive_advertise(message, sender)
            case AggAck():
                self._receive_ack(message, sender)
            case ViewRequest():
                self._joining.receive_view_request(message, sender, now)
            case ViewDelta(entries=entries):
                self.view.merge(entries, sender)
            case SuspectedMembers(peers=peers):
                self._suspicion.doubt((peer for peer in peers if peer != self.own_id), now)
            case ResultWanted():
                if self.newest is not None and 0 < self.config.total_rounds < self.newest.round:
                    self._events.append(SendModel(sender, self.newest, ()))
            case _:
                self.counters["messages_unexpected"] += 1
        self._settle(now)

    def get_timer(self) -> float | None:
        if not self.is_member:
            return None
        timers = [self._watchdog.timer, self._pools.next_deadline(), self._joining.timer]
        timers += [search.scan.next_timer() for search in self._searches.open.values()]
        if self._lacks_result() and SearchPurpose.RESULT not in self._searches.open:
            timers.append(self._may_want_result_at)
        return min((timer for timer in timers if timer is not None), default=None)

    def handle_timer(self, now: float) -> None:
        if not self.is_member:
            return
        for search in self._searches.open.values():
            repinged, dead = search.scan.expire(now)
            self._ping(repinged, search.scan.nonce)
            self._suspicion.suspect(dead, now)
        for round in self._pools.late(now):
            self._handle_late(round, now)
        if self._watchdog.timer is not None and self._watchdog.timer <= now:
            self._wake(now)
        self._settle(now)

    # Queries -------------------------------------------------------------------------------------------------------

    @property
    def round_estimate(self) -> int:
        """The newest round that this device knows of, from its local work or from any member's activity."""
        return max(self.participant.round, self.view.highest_round, self._newest_round(), *self._pools.rounds())

    def models_in_use(self) -> set[ModelRef]:
        """Return the models that the core may still need. Others can be deleted once they are sent."""
        kept = {self.newest, self.participant.started_from, *(search.ref for search in self._searches.open.values())}
        return self._pools.refs() | {ref for ref in kept if ref is not None}

    def suspects(self) -> list[PeerId]:
        """Return the suspected members, sorted."""
        return sorted(self._suspicion.suspects)

    # Messages ------------------------------------------------------------------------------------------------------

    def _receive_ping(self, ping: ModestPing, sender: PeerId, now: float) -> None:
        self._note_alive(sender, ping.round, ping.idx)
        work = (self._trains(now), self._gathers(now))
        self._queue.append((sender, ModestPong(self.round_estimate, self.view.own.idx, ping.nonce, *work)))

    def _receive_pong(self, pong: ModestPong, sender: PeerId, now: float) -> None:
        self._note_alive(sender, pong.round, pong.idx)
        self._searches.pong(pong, sender, now)
        if pong.gathers > self._newest_round() and self._watchdog.is_patient(now):
            self._note_work(now)

    def _receive_ack(self, ack: AggAck, sender: PeerId) -> None:
        self.has_contributed |= ack.success
        entry = self.view.get(sender)
        if not ack.success and entry is not None:
            self.view.note_membership(sender, entry.last_round, entry.idx, ViewStatus.LEAVE)
        search = self._searches.open.get(SearchPurpose.HAND_OVER)
        if search is None or search.ref.round != ack.round:
            return
        if not ack.success:
            search.scan.lost(sender)
        elif sender in search.sent:
            self._searches.end(SearchPurpose.HAND_OVER)

    def _note_alive(self, sender: PeerId, round: int, idx: int) -> None:
        """Update the view with the round and membership index in a ping or pong."""
        estimate = self.round_estimate
        num_behind = round - estimate
        num_changed = min(len(self.view), num_behind * self.config.sample_size)
        is_outdated = num_behind > self.view.window // 2 or num_changed > self.config.delta_entries
        if is_outdated and estimate > FIRST_ROUND:
            # The local view is too old for choosing aggregators, or lacks more than one delta can carry.
            self._queue.append((sender, ViewRequest(self.view.digest())))
        self.view.note_membership(sender, max(estimate, round), idx, ViewStatus.JOIN)
        entry = self.view.get(sender)
        if entry is not None and (entry.idx, entry.status) == (idx, ViewStatus.LEAVE):
            self._queue.append((sender, ViewDelta((entry,))))  # it was given up, and can refute that

    # Models --------------------------------------------------------------------------------------------------------

    def _take_model(self, ref: ModelRef, sender: PeerId, now: float, transfer_s: float = 0.0) -> None:
        if ref.kind == "trained":
            self._take_trained(ref, sender, now, transfer_s)
            return
        self.view.touch(sender, ref.round)
        self._take_newest(ref)
        self._participate(ref)

    def _take_trained(self, ref: ModelRef, sender: PeerId, now: float, transfer_s: float) -> None:
        round = ref.round
        if not self._is_gathered(round) or not self._pools.put(round, sender, ref, now, transfer_s):
            self.counters["models_ignored"] += 1
            return
        self.view.touch(sender, round - 1)
        if len(self._pools.senders(round)) >= self._num_needed(round):
            self._average(round)

    def _is_gathered(self, round: int) -> bool:
        return self._newest_round() <= round <= self.round_estimate + ROUNDS_AHEAD

    def _participate(self, ref: ModelRef) -> None:
        move = self.participant.classify(ref.round, self._newest_round(), self.config.total_rounds)
        act = self._move(move)
        if move in (ModelInput.AHEAD, ModelInput.FINAL):
            self.participant.round = ref.round
            self._drop_overtaken(ref.round)
        if act in (ParticipantAction.START, ParticipantAction.CANCEL_AND_START):
            self._work.has_failed = False
            self.participant.started_from = ref
            self.view.touch(self.own_id, ref.round)
            self._events.append(TrainModel(ref.round, ref))

    def _move(self, happened: ModelInput) -> ParticipantAction:
        """Make a transition of the participant, and first cancel the training that this ends."""
        act = self.participant.apply(happened)
        if act in (ParticipantAction.CANCEL, ParticipantAction.CANCEL_AND_START):
            self.counters["trainings_cancelled"] += 1
            self._events.append(CancelTraining(self.participant.round))
        return act

    def _take_newest(self, ref: ModelRef) -> None:
        if self._supersedes(ref):
            self.newest = ref
            self._events.append(RoundProgress(ref.round, ref))
            self._drop_overtaken(ref.round)

    def _supersedes(self, ref: ModelRef) -> bool:
        """Return whether an aggregated model replaces the newest one."""
        if (result := self._ranked_result()) is not None and ref.round == result.round:
            return ref.rank > result.rank
        return ref.round > self._newest_round()

    def _ranked_result(self) -> ModelRef | None:
        """Return the final model, if a better one may replace it."""
        return self.newest if self._ranks_results and 0 < self.config.total_rounds < self._newest_round() else None

    def _newest_round(self) -> int:
        return self.newest.round if self.newest is not None else 0

    def _drop_overtaken(self, round: int) -> None:
        """Drop the models and searches of rounds before `round`, which now has an aggregated model."""
        self._pools.drop_below(round)
        self._searches.drop_below(round)

    def _last_label(self) -> int:
        """Return the highest round that a model may be labelled with."""
        return self.config.total_rounds + 1 if self.config.total_rounds else MAX_ROUND - 1

    # Aggregating ---------------------------------------------------------------------------------------------------

    def _num_needed(self, round: int) -> int:
        """Return the number of models that complete the round, which is lower if few members seem to be left.

        It is at least two if there are other members, because a device that suspects all may itself be cut off.
        """
        num_left = self.view.num_active(round, without=self._suspicion.suspects)
        num_left = min(num_left, self.config.sample_size - self._num_lost(round))
        if num_left >= self.config.sample_size:
            return self.config.num_needed
        least = min(2, self.view.num_active(None))
        return min(self.config.num_needed, max(least, self.config.needed_of(num_left)))

    def _num_lost(self, round: int) -> int:
        """Return how many participants were lost before their models of this round arrived."""
        self._lost_in = {peer: at for peer, at in self._lost_in.items() if peer in self._suspicion.suspects}
        lost = {peer for peer, at in self._lost_in.items() if at >= round - 2}.difference(self._pools.senders(round))
        return len(lost.intersection(self.view.ordered(round - 1)[: self.config.sample_size])) if lost else 0

    def _average(self, round: int) -> None:
        self.counters["rounds_aggregated"] += 1
        self._events.append(AggregateModels(round, self._pools.average(round)))

    def _handle_late(self, round: int, now: float) -> None:
        """Handle the end of T_agg: average an overdue round, or else ask whether participants are still working."""
        num_models = len(self._pools.senders(round))
        if not num_models:
            return  # a later round was closed just now
        num_missing = self._num_few(round) - num_models
        if num_missing <= 0 and self._pools.is_overdue(round, now):
            self._average(round)
            return
        self._pools.extend(round, now)
        num_coming = self._work.num_coming(round) + (self._trains(now) == round - 1)
        num_others = max(1, num_missing) - num_coming
        if num_others > 0 and SearchPurpose.OTHERS not in self._searches.open:
            self._searches.begin(SearchPurpose.OTHERS, self._pools.first(round), num_others, at_work_for=round - 1)

    def _close_late(self, round: int) -> None:
        """Close a round that no participant works on: average its models, or drop them if they are too few."""
        num_models = len(self._pools.senders(round))
        if num_models >= self._num_few(round):
            self._average(round)
        elif num_models:
            self.counters["rounds_dropped"] += 1
            self._pools.drop(round)

    def _num_few(self, round: int) -> int:
        return min(FEW_MODELS, self._num_needed(round))

    # Searching -----------------------------------------------------------------------------------------------------

    def _advance(self, purpose: SearchPurpose, now: float) -> None:
        search = self._searches.open.get(purpose)
        if search is None:
            return
        peers = search.scan.advance(now)
        for peer in peers:
            self.timeouts.note_ping(peer, search.scan.nonce, now)
        self._ping(peers, search.scan.nonce)
        found = search.scan.result()
        if found is None:
            return
        if purpose is SearchPurpose.HAND_OVER or (purpose is SearchPurpose.HAND_OUT and not self._is_alone(found)):
            self._deliver(purpose, search, found, now)
        else:
            self._searches.end(purpose)
            self._conclude(purpose, search, found, now)

    def _conclude(self, purpose: SearchPurpose, search: SampleSearch, found: tuple[PeerId, ...], now: float) -> None:
        """Act on a finished search that sends no model."""
        has_enough = len(found) == search.scan.wanted
        match purpose:
            case SearchPurpose.OTHERS if not has_enough:
                self._close_late(search.ref.round)
            case SearchPurpose.PROBE if found:
                self._searches.begin(
                    SearchPurpose.WORKERS, search.ref, self._num_few(search.ref.round), at_work_for=self.round_estimate
                )
            case SearchPurpose.WORKERS if has_enough and self._watchdog.is_patient(now):
                self._note_work(now)
            case SearchPurpose.WORKERS:
                self._searches.begin(SearchPurpose.HAND_OUT, search.ref, self.config.sample_size, is_restart=True)
            case SearchPurpose.RESULT:
                self._queue.extend((peer, ResultWanted()) for peer in found[-1:])
            case SearchPurpose.HAND_OUT:
                self.counters["rounds_alone"] += 1

    def _is_alone(self, found: tuple[PeerId, ...]) -> bool:
        return not set(found) - {self.own_id} and self.view.num_active(None) > 1

    def _deliver(self, purpose: SearchPurpose, search: SampleSearch, found: tuple[PeerId, ...], now: float) -> None:
        """Send the model to the found members that lack it. This device comes last, because that starts new work."""
        receivers = [peer for peer in found if peer not in search.sent]
        if not receivers:
            return
        if purpose is SearchPurpose.HAND_OUT and not search.sent:
            self.counters["rounds_restarted"] += search.is_restart
            self._events.append(SampleServed(search.ref.round, found, search.num_models, search.is_restart))
        self._joining.admit_pending(self.round_estimate)
        if purpose is SearchPurpose.HAND_OUT:  # other members answer, so this device is not the one that is cut off
            self.view.give_up(self._suspicion.suspects)
        search.sent.update(receivers)
        search.sent_at = now
        doubts = self._suspicion.doubts_to_send()
        for peer in receivers:
            if peer != self.own_id:
                if doubts.peers:
                    self._queue.append((peer, doubts))
                delta = self.view.delta_for(peer, self.config.delta_entries)
                self._events.append(SendModel(peer, search.ref, delta))
        if self.own_id in receivers:
            self._take_model(search.ref, self.own_id, now)

    def _ping(self, peers: Iterable[PeerId], nonce: int) -> None:
        for peer in peers:
            self.counters["pings_sent"] += 1
            self._queue.append((peer, ModestPing(self.round_estimate, self.view.own.idx, nonce)))

    # Membership ----------------------------------------------------------------------------------------------------

    def _enter(self, members: Iterable[PeerId], first_model: ModelRef | None, now: float) -> None:
        self.is_member = True
        self.view.merge(ViewEntry(peer) for peer in members)
        if first_model is not None:
            round = max(first_model.round, FIRST_ROUND)
            self._take_newest(msgspec.structs.replace(first_model, round=round, kind="aggregated"))
        self._watchdog.begin(now)
        self._joining.enter()

    # Liveness ------------------------------------------------------------------------------------------------------

    def _settle(self, now: float) -> None:
        """Run after every input: expire suspicions, record progress, and advance the searches."""
        self._suspicion.expire(now)
        self._note_progress(now)
        if now >= self._may_want_result_at and self._lacks_result() and SearchPurpose.RESULT not in self._searches.open:
            self._want_result(now)
        for purpose in SearchPurpose:
            self._advance(purpose, now)
        self._note_progress(now)
        if (advertise_at := self._joining.timer) is not None and now >= advertise_at:
            self._joining.advertise(self.round_estimate, now)

    def _lacks_result(self) -> bool:
        total = self.config.total_rounds
        is_missing = 0 < total < self.round_estimate and self.newest is not None and self.newest.round <= total
        is_coming = self._work.is_coming(total + 1)
        return is_missing and not is_coming and self._results_wanted < 2 * self.config.sample_size

    def _want_result(self, now: float) -> None:
        """Search the last sample for a member to ask. Each call goes one member further."""
        assert self.newest is not None
        self._results_wanted += 1
        self._may_want_result_at = now + RESULT_PATIENCE * self.config.ping_timeout_s
        last = msgspec.structs.replace(self.newest, round=self.config.total_rounds + 1)
        self._searches.begin(SearchPurpose.RESULT, last, (self._results_wanted - 1) % self.config.sample_size + 1)

    def _note_progress(self, now: float) -> None:
        if not self._watchdog.note(self.round_estimate, now):
            return
        self._may_want_result_at = now + RESULT_PATIENCE * self.config.ping_timeout_s
        self._stop_asking()
        hand_out = self._searches.open.get(SearchPurpose.HAND_OUT)
        if hand_out is not None and hand_out.is_restart and not hand_out.sent:
            self._searches.end(SearchPurpose.HAND_OUT)

    def _stop_asking(self) -> None:
        self._searches.end(SearchPurpose.PROBE, SearchPurpose.WORKERS)

    def _note_work(self, now: float) -> None:
        """Reset the watchdog, because the round is only slow."""
        self._watchdog.note_work(now)
        self._stop_asking()

    def _trains(self, now: float) -> int:
        """Return the round that this device works on as a participant, or 0."""
        return max(self._work.trains(), self._searches.forwarding_round(SearchPurpose.HAND_OVER, now) - 1, 0)

    def _gathers(self, now: float) -> int:
        """Return the round that this device works on as an aggregator, or 0."""
        return max(self._work.gathers(), self._searches.forwarding_round(SearchPurpose.HAND_OUT, now))

    def _is_busy(self, now: float) -> bool:
        is_asking = SearchPurpose.PROBE in self._searches.open or SearchPurpose.WORKERS in self._searches.open
        is_sending = self._searches.forwarding_round(SearchPurpose.HAND_OUT, now) > 0
        newest = self._newest_round()
        return is_asking or is_sending or self._trains(now) >= newest or self._work.gathers() > newest

    def _wake(self, now: float) -> None:
        """Handle a silent watchdog period: unless this device is busy, ask whether another knows a newer round."""
        if self.newest is None or self._is_busy(now):
            self._watchdog.arm(now)
            return
        self._joining.admit_pending(self.round_estimate)  # they may be the only live members
        round = self._watchdog.wake(self.newest.round, now)
        if round is not None and round <= self._last_label():
            self.counters["watchdog_probes"] += 1
            next_round = self.round_estimate + 1
            self._searches.begin(
                SearchPurpose.PROBE, msgspec.structs.replace(self.newest, round=round), 1, round=next_round
            )
