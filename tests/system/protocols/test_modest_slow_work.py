"""However long honest work takes, its round goes on; whoever died is replaced as quickly as ever."""

import pytest

from peer.core.messages import PeerId
from peer.core.modest.messages import ModelRef, ModestConfig, ModestPing, ModestPong
from peer.core.modest.timeouts import Timeouts
from peer.core.modest.work import Watchdog
from tests.core.modest.by_hand import aggregated, gather, peers, pings, started, trained
from tests.core.modest.harness import Swarm, Weather, config

ALIVE = {
    "sample_size": 5,
    "success_fraction": 0.8,
    "aggregation_timeout_s": 20.0,
    "watchdog_s": 30.0,
    "suspicion_s": 300.0,
    "hedge": 2,
}


def restarts(swarm):
    return [served for served in swarm.served if served.is_restart]


@pytest.mark.parametrize("minutes", [1, 10])
def test_no_training_is_too_long_not_even_the_first(minutes):
    length_s = 60.0 * minutes
    swarm = Swarm(12, config(**ALIVE), weather=Weather(training_s=(0.8 * length_s, 1.2 * length_s)))
    swarm.run(4.5 * length_s)
    assert swarm.highest_round() >= 4
    assert not restarts(swarm)
    assert {number for peer in swarm.peers.values() for number in peer.num_averaged} == {4}


def test_nor_is_a_transfer():
    swarm = Swarm(12, config(**ALIVE), weather=Weather(transfer_s=400.0))
    swarm.run(2500.0)
    assert swarm.highest_round() == 4, "there and back again"
    assert not restarts(swarm)
    assert {number for peer in swarm.peers.values() for number in peer.num_averaged} == {4}


def test_work_that_outlasts_all_patience_is_done_in_the_end():
    swarm = Swarm(6, config(**{**ALIVE, "sample_size": 3}), weather=Weather(training_s=(3600.0, 4000.0)))
    swarm.run(11_500.0)
    assert {served.round for served in restarts(swarm)} == {2}, "after 50 minutes, once"
    assert swarm.highest_round() == 4


@pytest.mark.parametrize("num_left", [0, 2])
def test_a_sample_that_died_is_replaced_at_once(num_left):
    """Two that are left cannot complete the round of five."""
    swarm = Swarm(40, config(**ALIVE), weather=Weather(training_s=(540.0, 660.0)))
    swarm.run(100.0)
    sample = sorted(name for name, peer in swarm.peers.items() if peer.training)
    for name in sample[num_left:]:
        swarm.crash(name)
    swarm.run(170.0)
    assert swarm.highest_round() == 2
    assert not {name for name in sample[num_left:] if name in restarts(swarm)[0].sample}


def test_an_aggregator_does_not_wait_for_the_dead():
    swarm = Swarm(40, config(**ALIVE), weather=Weather(training_s=(600.0, 601.0)))
    swarm.run(100.0)
    for name in sorted(name for name, peer in swarm.peers.items() if peer.training)[:2]:
        swarm.crash(name)
    swarm.run(640.0)
    assert swarm.highest_round() == 2
    assert not restarts(swarm)


def test_two_of_which_one_is_ten_times_slower_learn_from_each_other():
    swarm = Swarm(2, config(**ALIVE), weather=Weather(training_s=(60.0, 60.0), slowness={"peer-01": 10.0}))
    swarm.run(3100.0)
    assert swarm.highest_round() >= 5
    assert {number for peer in swarm.peers.values() for number in peer.num_averaged} == {2}


def test_who_is_far_slower_than_the_others_is_left_out():
    knobs = {**ALIVE, "success_fraction": 1.0}
    swarm = Swarm(5, config(**knobs), weather=Weather(training_s=(60.0, 60.0), slowness={"peer-03": 100.0}))
    swarm.run(1100.0)
    assert swarm.highest_round() >= 5, "60 s, and three times as long for the last one"
    assert not restarts(swarm)


def test_a_pong_says_what_its_sender_does():
    def said(me, now=0.0):
        me.messages_to_send(now)
        me.receive_message(ModestPing(1, 0, 7), PeerId("p1"), now)
        ((_, pong),) = [sent for sent in me.messages_to_send(now) if isinstance(sent[1], ModestPong)]
        return pong.trains, pong.gathers

    me = started(12, aggregation_timeout_s=20.0)
    assert said(me) == (0, 0)
    me.fetch_begins(aggregated(4), PeerId("p0"), 0.0)
    assert said(me) == (4, 0)
    me.receive_model(aggregated(4), (), PeerId("p0"), 9.0)
    assert said(me) == (4, 0)
    me.trainer_failed()
    assert said(me) == (0, 0), "nobody need wait for that"
    me.trained(4, trained(4, me.own_id), 50.0)
    assert said(me, 50.0) == (4, 0), "until an aggregator has it"
    me.fetch_begins(trained(6), PeerId("p2"), 60.0)
    assert said(me, 60.0)[1] == 6
    me.fetch_failed(trained(6), PeerId("p2"), 61.0)
    assert said(me, 61.0)[1] == 0
    gather(me, 5, peers(1), now=62.0)
    assert said(me, 62.0)[1] == 5


def test_one_aggregator_at_work_is_enough_and_one_participant_is_not():
    for work, is_enough in (({"gathers": 2}, True), ({"trains": 1}, False)):
        me = started(12, watchdog_s=30.0)
        now = me.get_timer()
        me.handle_timer(now)
        for busy in (work, {}, {}, {}):
            for to, ping in pings(me).items():
                me.receive_message(ModestPong(1, 0, ping.nonce, **busy), to, now)
                busy = {}
        assert (me.counters["rounds_restarted"] == 0) == is_enough


def test_signs_of_life_count_until_patience_is_over_and_that_grows():
    dog = Watchdog(30.0, total_rounds=0, place=lambda round: 0.0, timeouts=Timeouts(ModestConfig()))
    dog.begin(1000.0)
    dog.note(1, 1000.0)
    assert dog.is_patient(3999.0)
    assert not dog.is_patient(4000.0)
    dog.note(2, 4000.0)
    assert dog.is_patient(4000.0 + 8 * 3000.0 - 1.0)
    for round in range(3, 20):
        dog.note(round, 4000.0)
    assert not dog.is_patient(7000.0), "what was long ago is forgotten"


def test_an_older_version_reads_past_what_it_does_not_know():
    import msgspec

    class OldPong(msgspec.Struct, array_like=True, tag="Pong"):
        round: int
        idx: int
        nonce: int

    class OldRef(msgspec.Struct, array_like=True):
        round: int
        kind: str
        author: str
        digest: bytes

    new = msgspec.msgpack.encode(ModestPong(3, 0, 7, trains=3, gathers=4))
    assert msgspec.msgpack.decode(new, type=OldPong).nonce == 7
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(OldPong(3, 0, 7)), type=ModestPong) == ModestPong(3, 0, 7)
    ref = ModelRef(3, "trained", PeerId("p0"), b"w", trained_s=600)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(ref), type=OldRef).digest == b"w"
