"""One MoDeST core, driven by hand through each of its roles."""

import random
import typing

import pytest

from peer.core.messages import Goodbye, PeerId
from peer.core.modest.messages import (
    MAX_ROUND,
    Advertise,
    AggAck,
    AggregateModels,
    CancelTraining,
    HeaderAck,
    ModelHeader,
    ModelRef,
    ModestConfig,
    ModestPing,
    ModestPong,
    RoundProgress,
    SampleServed,
    SendModel,
    SuspectedMembers,
    TrainModel,
    ViewEntry,
    ViewStatus,
)
from peer.core.modest.protocol import ModestCore
from peer.core.modest.work import MAX_POOLS, TRANSITIONS, Deliveries, ModelInput, TrainingState
from tests.core.modest.by_hand import (
    ME,
    after_training,
    aggregated,
    answer,
    gather,
    peers,
    pings,
    reach_everybody,
    started,
    trained,
)
from tests.core.modest.harness import INITIAL, core, events, names, of_type


def test_every_state_has_an_answer_to_what_can_happen():
    assert set(TRANSITIONS) == {(state, happened) for state in TrainingState for happened in ModelInput}


def test_bootstrap_the_first_sample_begins_from_the_common_model():
    members = names(20)
    cores = {name: core(name, sample_size=4) for name in members}
    begun = []
    for name, made in cores.items():
        made.start(members, INITIAL, 0.0)
        found = events(made)
        assert of_type(RoundProgress, found)[0].round == 1
        begun += [name for event in of_type(TrainModel, found) if event.start_from.digest == b"initial"]
    assert set(begun) == set(cores[members[0]].view.ordered(1)[:4])


def test_an_aggregated_model_is_trained_and_goes_to_the_aggregators_of_the_next_round():
    me = started(aggregators=2)
    me.receive_model(aggregated(4), (), PeerId("p0"), 1.0)
    assert of_type(TrainModel, events(me)) == [TrainModel(4, aggregated(4))]
    assert me.view.own.last_round == 4
    assert me.view.get(PeerId("p0")).last_round == 4
    me.trained(4, trained(4, me.own_id), 2.0)
    reach_everybody(me, 2.1)
    sent = of_type(SendModel, events(me))
    assert [event.to for event in sent] == [peer for peer in me.view.ordered(5)[:2] if peer != me.own_id]
    assert {(event.ref.round, event.ref.kind, event.ref.digest) for event in sent} == {(5, "trained", b"w")}


def test_the_same_round_is_started_once():
    me = started()
    for sender in peers(3):
        me.receive_model(aggregated(4), (), sender, 1.0)
    assert len(of_type(TrainModel, events(me))) == 1
    me.trained(4, trained(4), 2.0)
    me.receive_model(aggregated(4), (), PeerId("p4"), 3.0)
    assert not of_type(TrainModel, events(me))


def test_a_later_round_cancels_what_is_trained():
    me = started()
    me.receive_model(aggregated(4), (), PeerId("p0"), 1.0)
    events(me)
    me.receive_model(aggregated(6), (), PeerId("p0"), 1.5)
    assert [event for event in events(me) if not isinstance(event, RoundProgress)] == [
        CancelTraining(4),
        TrainModel(6, aggregated(6)),
    ]
    me.trained(4, trained(4), 2.0)
    assert not pings(me), "the answer crossed with the cancellation"
    assert me.counters["trained_in_vain"] == 1


def test_an_older_round_is_ignored_but_its_view_is_merged():
    me = started()
    me.receive_model(aggregated(6), (), PeerId("p0"), 1.0)
    events(me)
    me.receive_model(aggregated(5), (ViewEntry(PeerId("new"), 5),), PeerId("p1"), 1.5)
    assert events(me) == []
    assert me.view.get(PeerId("new")).last_round == 5
    assert me.participant.round == 6


def test_a_round_behind_the_newest_model_is_not_started():
    """This peer has averaged round 9 without being in its sample: a late model of round 8 is of no use."""
    me = started(success_fraction=0.01)
    me.receive_message(ModestPing(8, 0, 1), PeerId("p0"), 0.0)
    me.receive_model(trained(9), (), PeerId("p0"), 1.0)
    me.aggregated(9, aggregated(9), 1.0)
    events(me)
    me.receive_model(aggregated(8), (), PeerId("p1"), 2.0)
    assert not of_type(TrainModel, events(me))


