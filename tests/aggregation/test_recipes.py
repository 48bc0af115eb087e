"""Recipes: every one builds and does a round; what must be given is asked for."""

import msgspec
import pytest
import torch

from aggregation.method import Composition
from aggregation.neighbourhood import Ctx, Inbox, Meta, VectorValues
from aggregation.param_space import ParamSpace, Segment
from aggregation.recipes import RECIPES, recipe
from aggregation.seeding import rows_rng
from aggregation.store import Store
from topology.errors import BadParameterError, UnknownComponentError
from topology.registry import ComponentSpec

GIVEN = {
    "dadao": {"algorithm": {"mu": 0.1, "smoothness": 1.0, "chi1": 2.0}},
}
FOR_THIS = {"knfu": {"algorithm": {"samples": 2, "classes": 2}}}
"""What suits the public samples below."""
WIDTH = 4


class Judge:
    """Prefers small models, and finds all good in two classes."""

    def loss(self, models):
        return models.square().sum(dim=2)

    def per_class_f1(self, models):
        return torch.full((*models.shape[:2], 2), 0.9)


class Open:
    """Two public samples of two classes; a model's entries are what it says of them."""

    def probabilities(self, x):
        return x.view(len(x), 2, 2).softmax(dim=2)

    def distil(self, x, targets):
        return (self.probabilities(x) - targets).flatten(1) / 2

    def label_shares(self):
        return torch.tensor([[0.5, 0.5]])


class Samples:
    """One of each class, with embeddings of one number."""

    def class_sums(self, x):
        return torch.tensor([[[1.0, 0.5], [1.0, 2.0]]], dtype=torch.float64)


def adapted(composition, **params):
    """Return the composition with other parameters: `mixer={"f": 2}`."""
    parts = {part: getattr(composition, part) for part in params}
    changed = {part: ComponentSpec(spec.name, {**spec.params, **params[part]}) for part, spec in parts.items()}
    return msgspec.structs.replace(composition, **changed)


def context():
    layout = ParamSpace([Segment("head.weight", 0, (2, 1), "head"), Segment("head.bias", 2, (2,), "head")])
    rng = rows_rng(0, "test", ["me"], [0])
    looks = {"eval": Judge(), "public": Open(), "embedded": Samples()}
    return Ctx.single(t=0, lr=0.1, neighbours=1, space=layout, rng=rng, frac=0.0, **looks)


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_builds_and_does_a_round(name):
    method = adapted(recipe(name).composition, **GIVEN.get(name, {}), **FOR_THIS.get(name, {})).build()
    st, ctx = Store(x=torch.ones(1, WIDTH)), context()
    method.init(st, ctx)
    method.train(st, lambda x, h: (0.1 * x, 0.05 * x.square().sum(dim=1)), torch.tensor([1]), ctx)
    sent = method.outbox(st, ctx, torch.tensor([1]))
    values = {channel: VectorValues([tensor.reshape(-1).clone()], tensor.shape[-1]) for channel, tensor in sent.items()}
    for step in range(method.gossip_steps):
        method.mix(st, Inbox(Meta.single([1]), values), ctx, last=step == method.gossip_steps - 1)
    assert torch.isfinite(st["x"]).all()
    assert not torch.equal(st["x"], torch.ones(1, WIDTH))


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_says_what_it_is(name):
    entry = recipe(name)
    assert entry.summary.endswith(".")
    assert entry.source.startswith("[")
    assert set(GIVEN.get(name, {})) == {part.partition(".")[0] for part in entry.to_give}


@pytest.mark.parametrize("name", GIVEN)
def test_what_depends_on_the_problem_must_be_given(name):
    with pytest.raises(BadParameterError, match=recipe(name).to_give[0].partition(".")[2]):
        recipe(name).composition.build()


def test_mistakes_are_named():
    with pytest.raises(UnknownComponentError, match="did you mean 'monna'"):
        recipe("mona")


def test_a_composition_survives_the_wire():
    for entry in RECIPES.values():
        raw = msgspec.json.encode(entry.composition)
        assert msgspec.json.decode(raw, type=Composition) == entry.composition
