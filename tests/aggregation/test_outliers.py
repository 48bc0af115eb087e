"""A model is judged by its change."""

import pytest
import torch

from aggregation.neighbourhood import Meta, Neighbourhood
from aggregation.weights.outliers import ChangeWatch, with_kept_shares

START = torch.tensor([10.0, 0.0])


def moved(by):
    return START + torch.tensor([0.0, by])


def judged(watch, own, *others, round=0, bound=5.0):
    around = Neighbourhood.single(own, others, Meta.single(range(len(others))))
    found = watch.judge(torch.tensor([0]), torch.tensor([round]), around, START[None], [slice(0, 2)], bound)
    return found.ratio[0].tolist(), found.kept[0].tolist()


def test_a_far_model_is_left_out_if_most_are_near():
    assert judged(ChangeWatch(1), moved(1), moved(-1), moved(4), moved(40)) == ([1, 4, 40], [1, 1, 0])


def test_without_a_bound_it_is_only_measured():
    assert judged(ChangeWatch(1), moved(1), moved(1), -START, bound=0.0) == ([1, 20], [1, 1])


def test_the_two_halves_of_a_partition_still_meet():
    assert judged(ChangeWatch(1), moved(1), moved(1), moved(20), moved(20))[1] == [1, 0.05, 0.05]


def test_a_device_that_is_apart_follows_the_majority():
    assert judged(ChangeWatch(1), moved(1), moved(20), moved(21))[1] == [1, 1]


def test_a_sum_is_bounded_by_the_usual_change_of_the_first_hop():
    watch = ChangeWatch(1)
    judged(watch, moved(2), moved(2))
    assert judged(watch, moved(0.1), moved(20)) == ([10], [0.1])
    assert judged(watch, moved(5), moved(20), round=1) == ([4], [1])


def test_a_site_with_new_data_may_change_as_much_as_all_did_at_first():
    watch = ChangeWatch(1)
    judged(watch, moved(4), moved(4), moved(4))
    late = moved(0.25), moved(0.25), moved(0.25), moved(5), moved(8)
    assert judged(watch, *late, round=50) == ([1, 1, 20, 32], [1, 1, 1, 0])


def test_a_reversed_model_is_left_out_although_it_is_near():
    ratios, kept = judged(ChangeWatch(1), moved(8), -moved(8))
    assert ratios[0] < 3
    assert kept == [0]


def test_members_without_local_steps_make_no_other_model_far():
    assert judged(ChangeWatch(1), START, START, moved(3)) == ([0, 1], [1, 1])


@pytest.mark.parametrize(
    ("weights", "kept", "expected"),
    [([0.25] * 3, [1, 1, 0], [1 / 3, 1 / 3, 0]), ([0.2, 0.3], [1, 1], [0.2, 0.3]), ([1.0], [0], [1.0])],
)
def test_the_other_models_get_the_lost_weight(weights, kept, expected):
    found = with_kept_shares(*(torch.tensor([one], dtype=torch.float64) for one in (weights, kept)))
    assert found[0].tolist() == pytest.approx(expected)
