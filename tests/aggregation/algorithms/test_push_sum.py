"""Push-sum and gossip learning."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.algorithms import registry
from aggregation.method import Method
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Dense, Gathered, Inbox, Meta
from aggregation.steps import registry as steps
from aggregation.store import Delivery, Store
from aggregation.weights import registry as weights
from tests.conformance.cases import case, space

# Push-sum on directed graphs: mass is conserved, quotients tend to the exact mean, losses are refunded.

WIDTH = 4
METHOD = Method(
    registry.build("push-sum"),
    steps.build("sgd", {"lr": 0.1}),
    weights.build("uniform"),
    {"z": mixers.build("linear"), "pw": mixers.build("linear")},
)


def context(n):
    zero = torch.zeros(n, dtype=torch.int64)
    return Ctx(t=zero, now=zero.double(), lr=zero.double() + 0.1, neighbours=zero, space=space(WIDTH), rng=None)


def start(n, seed=0, dtype=torch.float64):
    x = torch.randn(n, WIDTH, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)
    store = Store(x=x)
    METHOD.init(store, context(n))
    return store


def mass(store):
    """Return Σz and Σp."""
    p = store["push-sum.p"]
    return (p * store["x"]).sum(0), p.sum()


def push(store, out, lost=(), refunds=True):
    """Every node i sends to out[i]; `lost` are (sender, receiver) pairs."""
    n = len(store["x"])
    k_out = torch.tensor([len(receivers) for receivers in out])
    sent = METHOD.outbox(store, context(n), k_out)
    heard = [[j for j in range(n) if i in out[j]] for i in range(n)]
    ids = torch.zeros(n, max(1, *map(len, heard)), dtype=torch.int64)
    ok = torch.zeros(ids.shape, dtype=torch.bool)
    for i, senders in enumerate(heard):
        for k, j in enumerate(senders):
            ids[i, k], ok[i, k] = j, (j, i) not in lost
    METHOD.mix(store, Inbox(Meta.of(ok, ids=ids), {k: Gathered(v, ids) for k, v in sent.items()}), context(n))
    if refunds:
        times = torch.tensor([sum(j == i for j, _ in lost) for i in range(n)], dtype=torch.float64)[:, None]
        for channel, v in sent.items():
            METHOD.algorithm.refund(store, channel, times.to(v) * v)


def digraph(n, t):
    """An irregular directed graph that is strongly connected over time."""
    return [sorted({(i + 1) % n, (i + 1 + (t * (i + 2)) % (n - 1)) % n} - {i}) for i in range(n)]


def test_both_channels_are_mass():
    assert {c.name: c.delivery for c in METHOD.algorithm.channels} == {"z": Delivery.MASS, "pw": Delivery.MASS}


def test_a_round_is_the_sum_of_shares():
    store = start(4)
    x = store["x"].clone()
    push(store, [[1, 2], [2], [0], [0, 1, 2]])
    shares = torch.tensor([[1 / 3, 1 / 3, 1 / 3, 0], [0, 0.5, 0.5, 0], [0.5, 0, 0.5, 0], [0.25] * 4])
    p = shares.double().sum(0)
    torch.testing.assert_close(store["push-sum.p"][:, 0], p, rtol=0, atol=1e-7)
    torch.testing.assert_close(store["x"], (shares.double().T @ x) / p[:, None], rtol=0, atol=1e-7)


@settings(max_examples=25, deadline=None, derandomize=True)
@given(seed=st.integers(0, 1000), n=st.integers(3, 8))
def test_mass_is_conserved_when_losses_are_refunded(seed, n):
    store = start(n, seed)
    z, p = mass(store)
    for t in range(6):
        out = digraph(n, t + seed)
        lost = [(i, j) for i, receivers in enumerate(out) for j in receivers if (i + 2 * j + t + seed) % 3 == 0]
        push(store, out, lost)
        torch.testing.assert_close(mass(store), (z, p), rtol=0, atol=1e-12)
        assert (store["push-sum.p"] > 0).all()


def test_all_models_tend_to_the_exact_mean_on_a_directed_graph_even_with_losses():
    store = start(8)
    mean = store["x"].mean(0)
    for t in range(120):
        out = digraph(8, t)
        push(store, out, [(i, out[i][0]) for i in range(8) if (i + t) % 4 == 0])
    torch.testing.assert_close(store["x"], mean.expand(8, -1), rtol=0, atol=1e-10)


def test_plain_averaging_over_whom_one_hears_does_not_find_the_mean_there():
    store = start(8)
    mean = store["x"].mean(0)
    x = store["x"].clone()
    for t in range(120):
        W = torch.eye(8, dtype=torch.float64)
        for i, receivers in enumerate(digraph(8, t)):
            W[receivers, i] = 1
        x = W / W.sum(1, keepdim=True) @ x
    assert (x - mean).norm(dim=1).max() > 1e-2


def test_without_refunds_the_weight_decays():
    store = start(8)
    for t in range(60):
        out = digraph(8, t)
        push(store, out, [(i, out[i][0]) for i in range(8) if (i + t) % 4 == 0], refunds=False)
    assert mass(store)[1] < 0.5 * 8


def test_one_peer_per_round_on_the_exponential_graph_is_exact_after_log_n_rounds():
    store = start(8)
    mean = store["x"].mean(0)
    for t in range(3):
        push(store, [[(i + 2**t) % 8] for i in range(8)])
    torch.testing.assert_close(store["x"], mean.expand(8, -1), rtol=0, atol=1e-14)
    assert (store["push-sum.p"] == 1).all()


def test_local_steps_count_alike_in_the_mean_whatever_the_weight():
    """The gradient is added to the mass z: Σz moves by the sum of steps, x by the step over p."""
    store = start(5)
    push(store, [[1, 2], [2], [0], [0, 1, 2], [3]])
    p = store["push-sum.p"].clone()
    assert p.std() > 0.1
    x, (z, _) = store["x"].clone(), mass(store)
    g = torch.arange(20, dtype=torch.float64).view(5, 4)
    METHOD.train(store, lambda x, h: (g, x.sum(1)), torch.ones(5, dtype=torch.int64), context(5))
    torch.testing.assert_close(store["x"], x - 0.1 * g / p)
    torch.testing.assert_close(mass(store)[0], z - 0.1 * g.sum(0))


@pytest.mark.parametrize("weight", [1 / 4, 1 / 32])
def test_rounds_of_several_steps_converge_with_a_small_weight(weight):
    store = start(1)
    store["push-sum.p"].fill_(weight)
    first = store["x"].norm()
    for _ in range(20):
        METHOD.train(store, lambda x, h: (x.clone(), x.sum(1)), torch.tensor([10]), context(1))
    assert store["x"].norm() < 1e-3 * first


def test_channels_are_refunded_in_either_order():
    shares = {"z": torch.full((3, WIDTH), 0.3, dtype=torch.float64), "pw": torch.tensor([[0.2], [0.0], [0.1]]).double()}
    shares["z"][1] = 0.0
    stores = []
    for order in (("z", "pw"), ("pw", "z")):
        store = start(3)
        for channel in order:
            METHOD.algorithm.refund(store, channel, shares[channel])
        stores.append(store)
    torch.testing.assert_close(dict(stores[0]), dict(stores[1]))
    assert torch.equal(stores[0]["x"][1], start(3)["x"][1])


def test_nobody_heard_keeps_the_model_and_a_share_without_weight_is_not_heard():
    store = start(2)
    x = store["x"].clone()
    values = {"z": torch.full((1, WIDTH), 7.0, dtype=torch.float64), "pw": torch.zeros(1, 1, dtype=torch.float64)}
    ids = torch.zeros(2, 1, dtype=torch.int64)
    ok = torch.tensor([[True], [False]])
    METHOD.mix(store, Inbox(Meta.of(ok, ids=ids), {k: Gathered(v, ids) for k, v in values.items()}), context(2))
    assert torch.equal(store["x"], x)
    assert (store["push-sum.p"] == 1).all()


def test_a_channel_without_mass_is_refused():
    with pytest.raises(NotImplementedError, match="'y'"):
        METHOD.algorithm.refund(start(2), "y", torch.zeros(2, WIDTH))


# Gossip learning against its source: merging by age, one age per part.

MIXERS = {"x": mixers.build("linear")}


def twin(x, age, vs, ages, covered, parts):
    """Merge one node, entry by entry; covered[k] is the set of parts in message k."""
    new_x, new_age = list(x), list(age)
    for p in range(parts):
        senders = [k for k in range(len(vs)) if p in covered[k]]
        t = [age[p], *(ages[k][p] for k in senders)]
        weight = [a / sum(t) for a in t] if sum(t) else [1 / len(t)] * len(t)
        for d in range(p, len(x), parts):
            values = [x[d], *(vs[k][d] for k in senders)]
            new_x[d] = sum(a * b for a, b in zip(weight, values, strict=True))
        new_age[p] = max(t)
    return new_x, new_age


def inbox_of(c, v, ages, cov=None):
    return Inbox(c.meta, {"x": Dense(v), "age": Dense(ages)}, {} if cov is None else {"x": cov})


@given(seed=st.integers(0, 2**31), parts=st.integers(1, 5), partial=st.booleans())
@settings(max_examples=20, deadline=None, derandomize=True)
def test_a_merge_is_the_formula(seed, parts, partial):
    algorithm = registry.build("gossip-learning", {"parts": parts})
    c = case(seed=seed, width=13)
    g = torch.Generator().manual_seed(seed)
    ages = torch.randint(0, 4, (5, 4, parts), generator=g).float()
    own_age = torch.randint(0, 3, (5, parts), generator=g).float()
    sent = torch.rand(5, 4, parts, generator=g) < 0.5 if partial else torch.ones(5, 4, parts, dtype=torch.bool)
    cov = sent[:, :, torch.arange(13) % parts] if partial else None
    store = Store({"x": c.own.double(), "gossip_learning.age": own_age.clone()})
    v = c.v.double().masked_fill(~c.meta.ok[:, :, None], torch.nan)
    algorithm.mix(store, inbox_of(c, v, ages, cov), MIXERS, c.ctx)
    for b in range(5):
        heard = c.meta.ok[b].nonzero()[:, 0].tolist()
        covered = [set(sent[b, k].nonzero()[:, 0].tolist()) for k in heard]
        x, age = twin(
            c.own[b].double().tolist(),
            own_age[b].tolist(),
            [v[b, k].tolist() for k in heard],
            [ages[b, k].tolist() for k in heard],
            covered,
            parts,
        )
        assert store["x"][b].tolist() == pytest.approx(x, abs=1e-12)
        assert store["gossip_learning.age"][b].tolist() == age


def test_a_model_without_training_takes_over_what_arrives():
    c = case(nodes=1, slots=1, heard=1.0)
    algorithm = registry.build("gossip-learning")
    store = Store(x=c.own.clone())
    algorithm.mix(store, inbox_of(c, c.v, torch.full((1, 1, 1), 3.0)), MIXERS, c.ctx)
    torch.testing.assert_close(store["x"], c.v[:, 0])
    assert store["gossip_learning.age"].tolist() == [[3.0]]


def test_training_ages_all_parts_and_the_outbox_tells():
    c = case(nodes=2)
    algorithm = registry.build("gossip-learning", {"parts": 3})
    store = Store(x=c.own.clone())
    algorithm.local_done(store, c.own, torch.tensor([2, 5]), c.ctx)
    out = algorithm.outbox(store, c.ctx, torch.ones(2))
    assert out["age"].tolist() == [[2.0] * 3, [5.0] * 3]
    assert torch.equal(out["x"], c.own)
    assert [channel.width(c.ctx.space) for channel in algorithm.channels] == [101, 3]


def test_who_hears_nobody_keeps_model_and_ages():
    c = case()
    c.meta.ok[:] = False
    algorithm = registry.build("gossip-learning", {"parts": 2})
    store = Store({"x": c.own.clone(), "gossip_learning.age": torch.ones(5, 2)})
    algorithm.mix(store, inbox_of(c, c.v * torch.nan, torch.full((5, 4, 2), torch.nan)), MIXERS, c.ctx)
    assert torch.equal(store["x"], c.own)
    assert torch.equal(store["gossip_learning.age"], torch.ones(5, 2))


def test_two_of_one_age_meet_in_the_middle():
    c = case(nodes=1, slots=1, heard=1.0)
    algorithm = registry.build("gossip-learning")
    store = Store({"x": c.own.clone(), "gossip_learning.age": torch.full((1, 1), 4.0)})
    algorithm.mix(store, inbox_of(c, c.v, torch.full((1, 1, 1), 4.0)), MIXERS, c.ctx)
    torch.testing.assert_close(store["x"], (c.own + c.v[:, 0]) / 2)


def test_merging_with_ages_is_idempotent_in_what_it_says_about_age():
    c = case(nodes=1, slots=2, heard=1.0)
    algorithm = registry.build("gossip-learning")
    store = Store({"x": c.own.clone(), "gossip_learning.age": torch.full((1, 1), 4.0)})
    for _ in range(3):
        algorithm.mix(store, inbox_of(c, c.v, torch.tensor([[[2.0], [7.0]]])), MIXERS, c.ctx)
    assert store["gossip_learning.age"].tolist() == [[7.0]]
