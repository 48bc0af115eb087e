"""Savings and cost of codecs: bytes that a peer sends per round, and accuracy after the same number of rounds.

    python -m benchmarks.codecs [--rounds 40] [--seeds 3] [--peers 16] [--hidden 64 | --mnist FOLDER | --text FILE]

Task: digits or MNIST, a perceptron, labels dealt out by Dirichlet shares (alpha 0.3), SGD, one epoch per round; or the
letters of a text, of which each peer has random blocks, a small recurrent network, Adam, 20 steps per round: accuracy
is one divided by the perplexity then. 4-regular graph. All codecs begin with the same model and draw the same batches.

All messages of the exchange are played in virtual time; the models are mixed as they decode, as in the daemon. Bytes
are those of the snapshot files for the neighbours. Accuracy is that of each peer's own model on the test set, the mean
over peers and seeds, with the worst peer beside it; "apart" is how far models are from their mean, relative to it.
Where a part of the entries is sent, the share of what did not arrive stays with the own value under mixer `linear`, and
is divided among what did under `coverage-mean`. With a memory (`ef21`, `econtrol`, `gmf`) differences are sent.
"""

import argparse
from typing import Any, NamedTuple

import torch
from rich.console import Console
from rich.table import Table

from benchmarks.tasks import letters
from netsim.scenario.reading import scenario_of
from netsim.virtual.model_interface import RoundModels
from netsim.virtual.models.rounds import PlannedRounds
from netsim.virtual.run import learning_of
from netsim.virtual.world import World

DEGREE = 4
Setting = tuple[dict[str, Any] | None, str]
"""Codec and mixer."""

TOP_10, TOP_2 = {"name": "top-k", "ratio": 0.1}, {"name": "top-k", "ratio": 0.02}


def _remembering(wrapper: str, codec: dict[str, Any], gamma: float | None = None) -> dict[str, Any]:
    return {"name": wrapper, "codec": codec, **({} if gamma is None else {"gamma": gamma})}


SETTINGS: dict[str, Setting] = {
    "none (float32)": (None, "linear"),
    "half (float16)": ({"name": "half"}, "linear"),
    "bfloat16": ({"name": "identity", "dtype": "bfloat16"}, "linear"),
    "8 bits": ({"name": "block-quant"}, "linear"),
    "4 bits": ({"name": "block-quant", "bits": 4}, "linear"),
    "4 bits, stochastic": ({"name": "block-quant", "bits": 4, "rounding": "stochastic"}, "linear"),
    "top 25 %": ({"name": "top-k", "ratio": 0.25}, "linear"),
    "top 25 %, coverage-mean": ({"name": "top-k", "ratio": 0.25}, "coverage-mean"),
    "top 10 %": ({"name": "top-k", "ratio": 0.1}, "linear"),
    "top 10 %, coverage-mean": ({"name": "top-k", "ratio": 0.1}, "coverage-mean"),
    "top 5 %, coverage-mean": ({"name": "top-k", "ratio": 0.05}, "coverage-mean"),
    "random 25 %, coverage-mean": ({"name": "random-k", "ratio": 0.25}, "coverage-mean"),
    "random 10 %, coverage-mean": ({"name": "random-k", "ratio": 0.1}, "coverage-mean"),
    "l-greco: random 10 %": ({"name": "l-greco"}, "coverage-mean"),
    "lattice, 8 bits": ({"name": "lattice"}, "linear"),
    "lattice, 4 bits": ({"name": "lattice", "bits": 4}, "linear"),
    "ef21: top 10 %": (_remembering("ef21", TOP_10), "linear"),
    "ef21: top 2 %": (_remembering("ef21", TOP_2), "linear"),
    "econtrol: top 10 %": (_remembering("econtrol", TOP_10), "linear"),
    "econtrol: top 2 %": (_remembering("econtrol", TOP_2), "linear"),
    "gmf: top 10 %": (_remembering("gmf", TOP_10), "linear"),
    "ef21: rank 4": (_remembering("ef21", {"name": "powersgd", "rank": 4}, 0.3), "linear"),
    "ef21: l-greco, rank 4": (
        _remembering("ef21", {"name": "l-greco", "codec": {"name": "powersgd", "rank": 4}}, 0.3),
        "linear",
    ),
    "ef21: signs": (_remembering("ef21", {"name": "sign"}, 0.3), "linear"),
    "ef21: terngrad": (_remembering("ef21", {"name": "terngrad", "contractive": True}), "linear"),
    "ef21: fedzip": (_remembering("ef21", {"name": "fedzip"}, 0.2), "linear"),
}


