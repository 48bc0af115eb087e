"""Selectors: the layout of the exchanged vector, and the entries of each message."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from aggregation.errors import NeedsError
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Meta, Neighbourhood
from aggregation.param_space import ParamSpace
from aggregation.seeding import rows_rng
from aggregation.selectors import registry
from aggregation.store import Store
from tests.conformance.cases import case
from topology.errors import BadParameterError

# Selectors of tensors: all, head, adapters, patterns.


class Adapter(nn.Module):
    """As peft names them: base_layer, lora_A.default, lora_B.default."""

    def __init__(self):
        super().__init__()
        self.base_layer = nn.Linear(6, 5)
        self.lora_A = nn.ModuleDict({"default": nn.Linear(6, 2, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(2, 5, bias=False)})


def kinds(model, name, params=None):
    space = ParamSpace.from_module(model, registry.build(name, params).kind)
    return {segment.name: segment.kind for segment in space.segments}


MODEL = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))


def test_all_is_the_default_layout():
    assert ParamSpace.from_module(MODEL, registry.build("all").kind) == ParamSpace.from_module(MODEL)


def test_the_head_is_found_by_the_name_of_its_layer_and_marked():
    assert kinds(MODEL, "head", {"layers": ["2"]}) == {"2.weight": "head", "2.bias": "head"}
    model = nn.ModuleDict({"fc": nn.Linear(2, 2), "fc2": nn.Linear(2, 2)})
    assert list(kinds(model, "head")) == ["fc.weight", "fc.bias"]


def test_adapters_are_told_apart():
    model = nn.ModuleDict({"q": Adapter(), "norm": nn.LayerNorm(5)})
    assert kinds(model, "lora") == {"q.lora_A.default.weight": "lora_a", "q.lora_B.default.weight": "lora_b"}


def test_patterns_match_whole_names_and_exclusion_wins():
    assert kinds(MODEL, "regex", {"include": r"0\..*|2\..*", "exclude": r".*\.bias"}) == {
        "0.weight": "weight",
        "2.weight": "weight",
    }
    assert "1.running_mean" not in kinds(MODEL, "regex", {"exclude": ".*running_.*"})
    assert "0.weight" in kinds(MODEL, "regex", {"exclude": "weight"})


def test_a_tensor_is_exchanged_or_private_never_both():
    """Federated personalisation layers: what one pattern shares, its exclusion keeps, and nothing is lost."""
    shared = kinds(MODEL, "regex", {"exclude": r"2\..*"})
    private = kinds(MODEL, "regex", {"include": r"2\..*"})
    assert not set(shared) & set(private)
    assert set(shared) | set(private) == set(kinds(MODEL, "all"))


@pytest.mark.parametrize(
    ("name", "params", "message"),
    [
        ("regex", {"include": "("}, r"include .*regular expression"),
        ("regex", {"exclude": "*"}, r"exclude .*regular expression"),
        ("lora", {"a": "same", "b": "same"}, "a and b must differ"),
        ("head", {"layers": []}, "layers"),
    ],
)
def test_bad_parameters_are_named(name, params, message):
    with pytest.raises(BadParameterError, match=message):
        registry.build(name, params)


# Selectors of entries: parts, samples, the entries that matter.

WIDTH = 101


def at_round(c, t):
    nodes = list(range(len(c.own)))
    return replace(c.ctx, t=torch.full((len(nodes),), t), rng=rows_rng(0, "test", nodes, [t] * len(nodes)))


@pytest.mark.parametrize("parts", [1, 3, 4, 101, 200])
def test_the_messages_of_a_round_cover_the_model_exactly_once(parts):
    c = case(width=WIDTH)
    partition = registry.build("partition", {"parts": parts})
    masks = [partition.mask(Store(x=c.own), c.ctx, m) for m in range(parts)]
    assert torch.equal(torch.stack(masks).sum(dim=0), torch.ones(5, WIDTH, dtype=torch.int64))
    sizes = {int(mask[0].sum()) for mask in masks}
    assert max(sizes) - min(sizes) <= 1


def test_a_part_is_every_sth_entry():
    c = case(width=10)
    partition = registry.build("partition", {"parts": 4})
    mask = partition.mask(Store(x=c.own), c.ctx, 1)
    for b, part in enumerate(partition.part(c.ctx, 1).tolist()):
        assert mask[b].tolist() == [d % 4 == part for d in range(10)]


def test_parts_are_drawn_uniformly_over_rounds_and_nodes_independently():
    c = case(width=8)
    partition = registry.build("partition", {"parts": 4})
    parts = torch.stack([partition.part(at_round(c, t)) for t in range(200)])
    shares = torch.bincount(parts.flatten(), minlength=4) / parts.numel()
    assert (shares - 0.25).abs().max() < 0.05
    assert ((parts[:, 0] == parts[:, 1]).double().mean() - 0.25).abs() < 0.1


def test_a_sample_has_the_same_size_always_and_every_entry_the_same_chance():
    c = case(width=40)
    sampled = registry.build("sampled", {"fraction": 0.3})
    masks = torch.stack([sampled.mask(Store(x=c.own), at_round(c, t)) for t in range(200)])
    assert (masks.sum(dim=2) == 12).all()
    assert (masks.double().mean(dim=(0, 1)) - 0.3).abs().max() < 0.06


def test_other_messages_other_rounds_and_other_nodes_are_other_samples():
    c = case(width=WIDTH)
    sampled = registry.build("sampled")
    st = Store(x=c.own)
    mask = sampled.mask(st, c.ctx)
    assert not torch.equal(mask[0], mask[1])
    assert not torch.equal(sampled.mask(st, c.ctx, 1), mask)
    assert not torch.equal(sampled.mask(st, at_round(c, 9)), mask)


@pytest.mark.parametrize(("name", "params"), [("sampled", {"fraction": 1.0}), ("partition", {"parts": 1})])
def test_a_selection_of_everything_is_everything(name, params):
    c = case(width=WIDTH)
    assert registry.build(name, params).mask(Store(x=c.own), c.ctx).all()


@pytest.mark.parametrize("name", ["sampled", "partition"])
def test_an_entry_that_was_not_sent_is_left_alone_and_one_that_was_is_averaged(name):
    """The trap in averaging parts: taken for zeros, unsent entries shrink."""
    c = case(nodes=2, slots=1, width=WIDTH, heard=1.0)
    c.meta.ok[:] = True
    meta = Meta.of(c.meta.ok, w=torch.full((2, 1), 0.5, dtype=torch.float64))
    mask = registry.build(name).mask(Store(x=c.own), c.ctx)
    cov = mask.flip(0)[:, None]
    sent = c.own.flip(0)[:, None].masked_fill(~cov, torch.nan)
    mixed = mixers.build("linear")(Neighbourhood.dense(c.own, sent, meta, cov), c.ctx)
    assert torch.equal(mixed[~cov[:, 0]], c.own[~cov[:, 0]])
    mean = c.own.mean(0).expand(2, -1)
    torch.testing.assert_close(mixed[cov[:, 0]], mean[cov[:, 0]])


class Noisy:
    """Gradients whose second moment is `scale`², entry by entry."""

    def __init__(self, scale_W, nodes=2):
        self.scale = scale_W.expand(nodes, -1)

    def __call__(self, x, h):
        g = torch.randn(self.scale.shape, generator=torch.Generator().manual_seed(h)) * self.scale
        x += 100  # as running statistics move: the store must not see it
        return g, g.sum(1)


def test_fisher_chooses_the_entries_whose_squared_gradients_are_largest():
    scale = torch.ones(40)
    scale[[3, 17, 29, 30]] = 5.0
    st = Store(x=torch.zeros(2, 40))
    fisher = registry.build("fisher", {"fraction": 0.1, "batches": 50})
    scores = fisher.choose(st, Noisy(scale))
    c = case(nodes=2, width=40)
    assert fisher.mask(st, c.ctx).nonzero()[:, 1].tolist() == [3, 17, 29, 30] * 2
    expected = torch.stack([Noisy(scale)(st["x"].clone(), h)[0].double() ** 2 for h in range(50)]).mean(0)
    torch.testing.assert_close(scores, expected)
    assert torch.equal(st["x"], torch.zeros(2, 40))


def test_ties_go_to_the_first_entries_so_that_everybody_chooses_alike():
    class Flat:
        def __call__(self, x, h):
            return torch.ones_like(x), x.sum(1)

    st = Store(x=torch.zeros(1, 40))
    fisher = registry.build("fisher", {"fraction": 0.25, "batches": 1})
    fisher.choose(st, Flat())
    assert fisher.mask(st, case(nodes=1, width=40).ctx)[0].nonzero()[:, 0].tolist() == list(range(10))


def test_training_can_be_restricted_to_what_was_chosen():
    st = Store(x=torch.zeros(2, 40))
    fisher = registry.build("fisher")
    fisher.choose(st, Noisy(torch.ones(40)))
    g, _ = fisher.restrict(st, Noisy(torch.ones(40)))(st["x"].clone(), 7)
    assert (g[~st["fisher.mask"]] == 0).all()
    assert (g[st["fisher.mask"]] != 0).all()


def test_before_anybody_has_chosen_fisher_says_what_is_missing():
    c = case()
    with pytest.raises(NeedsError, match="choose"):
        registry.build("fisher").mask(Store(x=c.own), c.ctx)
