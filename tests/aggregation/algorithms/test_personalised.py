"""FedCAC, population based training, KnFu and prototypes."""

import dataclasses
import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.algorithms import registry
from aggregation.algorithms.personalised import KNOWN, NAME
from aggregation.errors import ConditionError, NeedsError, ShapeError, SpaceError
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Dense, Inbox, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.store import Store
from tests.conformance.cases import Bowl, case
from tests.conformance.codec_checks import context, vectors
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

# Cautious collaboration against its formulas with plain lists, and what it is for.

FEDCAC_SPACE = ParamSpace(
    [Segment("w", 0, (3, 3), "weight"), Segment("m", 9, (2,), "buffer"), Segment("b", 11, (2,), "bias")]
)
MIXERS = {"x": mixers.build("linear"), "mask": mixers.build("linear")}


def critical(x0, x, share):
    """The masks of the source, tensor by tensor."""
    mask = [False] * len(x)
    for span in (range(9), range(11, 13)):
        ranked = sorted(span, key=lambda d: -abs((x[d] - x0[d]) * x[d]))
        for d in ranked[: int(share * len(span))]:
            mask[d] = True
    return mask


def fedcac_twin(x, mask, vs, masks, w, progress):
    """Overlap, threshold and mix of the source for one node."""
    everyone = [mask, *masks]

    def overlap(a, b):
        return 1 - sum(p != q for p, q in zip(a, b, strict=True)) / (sum(a) + sum(b))

    pairs = [overlap(everyone[j], everyone[k]) for j in range(len(everyone)) for k in range(len(everyone)) if j != k]
    mean = sum(pairs) / len(pairs) if pairs else 0
    threshold = mean + progress * (max(pairs) - mean) if pairs else 0
    similar = [overlap(mask, other) >= threshold - 1e-12 for other in masks]
    left = 1 - sum(wj for wj, s in zip(w, similar, strict=True) if not s)
    out = []
    for d in range(len(x)):
        if mask[d]:
            out.append(x[d] + sum(wj / left * (v[d] - x[d]) for wj, v, s in zip(w, vs, similar, strict=True) if s))
        else:
            out.append(x[d] + sum(wj * (v[d] - x[d]) for wj, v in zip(w, vs, strict=True)))
    return out


def ctx_of(c, t=3):
    return replace(c.ctx, space=FEDCAC_SPACE, t=torch.full_like(c.ctx.t, t))


@pytest.mark.parametrize("t", [0, 4, 10, 40])
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_fedcac_it_is_the_formulas(seed, t):
    algorithm = registry.build("fedcac", {"rounds": 10, "critical": 0.4})
    c = case(seed=seed, width=13)
    ctx = ctx_of(c, t)
    g = torch.Generator().manual_seed(seed + 100)
    starts = torch.randn(5, 5, 13, generator=g)
    store = Store(x=c.own.clone())
    algorithm.local_done(store, starts[:, 0], torch.ones(5, dtype=torch.int64), ctx)
    others = []
    for k in range(4):
        sender = Store(x=c.v[:, k].clone())
        algorithm.local_done(sender, starts[:, 1 + k], torch.ones(5, dtype=torch.int64), ctx)
        others.append(algorithm.outbox(sender, ctx, torch.ones(5))["mask"])
    masks = torch.stack(others, dim=1)
    own_mask = store["fedcac.mask"].clone()
    algorithm.mix(store, Inbox(c.meta, {"x": Dense(c.v), "mask": Dense(masks)}), MIXERS, ctx)
    for b in range(5):
        assert own_mask[b].tolist() == critical(starts[b, 0].tolist(), c.own[b].tolist(), 0.4)
        heard = c.meta.ok[b].nonzero()[:, 0]
        x, mask = c.own[b].tolist(), own_mask[b].tolist()
        vs, ms, w = c.v[b, heard].tolist(), masks[b, heard].tolist(), c.meta.w[b, heard].tolist()
        assert store["x"][b].tolist() == pytest.approx(fedcac_twin(x, mask, vs, ms, w, t / 10), abs=1e-5)


