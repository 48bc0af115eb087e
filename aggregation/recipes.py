"""Recipes: published methods as compositions of components, with the defaults of their papers.

A recipe describes training and mixing. The swarm file or the scenario sets the graph and the timing of rounds, and
`hint` states the paper's assumptions about them. Parameters that depend on the problem or the graph have no default.
They are listed in `to_give` and set with `adapted`.
"""

import difflib
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from aggregation.method import Composition
from topology.errors import UnknownComponentError
from topology.registry import ComponentSpec


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """A published method."""

    summary: str
    source: str
    composition: Composition = Composition()
    hint: str = ""
    """The paper's assumptions about graph, rounds, data or peers."""
    to_give: tuple[str, ...] = ()
    """Parameters without a default: "algorithm.mu"."""
    protocol: ComponentSpec | None = None
    """The exchange protocol, if it is part of the method. None: the algorithm's default."""
    further: Mapping[str, Any] = {}
    """Further settings of the paper, by path: "sampler", "topology", "rounds.quorum", "method.local_steps".

    New swarm files contain these explicitly, and scenarios read them here. In a swarm file the recipe's name means only
    `composition` and `protocol`, which never change after a release.
    """


ALIASES = {"variance correction": "vc-average"}


def recipe_name(typed: str) -> str:
    """Return the name that files have for a recipe as papers spell it, such as "MoNNA". Others stay as they are."""
    names = {name: name for name in RECIPES} | ALIASES
    by_letters = {_letters(spelling): name for spelling, name in names.items()}
    return by_letters.get(_letters(typed), typed)


def _letters(name: str) -> str:
    return re.sub(r"[\s_-]", "", name.casefold())


def recipe(name: str) -> Recipe:
    """Return the recipe `name`. Raises `UnknownComponentError` with the nearest spelling."""
    if name not in RECIPES:
        close = difflib.get_close_matches(name.lower(), RECIPES, n=1, cutoff=0.5)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise UnknownComponentError(f"unknown recipe {name!r}{hint} (known: {', '.join(sorted(RECIPES))})")
    return RECIPES[name]


def _sgd(lr: float, momentum: float = 0.0, **more: float) -> ComponentSpec:
    return ComponentSpec("sgd", {"lr": lr, "momentum": momentum, **more})


_ONE_STEP = {"method.local_steps": 1}
_IN_STEP = {**_ONE_STEP, "rounds.quorum": 1.0}
"""For methods whose errors accumulate if only one end of an edge receives the other's message."""
_ALL_WITH_ALL = {"topology": {"name": "complete"}}
_ONE_ROUND_LATE = ComponentSpec("rounds", {"overlap": 1.0})
_FIVE_EPOCHS = {"method.local_epochs": 5, "method.batch_size": 128}
_DFEDAVGM = {"lr": 0.1, "momentum": 0.9, "weight_decay": 5e-4, "decay": 0.998}
_EMA = ComponentSpec("momentum", {"lr": 0.75, "beta": 0.99, "hold": 50, "weight_decay": 1e-4})

