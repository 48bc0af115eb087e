"""Compressed messages: what is kept of the accuracy, what of the memory is needed, and what losses do.

Reported figures marked "other setting" come from runs whose split of the data and number of rounds are not known to us:
they tell which order to expect, not which value. Rows without an accepted range are recorded only.
"""

import pytest
import torch

from aggregation.algorithms import registry as algorithms
from aggregation.codecs import registry as codecs
from aggregation.codecs.sparse import TopK
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Dense, Inbox, Meta
from aggregation.store import Store
from aggregation.wrappers import registry as wrappers
from tests.acceptance.harness import Net, Task, World, digits, dirichlet, family, iid, method, ring
from tests.conformance.codec_checks import context

NODES = 16
CHOCO = "Koloskova et al. 2019"


def elsewhere(figure):
    """Mark what was reported of another setting than ours."""
    return f"{figure} (other setting)"


SEEDS = range(3)


def ring_task(seed):
    data = digits(seed=seed)
    return Task.of(data, dirichlet(data, NODES, 0.3, seed), Net((64, 32, 10)), batch=32)


def merged(rounds=200, codec=None, **settings):
    """Return the accuracy of the mean model on a ring of 16 with Dirichlet(0.3) data, mean over seeds."""
    scores = []
    for seed in SEEDS:
        world = World(method("linear", **settings), ring_task(seed), seed=seed, codec=codec)
        scores.append(world.run(rounds, ring(NODES)).merged_accuracy())
    return sum(scores) / len(scores)


def choco(codec, gamma=None):
    return ("choco", {"codec": codec} if gamma is None else {"codec": codec, "gamma": gamma})


class Uncovered(TopK):
    """Does not tell which entries were sent."""

    def decode(self, packet):
        return super().decode(packet)[0], None


@pytest.mark.slow
def test_choco_keeps_the_accuracy_of_exact_gossip(figures):
    exact = merged()
    compressed = merged(algorithm=choco({"name": "top-k", "ratio": 0.1}, 0.4))
    naive = merged(codec=codecs.build("top-k", {"ratio": 0.1}))
    zeros = merged(codec=Uncovered(TopK.Config(ratio=0.1)))
    about = {"seeds": SEEDS, "source": CHOCO}
    figures.check("D-PSGD, ring of 16, merged model", exact, low=0.9, expected=elsewhere(0.861), **about)
    figures.check("CHOCO, top 10 %, γ = 0.4", compressed, low=exact - 0.03, expected=elsewhere(0.869), **about)
    figures.check(
        "top 10 % of the models, rest as one's own", naive, high=compressed - 0.03, expected=elsewhere(0.742), **about
    )
    figures.check("top 10 % of the models, the rest as zero", zeros, high=0.742, expected=elsewhere(0.742), **about)


@pytest.mark.slow
def test_low_rank_gossip(figures):
    exact = merged()
    about = {"seeds": SEEDS, "source": "Vogels et al. 2019, as hats of CHOCO"}
    for rank, gamma, reported in ((4, 0.3, 0.944), (1, 0.1, 0.931)):
        value = merged(algorithm=choco({"name": "powersgd", "rank": rank}, gamma))
        figures.check(
            f"CHOCO, rank {rank}, γ = {gamma}", value, low=exact - 0.06, expected=elsewhere(reported), **about
        )


def ring_of_links():
    """Return for each node its two neighbours, and the links by number: node b hears slot k over link 2b + k."""
    ids = torch.tensor([[(i - 1) % NODES, (i + 1) % NODES] for i in range(NODES)])
    return ids, torch.arange(2 * NODES).view(NODES, 2)


def agree_with_losses(loss, mended, rounds=1500, width=100):
    """CHOCO-Gossip with packets lost on each link; return the squared distance from the mean of the start."""
    g = torch.Generator().manual_seed(0)
    algorithm, mixer = algorithms.build(*choco({"name": "top-k", "ratio": 0.1}, 0.2)), mixers.build("linear")
    st = Store(x=torch.randn(NODES, width, generator=g))
    mean = st["x"].mean(0)
    ids, links = ring_of_links()
    copies = torch.zeros(2 * NODES, width)
    last_seq, in_step = torch.zeros(2 * NODES, dtype=torch.int64), torch.ones(2 * NODES, dtype=torch.bool)
    ctx = context(NODES)
    ctx = type(ctx)(**{**vars(ctx), "space": Net((width - 1, 1)).space})
    for _ in range(rounds):
        sent, codec = algorithm.send(st, ctx), algorithm.codec(ctx)
        arrived = (torch.rand(2 * NODES, generator=g) >= loss).nonzero()[:, 0]
        senders = ids.flatten()[arrived]
        reference, seq = algorithm.snapshot(st)
        if mended:  # a receiver notices a loss by the number of the next packet
            in_step[arrived] = seq[senders] == last_seq[arrived] + 1
            last_seq[arrived] = seq[senders]
        copies[arrived] += codec.decode(sent.packet.rows(senders))[0]
        meta = Meta.of(in_step[links], ids=ids, w=in_step[links].double() / 3)
        algorithm.mix(st, Inbox(meta, {"x": Dense(copies[links])}), {"x": mixer}, ctx)
        copies[~in_step] = reference[ids.flatten()[~in_step]]
        in_step[:] = True
    spread = (st["x"] - st["x"].mean(0)).square().sum(1).mean()
    return float(spread), float((st["x"].mean(0) - mean).square().sum())