def mix_one(masks, t, vs=None, own_mask=None):
    """Mix node 0 with peers of the given masks; its model is 0, theirs are their numbers."""
    k, width = len(masks), len(masks[0])
    c = case(nodes=1, slots=k, width=width, heard=1.0)
    c.meta.w[:] = 1 / (k + 1)
    v = torch.arange(1.0, k + 1)[None, :, None].expand(1, k, width) if vs is None else vs
    store = Store({"x": torch.zeros(1, width), "fedcac.mask": torch.tensor([own_mask or masks[0]])})
    algorithm = registry.build("fedcac", {"rounds": 10})
    inbox = Inbox(c.meta, {"x": Dense(v), "mask": Dense(torch.tensor([masks]))})
    algorithm.mix(store, inbox, MIXERS, replace(c.ctx, t=torch.tensor([t])))
    return store["x"][0].tolist()


T, F = True, False


def test_critical_entries_meet_similar_peers_and_the_others_everybody():
    similar, other = [T, T, F, F], [F, F, T, T]
    mixed = mix_one([similar, other, other], t=0, own_mask=similar)
    assert mixed == pytest.approx([0.5, 0.5, 1.5, 1.5])


def test_in_the_end_critical_entries_stay_private():
    """After round β no overlap reaches the threshold."""
    nearly, other = [T, F, T, F], [F, F, T, T]
    mixed = mix_one([nearly, other], t=11, own_mask=[T, T, F, F])
    assert mixed[:2] == [0.0, 0.0]
    assert mixed[2:] == pytest.approx([1.0, 1.0])


def test_collaboration_narrows_as_rounds_go_by():
    masks = [[T, T, F, F, T, F], [T, F, T, F, T, F], [F, F, T, T, F, T]]
    own = [T, T, F, F, T, F]
    sums = [mix_one(masks, t, own_mask=own)[0] for t in (0, 10)]
    assert sums == pytest.approx([(0 + 1 + 2) / 3, 0.5])


def test_without_a_mask_everything_is_mixed_with_everybody():
    c = case(nodes=2, slots=2, width=13, heard=1.0)
    c.meta.ok[:] = True
    c.meta.w[:] = 1 / 3
    store = Store(x=c.own.clone())
    none = torch.zeros(2, 2, 13, dtype=torch.bool)
    inbox = Inbox(c.meta, {"x": Dense(c.v), "mask": Dense(none)})
    registry.build("fedcac").mix(store, inbox, MIXERS, ctx_of(c))
    torch.testing.assert_close(store["x"], (c.own + c.v.sum(1)) / 3)


def test_running_statistics_are_never_critical_and_tiny_tensors_have_no_critical_entry():
    algorithm = registry.build("fedcac", {"critical": 0.2})
    c = case(width=13)
    store = Store(x=c.own.clone())
    algorithm.local_done(store, c.own * 0.5, torch.ones(5, dtype=torch.int64), ctx_of(c))
    assert store["fedcac.mask"].sum(1).tolist() == [1] * 5
    assert not store["fedcac.mask"][:, 9:].any()


def test_a_node_without_steps_keeps_its_mask():
    algorithm = registry.build("fedcac")
    c = case(width=13)
    store = Store(x=c.own.clone())
    algorithm.local_done(store, c.own * 0.5, torch.ones(5, dtype=torch.int64), ctx_of(c))
    before = store["fedcac.mask"].clone()
    store["x"] = c.own.flip(1).clone()
    algorithm.local_done(store, c.own, torch.tensor([0, 1, 1, 0, 1]), ctx_of(c))
    assert torch.equal(store["fedcac.mask"][[0, 3]], before[[0, 3]])
    assert not torch.equal(store["fedcac.mask"][1], before[1])


# Population based training: what does better on one's own data is taken over, with its learning rate.

WIDTH = 8


JUDGE = Bowl()


def compared(t, others, factors, ok=(True, True), judge=JUDGE):
    algorithm = registry.build("pbt", {"every": 2})
    ctx = dataclasses.replace(context(1, torch.tensor([t])), eval=judge)
    st = Store(x=torch.ones(1, WIDTH))
    algorithm.init(st, ctx)
    channels = {"x": Dense(others[None]), "factor": Dense(torch.tensor(factors).view(1, -1, 1))}
    algorithm.mix(st, Inbox(Meta.of(torch.tensor([ok])), channels), {}, ctx)
    return st


def test_the_best_model_and_its_rate_are_taken_over():
    near, far = torch.full((WIDTH,), 0.3), torch.full((WIDTH,), 5.0)
    st = compared(1, torch.stack([far, near]), [1.0, 2.0])
    assert torch.equal(st["x"][0], near)
    assert round(float(st["pbt.factor"]), 3) in (2.4, 1.667)