def test_after_the_last_round_nothing_is_trained():
    me = started(total_rounds=5, watchdog_s=30.0)
    me.receive_model(aggregated(5), (), PeerId("p0"), 1.0)
    assert of_type(TrainModel, events(me))
    me.receive_model(aggregated(6), (), PeerId("p0"), 2.0)
    assert events(me) == [RoundProgress(6, aggregated(6)), CancelTraining(5)]
    assert me.get_timer() is None, "the watchdog rests"
    me.receive_model(aggregated(7), (), PeerId("p0"), 3.0)
    assert events(me) == []
    assert me.counters["models_out_of_range"] == 1


# What an aggregator does: gather models, average them, and hand the mean to the sample.


@pytest.mark.parametrize(("sample_size", "success_fraction", "needed"), [(10, 0.8, 8), (13, 0.8, 10), (3, 0.3, 1)])
def test_enough_models_complete_a_round(sample_size, success_fraction, needed):
    me = started(20, sample_size=sample_size, success_fraction=success_fraction)
    assert gather(me, 2, peers(needed - 1)) == []
    (event,) = gather(me, 2, [peers(needed)[-1]])
    assert event == AggregateModels(2, tuple(trained(2, author) for author in sorted(peers(needed))))


def test_one_model_per_sender_and_round():
    me = started(20)
    assert gather(me, 2, [PeerId("p1")] * 5) == []
    assert me.counters["models_ignored"] == 4


def test_a_completed_round_takes_no_more_models():
    me = started(20)
    assert len(gather(me, 2, peers(3))) == 1
    assert gather(me, 2, peers(9)[3:]) == []
    me.aggregated(2, aggregated(2), 2.0)
    assert gather(me, 2, peers(9)[3:]) == []


def test_the_mean_goes_to_the_sample_of_its_round():
    me = started(20)
    gather(me, 2, peers(3))
    me.aggregated(2, ModelRef(0, "trained", ME, b"mean"), 2.0)
    acks = {to for to, message in me.messages_to_send(2.0) if message == AggAck(2, success=True)}
    assert acks == set(peers(3))
    gather(me, 3, peers(3))
    me.aggregated(3, ModelRef(0, "trained", ME, b"mean"), 3.0)
    reach_everybody(me, 3.1)
    found = events(me)
    sample = me.view.ordered(3)[:3]
    assert of_type(SampleServed, found) == [SampleServed(3, tuple(sample), 3, is_restart=False)]
    assert [event.to for event in of_type(SendModel, found)] == [peer for peer in sample if peer != me.own_id]
    assert me.newest == ModelRef(3, "aggregated", ME, b"mean")


@pytest.mark.parametrize(("models", "completes"), [(3, True), (2, False)])
def test_when_the_time_is_over_three_models_will_do(models, completes):
    me = started(20, sample_size=10, aggregation_timeout_s=20.0)
    assert gather(me, 2, peers(models), now=1.0) == []
    assert me.get_timer() == 21.0
    me.handle_timer(20.9)
    assert not events(me)
    me.handle_timer(21.0)
    reach_everybody(me, 21.0)  # two ask whether others are at work; nobody is
    assert len(of_type(AggregateModels, events(me))) == completes
    assert me.counters["rounds_dropped"] == (not completes)
    assert me.get_timer() is None
    assert gather(me, 2, peers(13)[3:]) == [] if completes else len(gather(me, 2, peers(13)[3:])) == 1


def test_without_a_timeout_an_aggregator_waits_for_ever():
    me = started(20, sample_size=10)
    gather(me, 2, peers(9))
    assert me.get_timer() is None


def test_the_timer_runs_from_the_first_model():
    me = started(20, sample_size=10, aggregation_timeout_s=20.0)
    gather(me, 2, [PeerId("p1")], now=1.0)
    gather(me, 2, [PeerId("p2")], now=15.0)
    assert me.get_timer() == 21.0


def test_rounds_that_are_gathered_are_bounded():
    me = started(20)
    for round in range(2, 30):
        gather(me, round, [PeerId("p1")])
    assert len(me._pools.rounds()) == MAX_POOLS
    assert max(me._pools.rounds()) == 29, "the lowest gives way"
    gather(me, 2, [PeerId("p2")])
    assert min(me._pools.rounds()) > 2


