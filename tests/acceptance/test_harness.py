"""The harness itself: quick checks that the world does what it says."""

import pytest
import torch

from aggregation.algorithms.base import Algorithm
from aggregation.attacks.base import Attack
from aggregation.store import Channel, Delivery
from tests.acceptance.harness import (
    Given,
    Net,
    Network,
    Quadratic,
    Task,
    World,
    by_class,
    digits,
    dirichlet,
    epidemic,
    exponential,
    family,
    grid,
    iid,
    matchings,
    matrix,
    method,
    one_peer_exponential,
    pairs,
    quorum,
    ring,
)


def small(nodes=6, **kw):
    data = digits()
    return Task.of(data, iid(data, nodes), Net((64, 10)), **kw)


@pytest.mark.parametrize(
    "net", [Net((64, 10)), Net((64, 32, 10)), Net((64, 16, 8, 10), tanh=True)], ids=["linear", "relu", "tanh"]
)
def test_gradients_are_those_of_autograd(net):
    data = digits()
    x = torch.stack([net.init(seed) for seed in range(3)]).double().requires_grad_()
    inputs, labels = data.train[:24].view(3, 8, 64), data.labels[:24].view(3, 8)
    loss = net.loss(x, inputs, labels)
    (expected,) = torch.autograd.grad(loss.sum(), x)
    g, loss_again = net.gradient(x.detach(), inputs, labels)
    torch.testing.assert_close(g, expected)
    torch.testing.assert_close(loss_again, loss.detach())
    targets = torch.rand(3, 8, 10, generator=torch.Generator().manual_seed(0), dtype=torch.float64).softmax(dim=2)
    divergence = targets * (targets.log() - net.logits(x, inputs).log_softmax(dim=2))
    (expected,) = torch.autograd.grad(divergence.sum(dim=2).mean(dim=1).sum(), x)
    torch.testing.assert_close(net.distil(x.detach(), inputs, targets), expected)


def test_widths_are_those_of_the_reference():
    assert [Net(sizes).space.width for sizes in [(64, 10), (64, 32, 10), (64, 64, 10)]] == [650, 2410, 4810]


@pytest.mark.parametrize("split", [lambda d: iid(d, 7), lambda d: dirichlet(d, 7, 0.3), lambda d: by_class(d, 10, 2)])
def test_every_sample_is_in_one_shard(split):
    data = digits()
    shards = split(data)
    assert sorted(i for shard in shards for i in shard) == list(range(len(data.labels)))


def test_shares_and_personal_accuracy():
    task = Task.of(digits(), [[0, 1, 2], list(range(1437))])
    data = task.data
    for node, shard in enumerate(([0, 1, 2], range(1437))):
        counts = torch.bincount(data.labels[list(shard)], minlength=10).double()
        torch.testing.assert_close(task.label_shares()[node], counts / counts.sum())
    x = torch.stack([task.net.init(seed) for seed in range(2)])
    always_3 = task.net.space.views(torch.zeros_like(x))
    always_3["1.bias"][:, 3] = 1.0
    blind = torch.cat([always_3[s.name].flatten(1) for s in task.net.space.segments], dim=1)
    torch.testing.assert_close(task.personal_accuracy(blind), task.label_shares()[:, 3])


def test_a_run_is_repeatable_and_the_seed_matters():
    def run(seed):
        return World(method(), small(), seed=seed).run(3, ring(6), H=2).models

    assert torch.equal(run(1), run(1))
    assert not torch.equal(run(1), run(2))


