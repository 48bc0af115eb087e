"""All stages work on one span of the model at a time."""

from dataclasses import replace

import pytest
import torch

from aggregation.method import Composition
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta, Reach
from aggregation.param_space import ParamSpace, Segment
from aggregation.sites import Weighting
from aggregation.store import Store
from tests.aggregation.stages import features

WIDTH = 256  # of a span
SPANS = (slice(0, WIDTH), slice(WIDTH, 2 * WIDTH))
PART = ParamSpace([Segment("a", 0, (16, 16), "weight")])
WHOLE = ParamSpace([*PART.segments, Segment("b", WIDTH, (16, 16), "weight")])
START = torch.linspace(-1, 1, 2 * WIDTH)[None]


def ctx_of(space, round):
    return Ctx.single(t=round, lr=0.0, neighbours=2, space=space, rng=None, site=Weighting(has_one_mean=True))


def play_round(method, st, space, round, moves):
    """`moves` [3, W] are the changes of the local model and of two received ones."""
    for stage in method.stages:
        stage.before_steps(st)
    received = (st["x"] + moves[1:]).half().float()
    st["x"] += moves[:1]
    inbox = Inbox(Meta.single([1, 2], degree=[2, 2]), {"x": Dense(received[None])})
    inbox = replace(inbox, reach=lambda: Reach(torch.full((1, 2), 0.1)))
    return method.mix(st, inbox, ctx_of(space, round)).got[0].tolist()


def moves_of(round):
    return 0.01 * torch.randn(3, 2 * WIDTH, generator=torch.Generator().manual_seed(round))


def begun_by_spans(method):
    st = Store(x=START.clone())
    for span in SPANS:
        with st.within(span) as part:
            method.init(part, ctx_of(PART, 0))
    return st


@pytest.mark.parametrize("further", [{}, {"running_mean": 4}, {"changes": True}, {"running_mean": 4, "changes": True}])
def test_spans_in_turn_give_the_bits_of_the_whole_model(further):
    method = Composition().build(features=features(momentum=0.5, **further))
    whole, by_spans = Store(x=START.clone()), begun_by_spans(method)
    method.init(whole, ctx_of(WHOLE, 0))
    for round in range(12):
        play_round(method, whole, WHOLE, round, moves_of(round))
    for span in SPANS:  # so the first span is twelve rounds ahead
        for round in range(12):
            with by_spans.within(span) as part:
                play_round(method, part, PART, round, moves_of(round)[:, span])
    vectors = [name for name, tensor in whole.items() if tensor.ndim == 2]
    assert [name for name in vectors if not torch.equal(whole[name], by_spans[name])] == []


def test_the_bound_judges_each_span_by_itself():
    method = Composition().build(features=features(running_mean=4, bound=5.0))
    st, moves, weights = begun_by_spans(method), moves_of(0), []
    moves[2, SPANS[1]] *= 100
    for span in SPANS:
        with st.within(span) as part:
            weights.append(play_round(method, part, PART, 0, moves[:, span]))
    assert weights == [pytest.approx([1 / 3, 1 / 3]), pytest.approx([0.5, 0.0])]