def test_a_round_far_ahead_is_not_believed():
    me = started(20)
    gather(me, 50, peers(3))
    assert me._pools.rounds() == []
    assert me.round_estimate == 1
    me.receive_message(ModestPing(49, 0, 1), PeerId("p1"), 1.0)
    assert len(gather(me, 50, peers(3))) == 1, "a ping says first how far the others are"


def test_an_overtaken_mean_is_dropped():
    me = started(20)
    gather(me, 2, peers(3))
    me.receive_model(aggregated(3), (), PeerId("p1"), 2.0)
    events(me)
    me.aggregated(2, aggregated(2), 2.5)
    assert events(me) == []
    assert me.newest == aggregated(3)


def test_a_shrunken_swarm_expects_fewer_models_but_two_at_least():
    small = core(sample_size=10, success_fraction=0.5)
    small.start(peers(3), INITIAL, 0.0)
    assert gather(small, 2, peers(1)) == []
    assert len(gather(small, 2, peers(2)[1:])) == 1
    suspicious = started(20, sample_size=10, success_fraction=0.8, suspicion_s=300.0)
    for peer in peers(20)[6:]:
        suspicious.send_failed(peer, trained(1), 0.0)
    assert gather(suspicious, 2, peers(4)) == []
    assert len(gather(suspicious, 2, peers(5)[4:])) == 1, "⌊7 · 0.8⌋ of p0..p5 and me"


# Pings, who is suspected when they are not answered, and transfers that fail.


def test_both_sides_of_a_ping_learn_the_round():
    me = started()
    me.receive_message(ModestPing(7, 0, 99), PeerId("p1"), 0.0)
    assert me.messages_to_send(0.0) == [(PeerId("p1"), ModestPong(7, 0, 99))]
    assert me.view.get(PeerId("p1")).last_round == 7
    me.receive_message(ModestPing(3, 0, 98), PeerId("p2"), 0.0)
    assert me.view.get(PeerId("p2")).last_round == 7, "the larger of its round and what I know"


def test_a_larger_index_in_a_ping_or_pong_means_joined_again():
    for kind in (ModestPing, ModestPong):
        me = started()
        me.receive_message(Advertise(1, 5, ViewStatus.LEAVE), PeerId("p1"), 0.0)
        me.receive_message(kind(1, 5, 1), PeerId("p1"), 0.0)
        assert PeerId("p1") not in me.view.active(None)
        me.receive_message(kind(1, 6, 1), PeerId("p1"), 0.0)
        assert PeerId("p1") in me.view.active(None)


def test_a_pong_needs_the_nonce_of_its_ping():
    me, order = after_training(hedge=0)
    (ping,) = pings(me).values()
    me.receive_message(ModestPong(4, 0, ping.nonce + 1), order[0], 0.1)
    me.receive_message(ModestPong(4, 0, ping.nonce), order[1], 0.1)
    assert not of_type(SendModel, events(me))
    me.receive_message(ModestPong(4, 0, ping.nonce), order[0], 0.1)
    assert [event.to for event in of_type(SendModel, events(me))] == order[:1]


def test_a_candidate_is_pinged_again_and_then_replaced_and_suspected():
    me, order = after_training(suspicion_s=300.0)
    if me.view.ordered(5)[0] == me.own_id:
        pytest.fail("choose another name for the core")
    assert list(pings(me)) == order[:1]
    assert me.get_timer() == 1.0
    me.handle_timer(1.0)
    assert list(pings(me)) == order[:1]
    me.handle_timer(5.0)
    assert list(pings(me)) == order[1:2]
    assert me.suspects() == order[:1]


def test_hedged_pings_keep_the_order():
    me, order = after_training(hedge=2)
    found = pings(me)
    assert list(found) == order[:3]
    answer(me, order[1:3], found, 0.1)
    assert not of_type(SendModel, events(me))
    answer(me, order[:1], found, 0.2)
    assert [event.to for event in of_type(SendModel, events(me))] == order[:1]


