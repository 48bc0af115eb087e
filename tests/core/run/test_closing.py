"""When a device without local steps starts a round, and when its models agree."""

import pytest

from peer.core.run.closing import MAX_QUIET_ROUNDS, ClosingRounds, Sender

STEP = 10  # the next gossip step


def after_rounds(number, *, trains=False, disagreement=0.0, num_pieces=1, **options):
    closing = ClosingRounds(**{"needs_last_round": False, "has_partners": False} | options)
    closing.last_step = STEP - 1
    for _ in range(number):
        closing.note_round([Sender(STEP - 1, trains)], disagreement, num_pieces)
    return closing


@pytest.mark.parametrize(
    ("case", "rounds"),
    [({}, 1), ({"disagreement": 0.1}, MAX_QUIET_ROUNDS), ({"num_pieces": 3}, 7)],
    ids=["equal models", "personal models", "pieces"],
)
def test_the_models_agree_after_quiet_rounds(case, rounds):
    assert (after_rounds(rounds - 1, **case).models_agree, after_rounds(rounds, **case).models_agree) == (False, True)


@pytest.mark.parametrize("case", [{"trains": True}, {"trains": None}, {"needs_last_round": True}])
def test_they_never_agree_while_a_neighbour_may_train_or_a_merge_follows(case):
    assert not after_rounds(50, **case).models_agree


def test_sites_that_see_all_steps_end_in_the_second_round_without_any():
    closing, agreed = after_rounds(0, sees_all_steps=True), []
    for steps in (10, 20, 20, 20):
        closing.note_all_steps(steps)
        closing.note_round([], 0.5, 1)
        agreed.append(closing.models_agree)
    assert agreed == [False, False, False, True]


@pytest.mark.parametrize(
    ("senders", "all_have_ended", "is_due"),
    [
        ([Sender(STEP - 1, True)], False, False),  # it must not run ahead
        ([Sender(STEP, True)], False, True),
        ([Sender(STEP - 1, True)], True, True),  # a site has only returned to that sum
        ([Sender(STEP - 1, False)], False, True),
        ([Sender(STEP - 1, False), Sender(STEP - 2, False)], False, False),
        ([Sender(STEP, False), Sender(STEP - 2, False)], False, True),
    ],
)
def test_a_round_is_due_with_the_neighbours(senders, all_have_ended, is_due):
    assert after_rounds(0).is_due(senders, STEP, is_awaited=False, all_have_ended=all_have_ended) == is_due
