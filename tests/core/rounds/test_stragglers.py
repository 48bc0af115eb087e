"""A round waits for a large or slow neighbour, and not for a dead one."""

import msgspec
import pytest

from peer.core.messages import Working
from peer.core.rounds.exchange import Phase
from tests.core.harness import Net, manifest

PATIENT = {"quorum": 1.0, "deadline_s": 3.0, "max_wait_s": 60.0}


def publish(net, **rows):
    for name, samples in rows.items():
        peer = net[name]
        peer.seq += 1
        own = manifest(name, seq=peer.seq, round=peer.core.gossip_step)
        peer.core.publish(msgspec.structs.replace(own, samples=samples), net.now)
    net.run()


def wait(net, seconds, working=""):
    """Let time pass. The neighbours `working` report work to `a` in each second."""
    for _ in range(seconds):
        for name in working:
            net["a"].core.receive_message(Working(net[name].core.gossip_step), name, net.now)
        net.now += 1.0
        net["a"].core.handle_timer(net.now)
        net.run()


def mixed(net):
    return [sorted(slot.peer for slot in mix.slots if not slot.age_rounds) for mix in net["a"].mixes]


@pytest.mark.parametrize(("counts_rows", "rounds"), [(False, 2), (True, 1)])
def test_small_sites_are_no_quorum_without_the_large_one(counts_rows, rounds):
    net = Net("abcde", quorum=0.75, counts_rows=counts_rows)
    publish(net, e=3200, a=100, b=100, c=100, d=100)
    publish(net, a=100, b=100, c=100, d=100)
    assert len(mixed(net)) == rounds


def test_a_round_waits_beyond_its_deadline_for_a_neighbour_that_works():
    net = Net("ab", **PATIENT)
    publish(net, a=1)
    wait(net, 30, working="b")
    assert net["a"].core.awaited(net.now) == ["b"]
    publish(net, b=1)
    assert mixed(net) == [["b"]]


def test_reports_of_work_delay_a_round_by_max_wait_at_most():
    net = Net("ab", **PATIENT)
    publish(net, a=1)
    wait(net, 59, working="b")
    assert net["a"].core.phase is Phase.GATHERING
    wait(net, 2, working="b")
    assert mixed(net) == [[]]


def test_a_dead_trainer_costs_one_deadline_and_is_awaited_again_when_it_works():
    net = Net("abc", **PATIENT)
    publish(net, a=1, b=1)
    wait(net, 3)
    net["b"].core.handle_timer(net.now)
    net.run()
    publish(net, a=1, b=1)
    assert mixed(net) == [["b"], ["b"]]
    wait(net, 1, working="c")
    publish(net, a=1, b=1)
    assert net["a"].core.phase is Phase.GATHERING


def test_without_max_wait_a_round_ends_at_its_deadline():
    net = Net("ab", quorum=1.0, deadline_s=3.0)
    publish(net, a=1)
    wait(net, 3, working="b")
    assert mixed(net) == [[]]


def test_a_rejected_model_is_not_awaited_but_the_next_one_is():
    net = Net("abc", **PATIENT)
    net["a"].core.stragglers.note_rejected("c", manifest("c", seq=1, round=0))
    net["b"].core.stragglers.note_rejected("c", manifest("c", seq=1, round=0))
    for _ in range(2):
        publish(net, a=1, b=1)
    assert mixed(net) == [["b"]]
    assert net["a"].core.gossip_step_of("c") == 0
