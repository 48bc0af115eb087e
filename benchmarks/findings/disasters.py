"""Experiments on failures: the loss of hubs (on digits and on MNIST), a partition, and a thousand peers."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from benchmarks.findings.experiment import (
    Claim,
    Experiment,
    MetricColumn,
    Variation,
    VariationRuns,
    accuracy,
    at_time,
    curves,
    curves_over_rounds,
    final,
    largest_share,
    mnist_needs,
    mnist_task,
    worst,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Disaster: loss of connectivity against loss of data, on a graph that depends on hubs.
# Source: [Palmieri, Boldrini, Valerio, Passarella & Conti 2023, Exploring the Impact of Disrupted Peer-to-Peer
# Communications on Fully Decentralized Learning in Disaster Scenarios].

DISASTER_SEEDS = (0, 1, 2, 3, 4)
FEW_SEEDS = DISASTER_SEEDS[:3]

COLUMNS = (
    MetricColumn("accuracy", accuracy),
    MetricColumn("worst peer", worst),
    MetricColumn("largest component", largest_share, 2),
    MetricColumn("isolated", final("num_isolated"), 1),
)

SETUP = """\
50 peers learn digits on a Barabási-Albert graph (m = 2), with data split at random. Each of 40 rounds has 4 local
steps of SGD (lr 0.05, momentum 0.5 that restarts in each round, batches of 16). Each peer then takes the plain mean
of its model and all received ones (DecAvg). A disaster hits a share *q* of the peers in round *t*:

- *hubs*: the best connected peers crash.
- *relays*: the same peers crash, but they never had data. Only connectivity is lost.
- *data*: the same peers lose their data, but stay online. Only data is lost.
- *random*, *leaves*: random peers crash, or the least connected ones.

With *repair*, survivors with fewer than two links make new ones. Accuracy is the mean over the online peers.

