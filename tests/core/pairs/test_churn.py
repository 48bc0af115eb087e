"""The changes of members after which DADAO lets its dual variables decay."""

import pytest

from peer.core.messages import PeerId
from peer.core.pairs.churn import Churn

ALICE, BOB = PeerId("alice"), PeerId("bob")


def after(*views: dict[PeerId, int]) -> Churn:
    churn = Churn()
    for lives in views:
        churn.note(lives)
    return churn


def test_members_repair_for_a_newcomer_only_if_the_newcomer_does_too():
    assert not after({}).is_due({ALICE: 1, BOB: 1})
    assert not after({}, {ALICE: 1}).is_due({ALICE: 1, BOB: 1})
    assert after({ALICE: 2}).is_due({ALICE: 2, BOB: 1}, has_version=True)


@pytest.mark.parametrize(
    ("before", "now"),
    [
        pytest.param([], {}, id="this device has started"),
        pytest.param([{ALICE: 1}], {}, id="left"),
        pytest.param([{ALICE: 1}], {BOB: 1}, id="left while another one joins"),
        pytest.param([{ALICE: 1}], {ALICE: 2}, id="restarted"),
        pytest.param([{ALICE: 1}, {}], {ALICE: 1}, id="reconnected"),
        pytest.param([{}], {ALICE: 2}, id="may have trained before this device's start"),
    ],
)
def test_any_other_change_needs_one_repair(before, now):
    assert after(*before).is_due(now)
    assert not after(*before, now).is_due(now)
