"""The grouping core, one test per sentence of its theory of operation."""

import dataclasses
import random
from fractions import Fraction

import msgspec
import pytest

from peer.core.merge.group import FetchParts, GroupConfig, GroupCore, GroupMisbehaved
from peer.core.merge.messages import (
    GroupMessage,
    MergeDecided,
    MergePart,
    MergePrepare,
    MergePromise,
    MergeProposal,
    MergeVote,
    group_of,
)
from peer.core.messages import Goodbye, PeerId
from peer.net.link import LENGTH_BYTES, MAX_FRAME_BYTES, encode_frame
from tests.core.lossy_world import LossyWorld
from tests.core.merge.group_shells import CONFIG, GroupShell


def world(num: int, config: GroupConfig = CONFIG) -> tuple[LossyWorld, list[GroupShell]]:
    """Return shells a, b, c ... with the values 1, 2, 4 ..."""
    made = LossyWorld()
    shells = [GroupShell(made, name, 2**place, config) for place, name in enumerate("abcdefg"[:num])]
    made.shells = {shell.name: shell for shell in shells}
    return made, shells


def begin(shells: list[GroupShell], members: list[GroupShell] | None = None, epoch: int = 0) -> None:
    names = [shell.name for shell in members or shells]
    for shell in [shell for shell in shells if not shell.is_dead]:
        shell.handle(lambda shell=shell: shell.core.begin(epoch, names, shell.world.now))


def deliver_all(made: LossyWorld) -> None:
    while made.flying:
        made.deliver(0)


def deliver_until(made: LossyWorld, kind: type, sender: GroupShell) -> None:
    """Let messages through, in order, until the sender has said something of this kind."""
    while not any(isinstance(message, kind) and who == sender.name for who, _, message in made.flying):
        made.deliver(0) if made.flying else made.wait(1.0)


def deliver_one_round_of(made: LossyWorld, kind: type) -> None:
    """Let all messages of one kind through that fly now."""
    for place in reversed(range(len(made.flying))):
        if isinstance(made.flying[place][2], kind):
            made.deliver(place)


def parts_of(shell: GroupShell) -> str:
    ((_, parts),) = shell.settled
    return "".join(part.peer for part in parts)


def test_all_end_with_the_mean_of_all() -> None:
    made, shells = world(5)
    begin(shells)
    made.calm(seconds=2.0)
    assert {shell.value for shell in shells} == {Fraction(1 + 2 + 4 + 8 + 16, 5)}
    assert made.flying == []
    assert all(shell.core.get_timer() is None for shell in shells)


def test_who_is_alone_is_done_at_once() -> None:
    _, shells = world(1)
    begin(shells)
    assert parts_of(shells[0]) == "a"


def test_in_a_calm_network_each_member_is_told_three_things() -> None:
    made, shells = world(4)
    begin(shells[1:], shells)
    begin(shells[:1], shells)
    said = []
    while made.flying:
        said.append(type(made.flying[0][2]))
        made.deliver(0)
    assert {kind: said.count(kind) for kind in said} == {
        MergePrepare: 3,
        MergePromise: 3,
        MergeProposal: 3,
        MergeVote: 3,
        MergeDecided: 3,
    }


def test_nobody_can_make_a_member_say_what_does_not_fit_the_wire() -> None:
    """Neither by the highest ballot that there is, nor by names that fill a frame."""
    names = ("a", "b", "c")
    group = group_of(0, names)
    long = tuple(MergePart(PeerId(chr(0x10000 + n) * (64 if n else 61)), b"v" * 32) for n in range(222))
    assert 0 <= MAX_FRAME_BYTES + LENGTH_BYTES - len(encode_frame(MergeProposal(group, 4, long))) < 40
    hostile = (
        MergePrepare(group, 2**40, 0, names),
        MergeProposal(group, 2**40, ()),
        MergeProposal(group, 4, long),
        MergePromise(group, 0, b"v", 1, long),
        MergePrepare(group, 7, 0, names),
    )
    core = GroupCore(CONFIG, PeerId("a"), rng=LossyWorld().rng, now=0.0)
    core.begin(0, names, 0.0)
    core.frozen(b"v" * 32, 0.0)
    said = core.messages_to_send(0.0)
    for now, message in enumerate(hostile, start=1):
        core.receive_message(message, PeerId("b"), now)
        while (event := core.next_event()) is not None:
            if isinstance(event, FetchParts):
                core.fetched(event.ballot, (), now)
        core.handle_timer(now)
        said += core.messages_to_send(now)
    for _ in range(5):
        core.handle_timer(core.get_timer())
        said += core.messages_to_send(core.get_timer())
    assert {MergePrepare, MergePromise} <= {type(message) for _, message in said}
    decoder = msgspec.msgpack.Decoder(GroupMessage)
    assert all(decoder.decode(encode_frame(message)[LENGTH_BYTES:]) == message for _, message in said)