@pytest.mark.parametrize(
    ("t", "factors", "ok", "judge"),
    [
        (0, [1.0, 2.0], (True, True), Bowl()),
        (1, [1.0, 2.0], (True, False), Bowl()),
        (1, [1.0, 1e30], (True, True), Bowl()),
        (1, [1.0, 2.0], (True, True), None),
    ],
    ids=["not this round", "not heard", "a rate that nobody tried", "nothing to judge by"],
)
def test_otherwise_all_stays(t, factors, ok, judge):
    models = torch.stack([torch.full((WIDTH,), 5.0), torch.full((WIDTH,), 0.3)])
    assert torch.equal(compared(t, models, factors, ok, judge)["x"], torch.ones(1, WIDTH))


def test_rates_differ_at_first_and_scale_the_gradient():
    algorithm, st, ctx = registry.build("pbt"), Store(x=vectors(40, WIDTH)), context(40)
    algorithm.init(st, ctx)
    factors = st["pbt.factor"][:, 0]
    assert 0.1 <= factors.min() < 0.3 < 3 < factors.max() <= 10
    torch.testing.assert_close(algorithm.direction(st, torch.ones(40, WIDTH), ctx)[:, 0], factors)


def test_what_it_would_do_nothing_for_is_refused():
    with pytest.raises(ConditionError, match="'adam'"):
        registry.build("pbt").require(ComponentSpec("adam"), None)
    with pytest.raises(ConditionError, match="outer"):
        registry.build("pbt").require(ComponentSpec("sgd"), ComponentSpec("diloco"))


# Knowledge fusion against its formulas with plain lists, and what it promises.

P, KNFU_C, D = 3, 4, 5
LINEAR = {"softmax": mixers.build("linear"), "labels": mixers.build("linear")}


class Taught:
    """Public samples for models with logits A x, where A [P, C, D] is fixed; notes which targets it is given."""

    def __init__(self, shares, width=D):
        self.A = torch.randn(P, KNFU_C, width, generator=torch.Generator().manual_seed(8))
        self.shares = torch.as_tensor(shares)
        self.targets = None

    def probabilities(self, x):
        return torch.einsum("pcd,bd->bpc", self.A.to(x.device), x).softmax(dim=2)

    def distil(self, x, targets):
        self.targets = targets.clone()
        return torch.einsum("pcd,bpc->bd", self.A.to(x.device), (self.probabilities(x) - targets) / P)

    def label_shares(self):
        return self.shares


def softmax_rows(A, x):
    rows = []
    for A_CD in A.tolist():
        z = [sum(a * xd for a, xd in zip(row, x, strict=True)) for row in A_CD]
        total = sum(math.exp(zc) for zc in z)
        rows.append([math.exp(zc) / total for zc in z])
    return rows


def divergence(p, q):
    return sum(pc * math.log(pc / qc) for pc, qc in zip(p, q, strict=True) if pc)


def knfu_twin(public, x, shares, w, said, told, *, steps=5, lr=0.2, smoothing=0.01):
    """Return target and model of one node by the formulas; `said` and `told` are of those it hears."""
    q, *qs = ([(1 - smoothing) * pc + smoothing / KNFU_C for pc in p] for p in (shares, *told))
    parts = [1 - sum(w), *(wj * math.exp(-divergence(q, qj)) for wj, qj in zip(w, qs, strict=True))]
    a = [part / sum(parts) for part in parts]
    everyone = [softmax_rows(public.A, x), *said]
    target = [[sum(aj * s[p][c] for aj, s in zip(a, everyone, strict=True)) for c in range(KNFU_C)] for p in range(P)]
    for _ in range(steps):
        s = softmax_rows(public.A, x)
        for d, slope in enumerate(
            sum((s[p][c] - target[p][c]) * float(public.A[p, c, d]) for p in range(P) for c in range(KNFU_C)) / P
            for d in range(D)
        ):
            x = [*x[:d], x[d] - lr * slope, *x[d + 1 :]]
    return target, x


def distributions(*shape, seed=0):
    return torch.randn(*shape, KNFU_C, generator=torch.Generator().manual_seed(seed)).mul(2).softmax(dim=-1)


def knfu_built(**params):
    return registry.build("knfu", {"samples": P, "classes": KNFU_C, **params})