def test_suspects_come_last_until_they_are_heard_or_it_is_forgotten():
    for forget in ("heard", "later", "never"):
        me = started(12, suspicion_s=300.0)
        me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
        first, second = [peer for peer in me.view.ordered(5) if peer != me.own_id][:2]
        me.send_failed(first, trained(1), 0.0)
        now = 10.0
        if forget == "heard":
            me.receive_message(ModestPing(1, 0, 1), first, 1.0)
        elif forget == "later":
            now = 301.0
            me.handle_timer(now)
        me.messages_to_send(now)
        me.trained(4, trained(4), now)
        assert list(pings(me)) == [second if forget == "never" else first], forget


def test_without_suspicion_nobody_is_suspected():
    me = started(12)
    me.send_failed(PeerId("p1"), trained(1), 0.0)
    assert me.suspects() == []


def test_when_the_others_are_used_up_one_batch_of_suspects_is_tried():
    me = started(12, suspicion_s=300.0)
    me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
    for peer in peers(11):
        me.send_failed(peer, trained(1), 0.0)
    assert len(me._searches._candidates(5, 1)) == 2 + 1, "me, p11 and one more"
    me.send_failed(PeerId("p11"), trained(1), 0.0)
    assert len(me._searches._candidates(5, 1)) == 13, "nobody is left: try all"


def test_hearsay_changes_nobodys_order():
    me, order = after_training(suspicion_s=300.0)
    pings(me)
    me.receive_message(SuspectedMembers(tuple(order[:3])), PeerId("p0"), 0.0)
    me.receive_model(aggregated(5), (), PeerId("p0"), 1.0)
    me.trained(5, trained(5), 1.0)
    assert me.suspects() == []
    doubted = [peer for peer in order[:3] if peer != "p0"]
    assert me._searches._candidates(6, 1) == me.view.ordered(6)
    assert me._searches.open  # a search is under way
    me.receive_message(ModestPing(1, 0, 1), doubted[0], 2.0)
    assert doubted[0] not in me._suspicion.doubted


def test_suspects_are_named_to_those_a_model_is_sent_to():
    me, order = after_training(suspicion_s=300.0)
    found = pings(me)
    me.send_failed(PeerId("p3"), trained(1), 0.0)
    answer(me, order, found, 0.1)
    assert (order[0], SuspectedMembers((PeerId("p3"),))) in me.messages_to_send(0.1)


def test_a_failed_transfer_goes_to_the_next_candidate():
    me, order = after_training()
    answer(me, order, pings(me), 0.1)
    (sent,) = of_type(SendModel, events(me))
    me.send_failed(sent.to, sent.ref, 0.5)
    reach_everybody(me, 0.6)
    (again,) = of_type(SendModel, events(me))
    assert (again.to, again.ref) == (order[1], sent.ref)
    assert sent.ref in me.models_in_use()


def test_after_the_aggregators_acknowledgement_the_model_is_not_needed_any_more():
    me, order = after_training()
    answer(me, order, pings(me), 0.1)
    (sent,) = of_type(SendModel, events(me))
    me.receive_message(AggAck(5, success=True), order[4], 0.2)
    assert sent.ref in me.models_in_use(), "not from whom it was sent to"
    me.receive_message(AggAck(5, success=True), sent.to, 0.2)
    assert sent.ref not in me.models_in_use()


# How a round that was lost is started again.


def silent(me, now):
    """Let the watchdog's time go by; return when it woke."""
    assert me.get_timer() is not None
    due = me.get_timer()
    assert now + 30.0 <= due <= now + 45.0
    me.handle_timer(due)
    return due


def test_after_silence_the_next_round_is_started_with_the_newest_model():
    me = started(12, watchdog_s=30.0)
    me.receive_model(aggregated(4, b"four"), (), PeerId("p0"), 0.0)
    me.trained(4, trained(4), 0.0)
    reach_everybody(me, 0.0)
    events(me)
    now = silent(me, 0.0)
    asked = pings(me)
    assert list(asked) == [peer for peer in me.view.ordered(5) if peer != me.own_id][:1]
    answer(me, asked, asked, now)
    reach_everybody(me, now)
    found = events(me)
    (served,) = of_type(SampleServed, found)
    assert (served.round, served.is_restart, served.num_models) == (5, True, 0)
    assert {event.ref for event in of_type(SendModel, found)} == {aggregated(5, b"four")}