All rows are less accurate than those of the independent simulation. Larger initial weights would explain most of the
gap, but the ones that it used are unknown. An ideal swarm with exact averages reaches 0.883 with torch's default
weights, and 0.915 with He's. The graphs of these seeds also break apart more than most. The loss of the hubs
isolates 19.2 of 35 survivors here, 17.1 over 300 seeds, and 15.8 in the independent simulation."""

MATCHED_SETUP = """\
This is the [disaster](disaster.md) with a learning rate of 0.075. The rate was fitted to one run of *none*, so that
it reaches about the 0.905 of the independent simulation. All other rows are predictions."""

Disaster = tuple[float, int]
"""(q, t): the share that is hit, and the round."""

ALL_DISASTERS: tuple[Disaster, ...] = ((0.1, 1), (0.1, 10), (0.3, 1), (0.3, 10))
WORST: Disaster = (0.3, 1)
REPAIRED = "hubs, q = 0.3, t = 1, repair"
STAYING = "relays that stay, q = 0.3"

_SHARE = "timeline[0].event.who.share"
_DISASTERS: Mapping[str, tuple[str, str, Mapping[str, Any]]] = {
    "hubs": ("disaster", "timeline[0].event.share", {}),
    "relays": ("disaster-relays", "timeline[0].event.share", {}),
    "data": ("disaster-data", _SHARE, {}),
    "random": ("disaster-random", _SHARE, {}),
    "leaves": ("disaster-random", _SHARE, {"timeline[0].event.who.name": "leaves"}),
}
"""For each disaster: its scenario, the key path of the share, and further settings."""


def variations(base: Mapping[str, Any], seeds: tuple[int, ...], blows: Sequence[Disaster]) -> tuple[Variation, ...]:
    """Return the variations: no disaster, each disaster for each blow, and the worst with repair. All get `base`."""
    found = [Variation("none", "disaster", {**base, "timeline": []}, seeds)]
    found += [_hit(name, q, t, base, seeds) for q, t in blows for name in _DISASTERS]
    found.append(Variation(REPAIRED, "disaster", {**base, "topology.upkeep": "repair"}, seeds))
    return tuple(found)


def _hit(name: str, q: float, t: int, base: Mapping[str, Any], seeds: tuple[int, ...]) -> Variation:
    scenario, share, more = _DISASTERS[name]
    settings: dict[str, Any] = {}
    if q != WORST[0]:
        settings[share] = q
        if name == "relays":
            settings["peers.classes[0].who.share"] = q
    if t != WORST[1]:
        settings["timeline[0].at_round"] = t
    return Variation(f"{name}, q = {q}, t = {t}", scenario, {**base, **settings, **more}, seeds)


def _staying(base: Mapping[str, Any], seeds: tuple[int, ...]) -> Variation:
    return Variation(STAYING, "disaster-relays", {**base, "timeline": []}, seeds)


def _disaster_claims(runs: VariationRuns) -> list[Claim]:
    def at(name: str) -> list[float | None]:
        return runs.metrics(name, accuracy)

    none, repaired = "none", REPAIRED
    hubs, relays, data, random, leaves = (f"{who}, q = 0.3, t = 1" for who in _DISASTERS)
    given_back = runs.paired([none, hubs, repaired], accuracy, lambda a, b, c: (c - b) / (a - b))
    return [
        Claim("none", at(none), "0.905", 0.89, 0.92),
        Claim("hubs, q = 0.3, t = 1", at(hubs), "0.741", 0.70, 0.80),
        Claim("random, q = 0.3, t = 1", at(random), "0.878", 0.86, 0.90),
        Claim("leaves, q = 0.3, t = 1", at(leaves), "0.903", 0.89, 0.92),
        Claim("random - hubs", runs.differences(random, hubs), "0.137", 0.08, 0.20),
        Claim("random - relays: connectivity alone", runs.differences(random, relays), "0.096", 0.05, 0.16),
        Claim("data - relays: connectivity hurts more than data", runs.differences(data, relays), "0.058", 0.0),
        Claim("hubs, t = 10 - t = 1", runs.differences("hubs, q = 0.3, t = 10", hubs), "0.030", 0.005, 0.08),
        Claim(
            "relative loss (none - hubs) / none",
            runs.paired([none, hubs], accuracy, lambda a, b: (a - b) / a),
            "0.180",
            0.10,
            0.25,
        ),
        Claim("relays that stay, q = 0.3: uniform weights", at(STAYING), "0.844"),
        Claim("hubs lost, links repaired", at(repaired), "0.899", 0.87, 0.92),
        Claim("share of the loss that repair gives back", given_back, "0.96", 0.8),
    ]


def _picture(title: str) -> Callable[[VariationRuns], Figure]:
    def draw(runs: VariationRuns) -> Figure:
        blow = ", q = 0.3, t = 1"
        shown = {one.replace(blow, ""): runs[one] for one in runs if one == "none" or f"{blow}," in f"{one},"}
        return curves_over_rounds(title, shown)

    return draw


DISASTER = Experiment(
    name="disaster",
    title="Disaster: loss of the hubs",
    setup=SETUP,
    variations=(*variations({}, DISASTER_SEEDS, ALL_DISASTERS), _staying({}, DISASTER_SEEDS)),
    columns=COLUMNS,
    claims=_disaster_claims,
    picture=_picture("A disaster hits 30 % of the peers in round 1"),
)

MATCHED_RATE = {"method.step.lr": 0.075}
MATCHED = Experiment(
    name="disaster-matched",
    title="Disaster with a matched learning rate",
    setup=MATCHED_SETUP,
    variations=(
        *variations(MATCHED_RATE, FEW_SEEDS, (WORST,)),
        _hit("hubs", 0.3, 10, MATCHED_RATE, FEW_SEEDS),
        _staying(MATCHED_RATE, FEW_SEEDS),
    ),
    columns=COLUMNS,
    claims=_disaster_claims,
    picture=_picture("The same disaster with a learning rate of 0.075"),
)


# The same disasters on MNIST, to see whether their ranking depends on the data.

SAMPLES = 28
"""Samples of each device. As on digits, they are too few to learn much alone."""


def disaster_on_mnist(path: str) -> Experiment:
    """Return the disaster experiment on MNIST. `path` is the folder of MNIST's files, or empty."""
    base: dict[str, Any] = {
        **mnist_task(path),
        "data.samples_per_peer": SAMPLES,
        "measure.test_samples": 1000,
        "measure.every_rounds": 5,
    }
    return Experiment(
        name="disaster-mnist",
        title="Disaster on MNIST",
        setup=f"""\
This is the [disaster](disaster.md) on MNIST's small set of 10,000 images, with a perceptron 784-64-10. Each peer has
{SAMPLES} samples, and 1,000 held-out images are the test set. No independent simulation exists, so the claims
concern only the order of the rows.""",
        variations=variations(base, FEW_SEEDS, (WORST,)),
        columns=COLUMNS,
        claims=_disaster_mnist_claims,
        needs=mnist_needs(path),
    )