def mix(x, public, said, told, w, ok=None, rules=LINEAR, **params):
    """Mix nodes `x` [B, D] that are told `said` [B, K, P, C] and `told` [B, K, C]; return their models."""
    ok = torch.ones(w.shape, dtype=torch.bool) if ok is None else ok
    ctx = replace(case(nodes=len(x), width=x.shape[1]).ctx, public=public)
    store = Store(x=x.clone())
    inbox = Inbox(Meta.of(ok, w=w.double()), {"softmax": Dense(said.flatten(2)), "labels": Dense(told)})
    knfu_built(**params).mix(store, inbox, rules, ctx)
    assert set(store) == {"x"}
    return store["x"]


def one(shares, told, *, w=None, said=None, **how):
    """Mix a node of these shares with peers of those; return its public samples, its model and what was said."""
    k = len(told)
    public = Taught([shares])
    x = torch.linspace(-1, 1, D)[None]
    said = distributions(1, k, P, seed=4) if said is None else said
    w = torch.full((1, k), 1 / (k + 1)) if w is None else torch.tensor([w])
    return public, mix(x, public, said, torch.tensor([told]), w, **how), said, x


@pytest.mark.parametrize("seed", [0, 1, 2])
@pytest.mark.parametrize("params", [{}, {"steps": 1, "lr": 0.7}, {"smoothing": 0.5}], ids=str)
def test_knfu_it_is_the_formulas(seed, params):
    b, k = 4, 3
    g = torch.Generator().manual_seed(seed)
    public = Taught(distributions(b, seed=seed + 10))
    x, w = torch.randn(b, D, generator=g), torch.rand(b, k, generator=g) / k
    ok = torch.rand(b, k, generator=g) < 0.7
    said, told = distributions(b, k, P, seed=seed + 20), distributions(b, k, seed=seed + 30)
    found = mix(x, public, said, told, w, ok, **params)
    for i in range(b):
        heard = ok[i].nonzero()[:, 0]
        known = [t.double().tolist() for t in (x[i], public.shares[i], w[i, heard], said[i, heard], told[i, heard])]
        target, expected = knfu_twin(public, *known, **params)
        assert found[i].tolist() == pytest.approx(expected, abs=1e-5)
        torch.testing.assert_close(public.targets[i], torch.tensor(target), rtol=0, atol=1e-6)


def test_it_sends_what_its_model_says_and_its_labels():
    public = Taught(distributions(2, seed=1))
    ctx = replace(case(nodes=2, width=D).ctx, public=public)
    x = torch.randn(2, D, generator=torch.Generator().manual_seed(0))
    sent = knfu_built().outbox(Store(x=x), ctx, torch.ones(2))
    assert set(sent) == {"softmax", "labels"}
    for i in range(2):
        expected = torch.tensor(softmax_rows(public.A, x[i].tolist()))
        torch.testing.assert_close(sent["softmax"][i].view(P, KNFU_C), expected)
    assert torch.equal(sent["labels"], public.shares)


def share_of(shares, theirs, **params):
    """Return a of one peer with equal weights: how far the target is on the way from one's own to the peer's."""
    public, _, said, x = one(shares, [theirs], **params)
    own = torch.tensor(softmax_rows(public.A, x[0].tolist()))
    return float(((public.targets[0] - own) / (said[0, 0] - own)).mean())


def test_who_has_the_same_labels_counts_as_much_as_oneself():
    assert share_of([0.5, 0.5, 0.0, 0.0], [0.5, 0.5, 0.0, 0.0]) == pytest.approx(0.5, abs=1e-5)


def test_who_has_other_labels_counts_for_next_to_nothing():
    assert share_of([0.5, 0.5, 0.0, 0.0], [0.0, 0.0, 0.5, 0.5]) < 0.01
    alone = {"w": [1.0], "smoothing": 1e-9}  # no weight of one's own: then there is nobody else to listen to
    assert share_of([0.5, 0.5, 0.0, 0.0], [0.0, 0.0, 0.5, 0.5], **alone) == pytest.approx(1.0, abs=1e-5)


def test_who_lacks_classes_counts_for_less_than_who_has_more():
    few, many = [0.5, 0.5, 0.0, 0.0], [0.25] * 4
    lacks, more = share_of(many, few), share_of(few, many)
    assert lacks < 0.4 * more < share_of(many, few, smoothing=0.5)
    assert more == pytest.approx(0.5 / 1.5, abs=0.01)  # e = ½: half of its samples are of other classes