def test_who_is_not_there_is_left_out() -> None:
    made, shells = world(5)
    shells[3].die()
    begin(shells)
    made.calm(seconds=3.0)
    assert {parts_of(shell) for shell in shells if not shell.is_dead} == {"abce"}


def test_who_died_before_anybody_had_its_part_is_left_out_by_the_next_ballot() -> None:
    made, shells = world(5)
    begin(shells)
    deliver_until(made, MergePromise, shells[4])
    shells[4].die()
    made.calm(seconds=1.0, times=60)
    assert {parts_of(shell) for shell in shells[:4]} == {"abcd"}


def test_another_member_takes_over_when_the_holder_dies() -> None:
    made, shells = world(5)
    begin(shells)
    deliver_one_round_of(made, MergePrepare)
    shells[0].die()
    made.calm(seconds=1.0, times=200)
    assert {parts_of(shell) for shell in shells[1:]} == {"bcde"}


def test_what_a_majority_agreed_to_stays_though_the_holder_died_before_it_said_so() -> None:
    """The part of the dead holder is in the result: the others have it."""
    made, shells = world(5)
    begin(shells)
    deliver_until(made, MergeVote, shells[1])
    while any(isinstance(message, MergeProposal) for _, _, message in made.flying):
        deliver_one_round_of(made, MergeProposal)
    shells[0].die()
    made.calm(seconds=1.0, times=200)
    assert {parts_of(shell) for shell in shells[1:]} == {"abcde"}


def test_a_minority_does_nothing() -> None:
    made, shells = world(5)
    for shell in shells[2:]:
        shell.die()
    begin(shells)
    made.wait(300.0)
    for _ in range(50):
        deliver_all(made)
        made.wait(20.0)
    assert [shell.value for shell in shells[:2]] == [1, 2]
    assert not shells[0].settled


def test_fewer_than_the_least_share_do_nothing() -> None:
    made, shells = world(5)
    strict = CONFIG.__class__(least_share=0.9, patience_s=5.0)
    for shell in shells:
        shell.config = strict
        shell.start()
    shells[4].die()
    begin(shells)
    for _ in range(50):
        deliver_all(made)
        made.wait(20.0)
    assert not any(shell.settled for shell in shells)


def test_who_comes_late_is_told_and_applies_it_too() -> None:
    made, shells = world(5)
    begin(shells[:4], shells)
    made.calm(seconds=10.0)
    assert not shells[4].settled
    begin(shells[4:], shells)
    made.calm(seconds=30.0)
    assert {parts_of(shell) for shell in shells} == {"abcd"}


def test_views_that_differ_by_a_newcomer_do_no_harm() -> None:
    """Who has not joined yet takes the list of whoever asks."""
    made, shells = world(5)
    begin(shells[:1], shells)
    begin(shells[1:4], shells[:4])
    begin(shells[4:], shells)
    made.calm(seconds=10.0)
    assert {parts_of(shell) for shell in shells} == {"abcde"}


def test_who_comes_when_all_is_over_and_knows_other_members_is_told_the_result() -> None:
    """Two are gone by then, and somebody new is there."""
    made, shells = world(7)
    begin(shells[:5], shells[:5])
    made.calm(seconds=3.0)
    shells[0].die()
    shells[1].die()
    begin(shells[5:], shells[2:])
    made.calm(seconds=3.0, times=20)
    assert {parts_of(shell) for shell in shells[2:]} == {"abcde"}
    assert len({shell.value for shell in shells[2:]}) == 1


def test_one_exchange_after_another() -> None:
    made, shells = world(3)
    begin(shells)
    assert not shells[1].core.begin(1, [shell.name for shell in shells], 0.0), "the last one is open"
    made.calm(seconds=3.0)
    assert not shells[1].core.begin(0, [shell.name for shell in shells], 0.0), "it was done"
    begin(shells, epoch=1)
    made.calm(seconds=3.0)
    assert [epoch for epoch, _ in shells[2].settled] == [0, 1]