def _disaster_mnist_claims(runs: VariationRuns) -> list[Claim]:
    hubs, relays, data, random, leaves = (f"{who}, q = 0.3, t = 1" for who in _DISASTERS)
    return [
        Claim("random - hubs", runs.differences(random, hubs), low=0.05),
        Claim("random - relays: connectivity alone", runs.differences(random, relays), low=0.03),
        Claim("data - relays: connectivity hurts more than data", runs.differences(data, relays), low=0.0),
        Claim("none - random: the network is robust", runs.differences("none", random), high=0.05),
        Claim("none - leaves", runs.differences("none", leaves), high=0.02),
        Claim("repaired - hubs", runs.differences(REPAIRED, hubs), low=0.05),
    ]


# Partition: the cost of two halves that train separately, and whether it lasts. Source: [Gilbert & Lynch 2002].

BEGINS_S, HEALS_S = 60.0, 180.0

before = at_time("consensus", BEGINS_S)
apart = at_time("consensus", HEALS_S)
after = final("consensus")

PARTITION_VARIATIONS = (
    Variation("halves for 120 s", "partition-heal", {"measure.every_s": 5.0}, FEW_SEEDS),
    Variation("no partition", "partition-heal", {"measure.every_s": 5.0, "timeline": []}, FEW_SEEDS),
)


def _partition_claims(runs: VariationRuns) -> list[Claim]:
    split, whole = (variation.name for variation in PARTITION_VARIATIONS)
    return [
        Claim(
            "consensus distance at the end of the partition over that without one",
            runs.paired([split, whole], apart, lambda a, b: a / b), low=1.5, digits=2,
        ),
        Claim(
            "consensus distance at the end over that without a partition",
            runs.paired([split, whole], after, lambda a, b: a / b), "1", 0.8, 1.25, 2,
        ),
        Claim(
            "accuracy at the end, without - with a partition",
            runs.differences(whole, split), "0", -0.02, 0.02,
        ),
    ]  # fmt: skip


def _partition_picture(runs: VariationRuns) -> Figure:
    return curves(
        "The network is split from 60 s to 180 s",
        dict(runs),
        x="at_s",
        y="consensus",
        x_label="seconds",
        y_label="distance² from the mean model",
        log=True,
    )


PARTITION = Experiment(
    name="partition",
    title="Network partition",
    setup="""\
60 peers learn digits on a random 4-regular graph, with data split by Dirichlet (α = 0.3). A round takes 3 s. Two
random halves cannot reach each other from second 60 to second 180. Links between them time out, and are dialed again
afterwards. *Consensus* is the mean squared distance from the mean model.""",
    variations=PARTITION_VARIATIONS,
    columns=(
        MetricColumn("consensus at 60 s", before, 4),
        MetricColumn("at 180 s", apart, 4),
        MetricColumn("at the end", after, 4),
        MetricColumn("accuracy at 180 s", at_time("accuracy_mean", HEALS_S)),
        MetricColumn("at the end", accuracy),
        MetricColumn("worst peer", worst),
    ),
    claims=_partition_claims,
    picture=_partition_picture,
)