def test_with_smoothing_1_all_count_alike():
    told = [[1.0, 0.0, 0.0, 0.0], [0.0, 0.0, 0.5, 0.5]]
    public, _, said, x = one([0.5, 0.5, 0.0, 0.0], told, smoothing=1.0)
    own = torch.tensor(softmax_rows(public.A, x[0].tolist()))
    torch.testing.assert_close(public.targets[0], (own + said[0].sum(0)) / 3)


@pytest.mark.parametrize("seed", [0, 1, 2, 3])
def test_one_peer_moves_the_target_by_no_more_than_twice_its_share(seed):
    shares, told = [0.4, 0.3, 0.2, 0.1], [[0.1, 0.2, 0.3, 0.4], [0.25] * 4]
    honest = distributions(1, 2, P, seed=seed)
    public = one(shares, told, said=honest)[0]
    q, *qs = ([0.99 * p + 0.0025 for p in row] for row in (shares, *told))
    e = [math.exp(-divergence(q, other)) for other in qs]
    a = e[0] / (1 + sum(e))
    lie = honest.clone()
    lie[0, 0] = 1e30 * torch.eye(KNFU_C)[torch.randint(KNFU_C, (P,), generator=torch.Generator().manual_seed(seed))]
    moved = one(shares, told, said=lie)[0].targets - public.targets
    assert moved.abs().sum(dim=2).max() <= 2 * a + 1e-6
    assert moved.abs().sum(dim=2).max() > a  # and it does move it


def test_models_of_different_layouts_learn_from_each_other():
    """What travels depends on samples and classes alone."""
    narrow, wide = Taught([[0.25] * 4]), Taught([[0.25] * 4], width=9)
    x, y = torch.linspace(-1, 1, D)[None], torch.linspace(1, -1, 9)[None]
    apart = (narrow.probabilities(x) - wide.probabilities(y)).abs().sum()
    w = torch.tensor([[0.5]])
    for _ in range(20):
        from_x, from_y = narrow.probabilities(x)[:, None], wide.probabilities(y)[:, None]
        shares = narrow.shares[:, None]
        x, y = mix(x, narrow, from_y, shares, w), mix(y, wide, from_x, shares, w)
    assert (x.shape, y.shape) == ((1, D), (1, 9))
    assert (narrow.probabilities(x) - wide.probabilities(y)).abs().sum() < 0.5 * apart


def test_distillation_comes_nearer_to_the_target():
    public, x, _, before = one([0.25] * 4, [[0.25] * 4])

    def distance(model):
        s = public.probabilities(model)
        return float((public.targets * (public.targets / s).log()).sum())

    far = [distance(before), distance(x), distance(one([0.25] * 4, [[0.25] * 4], steps=20)[1])]
    assert far[2] < far[1] < far[0]


def test_peers_of_one_opinion_leave_it_as_it_is():
    x = torch.linspace(-1, 1, D)[None]
    same = Taught([[0.25] * 4]).probabilities(x)[:, None].expand(1, 3, P, KNFU_C)
    torch.testing.assert_close(one([0.25] * 4, [[0.25] * 4] * 3, said=same)[1], x, rtol=0, atol=1e-6)


def test_who_hears_nobody_keeps_its_model():
    x = torch.randn(50, D, generator=torch.Generator().manual_seed(0))
    public = Taught([[0.25] * 4] * 50)
    empty = torch.full((50, 2, P, KNFU_C), float("nan"))
    dead = torch.zeros(50, 2, dtype=torch.bool)
    assert torch.equal(mix(x, public, empty, empty[:, :, 0], torch.full((50, 2), 1 / 3), dead), x)
    none = torch.empty(50, 0, P, KNFU_C)
    assert torch.equal(mix(x, public, none, none[:, :, 0], torch.empty(50, 0)), x)


NONSENSE = {
    "not a number": float("nan"),
    "infinite": float("inf"),
    "negative": -1e-3,
    "sums to infinity": 3e38,
    "a row of zeros": 0.0,
}