@pytest.mark.slow
def test_a_lost_increment_must_be_noticed(figures):
    about = {"source": CHOCO, "seeds": [0]}
    ignored, _ = agree_with_losses(0.05, mended=False)
    mended, _ = agree_with_losses(0.05, mended=True)
    without, _ = agree_with_losses(0.0, mended=True)
    figures.check(
        "CHOCO, 5 % of packets lost and not noticed: spread", ignored, low=1.0, expected=elsewhere(15.0), **about
    )
    figures.check(
        "CHOCO, 5 % lost, snapshot after each gap: spread", mended, high=1e-8, expected=elsewhere(1e-9), **about
    )
    figures.check("CHOCO, nothing lost: spread", without, high=1e-8, **about)


def descend(name, params, codec, sigma, rounds=3000, lr=0.02, width=50, nodes=8, differ=1.0):
    """Return ‖x − x*‖² over the last half of the rounds, of nodes with quadratics that `differ`, and noise σ."""
    g = torch.Generator().manual_seed(0)
    c = differ * torch.randn(nodes, width, generator=g, dtype=torch.float64)
    wrapper = None if name is None else wrappers.build(name, params)
    built = codecs.build(*codec)
    st, x, total = Store(x=torch.zeros(nodes, width, dtype=torch.float64)), c.new_zeros(width), 0.0
    for t in range(rounds):
        gradient = x - c + sigma * torch.randn(nodes, width, generator=g, dtype=torch.float64)
        used = gradient
        if wrapper is not None:
            sent = wrapper.send(st, gradient, built, context(nodes))
            used = wrapper.snapshot(st, st["x"])[0] if wrapper.streams else sent.values
        x = x - lr * used.mean(0)
        if t >= rounds // 2:
            total += float((x - c.mean(0)).square().sum())
        if not x.abs().max() < 1e6:
            return float("inf")
    return total / (rounds - rounds // 2)


@pytest.mark.slow
def test_error_feedback_where_data_differ(figures):
    source = "Richtárik et al. 2021; Gao et al. 2024"
    for name, bounds, reported in (
        ("ef", {"low": 1e-2}, elsewhere("9e-2, with noise")),
        ("ef21", {"high": 1e-12}, elsewhere("2.8e-3, with noise")),
        ("econtrol", {"high": 1e-12}, ""),
    ):
        value = descend(name, {}, ("top-k", {"ratio": 0.02}), 0.0)
        claim = f"{name}, top 2 %, exact gradients of different data: ‖x − x*‖²"
        figures.check(claim, value, expected=reported, source=source, **bounds)


@pytest.mark.slow
def test_econtrol_averages_noise_out(figures):
    """The more so, the smaller the step: compression is in the terms of higher order only."""
    source = "Gao et al. 2024, against no compression"
    top = ("top-k", {"ratio": 0.1})
    for name, params, lr, bounds, reported in (
        ("ef", {}, 0.01, {"high": 1.2}, elsewhere(1.01)),
        ("ef21", {}, 0.01, {"low": 2.0}, elsewhere(8.7)),
        ("econtrol", {"eta": 0.1}, 0.01, {}, elsewhere(1.07)),
        ("econtrol", {"eta": 0.1}, 0.002, {}, elsewhere(1.07)),
        ("econtrol", {"eta": 0.1}, 0.0005, {"high": 1.2}, elsewhere(1.07)),
    ):
        ours, plain = (
            descend(*how, top, 0.05, differ=0.0, lr=lr, rounds=int(2000 + 3 / lr))
            for how in ((name, params), (None, {}))
        )
        claim = f"{name}, δ = 0.1, equal data, noise, step {lr}: ‖x − x*‖² by that of SGD"
        figures.check(claim, ours / plain, expected=reported, source=source, **bounds)


@pytest.mark.slow
def test_econtrol_is_stable_up_to_twice_delta(figures):
    for eta, bounds, reported in (
        (0.02, {"high": 0.1}, "converges"),
        (0.04, {"high": 0.1}, "converges"),
        (0.05, {}, ""),
        (0.1, {"low": 1e3}, "diverges"),
    ):
        value = descend("econtrol", {"eta": eta}, ("top-k", {"ratio": 0.02}), 0.05)
        claim = f"econtrol, δ = 0.02, η = {eta}: ‖x − x*‖²"
        figures.check(claim, value, expected=reported, source="Gao et al. 2024: η of the order of δ", **bounds)


def train_together(masking, ratio=0.01, rounds=150, lr=0.1):
    """All nodes step along the mean of what they send (a complete graph); return the accuracy."""
    scores = []
    for seed in SEEDS:
        data = digits(seed=seed)
        task = Task.of(data, iid(data, 8, seed), Net((64, 32, 10)), batch=32)
        wrapper = wrappers.build("dgc", {"masking": masking})
        codec = codecs.build("top-k", {"ratio": ratio})
        x = task.net.init(seed)
        st = Store(x=x.repeat(8, 1))
        for t in range(rounds):
            inputs, labels = task.batches(range(8), [t] * 8, 0, seed)
            g, _ = task.net.gradient(x.expand(8, -1), inputs, labels)
            x = x - wrapper.send(st, lr * g, codec, context(8)).values.mean(0)
        scores.append(float(task.accuracy(x[None])))
    return sum(scores) / len(scores)


@pytest.mark.slow
def test_momentum_survives_sparse_sending(figures):
    """That masking helps does not come out here: its gain is within a few test samples at every step size."""
    about = {"seeds": SEEDS, "source": "Lin et al. 2018"}
    for lr in (0.05, 0.1, 0.2, 0.4):
        masked, plain = (train_together(masking, lr=lr) for masking in (True, False))
        claim = f"DGC, top 1 %, momentum 0.9, step {lr}"
        figures.check(f"{claim}, with masking", masked, low=0.8, expected=elsewhere(0.875), **about)
        figures.check(f"{claim}, gain by masking", masked - plain, expected=elsewhere(0.172), **about)


def demo(name, params, rounds=300, lr=1e-3):
    """DeMo on a complete graph: momentum less what was sent, a step along the sign of the mean of what was sent."""
    scores = []
    for seed in SEEDS:
        data = digits(seed=seed)
        task = Task.of(data, iid(data, 8, seed), Net((64, 32, 10)), batch=32)
        memory, codec = wrappers.build("ef", {"decay": 0.999}), codecs.build(name, params).for_space(task.net.space)
        x = task.net.init(seed)
        st = Store(x=x.repeat(8, 1))
        for t in range(rounds):
            inputs, labels = task.batches(range(8), [t] * 8, 0, seed)
            g, _ = task.net.gradient(x.expand(8, -1), inputs, labels)
            x = x - lr * memory.send(st, g, codec, context(8, torch.full((8,), t))).values.mean(0).sign()
        scores.append(float(task.accuracy(x[None])))
    return sum(scores) / len(scores)


@pytest.mark.slow
def test_what_is_worth_sending_of_a_momentum(figures):
    about = {"seeds": SEEDS, "source": "Peng et al. 2024"}
    half, eighth, little = (demo("dct-top-k", {"ratio": ratio}) for ratio in (0.5, 0.126, 0.032))
    entries, drawn = demo("top-k", {"ratio": 0.032}), demo("random-k", {"ratio": 0.032})
    figures.check("DeMo, 50 % of the cosine coefficients", half, low=0.9, expected=elsewhere(0.939), **about)
    figures.check("DeMo, 12.6 %", eighth, low=0.85, expected=elsewhere(0.925), **about)
    figures.check("DeMo, 3.2 %", little, low=0.7, expected=elsewhere(0.872), **about)
    figures.check("DeMo, 3.2 % of the entries themselves", entries, high=little, expected=elsewhere(0.783), **about)
    figures.check(
        "DeMo, 3.2 % of the entries, drawn at random", drawn, high=entries, expected=elsewhere(0.214), **about
    )


@pytest.mark.slow
@pytest.mark.parametrize(("ratio", "least", "reported"), [(0.126, 0.9, 0.925), (0.032, 0.85, 0.872)])
def test_the_algorithm_that_sends_patterns_of_momenta(figures, ratio, least, reported):
    """Eight peers who hear all others, 300 steps, digits dealt out at random: what a swarm with recipe `demo` does."""
    data = digits()
    pieces = {"algorithm": ("decoupled-momentum", {"ratio": ratio}), "step": ("sgd", {"lr": 1e-3})}
    world = World(method("linear", **pieces), Task.of(data, iid(data, 8), Net((64, 32, 10)), batch=32))
    world.run(300, family("complete", 8))
    assert (world.models == world.models[0]).all()
    claim = f"DeMo as devices do it, {100 * ratio:.3g} %: accuracy"
    figures.check(claim, world.accuracy().mean(), low=least, expected=elsewhere(reported), source="Peng et al. 2024")
