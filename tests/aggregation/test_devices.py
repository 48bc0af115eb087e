"""Models on a card, what is known about them on the CPU, neighbours in files: the same numbers as all on the CPU."""

import pytest
import torch

from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.steps import registry as steps
from aggregation.store import Store
from tests.aggregation.mixers.one_node import NO_CONTEXT
from tests.card import CARDS
from tests.conformance.cases import case, example, space
from tests.conformance.test_mixers import Nearest, Shortened


@pytest.fixture(params=CARDS)
def card(request):
    return request.param


@pytest.mark.parametrize("rule", [*mixers.names(), Nearest, Shortened], ids=str)
def test_mixing_on_a_card(rule, card):
    mixer = example(mixers, rule) if isinstance(rule, str) else rule(None)
    c = case()
    expected = mixer(c.hood(), c.ctx)
    for v in (c.v, c.v.to(card)):
        mixed = mixer(Neighbourhood.dense(c.own.to(card), v, c.meta), c.ctx)
        assert mixed.device.type == card
        torch.testing.assert_close(mixed.cpu(), expected, rtol=0, atol=1e-6)
    table, ids = c.v.flatten(0, 1), torch.arange(c.v.shape[0] * c.v.shape[1]).view(c.v.shape[:2])
    cov = torch.ones(c.v.shape, dtype=torch.bool)
    mixed = mixer(Neighbourhood(c.own.to(card), Gathered(table.to(card), ids), c.meta, cov), c.ctx)
    torch.testing.assert_close(mixed.cpu(), expected, rtol=0, atol=1e-6)


def test_the_daemons_neighbourhood_with_vectors_on_the_cpu(card):
    own, vectors = torch.randn(1000), [torch.randn(1000) for _ in range(3)]
    meta = Meta.single(range(3)).weighed(torch.full((1, 3), 0.25, dtype=torch.float64))
    mixer = mixers.build("linear")
    mixed = mixer(Neighbourhood.single(own.to(card), vectors, meta), NO_CONTEXT)
    torch.testing.assert_close(
        mixed.cpu(), mixer(Neighbourhood.single(own, vectors, meta), NO_CONTEXT), rtol=0, atol=1e-6
    )


@pytest.mark.parametrize("name", steps.names())
def test_local_steps_on_a_card(name, card):
    step = example(steps, name)
    ctx = Ctx.single(t=0, lr=0.1, neighbours=0, space=space(50), rng=rows_rng(0, "test", ["me"], [0]))
    results = []
    for device in ("cpu", card):
        store = Store(x=torch.linspace(0, 1, 50, device=device)[None])
        step.step(store, lambda x, h: (x - 2.0, (x - 2.0).square().sum(1)), torch.tensor([3]), ctx)
        sub = store.take(torch.tensor([0]))
        store.put(torch.tensor([0]), sub)
        results.append(store["x"].cpu())
    torch.testing.assert_close(results[1], results[0])


def test_flatten_and_back_on_a_card(card):
    model = torch.nn.Linear(3, 2).to(card)
    layout = ParamSpace.from_module(model)
    x = layout.flatten(model)
    assert x.device.type == card
    layout.unflatten_(model, x.cpu() * 2)
    assert torch.equal(layout.flatten(model), x * 2)