@pytest.mark.parametrize("entry", NONSENSE.values(), ids=NONSENSE)
@pytest.mark.parametrize("where", ["softmax", "labels"])
def test_who_sends_nonsense_is_not_heard(where, entry):
    public = Taught([[0.4, 0.3, 0.2, 0.1]])
    x, w = torch.linspace(-1, 1, D)[None], torch.tensor([[0.3, 0.3]])
    said, told = distributions(1, 2, P), distributions(1, 2)
    expected = mix(x, public, said, told, w, torch.tensor([[True, False]]))
    if where == "softmax":
        said[0, 1, 1] = entry
    else:
        told[0, 1] = entry
    if entry == NONSENSE["negative"]:
        (said[0, 1, 1] if where == "softmax" else told[0, 1])[0] = 1.0
    assert torch.equal(mix(x, public, said, told, w), expected)


def test_rows_are_scaled_to_sum_1():
    told = [[0.1, 0.2, 0.3, 0.4]]
    public, x, said, _ = one([0.25] * 4, told)
    scaled, y, _, _ = one([0.25] * 4, [[5 * p for p in told[0]]], said=said * torch.tensor([0.5, 3.0, 1e-20])[:, None])
    torch.testing.assert_close(scaled.targets, public.targets, rtol=0, atol=1e-6)
    torch.testing.assert_close(y, x, rtol=0, atol=1e-6)


def test_a_rule_that_takes_coordinates_apart_gives_distributions():
    """Rows of the median, scaled; one's own where it leaves nothing of a row."""
    rules = LINEAR | {"softmax": mixers.build("median")}
    public, _, said, x = one([0.25] * 4, [[0.25] * 4] * 2, rules=rules)
    own = public.probabilities(x)
    rows = torch.cat([own, said[0]]).median(dim=0).values
    torch.testing.assert_close(public.targets[0], rows / rows.sum(dim=1, keepdim=True))
    certain = torch.eye(KNFU_C)[None, :, None].expand(1, KNFU_C, P, KNFU_C)
    public, _, _, x = one([0.25] * 4, [[0.25] * 4] * KNFU_C, said=certain, rules=rules)
    torch.testing.assert_close(public.targets, public.probabilities(x))
    below_zero = LINEAR | {"softmax": lambda h, ctx, st: h.own - 0.1}
    targets = one([0.25] * 4, [[0.25] * 4], rules=below_zero)[0].targets
    assert targets.min() == 0.0
    torch.testing.assert_close(targets.sum(dim=2), torch.ones(1, P))


def test_a_median_withstands_a_minority_of_liars():
    """n = 5 ≥ 2f + 1 with f = 2: each entry of the target, before scaling, is one that honest rows enclose."""
    honest = Taught([[0.25] * 4])
    x = torch.linspace(-1, 1, D)[None]
    own = honest.probabilities(x)
    near = (own + 0.02 * distributions(2, P)) / 1.02
    lies = torch.eye(KNFU_C)[0].expand(2, P, KNFU_C)
    rules = LINEAR | {"softmax": mixers.build("median")}
    said = torch.cat([near, lies])[None]
    robust = one([0.25] * 4, [[0.25] * 4] * 4, said=said, rules=rules)[0].targets
    mean = one([0.25] * 4, [[0.25] * 4] * 4, said=said)[0].targets
    assert (robust - own).abs().max() < 0.05
    assert (mean - own).abs().max() > 0.2


def test_what_the_runtime_lacks_is_named():
    ctx, store = case(nodes=1, width=D).ctx, Store(x=torch.zeros(1, D))
    with pytest.raises(NeedsError, match="public samples"):
        knfu_built().outbox(store, ctx, torch.ones(1))
    with pytest.raises(ShapeError, match=r"probabilities must be \(1, 9, 4\).*got \(1, 3, 4\)"):
        knfu_built(samples=9).outbox(store, replace(ctx, public=Taught([[0.25] * 4])), torch.ones(1))
    with pytest.raises(ShapeError, match=r"label_shares must be \(1, 4\).*got \(1, 3\)"):
        knfu_built().outbox(store, replace(ctx, public=Taught([[0.5, 0.25, 0.25]])), torch.ones(1))


@pytest.mark.parametrize("params", [{"samples": 0}, {"classes": 1}, {"steps": 0}, {"lr": 0.0}, {"smoothing": 1e-10}])
def test_parameters_out_of_range_are_refused(params):
    with pytest.raises(BadParameterError, match=next(iter(params))):
        knfu_built(**params)


# Class means over the data of all: whoever knows the same entries has the same classifier, however they came.

# N nodes, C classes, E numbers of an embedding


