"""A member whose models keep changing far too much is named."""

import pytest

from peer.core.rounds.influence import ModelChange
from peer.core.rounds.outliers import RecentOutliers

USUAL, FAR, REVERSED = ModelChange(1.0, False), ModelChange(40.0, True), ModelChange(2.0, True)


@pytest.mark.parametrize(
    ("changes", "is_named"),
    [([FAR] * 6, True), ([REVERSED] * 6, True), ([USUAL] * 9 + [FAR] * 3, False), ([FAR] * 9 + [USUAL] * 5, False)],
)
def test_only_a_lasting_outlier_is_named(changes, is_named):
    recent = RecentOutliers()
    for change in changes:
        recent.note({"west": change, "east": USUAL})
    assert recent.named(["east", "west"]) == ({"west"} if is_named else set())
    assert not recent.named(["east"]), "it is offline or banned"


@pytest.mark.parametrize(("changes", "verdict"), [([], None), ([FAR], True), ([USUAL, USUAL, REVERSED], False)])
def test_the_verdict_for_a_version_needs_only_one_mix(changes, verdict):
    recent = RecentOutliers()
    for change in changes:
        recent.note({"west": change})
    assert recent.looks_broken("west") is verdict