# A thousand peers, as in the largest published study of sampling: samples of 13, five local steps, batches of 20.
# Source: [Dhasade, Kermarrec, Lavoie, Pouwelse, Sharma & de Vos 2025, Practical Federated Learning without a Server].

PEERS = 1000
SEED = (0,)
SAMPLED: dict[str, Any] = {
    "peers.count": PEERS,
    "protocol.sample": 13,
    "rounds.total": 100,
    "method.step.lr": 0.02,
    "measure.test_samples": 1000,
    "measure.every_s": 60.0,
}
PHONES: dict[str, Any] = {
    "timeline": [],
    "churn": {
        "name": "renewal",
        "session": {"name": "lognormal", "median": 300.0, "sigma": 1.0},
        "absence": {"name": "exponential", "mean": 900.0},
    },
}
"""Two thirds of the peers are offline at any time, and a session lasts about five minutes."""

ALL_THERE, COMING, CRASHED = "sampling, all online", "sampling, churn", "sampling, 800 crash"
NONE, HUBS, RANDOM = "graph, no crash", "graph, 300 hubs crash", "graph, 300 random peers crash"


def thousand_peers(path: str) -> Experiment:
    """Return the experiment with a thousand peers. `path` is the folder of MNIST's files, or empty."""
    place = mnist_task(path)["task.path"]
    network = {**SAMPLED, "task": {"name": "dataset"}, "task.path": place}
    graph = {**mnist_task(path), "peers.count": PEERS, "measure.test_samples": 1000, "measure.every_rounds": 10}
    return Experiment(
        name="thousand-mnist",
        title="A thousand peers",
        setup=f"""\
{PEERS:,} peers learn MNIST's small set, with nine images each. Each row is one run.

*Sampling* is MoDeST as in its largest study (Dhasade et al. 2025). In each of 100 rounds, 13 peers take five steps of
SGD (lr 0.02, momentum 0.9, batches of 20). The model is GN-LeNet with 88,234 parameters. That study uses CIFAR-10 and
recorded traces. Here, *churn* means sessions of five minutes (median) and absences of fifteen (mean). The 800 peers
crash as in the [smaller experiment](modest-crash.md).

*Graph* is the [disaster](disaster.md) on a larger graph, with a perceptron 784-64-10.""",
        variations=(
            Variation(ALL_THERE, "crash-80", {**network, "timeline": []}, SEED),
            Variation(COMING, "crash-80", {**network, **PHONES}, SEED),
            Variation(CRASHED, "crash-80", network, SEED),
            Variation(NONE, "disaster", {**graph, "timeline": []}, SEED),
            Variation(HUBS, "disaster", graph, SEED),
            Variation(RANDOM, "disaster-random", graph, SEED),
        ),
        columns=(
            *COLUMNS[:2],
            MetricColumn("peers online at the end", final("num_alive"), 0),
            MetricColumn("s per round", lambda run: run.totals[-1].at_s / max(1, run.totals[-1].round_max), 1),
            MetricColumn("GB sent", lambda run: run.totals[-1].bytes_sent / 1e9, 2),
        ),
        claims=_thousand_claims,
        needs=mnist_needs(path),
    )


def _thousand_claims(runs: VariationRuns) -> list[Claim]:
    return [
        Claim("sampling: accuracy lost to churn", runs.differences(ALL_THERE, COMING), high=0.03),
        Claim("sampling: accuracy lost when 800 crash", runs.differences(ALL_THERE, CRASHED), high=0.03),
        Claim("graph: random - hubs", runs.differences(RANDOM, HUBS), low=0.05),
    ]