def test_a_group_is_of_this_peer_and_others() -> None:
    core = GroupCore(CONFIG, PeerId("a"), rng=LossyWorld().rng, now=0.0)
    with pytest.raises(ValueError, match="this peer among them"):
        core.begin(0, [PeerId("b")], 0.0)
    with pytest.raises(ValueError, match="at most 256"):
        core.begin(0, [PeerId("a"), *(PeerId(str(number)) for number in range(256))], 0.0)


def test_lies_are_noticed_and_strangers_are_not_heard() -> None:
    made, shells = world(3)
    begin(shells[1:2], shells)
    core, a, b = shells[1].core, PeerId("a"), PeerId("b")
    members = tuple(shell.name for shell in shells)
    group = group_of(0, members)
    core.receive_message(Goodbye(), a, 0.0)
    core.receive_message(MergePrepare(b"x" * 32, 0, 0, members), a, 0.0)
    core.receive_message(MergePrepare(group, 0, 0, members[::-1]), a, 0.0)
    core.receive_message(MergeProposal(group, 1, ()), a, 0.0)  # ballot 1 is b's
    kinds = []
    while isinstance(event := core.next_event(), GroupMisbehaved):
        kinds.append(event.kind)
    assert kinds == ["unexpected_message", "wrong_group", "wrong_group", "ballot_of_another"]
    core.receive_message(MergeDecided(group, ()), PeerId("z"), 0.0)
    assert core.journal().is_settled is False
    assert core.messages_to_send(0.0) == []
    assert b == core.own_id
    assert made.flying == []


def test_a_copy_that_comes_when_all_is_over_begins_nothing() -> None:
    core = GroupCore(CONFIG, PeerId("a"), rng=LossyWorld().rng, now=0.0)
    core.begin(0, [PeerId("a"), PeerId("b")], 0.0)
    core.receive_message(MergeDecided(core.group, (MergePart(PeerId("b"), b"2"),)), PeerId("b"), 0.0)
    core.frozen(b"1", 1.0)
    assert core.messages_to_send(1.0) == []
    assert core.get_timer() is None


def test_who_merged_alone_merges_again_with_those_who_come() -> None:
    """Its result binds nobody: the work of the others would be lost."""
    made, shells = world(5)
    begin(shells[:1])
    assert parts_of(shells[0]) == "a"
    begin(shells[1:], shells)
    made.calm(seconds=3.0, times=20)
    assert {shell.value for shell in shells} == {Fraction(1 + 2 + 4 + 8 + 16, 5)}


def meet(shells: list[GroupShell]) -> None:
    """Have everybody hear that all of these are here."""
    for shell in shells:
        shell.handle(lambda shell=shell: shell.core.meet([other.name for other in shells], shell.world.now))


def test_who_merged_alone_is_told_the_result_of_the_others_when_it_meets_them() -> None:
    made, shells = world(5)
    begin(shells[:1])
    begin(shells[1:])
    made.calm(seconds=3.0)
    assert {parts_of(shell) for shell in shells} == {"a", "bcde"}
    meet(shells)
    made.calm(seconds=3.0)
    assert {shell.value for shell in shells} == {Fraction(2 + 4 + 8 + 16, 4)}
    assert made.flying == []


def test_two_halves_that_merged_apart_merge_when_they_meet() -> None:
    made, shells = world(6)
    begin(shells[:3])
    begin(shells[3:])
    made.calm(seconds=3.0)
    assert len({shell.value for shell in shells}) == 2
    meet(shells)
    made.calm(seconds=3.0, times=40)
    assert {shell.value for shell in shells} == {Fraction(1 + 2 + 4 + 8 + 16 + 32, 6)}


def test_newcomers_in_the_minority_change_no_result() -> None:
    made, shells = world(5)
    begin(shells[:3])
    made.calm(seconds=3.0)
    meet(shells)
    assert made.flying == [], "most had a part in it"
    begin(shells[3:], shells)
    made.calm(seconds=3.0, times=20)
    assert {parts_of(shell) for shell in shells} == {"abc"}


@pytest.mark.parametrize(("num", "num_dead"), [(2, 1), (3, 1), (5, 3)])
def test_members_that_are_gone_for_good_do_not_stop_the_others(num: int, num_dead: int) -> None:
    made, shells = world(num, dataclasses.replace(CONFIG, least_share=0.7))
    begin(shells)
    for shell in shells[:num_dead]:
        shell.die()
    living = shells[num_dead:]
    meet(living)
    made.calm(seconds=20.0, times=150)
    assert not any(shell.settled for shell in living)
    made.calm(seconds=20.0, times=80)
    assert {parts_of(shell) for shell in living} == {"abcde"[num_dead:num]}