RECIPES: Mapping[str, Recipe] = {
    "d-psgd": Recipe(
        summary="Decentralized SGD: local steps, then the mean with the neighbours.",
        source="[Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?]",
        hint="any connected graph; the paper mixes after every single step (local_steps = 1)",
    ),
    "hops": Recipe(
        summary="The exact mean of all members by all-reduce, then momentum.",
        source="[Hsu, Qi & Brown 2019, Measuring the Effects of Non-Identical Data Distribution for Federated Visual"
        " Classification]",
        hint="honest members that can reach each other; the paper has a server",
        further={
            "topology": {"name": "hops"},
            "method.site_weights": "rows",
            "method.round_momentum": 0.8,
            "method.mean_rounds": 8,
            "rounds.quorum": 1.0,
        },
    ),
    "gossip-learning": Recipe(
        summary="Send to one random peer; merge by age, then train.",
        source="[Hegedűs, Danner & Jelasity 2021, Decentralized Learning Works]",
        composition=Composition(algorithm=ComponentSpec("gossip-learning")),
        further={"sampler": {"name": "epidemic-local", "count": 1}},
    ),
    "epidemic-learning": Recipe(
        summary="Push to random peers, average what arrived.",
        source="[de Vos et al. 2023, Epidemic Learning: Boosting Decentralized Learning with Randomized Communication]",
        composition=Composition(weights=ComponentSpec("uniform")),
        further={"sampler": {"name": "epidemic-local"}},
    ),
    "modest": Recipe(
        summary="In each round a small sample of the peers trains, one of them averages, and all others are idle.",
        source="[de Vos et al. 2023, MoDeST: Bridging the Gap between Federated and Decentralized Learning with "
        "Decentralized Sampling]",
        protocol=ComponentSpec("modest"),
        further={"method.local_steps": 5, "method.batch_size": 20},
        hint="samples of 10",
    ),
    "dfedavgm": Recipe(
        summary="Local momentum SGD that restarts in every round, then the mean with the neighbours.",
        source="[Sun, Li & Wang 2021, Decentralized Federated Averaging]",
        composition=Composition(step=ComponentSpec("sgd", _DFEDAVGM)),
        further=_FIVE_EPOCHS,
    ),
    "dfedsam": Recipe(
        summary="Sharpness-aware local steps, then the mean with the neighbours.",
        source="[Shi et al. 2023, Improving the Model Consistency of Decentralized Federated Learning]",
        composition=Composition(step=ComponentSpec("sam", {**_DFEDAVGM, "rho": 0.05})),
        further=_FIVE_EPOCHS,
        hint="rho = 0.01 for ResNet-18 on CIFAR-10 in code of others",
    ),
    "dfedsam-mgs": Recipe(
        summary="DFedSAM with several gossip steps per round.",
        source="[Shi et al. 2023, Improving the Model Consistency of Decentralized Federated Learning]",
        composition=Composition(step=ComponentSpec("sam", {**_DFEDAVGM, "rho": 0.05}), gossip_steps=4),
        further=_FIVE_EPOCHS,
        hint="as DFedSAM; sparse graphs gain most",
    ),
    "monna": Recipe(
        summary="Averaged momentum, and the mean of the nearest neighbours.",
        source="[Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead]",
        composition=Composition(step=_EMA, mixer=ComponentSpec("nna", {"f": 5})),
        further={**_ONE_STEP, **_ALL_WITH_ALL, "method.batch_size": 25},
        hint="26 peers, f = 5 of them Byzantine; fewer than 11 mix nothing",
    ),
    "vc-average": Recipe(
        summary="Averaging that restores the variance of each weight tensor afterwards.",
        source="[Tian et al. 2024, Vanishing Variance Problem in Fully Decentralized Neural-Network Systems]",
        composition=Composition(
            step=_sgd(0.01, 0.9, weight_decay=1e-4),
            mixer=ComponentSpec("variance-corrected"),
            weights=ComponentSpec("uniform"),
        ),
        further={
            **_ONE_STEP,
            "topology": {"name": "regular", "degree": 8},
            "method.step.keep": True,
            "method.batch_size": 64,
            "method.first_weights": "own",
        },
        hint="50 peers",
    ),
    "dadao": Recipe(
        summary="Accelerated, asynchronous and decoupled: two Poisson clocks, pairwise exchange. Convex problems only.",
        source="[Nabli & Oyallon 2023, DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization]",
        composition=Composition(algorithm=ComponentSpec("dadao")),
        to_give=("algorithm.mu", "algorithm.smoothness"),
        further=_ONE_STEP,
        hint="batches of all samples; where 30 % fewer exchanges happen than the graph needs, it diverges",
    ),
    "a2cid2": Recipe(
        summary="Random pairs average while training goes on, with a continuous momentum between events.",
        source="[Nabli, Belilovsky & Oyallon 2023, A²CiD²: Accelerating Asynchronous Communication in Decentralized "
        "Deep Learning]",
        composition=Composition(algorithm=ComponentSpec("acid"), step=_sgd(0.1, 0.9, weight_decay=5e-4)),
        further={**_ONE_STEP, "method.step.keep": True, "method.batch_size": 128},
        hint="gains where χ1 is much larger than χ2: rings, grids; protocol pairs",
    ),
    "ad-psgd": Recipe(
        summary="Peers that are free average with a random neighbour, while training goes on.",
        source="[Lian et al. 2018, Asynchronous Decentralized Parallel Stochastic Gradient Descent]",
        composition=Composition(algorithm=ComponentSpec("ad-psgd"), step=_sgd(0.1, 0.9, weight_decay=1e-4)),
        further={**_ONE_STEP, "method.step.keep": True},
    ),
    "gradient-tracking": Recipe(
        summary="Follow an estimate of the mean gradient of all peers, so that different data do no harm.",
        source="[Pu & Nedić 2021, Distributed stochastic gradient tracking methods]",
        composition=Composition(algorithm=ComponentSpec("gradient-tracking"), step=_sgd(0.05)),
        further=_IN_STEP,
        hint="twice the traffic",
    ),
    "d2": Recipe(
        summary="Decentralized SGD that remembers its last step, so that different data do no harm.",
        source="[Tang et al. 2018, D²: Decentralized Training over Decentralized Data]",
        composition=Composition(algorithm=ComponentSpec("d2"), step=_sgd(0.05)),
        further=_IN_STEP,
        hint="fixed graph, symmetric weights",
    ),
    "extra": Recipe(
        summary="Exact first-order consensus optimization with a constant step.",
        source="[Shi et al. 2015, EXTRA: An Exact First-Order Algorithm for Decentralized Consensus Optimization]",
        composition=Composition(algorithm=ComponentSpec("extra"), step=_sgd(0.05)),
        further=_IN_STEP,
        hint="fixed graph, symmetric weights",
    ),
    "sgp": Recipe(
        summary="Stochastic gradient push: one-way messages that conserve mass.",
        source="[Assran et al. 2019, Stochastic Gradient Push for Distributed Deep Learning]",
        composition=Composition(algorithm=ComponentSpec("push-sum"), step=_sgd(0.1, 0.9, weight_decay=1e-4)),
        further={**_ONE_STEP, "sampler": {"name": "one-peer-exponential"}, "method.step.keep": True},
    ),
    "clipped-gossip": Recipe(
        summary="Clip each difference to a radius, then average.",
        source="[He, Karimireddy & Jaggi 2022, Byzantine-Robust Decentralized Learning via ClippedGossip]",
        composition=Composition(
            step=ComponentSpec("momentum", {"lr": 0.1, "beta": 0.9}), mixer=ComponentSpec("self-centred-clipping")
        ),
        further=_ONE_STEP,
    ),
    "bridge": Recipe(
        summary="Coordinate-wise trimmed mean of the neighbourhood.",
        source="[Fang, Yang & Bajwa 2022, BRIDGE: Byzantine-resilient Decentralized Gradient Descent]",
        composition=Composition(mixer=ComponentSpec("trimmed-mean", {"f": 1})),
        further=_ONE_STEP,
        hint="every neighbourhood has at least 2f + 1 vectors",
    ),
    "balance": Recipe(
        summary="Average with the neighbours within a distance that shrinks during training.",
        source="[Fang et al. 2024, Byzantine-Robust Decentralized Federated Learning]",
        composition=Composition(mixer=ComponentSpec("balance")),
        further=_ONE_STEP,
        hint="the number of rounds must be known",
    ),
    "ubar": Recipe(
        summary="Shortlist neighbours by distance, then keep those that do no worse on local samples.",
        source="[Guo et al. 2021, Byzantine-Resilient Decentralized Stochastic Gradient Descent]",
        composition=Composition(mixer=ComponentSpec("ubar")),
        further=_ONE_STEP,
        hint="local validation samples",
    ),
    "apfl": Recipe(
        summary="A shared and a private model, mixed by a share that is learned.",
        source="[Deng, Kamani & Mahdavi 2020, Adaptive Personalized Federated Learning]",
        composition=Composition(step=ComponentSpec("apfl")),
    ),
    "update-clustering": Recipe(
        summary="Average with the neighbours whose recent updates point the same way.",
        source="[Sattler, Müller & Samek 2020, Clustered Federated Learning]",
        composition=Composition(mixer=ComponentSpec("update-clustering")),
        hint="a common first model",
    ),
    "fedspeed": Recipe(
        summary="Sharpness-aware local steps with a bias-corrected pull towards the last mixed model.",
        source="[Sun et al. 2023, FedSpeed: Larger Local Interval, Less Communication Round, and Higher Generalization "
        "Accuracy]",
        composition=Composition(step=ComponentSpec("fedspeed")),
    ),
    "accelerated-gossip": Recipe(
        summary="Averaging with momentum, for faster agreement.",
        source="[Liu & Morse 2011, Accelerated linear iterations for distributed averaging]",
        composition=Composition(algorithm=ComponentSpec("accelerated-gossip")),
        hint="a graph that changes slowly; second_eigenvalue is that of its W",
    ),
    "choco-sgd": Recipe(
        summary="Decentralized SGD that sends a tenth of each change, without losing the rest.",
        source="[Koloskova, Stich & Jaggi 2019, Decentralized Stochastic Optimization and Gossip Algorithms with "
        "Compressed Communication]",
        composition=Composition(algorithm=ComponentSpec("choco", {"codec": {"name": "top-k", "ratio": 0.1}})),
        further=_ONE_STEP,
        hint="replicas at the receivers must not miss a packet",
    ),
    "beer": Recipe(
        summary="Gradient tracking that sends a tenth of each change: different data do no harm, nor does compression.",
        source="[Zhao et al. 2022, BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization with Communication "
        "Compression]",
        composition=Composition(
            algorithm=ComponentSpec("beer", {"codec": {"name": "top-k", "ratio": 0.1}}), step=_sgd(0.05)
        ),
        further=_IN_STEP,
        hint="fixed graph, symmetric weights",
    ),
    "adloco": Recipe(
        summary="DiLoCo whose batches grow as gradients get small relative to their noise.",
        source="[Kutuzov et al. 2025, AdLoCo: Adaptive Batching Significantly Improves Communications Efficiency and "
        "Convergence for Large Language Models]",
        composition=Composition(
            step=ComponentSpec("growing-batches", {"step": {"name": "adam", "lr": 4e-4, "weight_decay": 0.1}}),
            weights=ComponentSpec("uniform"),
            outer=ComponentSpec("diloco", {"lr": 0.7, "momentum": 0.9}),
        ),
        further={"method.local_steps": 500, **_ALL_WITH_ALL},
    ),
    "network-lasso": Recipe(
        summary="Each group of peers with similar data ends with one common model.",
        source="[Hallac, Leskovec & Boyd 2015, Network Lasso: Clustering and Optimization in Large Graphs]",
        composition=Composition(algorithm=ComponentSpec("network-lasso")),
        further=_ONE_STEP,
        hint="convex losses; of deep networks the last layers only",
    ),
    "pbt": Recipe(
        summary="Devices try learning rates, and adopt a neighbour's model and rate if it does better on local data.",
        source="[Jaderberg et al. 2017, Population Based Training of Neural Networks]",
        composition=Composition(algorithm=ComponentSpec("pbt")),
        hint="data of one kind; no differential privacy",
    ),
    "qgm": Recipe(
        summary="Momentum from the motion of the mixed model instead of local gradients, so different data do less"
        " harm.",
        source="[Lin et al. 2021, Quasi-Global Momentum: Accelerating Decentralized Deep Learning on Heterogeneous "
        "Data]",
        composition=Composition(algorithm=ComponentSpec("qgm", {"momentum": 0.9}), step=_sgd(0.1)),
        further=_ONE_STEP,
    ),
    "noloco": Recipe(
        summary="Low-communication training without all-reduce: random pairs exchange anchor and progress.",
        source="[Kolehmainen et al. 2025, NoLoCo: No-all-reduce Low Communication Training Method for Large Models]",
        composition=Composition(
            algorithm=ComponentSpec("noloco", {"alpha": 0.5, "beta": 0.7, "gamma": 0.7}), step=ComponentSpec("adam")
        ),
        further={"method.local_steps": 50},
        hint="any two peers may meet",
    ),
    "diloco": Recipe(
        summary="Many local steps, then Nesterov momentum over the mean progress.",
        source="[Douillard et al. 2023, DiLoCo: Distributed Low-Communication Training of Language Models]",
        composition=Composition(
            step=ComponentSpec("adam", {"lr": 4e-4, "weight_decay": 0.1}),
            weights=ComponentSpec("uniform"),
            outer=ComponentSpec("diloco", {"lr": 0.7, "momentum": 0.9}),
        ),
        further={"method.local_steps": 500, **_ALL_WITH_ALL},
    ),
    "eager-diloco": Recipe(
        summary="DiLoCo without waiting: local progress counts at once, that of other peers a round later.",
        source="[Kale, Douillard & Donchev 2025, Eager Updates for Overlapped Communication and Computation in DiLoCo]",
        composition=Composition(
            algorithm=ComponentSpec("eager"),
            step=ComponentSpec("adam", {"lr": 4e-4, "weight_decay": 0.1}),
            weights=ComponentSpec("uniform"),
            outer=ComponentSpec("diloco", {"lr": 0.3, "momentum": 0.8}),
        ),
        further={"method.local_steps": 500, "rounds.quorum": 0.0, **_ALL_WITH_ALL},
        hint="sending a model takes less time than a round of local steps",
    ),
    "dilocox": Recipe(
        summary="DiLoCo that sends low-rank progress in 4 bits while training continues, and applies it a round late.",
        source="[Qi et al. 2025, DiLoCoX: A Low-Communication Large-Scale Training Framework for Decentralized "
        "Cluster]",
        composition=Composition(
            algorithm=ComponentSpec("dilocox", {"rank": 32, "bits": 4, "model_every": 50}),
            step=ComponentSpec("adam", {"lr": 4e-4, "weight_decay": 0.1}),
            weights=ComponentSpec("uniform"),
            outer=ComponentSpec("diloco", {"lr": 0.2, "momentum": 0.8}),
        ),
        protocol=_ONE_ROUND_LATE,
        further={"method.local_steps": 125, "rounds.quorum": 1.0, **_ALL_WITH_ALL},
        hint="large models on slow lines; a peer that misses messages differs from the rest until models are mixed",
    ),
    "co2": Recipe(
        summary="Progress is sent during the next local steps, and applied a round late with a damped momentum.",
        source="[Sun et al. 2024, CO2: Efficient Distributed Training with Full Communication-Computation Overlap]",
        composition=Composition(
            algorithm=ComponentSpec("shared-progress", {"model_every": 10}),
            step=ComponentSpec("adam"),
            weights=ComponentSpec("uniform"),
            outer=ComponentSpec("co2", {"lr": 0.5, "momentum": 0.5, "clip": 1.0}),
        ),
        protocol=_ONE_ROUND_LATE,
        further={"method.local_steps": 48, "rounds.quorum": 1.0, **_ALL_WITH_ALL},
        hint="sending a model takes about as long as a round of local steps",
    ),
    "mt-dao": Recipe(
        summary="Local Adam with a slow momentum that all peers average, so that they drift less between exchanges.",
        source="[Iacob et al. 2025, MT-DAO: Multi-Timescale Distributed Adaptive Optimizers with Local Updates]",
        composition=Composition(
            algorithm=ComponentSpec("des-loc", {"mean_every": 1, "squares_every": 1}),
            step=ComponentSpec("qh-adam", {"beta1": 0.999, "omega": 0.9}),
            weights=ComponentSpec("uniform"),
        ),
        further={"method.local_steps": 32, **_ALL_WITH_ALL},
        hint="three times the traffic",
    ),
    "fedcompass": Recipe(
        summary="Devices choose their local steps by speed and finish in groups; late models count less, and once.",
        source="[Li et al. 2024, FedCompass: Efficient Cross-Silo Federated Learning on Heterogeneous Client Devices "
        "Using a Computing Power-Aware Scheduler]",
        composition=Composition(
            step=ComponentSpec("adam"),
            weights=ComponentSpec(
                "product", {"factors": [{"name": "uniform"}, {"name": "staleness", "exponent": 0.5}]}
            ),
            outer=ComponentSpec("average", {"lr": 0.9}),
            step_count=ComponentSpec("compass", {"round_s": 10.0, "least_share": 0.2}),
        ),
        further={
            "method.local_steps": 100,
            "rounds.quorum": 1.0,
            "rounds.deadline_s": 2.0,
            "rounds.max_age_rounds": 8,
            **_ALL_WITH_ALL,
        },
        hint="`step_count.round_s` is the fastest device's time for its local steps, and the deadline a fifth of that",
    ),
    "demo": Recipe(
        summary="DeMo: peers send the few strongest patterns in their momentum, and keep the rest for later.",
        source="[Peng, Quesnelle & Kingma 2024, DeMo: Decoupled Momentum Optimization]",
        composition=Composition(algorithm=ComponentSpec("decoupled-momentum"), step=_sgd(1e-3)),
        further={**_ONE_STEP, **_ALL_WITH_ALL, "rounds.quorum": 1.0},
        hint="large models; a peer that misses messages drifts apart from the rest until models are compared",
    ),
    "des-loc": Recipe(
        summary="Local Adam that also averages its two moments, each with its own period.",
        source="[Iacob et al. 2025, DES-LOC: Desynced Low Communication Adaptive Optimizers for Training Foundation "
        "Models]",
        composition=Composition(
            algorithm=ComponentSpec("des-loc", {"mean_every": 3, "squares_every": 6}),
            step=ComponentSpec("adam"),
            weights=ComponentSpec("uniform"),
        ),
        further={"method.local_steps": 50, **_ALL_WITH_ALL},
    ),
    "qsr": Recipe(
        summary="Local SGD whose rounds grow with the inverse square of the learning rate.",
        source="[Gu et al. 2024, A Quadratic Synchronization Rule for Distributed Deep Learning]",
        composition=Composition(
            step=_sgd(0.1, 0.9, weight_decay=1e-4, decay=0.98),
            weights=ComponentSpec("uniform"),
            step_count=ComponentSpec("qsr"),
        ),
        further={"method.local_steps": 4, **_ALL_WITH_ALL},
    ),
    "slowmo": Recipe(
        summary="A slow momentum over the progress of rounds.",
        source="[Wang et al. 2020, SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum]",
        composition=Composition(step=_sgd(0.1, 0.9), outer=ComponentSpec("slowmo", {"lr": 1.0, "momentum": 0.5})),
    ),
    "streaming-diloco": Recipe(
        summary="DiLoCo with one fragment of the model after the other: a fraction of the bytes, and of their peak.",
        source="[Douillard et al. 2025, Streaming DiLoCo with overlapping communication]",
        composition=Composition(
            algorithm=ComponentSpec("streaming-diloco", {"lr": 0.4, "momentum": 0.9}),
            step=ComponentSpec("adam", {"lr": 4e-4, "weight_decay": 0.1}),
            mixer=ComponentSpec("coverage-mean"),
            weights=ComponentSpec("uniform"),
        ),
        further={"method.local_steps": 25, "method.codec": {"name": "fragments", "count": 4}, **_ALL_WITH_ALL},
        hint="each fragment is exchanged every 100 local steps",
    ),
    "fedadam": Recipe(
        summary="Adam over the mean progress of rounds.",
        source="[Reddi et al. 2021, Adaptive Federated Optimization]",
        composition=Composition(
            weights=ComponentSpec("uniform"), outer=ComponentSpec("fedopt", {"rule": "adam", "tau": 1e-3})
        ),
        further=_ALL_WITH_ALL,
    ),
    "fedau": Recipe(
        summary="Weights from each peer's participation intervals, so that rarely online peers still count.",
        source="[Wang & Ji 2024, A Lightweight Method for Tackling Unknown Participation Statistics in Federated "
        "Averaging]",
        composition=Composition(
            weights=ComponentSpec("product", {"factors": [{"name": "uniform"}, {"name": "interval", "cut_off": 50}]})
        ),
    ),
    "fixing-by-mixing": Recipe(
        summary="Nearest-neighbour mixing, then the geometric median.",
        source="[Allouah et al. 2023, Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity]",
        composition=Composition(
            step=ComponentSpec("momentum", {"lr": 0.75, "beta": 0.99, "hold": 50, "weight_decay": 1e-4}),
            mixer=ComponentSpec("premixed", {"pre": [{"name": "nnm", "f": 1}], "rule": {"name": "geometric-median"}}),
        ),
        further={**_ONE_STEP, "method.batch_size": 25},
        hint="every neighbourhood has at least 2f + 1 vectors",
    ),
    "bristle": Recipe(
        summary="Only output layers are sent, and averaged class by class according to their F1 scores.",
        source="[Verbraeken, de Vos & Pouwelse 2021, Bristle: Decentralized Federated Learning in Byzantine, "
        "Non-i.i.d. Environments]",
        composition=Composition(mixer=ComponentSpec("bristle")),
        hint="the body comes from transfer learning and does not change; some i.i.d. samples to judge by",
    ),
    "fedcac": Recipe(
        summary="The parameters that matter most to a peer are mixed only with similar peers.",
        source="[Wu et al. 2023, Bold but Cautious: Unlocking the Potential of Personalized Federated Learning]",
        composition=Composition(algorithm=ComponentSpec("fedcac")),
    ),
    "knfu": Recipe(
        summary="Peers send their predictions on public samples, and learn from peers with similar labels.",
        source="[Seyedmohammadi, Atapour, Abouei & Mohammadi 2024, KnFu: Effective Knowledge Fusion]",
        composition=Composition(algorithm=ComponentSpec("knfu", {"samples": 200, "classes": 10})),
        hint="samples without labels that all peers have; labels that differ from peer to peer",
    ),
    "prototypes": Recipe(
        summary="A classifier in one round, without training: peers add up the embeddings of their samples by class.",
        source="[Hendryx, KC, Walls & Morrison 2021, Federated Reconnaissance: Efficient, Distributed, "
        "Class-Incremental Learning]",
        composition=Composition(algorithm=ComponentSpec("prototypes")),
        further={"rounds.patience": 5},
        hint="a pretrained model with only its last layer trained; up to 32 devices, or more with `algorithm.peers`",
    ),
    "distributed-lion": Recipe(
        summary="One bit per coordinate; a vote moves the model.",
        source="[Liu et al. 2024, Communication Efficient Distributed Training with Distributed Lion]",
        composition=Composition(
            algorithm=ComponentSpec("distributed-lion"), step=_sgd(3e-4), mixer=ComponentSpec("sign-vote")
        ),
        further={**_ONE_STEP, **_ALL_WITH_ALL, "rounds.quorum": 1.0},
        hint="a peer that misses votes drifts apart from the rest until models are compared",
    ),
    "dgc": Recipe(
        summary="Deep Gradient Compression: peers send a thousandth of their progress, and keep the rest for later.",
        source="[Lin, Han, Mao, Wang & Dally 2018, Deep Gradient Compression]",
        composition=Composition(algorithm=ComponentSpec("dgc"), step=_sgd(0.05)),
        further={**_IN_STEP, **_ALL_WITH_ALL},
        hint="large models; the first 100 rounds send more; a peer that misses messages drifts apart from the rest"
        " until models are compared",
    ),
    "one-bit-adam": Recipe(
        summary="Adam with exact gradients first, then with a frozen variance and one bit per entry of the momentum.",
        source="[Tang et al. 2021, 1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence "
        "Speed]",
        composition=Composition(algorithm=ComponentSpec("one-bit-adam"), step=_sgd(1e-3)),
        further={**_IN_STEP, **_ALL_WITH_ALL},
        hint="`algorithm.warmup` is about 15 % of the rounds; a peer that misses messages drifts apart from the rest"
        " until models are compared",
    ),
    "vra-dgt": Recipe(
        summary="Gradient tracking with four bits per entry, whose rounding noise is averaged away.",
        source="[Zhao & Liu 2025, Efficient Gradient Tracking Algorithms for Distributed Optimization Problems with "
        "Inexact Communication]",
        composition=Composition(algorithm=ComponentSpec("vra-dgt"), step=_sgd(0.05)),
        further=_IN_STEP,
        hint="fixed graph, symmetric weights",
    ),
    "g-rank": Recipe(
        summary="Each peer prefers the models of peers whose data have the same classes.",
        source="[Gold & Pouwelse 2023, G-Rank: Unsupervised Continuous Learn-to-Rank for Edge Devices in a P2P "
        "Network]",
        composition=Composition(weights=ComponentSpec("uniform")),
        further={"sampler": {"name": "affinity"}},
        hint="labels that differ from peer to peer; all members learn each device's main classes",
    ),
    "frl": Recipe(
        summary="Votes on which weights of a random network to keep.",
        source="[Mozaffari, Shejwalkar & Houmansadr 2023, Every Vote Counts: Ranking-Based Training of Federated "
        "Learning to Resist Poisoning Attacks]",
        composition=Composition(
            algorithm=ComponentSpec("frl", {"keep": 0.5}), step=_sgd(0.4), weights=ComponentSpec("uniform")
        ),
        hint="layers without biases, a common first model",
    ),
    "one-byte-zo": Recipe(
        summary="Gradients from loss differences, each sent as a seed and one byte per direction.",
        source="[Zelikman et al. 2023, Just One Byte (per gradient): A Note on Low-Bandwidth Decentralized Language "
        "Model Finetuning Using Shared Randomness]",
        composition=Composition(
            algorithm=ComponentSpec("one-byte-zo", {"lr": 0.01, "directions": 8}),
            step=ComponentSpec("zeroth-order", {"directions": 8}),
        ),
        further=_ONE_STEP,
        hint="a common first model, a pretrained one; any connected graph",
    ),
}