def test_who_hears_of_progress_starts_nothing():
    me = started(12, watchdog_s=30.0)
    now = silent(me, 0.0)
    asked = pings(me)
    answer(me, asked, asked, now, round=9)
    assert not pings(me)
    assert not events(me)
    assert me.round_estimate == 9


def test_progress_puts_the_watchdog_off():
    me = started(12, watchdog_s=30.0)
    me.receive_message(ModestPing(2, 0, 1), PeerId("p0"), 20.0)
    assert me.get_timer() >= 50.0
    me.receive_message(ModestPing(2, 0, 2), PeerId("p1"), 40.0)
    assert me.get_timer() <= 20.0 + 45.0, "hearing the same again is no progress"


def test_who_holds_an_old_model_waits_longer_and_then_goes_beyond_what_is_known():
    me = started(12, watchdog_s=30.0)
    me.receive_message(ModestPing(9, 0, 1), PeerId("p0"), 0.0)
    me.messages_to_send(0.0)
    now, wakings = 0.0, 0
    while not (asked := pings(me, now)):
        now = silent(me, now)
        wakings += 1
    assert wakings == 4, "a distance of 8 after 1, 2, 4"
    answer(me, asked, asked, now)
    reach_everybody(me, now)
    (served,) = of_type(SampleServed, events(me))
    assert served.round == 10


def test_watchdogs_do_not_wake_at_once():
    wakes = set()
    for number in range(20):
        me = core(f"me{number}", watchdog_s=30.0)
        me.start(peers(3), INITIAL, 0.0)
        wakes.add(me._watchdog.timer)
    assert len(wakes) == 20
    assert all(30.0 <= wake <= 45.0 for wake in wakes)


def test_who_reaches_nobody_waits():
    me = started(4, watchdog_s=30.0, success_fraction=0.01)
    gather(me, 2, [PeerId("p0")])
    me.aggregated(2, aggregated(2), 1.0)
    for now in range(2, 200):
        me.handle_timer(float(now))
    assert not of_type(TrainModel, events(me))
    assert me.round_estimate == 2
    assert me.counters["rounds_alone"] == 1


def test_a_swarm_of_one_goes_on_alone():
    me = core(sample_size=3)
    me.start([ME], INITIAL, 0.0)
    for round in range(1, 6):
        assert of_type(TrainModel, events(me))[0].round == round
        me.trained(round, trained(round, ME), float(round))
        assert of_type(AggregateModels, events(me)) == [AggregateModels(round + 1, (trained(round + 1, ME),))]
        me.aggregated(round + 1, aggregated(round + 1), float(round))


def test_without_a_watchdog_silence_is_for_ever():
    assert started(12).get_timer() is None


# What no honest peer says, and settings out of bounds.


def test_a_message_of_another_protocol_is_counted_and_nothing_else():
    me = started()
    me.receive_message(Goodbye("leaving"), PeerId("p0"), 0.0)
    assert me.counters["messages_unexpected"] == 1


def test_the_highest_round_on_the_wire_does_no_harm():
    me = started(12, watchdog_s=30.0)
    me.receive_message(ModestPing(MAX_ROUND, 0, 1), PeerId("p0"), 0.0)
    me.receive_model(aggregated(MAX_ROUND), (), PeerId("p0"), 0.0)
    me.receive_model(aggregated(MAX_ROUND - 1), (), PeerId("p0"), 0.0)
    me.trained(MAX_ROUND - 1, trained(1), 1.0)
    for now in range(2, 2000, 10):
        me.handle_timer(float(now))
        for to, message in me.messages_to_send(float(now)):
            assert message.round <= MAX_ROUND, to


