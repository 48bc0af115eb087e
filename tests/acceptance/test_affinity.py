"""G-Rank's similarity as a sampler: peers cluster by their data."""

from collections import Counter
from statistics import fmean

import pytest

from tests.acceptance.harness import Task, World, digits, dirichlet, method, table
from topology.graph import Graph
from topology.samplers import profile_of, registry

pytestmark = pytest.mark.slow

SEEDS = (0, 1, 2)
PEERS = range(32)


def test_peers_cluster_by_their_data(figures):
    """32 peers, Dirichlet 0.1, two senders each, 30 rounds of 5 steps.

    The models are hardly more personal than with uniform draws, and less so than without any exchange.
    """
    samplers = {
        "affinity": ("affinity", {}),
        "uniform": ("expected-pull", {"mean": 2.0}),
        "alone": ("expected-pull", {"mean": 0.0}),
    }
    personal, common, overlap = ({name: [] for name in samplers} for _ in range(3))
    for seed in SEEDS:
        data = digits(seed=seed)
        shards = dirichlet(data, len(PEERS), 0.1, seed, even=True)
        task = Task.of(data, shards)
        for name, piece in samplers.items():
            sampler = registry.build(*piece)
            sampler.profiles = {peer: profile_of(Counter(data.labels[shards[peer]].tolist())) for peer in PEERS}

            def wiring(round, sampler=sampler, seed=seed):
                drawn = sampler.draw(PEERS, seed=seed, round=round, graph=Graph({}))
                return table([drawn.senders(peer) for peer in PEERS])

            world = World(method(weights_="uniform"), task, seed=seed).run(30, wiring, H=5)
            personal[name].append(float(task.personal_accuracy(world.models).mean()))
            common[name].append(float(world.accuracy().mean()))
            shares, drawn = task.label_shares(), wiring(0)
            overlap[name] += shares[:, None].minimum(shares[drawn.ids]).sum(dim=2)[drawn.ok].tolist()
    about = {"seeds": SEEDS, "source": "Gold & Pouwelse 2023"}
    claim, by_chance = "affinity: overlap of a peer's class shares with its senders'", fmean(overlap["uniform"])
    figures.check(claim, fmean(overlap["affinity"]), low=1.25 * by_chance, expected="above uniform", **about)
    figures.check("uniform draws: the same overlap", by_chance, seeds=SEEDS)
    claim = "affinity: accuracy on the local mix of classes"
    figures.check(
        claim, fmean(personal["affinity"]), low=fmean(personal["uniform"]), expected="well above uniform", **about
    )
    figures.check("uniform draws: the same", fmean(personal["uniform"]), seeds=SEEDS)
    figures.check("no exchange: the same", fmean(personal["alone"]), seeds=SEEDS)
    figures.check("affinity: accuracy on all classes", fmean(common["affinity"]), **about)
    figures.check("uniform draws: accuracy on all classes", fmean(common["uniform"]), seeds=SEEDS)
    figures.check("no exchange: accuracy on all classes", fmean(common["alone"]), seeds=SEEDS)
