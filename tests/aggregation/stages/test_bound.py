"""A model is judged by its change."""

import math

import pytest
import torch
from torch import nn

from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta, Reach
from aggregation.param_space import ParamSpace
from aggregation.stages.bound import Bound
from aggregation.store import ITERATE, Store
from aggregation.weights.base import with_kept_shares
from tests.aggregation.stages import features

START = torch.tensor([10.0, 0.0])


def moved(by):
    return START + torch.tensor([0.0, by])


def watch_of(model=None, has_own_optimizers=False):
    return Store(), ParamSpace.from_module(model or nn.Linear(1, 1)), has_own_optimizers


def judged(watch, own, *others, round=0, bound=5.0, reach=0.1, start=START):
    store, space, has_own_optimizers = watch
    store.update({"x": own[None], ITERATE: start[None]})
    reaches = Reach(torch.full((1, len(others)), reach), has_own_optimizers)
    inbox = Inbox(Meta.single(range(len(others))), {"x": Dense(torch.stack(others)[None])}, reach=lambda: reaches)
    ctx = Ctx.single(t=round, lr=0.0, neighbours=len(others), space=space, rng=None)
    found = Bound(features(bound=bound)).before_mix(store, inbox, ctx)
    assert not bound or found.outliers.is_outlier.tolist() == (found.kept < 1).tolist()
    return found.outliers.ratio[0].tolist(), None if found.kept is None else found.kept[0].tolist()


def test_a_far_model_is_left_out_if_most_are_near():
    assert judged(watch_of(), moved(1), moved(-1), moved(4), moved(40)) == ([1, 4, 40], [1, 1, 0])


def test_without_a_bound_it_is_only_measured():
    assert judged(watch_of(), moved(1), moved(1), -START, bound=0.0) == ([1, 20], None)


def test_the_two_halves_of_a_partition_still_meet():
    assert judged(watch_of(), moved(1), moved(1), moved(20), moved(20))[1] == [1, 0.05, 0.05]


def test_a_device_that_is_apart_follows_the_majority():
    assert judged(watch_of(), moved(1), moved(20), moved(21))[1] == [1, 1]


def test_a_sum_is_bounded_by_the_usual_change_of_the_first_hop():
    watch = watch_of()
    judged(watch, moved(2), moved(2))
    assert judged(watch, moved(0.1), moved(20)) == ([10], [0.1])
    assert judged(watch, moved(5), moved(20), round=1) == ([4], [1])


def test_a_site_with_new_data_may_change_as_much_as_all_did_at_first():
    watch = watch_of()
    judged(watch, moved(4), moved(4), moved(4))
    late = moved(0.25), moved(0.25), moved(0.25), moved(5), moved(8)
    assert judged(watch, *late, round=50) == ([1, 1, 20, 32], [1, 1, 1, 0])


def test_a_reversed_model_is_left_out_although_it_is_near():
    ratios, kept = judged(watch_of(), moved(8), -moved(8))
    assert ratios[0] < 3
    assert kept == [0]


@pytest.mark.parametrize(("reach", "kept"), [(20.0, 0), (30.0, 1), (math.inf, 1)])
def test_a_change_within_the_reach_is_honest_whatever_its_ratio(reach, kept):
    assert judged(watch_of(), moved(0.01), moved(0.01), moved(40), reach=reach)[1] == [1, kept]


@pytest.mark.parametrize(("others", "kept"), [([40], [1]), ([1, 40, 60], [1, 1, 1]), ([1, 40], [1, 0])])
def test_a_script_needs_a_majority_because_its_own_rate_may_be_wrong(others, kept):
    watch = watch_of(has_own_optimizers=True)
    assert judged(watch, moved(1), *map(moved, others))[1] == kept
    assert (judged(watch, moved(1), moved(40))[1] == [1]) == all(kept), "the sum of the next hop"


NETWORK, LINEAR = nn.Sequential(nn.Linear(9, 10), nn.Linear(10, 1)), nn.Linear(110, 1)


@pytest.mark.parametrize(
    ("model", "factor", "reach", "is_along", "kept"),
    [
        (NETWORK, -1, math.inf, True, 0),
        (NETWORK, 0, 5.0, False, 0),
        (NETWORK, 0, 20.0, False, 1),
        (NETWORK, 2, 5.0, False, 1),
        (LINEAR, -1, 5.0, False, 0),
        (LINEAR, -1, 5.0, True, 1),
        (LINEAR, -1, 50.0, False, 1),
        (LINEAR, 0, 5.0, False, 1),
        (nn.Linear(9, 1), -1, 5.0, False, 1),
    ],
)
def test_within_the_reach_only_a_direction_that_training_cannot_take_counts(model, factor, reach, is_along, kept):
    start = torch.ones(ParamSpace.from_module(model).width)
    usual = 1.01 * start if is_along else start + 0.01 * (-1) ** torch.arange(len(start))
    assert judged(watch_of(model), usual, usual, factor * start, reach=reach, start=start)[1] == [1, kept]


def test_members_without_local_steps_make_no_other_model_far():
    assert judged(watch_of(), START, START, moved(3)) == ([0, 1], [1, 1])


@pytest.mark.parametrize(
    ("weights", "kept", "expected"),
    [([0.25] * 3, [1, 1, 0], [1 / 3, 1 / 3, 0]), ([0.2, 0.3], [1, 1], [0.2, 0.3]), ([1.0], [0], [1.0])],
)
def test_the_other_models_get_the_lost_weight(weights, kept, expected):
    found = with_kept_shares(*(torch.tensor([one], dtype=torch.float64) for one in (weights, kept)))
    assert found[0].tolist() == pytest.approx(expected)