def test_no_round_comes_after_the_last_one_that_fits_the_wire():
    """Somebody who is its whole sample goes on by itself from wherever it was taken."""
    me = core("me", sample_size=1)
    me.start((), INITIAL, 0.0)
    me.receive_model(aggregated(MAX_ROUND - 3), (), PeerId("p0"), 1.0)
    me.receive_message(Advertise(1, 9, ViewStatus.LEAVE), PeerId("p0"), 1.0)
    rounds = []
    while len(rounds) < 9 and (event := me.next_event()) is not None:
        match event:
            case TrainModel(round=round):
                rounds.append(round)
                me.trained(round, trained(round, "me"), 1.0)
            case AggregateModels(round=round):
                me.aggregated(round, aggregated(round), 1.0)
    assert rounds[-3:] == [MAX_ROUND - 3, MAX_ROUND - 2, MAX_ROUND - 1]
    me.receive_message(ModestPing(1, 0, 1), PeerId("p0"), 2.0)
    assert {message.round for _, message in me.messages_to_send(2.0)} <= {MAX_ROUND - 1, MAX_ROUND}


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("sample_size", 0),
        ("aggregators", 65),
        ("success_fraction", 0.0),
        ("success_fraction", 1.5),
        ("ping_timeout_s", 0.0),
        ("activity_window", 0),
        ("aggregation_timeout_s", -1.0),
        ("hedge", -1),
        ("max_members", 1),
        ("sample_size", 2.5),
    ],
)
def test_a_knob_out_of_bounds_is_refused_by_name(setting, value):
    with pytest.raises(ValueError, match=f"modest: {setting} = {value}"):
        ModestConfig(**{setting: value})


def test_every_knob_is_documented():
    for name, hint in typing.get_type_hints(ModestConfig, include_extras=True).items():
        (setting,) = hint.__metadata__
        assert "Larger" in setting.description or "0:" in setting.description or "Costs" in setting.description, name


# Headers of models: who has seen them, and who is given up.

A, B = PeerId("a"), PeerId("b")


def model(round: int, digest: bytes = b"model") -> ModelRef:
    return ModelRef(round, "aggregated", A, digest)


def test_who_says_nothing_in_time_is_late_once() -> None:
    deliveries = Deliveries(lambda: 5.0)
    assert deliveries.get_timer() is None
    assert deliveries.begin(SendModel(A, model(1), ()), 1.0) == ModelHeader(model(1), ())
    deliveries.begin(SendModel(B, model(1), ()), 2.0)
    assert deliveries.get_timer() == 6.0
    assert deliveries.late(5.9) == []
    assert deliveries.late(6.0) == [(A, model(1))]
    assert deliveries.get_timer() == 7.0
    assert deliveries.late(7.0) == [(B, model(1))]
    assert deliveries.get_timer() is None


def test_who_has_seen_it_is_not_late_and_speaks_for_itself_only() -> None:
    deliveries = Deliveries(lambda: 5.0)
    deliveries.begin(SendModel(A, model(1), ()), 0.0)
    deliveries.begin(SendModel(B, model(1), ()), 0.0)
    deliveries.seen(HeaderAck(b"model"), A)
    deliveries.seen(HeaderAck(b"another"), B)
    assert deliveries.late(9.0) == [(B, model(1))]


def test_a_peer_that_cannot_be_reached_is_not_waited_for() -> None:
    deliveries = Deliveries(lambda: 5.0)
    deliveries.begin(SendModel(A, model(1), ()), 0.0)
    deliveries.begin(SendModel(B, model(1), ()), 0.0)
    assert deliveries.lost(A) == [model(1)]
    assert deliveries.lost(A) == []
    assert deliveries.late(9.0) == [(B, model(1))]


def test_the_same_bytes_under_a_later_label_are_waited_for_anew() -> None:
    deliveries = Deliveries(lambda: 5.0)
    deliveries.begin(SendModel(A, model(1), ()), 0.0)
    deliveries.begin(SendModel(A, model(2), ()), 3.0)
    assert deliveries.late(5.0) == []
    assert deliveries.late(8.0) == [(A, model(2))]


@pytest.mark.parametrize(("reach", "ranks", "kept"), [(4, True, b"other"), (2, True, b"own"), (4, False, b"own")])
def test_the_final_model_of_the_larger_part_wins(reach, ranks, kept):
    own = ModelRef(4, "aggregated", ME, b"own", reach=3)
    other = ModelRef(4, "aggregated", "p0", b"other", reach=reach)
    me = ModestCore(ModestConfig(total_rounds=3), ME, rng=random.Random(1), now=0.0, ranks_results=ranks)
    me.join(peers(6), own, 0.0)
    me.correct_result(other, "p0")
    assert of_type(SendModel, events(me)) == [SendModel("p0", own, ())] * (reach < 3)
    me.receive_model(other, (), "p0", 1.0)
    assert me.newest.digest == kept
