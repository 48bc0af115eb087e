"""The record of who is in the model."""

from peer.core.rounds.influence import (
    LEAST_ROUNDS,
    NEWCOMER_S,
    RECENT_ROUNDS,
    Cause,
    Influence,
    Turn,
    Weighed,
    turns_in,
)
from peer.core.rounds.snapshots import MixSlot, RoundReady
from tests.core.harness import manifest

IN_TIME, LATE, REJECTED = Turn(0.5, 0.5, Cause.LATE), Turn(0.5, 0.0, Cause.LATE), Turn(0.5, 0.0, Cause.REJECTED)


def after(*turns):
    influence = Influence("own")
    for turn in (IN_TIME, *turns):
        influence.note_mix({"b": turn}, 0.0)
    return influence


def test_a_member_is_left_out_with_less_than_half_of_its_due_in_enough_mixes():
    assert not after(*[LATE] * (LEAST_ROUNDS - 2)).of("b").is_left_out
    assert after(*[LATE] * (LEAST_ROUNDS - 1)).of("b").is_left_out
    assert not after(*[LATE, IN_TIME] * RECENT_ROUNDS).of("b").is_left_out


def test_it_counts_again_after_it_has_recovered():
    assert not after(*[LATE] * 100, *[IN_TIME] * (RECENT_ROUNDS // 2)).of("b").is_left_out


def test_the_cause_is_the_one_that_cost_most():
    assert after(*[REJECTED] * 8, *[LATE] * 4).of("b").cause is Cause.REJECTED


def test_a_newcomer_has_time_to_load_its_data():
    influence = Influence("own")
    for now in (0.0, NEWCOMER_S):
        assert influence.of("b") is None
        for _ in range(LEAST_ROUNDS):
            influence.note_mix({"b": LATE}, now)
            influence.note_round(["b"], now, has_mixed=False)
    assert influence.of("b").is_left_out
    assert influence.rounds_without_mix == LEAST_ROUNDS


def test_a_model_is_apart_only_if_most_of_the_others_weight_is_missing():
    for due, is_apart in ((0.05, False), (0.8, True)):
        influence = after()
        for _ in range(RECENT_ROUNDS):
            influence.note_mix({"b": Turn(due, 0.0, Cause.LATE), "c": Turn(0.1, 0.1, Cause.LATE)}, 0.0)
        assert influence.is_apart({"b", "c"}) == is_apart
        assert not influence.is_apart({"c"})


def test_each_missing_weight_of_an_exchange_has_its_cause():
    slots = tuple(MixSlot(name, manifest(name), age_rounds=0, age_s=0.0) for name in ("kept", "rejected", "unused"))
    ready = RoundReady(round=3, next_round=4, slots=slots, num_expected=5, met_quorum=False)
    due = dict.fromkeys(("own", "kept", "rejected", "unused", "late", "unlinked"), 0.125)
    weighed = {"kept": Weighed(0.25, 0.5), "rejected": Weighed(0.25, 0.0)}
    turns = turns_in(ready, weighed, own_id="own", due=due, linked={"kept", "rejected", "unused", "late"})
    assert {peer: turn.cause for peer, turn in turns.items() if turn.got < turn.due} == {
        "rejected": Cause.REJECTED,
        "unused": Cause.TOO_FEW,
        "late": Cause.LATE,
        "unlinked": Cause.UNLINKED,
    }
    assert turns["own"].got == 0.5