@pytest.mark.parametrize("seed", range(12))
def test_members_that_begin_with_different_lists_all_end(seed: int) -> None:
    """They learn of each other within seconds, and a member that is not ready hears nothing."""
    made, shells = world(4)
    draw = random.Random(seed)
    begins = {shell.name: draw.randint(0, 6) for shell in shells}
    meets = {(one, other): draw.randint(0, 6) for one in begins for other in begins}
    for second in range(120):
        for shell in shells:
            seen = [peer for peer in begins if peer == shell.name or meets[shell.name, peer] <= second]
            if second == begins[shell.name]:
                shell.handle(lambda shell=shell, seen=seen: shell.core.begin(0, seen, made.now))
            if begins[shell.name] <= second <= 6:
                shell.handle(lambda shell=shell, seen=seen: shell.core.meet(seen, made.now))
        while made.flying:
            made.deliver(0) if begins[made.flying[0][1]] <= second else made.flying.pop(0)
        made.wait(1.0)
    assert all(shell.settled for shell in shells)
    assert len({shell.value for shell in shells}) == 1


@pytest.mark.parametrize("lists", [("abc", "acd"), ("abcde", "abcdf")])
def test_members_that_split_evenly_between_two_lists_end_with_one_result(lists: tuple[str, str]) -> None:
    made, members = world(6, dataclasses.replace(CONFIG, least_share=0.7))
    shells = members[:4]
    for place, shell in enumerate(shells):
        shell.handle(lambda shell=shell, listed=lists[place // 2]: shell.core.begin(0, listed, made.now))
    while not all(shell.core.journal().joined for shell in shells):
        made.wait(1.0)
        made.flying.clear()
    meet(shells)
    made.calm(seconds=2.0, times=100)
    assert {parts_of(shell) for shell in shells} == {"abcd"}


@pytest.mark.parametrize(("larger", "expected"), [("abdef", "abcde"), ("abde", "abc")])
def test_all_get_one_result_although_a_larger_group_omits_a_settled_member(larger: str, expected: str) -> None:
    made, members = world(6, dataclasses.replace(CONFIG, least_share=0.7))
    shells = members[:5]
    begin(shells[:3])
    made.calm(seconds=3.0)
    begin(shells[3:], [made.shells[name] for name in larger])
    meet(shells)
    made.calm(seconds=2.0, times=100)
    results = {"".join(part.peer for part in shell.core.journal().parts) for shell in shells}
    assert results == {expected}


@pytest.mark.parametrize("listed", ["abc", "abcf"])
def test_an_online_member_is_merged_although_the_others_began_without_it(listed: str) -> None:
    made, members = world(6)
    shells = members[:4]
    members[5].die()
    begin(shells[:3], [made.shells[name] for name in listed])
    begin(shells[3:], shells)
    meet(shells)
    made.calm(seconds=2.0, times=100)
    assert {parts_of(shell) for shell in shells} == {"abcd"}


def test_a_group_of_lost_members_neither_undoes_nor_gets_a_result() -> None:
    made, shells = world(3)
    begin(shells[:2])
    made.calm(seconds=3.0)
    meet(shells)
    core, listed = shells[0].core, tuple("abcdefg")
    core.receive_message(MergePrepare(group_of(0, listed), 2, 0, listed), "c", made.now)
    assert core.journal().is_settled
    assert not core.messages_to_send(made.now)


def test_nobody_waits_for_who_is_known_to_be_gone() -> None:
    made, shells = world(5)
    shells[3].die()
    begin(shells)
    deliver_all(made)
    assert not shells[0].settled
    meet([*shells[:3], shells[4]])
    deliver_all(made)
    assert made.now == 0.0
    assert {parts_of(shell) for shell in shells if not shell.is_dead} == {"abce"}


@pytest.mark.parametrize("kind", [MergePromise, MergeVote])
def test_another_member_takes_over_at_once_when_the_holder_is_known_to_be_gone(kind: type) -> None:
    made, shells = world(5)
    begin(shells)
    deliver_until(made, kind, shells[4])
    shells[0].die()
    meet(shells[1:])
    made.calm(seconds=1.0, times=12)
    assert len({parts_of(shell) for shell in shells[1:]}) == 1
