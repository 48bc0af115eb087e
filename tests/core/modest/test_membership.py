"""Who comes, goes and returns, and what newcomers are told."""

import msgspec
import pytest

from peer.core.messages import PeerId
from peer.core.modest.messages import (
    MAX_ENTRIES,
    MAX_ROUND,
    Advertise,
    AggAck,
    CancelTraining,
    ModestPing,
    ModestPong,
    ResultWanted,
    RoundProgress,
    SendModel,
    TrainModel,
    ViewDelta,
    ViewEntry,
    ViewRequest,
    ViewStatus,
)
from tests.core.modest.by_hand import (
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
from tests.core.modest.harness import INITIAL, core, events, of_type


def test_a_leave_is_applied_at_once():
    me = started()
    me.receive_message(Advertise(1, 1, ViewStatus.LEAVE), PeerId("p1"), 0.0)
    assert PeerId("p1") not in me.view.active(None)


def test_a_join_waits_until_the_next_model_is_sent():
    me, order = after_training()
    found = pings(me)
    me.receive_message(Advertise(0, 1, ViewStatus.JOIN), PeerId("new"), 0.0)
    assert PeerId("new") not in me.view
    answer(me, order, found, 0.1)
    (sent,) = of_type(SendModel, events(me))
    assert sent.to != "new"
    assert PeerId("new") in me.view.active(5)
    assert ViewEntry(PeerId("new"), 4, 1) in sent.view_delta


def test_who_leaves_before_it_is_let_in_stays_out():
    me, order = after_training()
    found = pings(me)
    me.receive_message(Advertise(0, 1, ViewStatus.JOIN), PeerId("new"), 0.0)
    me.receive_message(Advertise(0, 2, ViewStatus.LEAVE), PeerId("new"), 0.0)
    answer(me, order, found, 0.1)
    assert PeerId("new") not in me.view.active(None)


def test_joining_tells_many_and_asks_some():
    me = core(sample_size=2, advertise_fanout=3)
    me.join(peers(20), INITIAL, 0.0)
    sent = me.messages_to_send(0.0)
    assert len(of_type(Advertise, [message for _, message in sent])) == 6
    assert {message.idx for _, message in sent if isinstance(message, Advertise)} == {1}
    assert len(of_type(ViewRequest, [message for _, message in sent])) == 3
    assert not of_type(TrainModel, events(me))


def test_who_comes_back_goes_on_from_the_newest_model_it_has():
    me = core(sample_size=2, watchdog_s=10.0)
    me.join(peers(3), aggregated(7, b"seven"), 0.0)
    assert events(me) == [RoundProgress(7, aggregated(7, b"seven"))]
    assert me.round_estimate == 7


def test_members_that_the_swarm_knows_are_sampled_from_the_next_model_on():
    me, order = after_training()
    found = pings(me)
    me.add_members([PeerId("new"), order[1]])
    assert PeerId("new") not in me.view
    answer(me, order, found, 0.1)
    assert PeerId("new") in me.view.active(5)


def test_members_that_the_swarm_has_lost_come_last_until_they_are_back():
    me = started(5, suspicion_s=300.0)
    me.suspect_members([PeerId("p1"), PeerId("stranger")], 0.0)
    assert me.suspects() == ["p1"]
    me.add_members([PeerId("p1")])
    assert me.suspects() == []


@pytest.mark.parametrize(
    ("ref", "wants"),
    [
        (aggregated(4), True),
        (aggregated(3), False),  # trained from it already
        (aggregated(2), False),
        (trained(4, "p1"), True),
        (trained(5, "p1"), True),
        (trained(2, "p1"), False),  # of a round that is over
        (trained(99, "p1"), False),
        (aggregated(MAX_ROUND), False),
    ],
)
def test_only_models_that_are_of_use_need_to_travel(ref, wants):
    me = started()
    me.receive_model(aggregated(3), (), PeerId("p0"), 1.0)
    assert me.wants(ref, PeerId("p1")) is wants


def test_nobody_needs_a_second_model_of_one_sender_nor_of_a_round_that_is_closed():
    me = started(12, sample_size=3)
    gather(me, 2, peers(1))
    assert not me.wants(trained(2, "p0"), PeerId("p0"))
    assert me.wants(trained(2, "p1"), PeerId("p1"))
    gather(me, 2, peers(3))
    assert not me.wants(trained(2, "p4"), PeerId("p4"))


def test_who_hears_that_the_rounds_are_over_asks_one_of_the_last_sample_after_the_other_for_the_result():
    me = started(12, sample_size=3, total_rounds=4, ping_timeout_s=1.0)
    me.receive_message(ModestPong(5, 0, 0), PeerId("p0"), 0.0)
    me.messages_to_send(0.0)
    last = [peer for peer in me.view.ordered(5) if peer != me.own_id]
    asked = []
    for now in range(60):
        me.handle_timer(float(now))
        found = me.messages_to_send(float(now))
        answer(me, last, {to: said for to, said in found if isinstance(said, ModestPing)}, float(now))
        asked += [to for to, said in found + me.messages_to_send(float(now)) if isinstance(said, ResultWanted)]
    assert asked == 2 * last[:3], "then it is given up"
    me.receive_model(aggregated(5, b"result"), (), last[0], 60.0)
    assert me.newest == aggregated(5, b"result")
    assert not of_type(TrainModel, events(me))


def test_only_the_result_is_given_to_who_asks_for_it():
    me = started(total_rounds=4)
    me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
    events(me)
    me.receive_message(ResultWanted(), PeerId("p1"), 0.0)
    assert not of_type(SendModel, events(me))
    me.receive_model(aggregated(5), (), PeerId("p0"), 0.0)
    me.receive_message(ResultWanted(), PeerId("p1"), 0.0)
    assert of_type(SendModel, events(me)) == [SendModel(PeerId("p1"), aggregated(5), ())]


def test_leaving_cancels_and_says_so():
    me = started(12)
    me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
    events(me)
    me.leave(1.0)
    assert events(me) == [CancelTraining(4)]
    assert Advertise(4, 1, ViewStatus.LEAVE) in [message for _, message in me.messages_to_send(1.0)]
    me.receive_message(ModestPing(4, 0, 1), PeerId("p0"), 2.0)
    me.receive_model(aggregated(5), (), PeerId("p0"), 2.0)
    me.trained(4, trained(4), 2.0)
    me.handle_timer(3.0)
    assert (me.messages_to_send(3.0), events(me), me.get_timer()) == ([], [], None)
    me.leave(3.0)
    assert me.messages_to_send(3.0) == []


def test_coming_back_trains_no_round_twice():
    me = started(12)
    me.receive_model(aggregated(4), (), PeerId("p0"), 0.0)
    me.leave(1.0)
    me.join((), None, 2.0)
    events(me)
    me.receive_model(aggregated(4), (), PeerId("p0"), 3.0)
    assert not of_type(TrainModel, events(me))
    assert (me.view.own.idx, me.view.own.status) == (2, ViewStatus.JOIN)


def test_an_aggregator_that_leaves_sends_its_participants_elsewhere():
    leaver = started(12)
    gather(leaver, 2, peers(2))
    leaver.leave(1.0)
    told = {to for to, message in leaver.messages_to_send(1.0) if message == AggAck(2, success=False)}
    assert told == {*peers(2), *leaver.view.ordered(1)[:3]} - {leaver.own_id}

    me, order = after_training()
    answer(me, order, pings(me), 0.1)
    (sent,) = of_type(SendModel, events(me))
    me.receive_message(AggAck(5, success=False), sent.to, 0.5)
    assert sent.to not in me.view.active(None)
    reach_everybody(me, 0.6)
    assert [event.to for event in of_type(SendModel, events(me))] == [order[1]]


def test_who_is_said_to_have_left_says_otherwise_but_not_all_the_time():
    me = started(12)
    me.receive_message(ViewDelta((ViewEntry(me.own_id, 0, 3, ViewStatus.LEAVE),)), PeerId("p0"), 6.0)
    assert len(of_type(Advertise, [message for _, message in me.messages_to_send(6.0)])) == 12
    for idx in range(4, 40, 2):
        me.receive_message(ViewDelta((ViewEntry(me.own_id, 0, idx, ViewStatus.LEAVE),)), PeerId("p0"), 6.1)
    assert me.messages_to_send(6.1) == []
    assert me.get_timer() == 11.0
    me.handle_timer(11.0)
    told = of_type(Advertise, [message for _, message in me.messages_to_send(11.0)])
    assert {(message.idx, message.change) for message in told} == {(39, ViewStatus.JOIN)}


def test_the_whole_view_is_sent_on_request_in_parts_and_not_too_often():
    me = started(300)
    me.receive_message(ViewRequest(), PeerId("p0"), 0.0)
    parts = [message for _, message in me.messages_to_send(0.0)]
    assert [len(part.entries) for part in parts] == [MAX_ENTRIES, 301 - MAX_ENTRIES]
    assert tuple(entry for part in parts for entry in part.entries) == me.view.entries()
    me.receive_message(ViewRequest(), PeerId("p0"), 4.9)
    assert me.messages_to_send(4.9) == []
    me.receive_message(ViewRequest(me.view.digest()), PeerId("p0"), 5.0)
    assert me.messages_to_send(5.0) == [], "it has the same"


def test_who_finds_itself_far_behind_asks_for_the_view():
    me = started(12)
    me.receive_message(ModestPing(3, 0, 1), PeerId("p0"), 0.0)
    assert not of_type(ViewRequest, [message for _, message in me.messages_to_send(0.0)])
    me.receive_message(ModestPing(90, 0, 1), PeerId("p1"), 0.0)
    assert PeerId("p1") in [to for to, message in me.messages_to_send(0.0) if isinstance(message, ViewRequest)]


@pytest.mark.parametrize(("number", "round", "asks"), [(300, 20, False), (300, 21, True), (200, 21, False)])
def test_who_missed_more_than_a_delta_holds_asks_for_the_view(number, round, asks):
    """13 peers are active in a round, and a delta has 256 entries: those of 19 rounds, or all."""
    me = started(number, sample_size=13)
    me.receive_message(ModestPing(2, 0, 1), PeerId("p0"), 0.0)
    me.messages_to_send(0.0)
    me.receive_message(ModestPing(round + 1, 0, 1), PeerId("p1"), 0.0)
    requests = [to for to, message in me.messages_to_send(0.0) if isinstance(message, ViewRequest)]
    assert requests == [PeerId("p1")] * asks


@pytest.mark.parametrize(("idx", "is_told"), [(2, True), (1, False), (3, False)])
def test_who_takes_part_and_was_given_up_is_told(idx, is_told):
    me, given_up = started(12), ViewEntry(PeerId("p0"), 0, 2, ViewStatus.LEAVE)
    me.receive_message(ViewDelta((given_up,)), PeerId("p1"), 0.0)
    me.receive_message(ModestPing(1, idx, 1), PeerId("p0"), 0.0)
    told = [message.entries for _, message in me.messages_to_send(0.0) if isinstance(message, ViewDelta)]
    assert told == [(msgspec.structs.replace(given_up, last_round=1),)] * is_told
