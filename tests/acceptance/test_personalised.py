"""Nodes that should not all have the same model: two classes each, clusters of the same classes, permuted labels."""

import math

import pytest
import torch

from tests.acceptance.harness import Net, Task, World, by_class, digits, family, iid, method

pytestmark = pytest.mark.slow
NODES, ROUNDS, H = 20, 60, 5
SEEDS = (0, 1)


def trained(task, seed, **pieces):
    """Return the personal models after the rounds, on a complete graph."""
    world = World(method(**pieces), task, seed=seed, total=ROUNDS).run(ROUNDS, family("complete", NODES), H)
    return world.method.step.personal(world.st) if pieces.get("step") == "apfl" else world.models


def alone(task, seed):
    world = World(method(), task, seed=seed)
    for _ in range(ROUNDS):
        world.train(H)
        world.t += 1
    return world.models


METHODS = {
    "local training": None,
    "D-PSGD": {},
    "update clustering": {"mixer": "update-clustering"},
    "APFL": {"step": "apfl"},
    "FedCAC": {"algorithm": ("fedcac", {"rounds": 30})},
}


def measured(task_of, score):
    """Return the mean accuracy of each method over nodes and seeds."""
    totals = dict.fromkeys(METHODS, 0.0)
    for seed in SEEDS:
        task = task_of(seed)
        for name, pieces in METHODS.items():
            models = alone(task, seed) if pieces is None else trained(task, seed, **pieces)
            totals[name] += float(score(task, models, seed).mean()) / len(SEEDS)
    return totals


def record(figures, claim, got, reported, low, high=None):
    for name, value in got.items():
        figures.check(
            f"{claim}: {name}",
            value,
            low=low.get(name, -math.inf),
            high=(high or {}).get(name, math.inf),
            expected=reported.get(name, ""),
            seeds=SEEDS,
        )


def test_two_classes_at_each_node(figures):
    """Deals of classes overlap: no two clusters, and local training is hard to beat."""
    got = measured(
        lambda seed: Task.of(digits(), by_class(digits(), NODES, 2, seed), Net()),
        lambda task, x, _: task.own_accuracy(x),
    )
    reported = {"local training": 0.974, "D-PSGD": 0.899, "update clustering": 0.988, "APFL": 0.973, "FedCAC": 0.980}
    low = {"update clustering": 0.975, "APFL": 0.96, "FedCAC": 0.97}
    record(figures, "2 classes per node, own classes", got, reported, low, {"D-PSGD": 0.94})
    figures.check(
        "2 classes per node: update clustering less D-PSGD", got["update clustering"] - got["D-PSGD"], low=0.04
    )


def test_clusters_of_the_same_two_classes(figures):
    """Sattler, Müller & Samek: clients of a cluster share a distribution, and are better together than alone."""

    def clustered(seed):
        base = by_class(digits(), 5, 2, seed)
        return Task.of(digits(), [base[i % 5][i // 5 :: NODES // 5] for i in range(NODES)], Net())

    got = measured(clustered, lambda task, x, _: task.own_accuracy(x))
    record(figures, "5 clusters of 2 classes", got, {}, {"update clustering": 0.99}, {"D-PSGD": 0.95})
    figures.check("5 clusters: update clustering less local", got["update clustering"] - got["local training"], low=0.0)


def test_concept_shift(figures):
    """Four groups that name the digits differently: no common model can be right for all."""
    generator = torch.Generator().manual_seed(0)
    names_GC = torch.stack([torch.randperm(10, generator=generator) for _ in range(4)])
    names_BC = names_GC[torch.arange(NODES) % 4]

    def renamed(seed):
        task = Task.of(digits(), iid(digits(), NODES, seed), Net())
        return task.relabelled(names_BC.gather(1, task.labels))

    def score(task, x, _):
        return task.accuracy(x, task.data.test.expand(NODES, -1, -1), names_BC[:, task.data.test_labels])

    got = measured(renamed, score)
    reported = {"local training": 0.764, "D-PSGD": 0.344, "update clustering": 0.848, "APFL": 0.765, "FedCAC": 0.70}
    low = {"update clustering": 0.84, "APFL": got["local training"] - 0.03}
    record(figures, "labels permuted in 4 groups", got, reported, low, {"D-PSGD": 0.5, "FedCAC": got["local training"]})
    figures.check(
        "labels permuted: update clustering less local", got["update clustering"] - got["local training"], low=0.03
    )


def test_where_all_are_alike_nothing_is_lost(figures):
    task = Task.of(digits(), iid(digits(), NODES), Net())
    together, clustered = (
        task.accuracy(trained(task, 0, mixer=mixer)).mean() for mixer in ("linear", "update-clustering")
    )
    figures.check("iid: update clustering less D-PSGD", float(clustered - together), low=-0.01)
