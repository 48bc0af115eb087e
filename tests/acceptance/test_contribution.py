"""Neighbours whose labels are wrong: do scores find the order, and is it of use to weigh by them?"""

import pytest
import torch

from aggregation.contribution import median_reputations, registry, slot_reputations, with_scoring
from aggregation.neighbourhood import Gathered, Meta, Neighbourhood
from tests.acceptance.harness import Judge, Net, Task, World, digits, family, iid, method
from topology.registry import ComponentSpec

pytestmark = pytest.mark.slow
NODES, ROUNDS, H = 11, 10, 20
SEEDS = (0, 1, 2)


def spearman(a, b):
    """Return the rank correlation; equal values share their ranks."""
    pairs = [torch.as_tensor(z)[:, None] - torch.as_tensor(z) for z in (a, b)]
    ranks = [((d > 0).double() + (d == 0).double() / 2).sum(dim=1) for d in pairs]
    return float(torch.corrcoef(torch.stack(ranks))[0, 1])


def scores(seed):
    """Return each score of the nodes 1.. by node 0, summed over rounds; node j has a share (j − 1)/10 of noise."""
    task = Task.of(digits(), iid(digits(1300), NODES, seed), Net())
    share_B1 = (torch.arange(NODES) - 1).clamp_min(0)[:, None] / (NODES - 1)
    g = torch.Generator().manual_seed(seed)
    wrong = torch.rand(task.labels.shape, generator=g) < share_B1
    noisy = task.relabelled(torch.where(wrong, torch.randint(0, 10, wrong.shape, generator=g), task.labels))
    world = World(method(weights_="uniform"), noisy, seed=seed)
    # judged on 137 samples that nobody trains on
    judge = Judge.shared(task, range(1300, 1437)).rows(torch.tensor([0]))
    ids = torch.arange(1, NODES)[None]
    meta = Meta.of(torch.ones_like(ids, dtype=torch.bool), ids=ids, w=torch.full(ids.shape, 1 / NODES).double())
    totals = {name: torch.zeros(NODES - 1, dtype=torch.float64) for name in registry.names()}
    for _ in range(ROUNDS):
        before = world.models[:1].clone()
        world.train(H)
        hood = Neighbourhood(world.models[:1], Gathered(world.models, ids), meta)
        ctx = world.ctx(torch.tensor([0]))
        ctx = type(ctx)(**{**ctx.__dict__, "eval": judge})
        for name, total in totals.items():
            total += registry.build(name).score(hood, before, ctx)[0]
        world.exchange(family("complete", NODES)(0))
        world.t += 1
    return totals


def test_scores_recover_the_order_of_label_noise(figures):
    order = -torch.arange(NODES - 1)
    found = [scores(seed) for seed in SEEDS]
    for name in registry.names():
        correlation = sum(spearman(got[name], order) for got in found) / len(SEEDS)
        figures.check(f"{name}: Spearman with the order of noise", correlation, low=0.95, expected=0.98, seeds=SEEDS)


PEERS = 16
CHANCE = 1 / (PEERS - 1) ** 0.5 / len(SEEDS) ** 0.5
"""Standard deviation of the mean rank correlation when the order is left to chance."""


def swarm(seed, share_B, *, weights="contribution", flips=False, steps=H):
    """Return peers on a 4-regular graph after 40 rounds, and who is sound; `share_B`: of wrong labels, dealt by lot."""
    g = torch.Generator().manual_seed(seed)
    share_B = share_B[torch.randperm(PEERS, generator=g)]
    task = Task.of(digits(), iid(digits(), PEERS, seed), Net((64, 32, 10)))
    wrong = torch.rand(task.labels.shape, generator=g) < share_B[:, None]
    others = 9 - task.labels if flips else torch.randint(0, 10, wrong.shape, generator=g)
    noisy = task.relabelled(torch.where(wrong, others, task.labels))
    judged = with_scoring(method(weights_=weights), ComponentSpec("fedce"), 5)
    # everybody judges by labels of its own, wrong as they may be
    world = World(judged, noisy, seed=seed, judge=lambda t: Judge.of_shards(noisy, seed=t))
    return world.run(40, family("regular", PEERS, degree=4), H=steps), share_B


@pytest.mark.parametrize("steps", [10, 20])
def test_the_swarms_view_of_its_members_follows_the_noise_in_their_labels(figures, steps):
    found = []
    for seed in SEEDS:
        world, share_B = swarm(seed, torch.arange(PEERS) / (PEERS - 1), weights="metropolis", steps=steps)
        ids = torch.arange(PEERS).expand(PEERS, PEERS)
        said = slot_reputations(world.st, Meta.of(~torch.eye(PEERS, dtype=torch.bool), ids=ids)).tolist()
        opinions = {str(i): {str(j): s for j, s in enumerate(row) if s == s} for i, row in enumerate(said)}
        worth = median_reputations(opinions)
        found.append(spearman([worth[str(j)] for j in range(PEERS)], -share_B))
    claim = f"{PEERS} peers judge each other by fedce and noisy labels, {steps} steps a round: Spearman of the medians"
    figures.check(claim, sum(found) / len(found), low=3 * CHANCE, seeds=SEEDS)


@pytest.mark.parametrize(("num_bad", "flips", "what"), [(8, False, "random"), (4, True, "flipped")])
def test_weights_that_follow_scores_keep_wrong_labels_out(figures, num_bad, flips, what):
    share_B = (torch.arange(PEERS) < num_bad).double()
    mean = {}
    for weights in ("uniform", "contribution"):
        runs = [swarm(seed, share_B, weights=weights, flips=flips) for seed in SEEDS]
        mean[weights] = sum(float(world.accuracy()[share == 0].mean()) for world, share in runs) / len(SEEDS)
    where = f"labels of {num_bad} of {PEERS} peers are {what}: accuracy of the others"
    figures.check(f"{where}, uniform weights", mean["uniform"], high=0.95, seeds=SEEDS)
    figures.check(f"{where}, weights by contribution", mean["contribution"], low=mean["uniform"] + 0.01, seeds=SEEDS)