class Measured(NamedTuple):
    """One run."""

    round_bytes: int
    accuracy: float
    worst: float
    apart: float


def digits(hidden: int) -> dict[str, Any]:
    """Return a scenario's settings for digits, learned by a perceptron with `hidden` units."""
    return _pictures({"name": "digits-mlp", "hidden": hidden})


def mnist(folder: str) -> dict[str, Any]:
    """Return the same for MNIST, whose files are in `folder`."""
    return _pictures({"name": "mnist-mlp", "path": folder})


def _pictures(task: dict[str, Any]) -> dict[str, Any]:
    method = {"step": {"name": "sgd", "lr": 0.1}, "batch_size": 8}
    return {"task": task, "data": {"how": "dirichlet", "alpha": 0.3}, "method": method}


def text(file: str) -> dict[str, Any]:
    """Return the same for the letters in `file`."""
    method = {"step": {"name": "adam", "lr": 0.003}, "batch_size": 16, "local_steps": 20}
    return {"task": {"name": "file", "file": letters.__file__}, "data": {"path": file}, "method": method}


def measure(setting: Setting, seed: int, learned: dict[str, Any], *, peers: int, rounds: int) -> Measured:
    """Run one simulation of a task from `digits`, `mnist` or `text`."""
    codec, mixer = setting
    method = {**learned["method"], "mixer": {"name": mixer}, **({} if codec is None else {"codec": codec})}
    scenario = scenario_of(
        {
            "name": "codecs",
            **learned,
            "peers": {"count": peers},
            "topology": {"family": {"name": "regular", "degree": min(DEGREE, peers - 1)}},
            "method": method,
            "rounds": {"total": rounds, "quorum": 1.0},
            "measure": {"every_s": 1e9},
            "world": {"backend": "torch"},  # for all codecs alike
        },
        "codecs",
    )

    def learning(world: World) -> RoundModels:
        world.swarm = bytes(32)  # else each codec had random numbers of its own
        return learning_of(world, 1)

    world = World(scenario, seed, learning)
    world.play()
    found = world.learning
    assert isinstance(found, PlannedRounds)
    everybody = range(peers)
    accuracy = found.accuracy(everybody)
    models = found.models(everybody).double()
    mean = models.mean(dim=0)
    apart = float((models - mean).norm(dim=1).mean() / mean.norm())
    sent = found.difference_bytes or found.model_bytes
    return Measured(DEGREE * sent, float(accuracy.mean()), float(accuracy.min()), apart)


def main() -> None:
    """Measure every setting and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--peers", type=int, default=16)
    parser.add_argument("--hidden", type=int, default=64, help="learn digits with so many units")
    parser.add_argument("--mnist", default="", help="learn MNIST, whose files are in this folder")
    parser.add_argument("--text", default="", help="learn the letters in this file")
    parser.add_argument("--only", nargs="*", choices=SETTINGS, default=list(SETTINGS))
    given = parser.parse_args()
    torch.set_num_threads(1)
    table = Table("codec", "bytes per round", "of float32", "accuracy", "worst peer", "apart")
    plain = 0
    learned = text(given.text) if given.text else mnist(given.mnist) if given.mnist else digits(given.hidden)
    for name in given.only:
        runs = [
            measure(SETTINGS[name], seed, learned, peers=given.peers, rounds=given.rounds)
            for seed in range(1, given.seeds + 1)
        ]
        plain = plain or runs[0].round_bytes
        accuracy, worst, apart = (
            sum(getattr(run, key) for run in runs) / len(runs) for key in ("accuracy", "worst", "apart")
        )
        table.add_row(
            name,
            f"{runs[0].round_bytes:,}",
            f"{runs[0].round_bytes / plain:.3f}",
            f"{accuracy:.4f}",
            f"{worst:.4f}",
            f"{apart:.4f}",
        )
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