NODES, PROTOTYPES_C, E = 8, 3, 4
PROTOTYPES_SPACE = ParamSpace(
    [
        Segment("body.weight", 0, (2, 2), "weight"),
        Segment("head.weight", 4, (PROTOTYPES_C, E), "weight"),
        Segment("head.bias", 4 + PROTOTYPES_C * E, (PROTOTYPES_C,), "bias"),
    ]
)
SAMPLES = [
    torch.randn(5 + node, E, generator=torch.Generator().manual_seed(node)) + node % PROTOTYPES_C
    for node in range(NODES)
]
LABELS = [torch.arange(5 + node) % (1 + node % PROTOTYPES_C) for node in range(NODES)]
CUBE = [(node ^ 1, node ^ 2, node ^ 4) for node in range(NODES)]
"""A graph with three neighbours for each; nobody is more than three hops away."""


class Held:
    """The samples of some nodes, as they lie in `SAMPLES`, but for what was changed."""

    def __init__(self, nodes, changed=None):
        self._held = [(changed or {}).get(node, (SAMPLES[node], LABELS[node])) for node in nodes]

    def class_sums(self, x):
        sums = torch.zeros(len(self._held), PROTOTYPES_C, 1 + E, dtype=torch.float64)
        for row, (samples, labels) in enumerate(self._held):
            for sample, label in zip(samples, labels, strict=True):
                sums[row, label] += torch.cat([torch.ones(1), sample]).double()
        return sums


def ctx(nodes, changed=None):
    rng = rows_rng(0, "test", list(nodes), [0] * len(nodes))
    return replace(case(nodes=len(nodes)).ctx, space=PROTOTYPES_SPACE, rng=rng, embedded=Held(nodes, changed))


def swarm(algorithm):
    store = Store(x=torch.ones(NODES, PROTOTYPES_SPACE.width))
    algorithm.init(store, ctx(range(NODES)))
    return store


def prototypes_built(**params):
    return registry.build("prototypes", {"peers": NODES, **params})


def hear(algorithm, store, node, messages, changed=None):
    """Have a node mix messages [K, W]."""
    row = torch.tensor([node])
    part, meta = store.take(row), Meta.of(torch.ones(1, len(messages), dtype=torch.bool))
    inbox = Inbox(meta, {"entries": Dense(messages[None].clone())})
    algorithm.mix(part, inbox, {}, ctx([node], changed))
    store.put(row, part)


def sent(algorithm, store, changed=None):
    return algorithm.outbox(store, ctx(range(NODES), changed), torch.ones(NODES))["entries"]


def exchange(algorithm, store, changed=None, there=range(NODES)):
    messages = sent(algorithm, store, changed)
    for node in there:
        hear(algorithm, store, node, messages[[j for j in CUBE[node] if j in there]], changed)


def central(nodes=range(NODES), changed=None):
    """Return weights and biases of the nearest class mean over all data in one place, by the formula."""
    held = [(changed or {}).get(node, (SAMPLES[node], LABELS[node])) for node in nodes]
    samples, labels = (torch.cat(parts) for parts in zip(*held, strict=True))
    mean = torch.stack([samples[labels == c].double().mean(dim=0) for c in range(PROTOTYPES_C)])
    return torch.cat([2 * mean.flatten(), -mean.square().sum(dim=1)]).float()


def test_three_exchanges_bring_everybody_what_one_with_all_the_data_has():
    algorithm = prototypes_built()
    store, alone = swarm(algorithm), swarm(algorithm)
    for _ in range(3):
        exchange(algorithm, store)
    hear(algorithm, alone, 0, sent(algorithm, alone))
    assert (store["x"] == alone["x"][0]).all()
    torch.testing.assert_close(store["x"][0, 4:], central())
    assert (store["x"][:, :4] == 1.0).all()


def test_the_nearest_mean_is_chosen():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    hear(algorithm, store, 0, sent(algorithm, store))
    x = store["x"][0]
    z = torch.randn(50, E, generator=torch.Generator().manual_seed(99))
    means = central()[: PROTOTYPES_C * E].view(PROTOTYPES_C, E) / 2
    scores = z @ x[4 : 4 + PROTOTYPES_C * E].view(PROTOTYPES_C, E).T + x[4 + PROTOTYPES_C * E :]
    assert torch.equal(scores.argmax(dim=1), torch.cdist(z, means).argmin(dim=1))


