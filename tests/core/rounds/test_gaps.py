"""Which round is the last one that all sites have trained."""

import pytest

from peer.core.rounds.gaps import Gaps


@pytest.mark.parametrize(
    ("rounds", "kept", "length"),
    [
        (["ABC", "ABC", "", ""], [], 0),
        (["AB", "ABC", "ABC"], [], 0),
        (["ABC", "AB", "AB", "A", ""], [1], 3),
        (["ABC", "AB", "ABC", "ABC", "AC"], [1, 4], 1),
        (["AB", "", "C"], [], 1),
    ],
    ids=["undisturbed", "late join", "early ends", "two outages", "join after the end"],
)
def test_a_model_is_kept_only_before_a_gap(rounds, kept, length):
    gaps = Gaps()
    assert [at for at, sites in enumerate(rounds) if gaps.note(set(sites), set(), ends_round=True)] == kept
    assert gaps.length == length
