"""Public copies: which way leads to a neighbour's state, and when there is none but the whole copy."""

import pytest

from peer.core.messages import FileRequest, Manifest, Offer, PeerId
from peer.core.rounds.stream import MAX_FAILURES, MAX_STEPS, MAX_WHOLES, DeltaOffer, StreamCore, StreamDelta

A, B = PeerId("a"), PeerId("b")
WHOLE = 1000


def name(number):
    return number.to_bytes(32)


def manifest(seq):
    return Manifest(bytes(32), bytes(32), bytes(32), seq, seq, 0, 1, 1, WHOLE, name(1000 + seq))


def sender(num_moved, *, step_bytes=10, first=1):
    """Return a core whose copy has moved from 0 to `num_moved`, a step at a time; steps are called 100 and up."""
    core = StreamCore(name(0))
    for seq in range(first, num_moved + 1):
        core.move(manifest(seq), name(seq), StreamDelta(name(seq - 1), name(100 + seq), step_bytes))
    return core


def offered(core, seq):
    return core.offer(Offer(manifest(seq)))


def way_to(core, seq, peer=A):
    return core.way(peer, FileRequest(7, manifest(seq).sha256), WHOLE)


def at(seq):
    """Return a receiver that holds state `seq` of A."""
    core = StreamCore(name(0))
    if seq:
        core.receive(offered(sender(seq), seq), A)
        assert core.arrived(A, way_to(core, seq), name(seq))
    return core


def test_who_is_in_step_fetches_one_difference():
    core = at(3)
    core.receive(offered(sender(4), 4), A)
    way = way_to(core, 4)
    assert [step.sha256 for step in way.steps] == [name(104)]
    assert way.size_bytes == 10


def test_the_model_that_all_begin_with_is_held_of_everybody():
    core = at(0)
    core.receive(offered(sender(1), 1), A)
    assert len(way_to(core, 1).steps) == 1


def test_a_gap_is_mended_by_the_differences_that_were_missed():
    core = at(2)
    core.receive(offered(sender(6), 6), A)
    assert [step.sha256 for step in way_to(core, 6).steps] == [name(103), name(104), name(105), name(106)]


def test_a_gap_too_large_is_mended_by_the_whole_copy():
    core = at(2)
    core.receive(offered(sender(2 + MAX_STEPS), 2 + MAX_STEPS), A)
    assert way_to(core, 2 + MAX_STEPS).steps is not None
    core.receive(offered(sender(3 + MAX_STEPS), 3 + MAX_STEPS), A)
    way = way_to(core, 3 + MAX_STEPS)
    assert way.steps is None
    assert way.size_bytes == WHOLE
    assert core.arrived(A, way, name(3 + MAX_STEPS))
    core.receive(offered(sender(4 + MAX_STEPS), 4 + MAX_STEPS), A)
    assert len(way_to(core, 4 + MAX_STEPS).steps) == 1


def test_differences_that_take_more_than_the_copy_are_not_fetched():
    core = at(0)
    core.receive(offered(sender(3, step_bytes=400), 3), A)
    assert way_to(core, 3).steps is None


def test_a_sender_that_went_back_and_moves_elsewhere_is_noticed():
    """Numbers would go on as if nothing had happened."""
    core = at(5)
    again = StreamCore(name(0))
    again.move(manifest(6), name(66), StreamDelta(name(3), name(166), 10))
    core.receive(again.offer(Offer(manifest(6))), A)
    assert way_to(core, 6).steps is None


def test_a_sender_that_repeats_what_it_did_before_a_crash_finds_everybody_there():
    core = at(5)
    again = StreamCore(name(0))
    again.move(manifest(9), name(5), StreamDelta(name(4), name(105), 10))
    core.receive(again.offer(Offer(manifest(9))), A)
    assert way_to(core, 9).steps == ()


def test_a_copy_that_was_put_elsewhere_has_no_way_from_before():
    core = sender(3)
    core.move(manifest(4), name(44), StreamDelta(name(40), name(144), 10))
    assert [step.sha256 for step in offered(core, 4).steps] == [name(144)]


def test_differences_that_lead_elsewhere_are_not_gone_again():
    core = at(3)
    core.receive(offered(sender(4), 4), A)
    assert not core.arrived(A, way_to(core, 4), name(999))
    assert core.held(A) == name(3)
    assert way_to(core, 4).steps is None
    assert core.arrived(A, way_to(core, 4), name(4))
    core.receive(offered(sender(5), 5), A)
    assert way_to(core, 5).steps is None


def test_differences_that_do_not_come_are_given_up():
    core = at(3)
    core.receive(offered(sender(4), 4), A)
    for _ in range(MAX_FAILURES):
        assert way_to(core, 4).steps is not None
        core.failed(A)
    assert way_to(core, 4).steps is None


def test_an_offer_that_comes_late_changes_nothing():
    core = at(3)
    core.receive(offered(sender(5), 5), A)
    core.receive(offered(sender(4), 4), A)
    assert len(way_to(core, 5).steps) == 2


def test_an_offer_without_differences_is_an_offer():
    assert way_to(at(3), 4).steps is None


def test_nobody_needs_a_copy_whole_for_ever():
    core = sender(1)
    assert [core.may_fetch_whole(B) for _ in range(MAX_WHOLES + 1)] == [True] * MAX_WHOLES + [False]
    assert core.may_fetch_whole(A)
    core.move(manifest(2), name(2), StreamDelta(name(1), name(102), 10))
    assert core.may_fetch_whole(B)


def test_who_asks_for_the_newest_difference_has_seen_the_offer():
    core = sender(3)
    assert core.resolve_request(FileRequest(1, name(103))) == FileRequest(1, manifest(3).sha256)
    assert core.resolve_request(FileRequest(1, name(102))) == FileRequest(1, name(102))


def test_copies_of_former_neighbours_are_forgotten():
    core = at(3)
    assert core.keep([A]) == []
    assert core.keep([B]) == [A]
    assert core.held(A) == name(0)


@pytest.mark.parametrize("num", [1, MAX_STEPS, 3 * MAX_STEPS])
def test_an_offer_names_so_many_differences(num):
    moved = offered(sender(num), num)
    assert isinstance(moved, DeltaOffer)
    assert len(moved.steps) == min(num, MAX_STEPS)
