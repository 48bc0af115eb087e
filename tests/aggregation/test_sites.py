"""The formulas by which sites count."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aggregation.sites import MAX_STEPS, UNWEIGHTED, SiteRule, Weighting

ROWS = st.lists(st.integers(1, 100_000), min_size=1, max_size=12)


def test_weights_of_a_mean_are_those_of_fedavg():
    assert SiteRule("mix").mean_weights([190, 17_834, 976]) == pytest.approx([0.01, 0.93863, 0.05137], abs=1e-5)


def test_a_model_without_a_size_makes_the_mean_equal():
    assert SiteRule("mix").mean_weights([190, 0]) == ()


@given(ROWS, st.floats(0.05, 1.0))
def test_a_cap_holds_and_cuts_no_more_than_it_must(rows, max_share):
    weights = SiteRule("mix", max_share).mean_weights(rows)
    most = max(1 / len(rows), min(max_share, max(rows) / sum(rows)))
    assert sum(weights) == pytest.approx(1.0)
    assert max(weights) == pytest.approx(most)
    uncapped = [weight / size for weight, size in zip(weights, rows, strict=True) if weight < most - 1e-9]
    assert uncapped == pytest.approx(uncapped[:1] * len(uncapped))


@pytest.mark.parametrize(
    ("way", "is_complete", "expected"),
    [
        (
            "mix",
            True,
            {"rows": 100, "cap": 400, "smallness": 2.5, "has_one_mean": True, "max_momentum": pytest.approx(0.32)},
        ),
        ("mix", False, {"progress": 0.25, "typical": 544, "smallness": 2.5}),
        ("progress", True, {"progress": 0.25, "typical": 544, "smallness": 2.5}),
        ("gradient", True, {"gradient": 0.25}),
        ("equal", True, {"has_one_mean": True, "max_momentum": 0.5}),
    ],
)
def test_a_site_counts_in_one_way_only(way, is_complete, expected):
    rule = SiteRule(way)
    found = rule.weighting(100, rule.sizes([400, 0, 100]), is_complete=is_complete)
    assert found == Weighting(**{"typical": 340, **expected})


def test_all_sites_do_the_same_steps_but_a_false_size_cannot_stall_them():
    assert Weighting(typical=5000).common_steps(4, 1, 32) == 157
    assert Weighting(typical=10**12).common_steps(4, 1, 32) == MAX_STEPS
    assert Weighting(typical=5000).common_steps(300, 1, 32) == 157
    assert UNWEIGHTED.common_steps(4, 1, 32) == 4


def test_scripts_that_count_epochs_cover_the_same_part_of_their_rows():
    assert [Weighting(typical=5000).share_of(128, rows) for rows in (5000, 2500, 100)] == [128, 64, 3]
    assert UNWEIGHTED.share_of(128, 100) == 128


@pytest.mark.parametrize(("rows", "steps", "factor"), [(5000, 128, 1.0), (600, 64, 2.0), (100, 16, 8.0)])
def test_a_small_site_does_fewer_and_longer_steps(rows, steps, factor):
    rule = SiteRule("mix", max_stretch=8.0)
    weighting = rule.weighting(rows, rule.sizes([5000, 600, 100, 100, 100, 1300]), is_complete=True)
    assert weighting.shortened(128) == (steps, factor)
    assert weighting.shortened(6) == (6, 1.0)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 10])
def test_over_all_samples_each_site_counts_by_its_rows(size):
    rule, rows = SiteRule("mix"), [3000, 400, 200, 100]
    weights = dict.fromkeys(rows, 0.0)
    for order in permutations(rows):
        for own, weight in zip(order[:size], rule.mean_weights(order[:size]), strict=True):
            weights[own] += (
                weight * rule.weighting(own, rule.sizes(rows), is_complete=True).in_sample(order, size).progress
            )
    assert [weight / sum(weights.values()) for weight in weights.values()] == pytest.approx(
        [one / 3700 for one in rows]
    )


def test_an_eleventh_member_does_not_shorten_a_sample_that_has_the_large_site():
    rule, rows = SiteRule("mix"), [3000, *[200] * 10]
    assert rule.weighting(200, rule.sizes(rows), is_complete=True).in_sample(rows, 10).progress == 1.0
