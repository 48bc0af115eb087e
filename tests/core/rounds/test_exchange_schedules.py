"""Rounds without an exchange, rounds with several, and the merge at the end."""

import pytest

from peer.core.messages import FileHeader, FileRequest, Offer, PeerId
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.snapshots import RoundReady
from tests.core.harness import Net, core, events, manifest
from tests.core.rounds.test_exchange import request

A = PeerId("a")


def play_round(net: Net) -> None:
    """Have everybody train, and exchange or not."""
    for peer in net.peers.values():
        if peer.core.skips_exchange:
            peer.core.rest()
        else:
            peer.train(net.now)
    net.run()


def test_rounds_without_exchange_send_nothing_and_mix_nothing() -> None:
    net = Net("abc", exchanges=lambda round: round % 3 == 1, total_rounds=6)
    sent = []
    for _ in range(6):
        before = net["a"].core.counters["offers_sent"]
        play_round(net)
        sent.append(net["a"].core.counters["offers_sent"] - before)
    assert sent == [0, 2, 0, 0, 2, 0]
    assert [len(ready.slots) for ready in net["a"].mixes] == sent
    assert net["a"].core.phase is Phase.DONE


def test_nothing_is_due_while_resting() -> None:
    """No timer runs that could send anything: what was said in the last exchange has been seen."""
    net = Net("ab", exchanges=lambda round: round == 0)
    play_round(net)
    for _ in range(3):
        play_round(net)
        assert {peer.core.get_timer() for peer in net.peers.values()} == {None}


def test_the_schedule_counts_rounds_of_the_method() -> None:
    resting = []
    peer = core(gossip_steps=2, exchanges=lambda round: round == 1)
    for _ in range(6):
        resting.append(peer.skips_exchange)
        peer.rest()
        peer.mixed()
    assert resting == [True, True, False, False, True, True]


def test_an_offer_for_an_exchange_to_come_is_taken_while_resting() -> None:
    peer = core(exchanges=lambda round: round == 2)
    peer.link_up(A, 0.0)
    peer.set_neighbours([A], 0.0)
    peer.receive_message(Offer(manifest("a", round=2)), A, 0.0)
    assert [type(message) for _, message in peer.messages_to_send(0.0)] == [FileRequest]


def test_the_merge_follows_the_last_round_without_local_steps_whatever_the_schedule() -> None:
    net = Net("abc", exchanges=lambda round: False, total_rounds=2, gossip_steps=2, merge_steps=3)
    steps, merging = [], []
    while net["a"].core.phase is not Phase.DONE:
        steps.append(net["a"].core.has_local_steps)
        merging.append(net["a"].core.is_merging)
        play_round(net)
    assert steps == [True, False, True, False, False, False, False]
    assert merging == [False] * 4 + [True] * 3
    assert [len(ready.slots) for ready in net["a"].mixes] == [0] * 4 + [2] * 3


def test_rounds_without_end_have_no_merge() -> None:
    assert not core(merge_steps=5).is_merging


def test_resting_is_for_who_has_trained() -> None:
    peer = core(exchanges=lambda round: False)
    peer.rest()
    (ready,) = events(peer)
    assert isinstance(ready, RoundReady)
    with pytest.raises(ValueError, match="rest in phase mixing"):
        peer.rest()


# Several exchanges per round: one test per sentence of the exchange core's theory of operation on it.


def heard(receiver: ExchangeCore, *, seq: int, round: int) -> None:
    """Have a snapshot of `a` admitted."""
    offered = manifest("a", seq=seq, round=round)
    want = request(receiver, offered)
    receiver.receive_message(FileHeader(want.request_id, offered.sha256, offered.size_bytes), A, 0.0)
    receiver.checked(A, offered, "", 0.0)


def linked(**knobs: object) -> ExchangeCore:
    receiver = core(**knobs)
    receiver.link_up(A, 0.0)
    receiver.set_neighbours([A], 0.0)
    return receiver


def mix_of(receiver: ExchangeCore) -> RoundReady:
    """Publish, and return the mix that this closes."""
    receiver.publish(manifest("b", seq=1, round=receiver.gossip_step), 0.0)
    (ready,) = [event for event in events(receiver) if isinstance(event, RoundReady)]
    return ready


def test_a_round_has_as_many_exchanges_as_steps_and_the_swarm_ends_after_its_rounds() -> None:
    net = Net("abc", total_rounds=2, gossip_steps=3)
    for _ in range(6):
        assert net["a"].core.phase is Phase.TRAINING
        net.train_all()
        net.run()
    assert {peer.core.phase for peer in net.peers.values()} == {Phase.DONE}
    assert [ready.gossip_step for ready in net["a"].mixes] == [0, 1, 2, 3, 4, 5]


def test_a_dead_neighbour_costs_a_round_its_deadline_once() -> None:
    receiver = linked(gossip_steps=4, deadline_s=8.0)
    for step in range(4):
        began = 2.0 * step
        receiver.publish(manifest("b", seq=step + 1), began)
        receiver.handle_timer(began + 1.99)
        assert receiver.phase is Phase.GATHERING
        receiver.handle_timer(began + 2.0)
        receiver.mixed()


def test_ages_are_in_rounds() -> None:
    """What is of another step of this round is of age 0; what counts as too old is that many whole rounds behind."""
    receiver = linked(first_gossip_step=4 * 5 + 3, gossip_steps=4, max_age_rounds=1, quorum=0.0)
    heard(receiver, seq=1, round=4 * 5)
    assert [slot.age_rounds for slot in mix_of(receiver).slots] == [0]

    receiver = linked(first_gossip_step=4 * 5 + 3, gossip_steps=4, max_age_rounds=1, quorum=0.0)
    heard(receiver, seq=1, round=4 * 4)
    assert [slot.age_rounds for slot in mix_of(receiver).slots] == [1]

    receiver = linked(first_gossip_step=4 * 5 + 3, gossip_steps=4, max_age_rounds=1, quorum=0.0)
    heard(receiver, seq=1, round=4 * 4 - 1)
    assert mix_of(receiver).slots == ()


@pytest.mark.parametrize(("theirs", "next_round"), [(4 * 7 - 1, 4 * 5 + 2), (4 * 7, 4 * 7 + 1)])
def test_who_is_steps_behind_does_them_and_who_is_rounds_behind_joins_the_others_in_theirs(
    theirs: int, next_round: int
) -> None:
    receiver = linked(first_gossip_step=4 * 5 + 1, gossip_steps=4, max_age_rounds=1)
    heard(receiver, seq=1, round=theirs)
    assert mix_of(receiver).next_gossip_step == next_round