@settings(max_examples=30, deadline=None)
@given(st.lists(st.permutations(range(NODES)), min_size=1, max_size=3))
def test_order_and_repetition_do_not_matter(orders):
    algorithm = prototypes_built()
    store, other = swarm(algorithm), swarm(algorithm)
    messages = sent(algorithm, store)
    hear(algorithm, store, 0, messages)
    for order in orders:
        for node in order:
            hear(algorithm, other, 0, messages[[node, node]])
    assert torch.equal(other["x"][0], store["x"][0])
    assert torch.equal(other[KNOWN][0], store[KNOWN][0])


def test_who_leaves_takes_nothing_away_and_who_comes_late_lacks_nothing():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    early = range(7)
    for _ in range(3):
        exchange(algorithm, store, there=early)
    torch.testing.assert_close(store["x"][0, 4:], central(early))
    later = range(1, NODES)  # 0 is gone, 7 is new
    exchange(algorithm, store, there=later)
    torch.testing.assert_close(store["x"][7, 4:], central())
    for _ in range(3):
        exchange(algorithm, store, there=later)
    assert (store["x"][1:] == store["x"][7]).all()


def test_the_newest_of_a_peer_holds_and_old_news_do_no_harm():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    old = sent(algorithm, store)
    changed = {2: (SAMPLES[2] * 3, LABELS[2].flip(0))}
    for _ in range(4):
        exchange(algorithm, store, changed)
    hear(algorithm, store, 5, old, changed)
    assert (store["x"] == store["x"][0]).all()
    torch.testing.assert_close(store["x"][0, 4:], central(changed=changed))


def test_who_has_lost_its_data_or_its_state_is_counted_once():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    for _ in range(3):
        exchange(algorithm, store)
    before = store["x"].clone()
    exchange(algorithm, store, {3: (SAMPLES[3][:0], LABELS[3][:0])})
    assert torch.equal(store["x"], before)
    store.put(torch.tensor([3]), swarm(algorithm).take(torch.tensor([3])))
    for _ in range(3):
        exchange(algorithm, store)
    assert torch.equal(store["x"], before)


def test_of_too_many_the_same_count_everywhere():
    algorithm = prototypes_built(peers=5)
    store = swarm(algorithm)
    for _ in range(5):
        exchange(algorithm, store)
    assert (store["x"] == store["x"][0]).all()
    names = [tuple(name) for name in store[NAME].tolist()]
    first = [names.index(name) for name in sorted(names)[:5]]
    torch.testing.assert_close(store["x"][0, 4:], central(first))


@pytest.mark.parametrize("peers", [5, 20])
def test_what_is_known_survives_a_change_of_how_many_may_count(peers):
    store = swarm(prototypes_built())
    for _ in range(3):
        exchange(prototypes_built(), store)
    other = prototypes_built(peers=peers)
    assert sent(other, store).shape[1] == other.channels[0].width(PROTOTYPES_SPACE)
    messages = sent(other, store)
    part = store.take(torch.tensor([0]))
    inbox = Inbox(Meta.of(torch.ones(1, 1, dtype=torch.bool)), {"entries": Dense(messages[None, 1:2])})
    other.mix(part, inbox, {}, ctx([0]))
    assert part[KNOWN].shape[1] == peers
    assert int((part[KNOWN][0, :, 2] > 0).sum()) == min(peers, NODES)


def test_a_class_that_nobody_has_is_never_chosen():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    hear(algorithm, store, 0, sent(algorithm, store)[:1])  # it has one class
    far = 10 * torch.eye(E)
    scores = (
        far @ store["x"][0, 4 : 4 + PROTOTYPES_C * E].view(PROTOTYPES_C, E).T + store["x"][0, 4 + PROTOTYPES_C * E :]
    )
    assert (scores.argmax(dim=1) == 0).all()


def test_what_it_needs_is_said_in_one_line():
    algorithm = prototypes_built()
    store = swarm(algorithm)
    with pytest.raises(NeedsError, match="embedded"):
        algorithm.outbox(store, replace(ctx(range(NODES)), embedded=None), None)
    with pytest.raises(ConditionError, match="exact as they are"):
        algorithm.require(ComponentSpec("sgd"), ComponentSpec("slowmo"))
    with pytest.raises(SpaceError, match="no linear layer"):
        algorithm.channels[0].width(ParamSpace([Segment("kernel", 0, (2, 2, 2), "weight")]))