def test_mixing_with_a_matrix_is_a_product():
    w = torch.rand(6, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    w /= w.sum(dim=1, keepdim=True)
    world = World(method(weights_=Given()), small(), own_init=True, float64=True)
    before = world.models.clone()
    world.exchange(matrix(w)(0))
    torch.testing.assert_close(world.models, w @ before)


@pytest.mark.parametrize("wiring", [ring(8), exponential(8), grid(2, 4), family("regular", 8, degree=3), matchings(8)])
def test_undirected_graphs_keep_the_mean(wiring):
    world = World(method(), small(8), own_init=True, float64=True, network=Network(loss=0.3, mutual=True))
    mean = world.models.mean(dim=0)
    for t in range(5):
        world.exchange(wiring(t))
    torch.testing.assert_close(world.models.mean(dim=0), mean)
    assert world.consensus() > 0


def test_wirings_are_what_they_say():
    assert epidemic(9, 3)(0).ok.sum() == 27
    assert not torch.equal(epidemic(9, 3)(0).ids, epidemic(9, 3)(1).ids)
    table = matchings(9)(0)
    assert table.ok.sum() == 8
    assert torch.equal(table.ids[table.ids[:, 0], 0][table.ok[:, 0]], torch.arange(9)[table.ok[:, 0]])
    assert [one_peer_exponential(8)(t).ids[0, 0].item() for t in range(4)] == [7, 6, 4, 7]
    heard = quorum(8, 4, [6, 7])(0)
    assert all({6, 7} - {i} <= set(heard.ids[i].tolist()) for i in range(8))


class PushSum(Algorithm):
    """Just enough of push-sum to see the conservation of mass."""

    channels = (Channel("z", Delivery.MASS, lambda space: space.width, codec=False),)

    def outbox(self, st, ctx, k_out):
        st["x"] = st["x"] / (k_out + 1).to(st["x"])[:, None]
        return {"z": st["x"]}

    def mix(self, st, inbox, mixers, ctx):
        hood = inbox.neighbourhood("z", st["x"])
        for k in range(hood.shape[1]):
            st["x"] = st["x"] + hood.v.slot(k, slice(None), st["x"].device).masked_fill(~hood.meta.ok[:, k, None], 0.0)

    def refund(self, st, channel, lost):
        st["x"] = st["x"] + lost


@pytest.mark.parametrize("refunds", [True, False])
def test_lost_mass_comes_back(refunds):
    m = method(algorithm=PushSum())
    world = World(m, small(), own_init=True, float64=True, network=Network(loss=0.3), refunds=refunds)
    total = world.models.sum(dim=0)
    for t in range(10):
        world.exchange(one_peer_exponential(6)(t))
    assert torch.allclose(world.models.sum(dim=0), total) is refunds


class Whispers(Attack):
    """Tells each receiver its own number; NaN to receiver 0."""

    def craft(self, view, ctx, st):
        said = view.dst.to(view.x)[:, :, None].expand(-1, -1, view.x.shape[1]).clone()
        return said.masked_fill(said == 0, torch.nan)


def test_attackers_say_something_else_to_each_receiver_and_nonsense_dies_at_admission():
    w = torch.zeros(6, 6, dtype=torch.float64)
    w[:, 5], w[5, 5] = 1.0, 1.0  # everybody takes what node 5 says
    world = World(method(weights_=Given()), small(), attack=Whispers(), byzantine=[5])
    before = world.models.clone()
    world.exchange(matrix(w)(0))
    assert torch.equal(world.models[0], before[0])
    assert [float(world.models[i].mean()) for i in range(1, 5)] == [1.0, 2.0, 3.0, 4.0]
    assert len(world.accuracy()) == 5


def test_attackers_can_try_the_rule():
    class Curious(Whispers):
        def craft(self, view, ctx, st):
            self.tried = view.outputs(view.own())
            return view.own()

    honest = World(method(), small(), own_init=True)
    curious = World(method(), small(), own_init=True, attack=Curious(), byzantine=[2, 4])
    for world in (honest, curious):
        world.exchange(family("complete", 6)(0))
    assert torch.equal(curious.models, honest.models)
    assert torch.equal(curious.attack.tried, honest.models)


def test_late_messages_are_old_ones_and_say_so():
    seen = []

    class Listens(type(method().algorithm)):
        def mix(self, st, inbox, mixers, ctx):
            seen.append(inbox.meta.age.max().item())
            super().mix(st, inbox, mixers, ctx)

    m = method(algorithm=Listens(None))
    World(m, small(), network=Network(late=1.0, delay=2)).run(4, ring(6))
    assert seen == [0.0, 0.0, 2.0, 2.0]


def test_only_the_nodes_of_an_event_act():
    world = World(method(), small(), own_init=True)
    before = world.models.clone()
    rows = torch.tensor([1, 4])
    world.train(2, rows)
    world.exchange(pairs(6, [(1, 4)]), rows)
    torch.testing.assert_close(world.models[1], world.models[4])
    changed = (world.models != before).any(dim=1)
    assert changed.tolist() == [False, True, False, False, True, False]


def test_gossip_on_quadratics_finds_the_optimum():
    task = Quadratic.random(6, 5)
    world = World(method(step=("sgd", {"lr": 0.5, "decay": 0.99})), task, float64=True)
    world.run(600, family("complete", 6))
    assert (world.models - task.optimum()).norm(dim=1).max() < 0.05


def test_digits_are_learnt_together():
    data = digits()
    task = Task.of(data, dirichlet(data, 8, 0.5))
    world = World(method(step=("sgd", {"lr": 0.2})), task)
    assert world.run(60, family("complete", 8), H=2).accuracy().mean() > 0.8
