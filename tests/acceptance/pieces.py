"""Methods by the names of their pieces, and weights that are given."""

# B nodes, K slots

from torch import Tensor

from aggregation.algorithms import registry as algorithms
from aggregation.method import Method
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Ctx, Meta
from aggregation.outer import registry as outers
from aggregation.steps import registry as steps
from aggregation.store import Store
from aggregation.weights import registry as weights

Named = str | tuple[str, dict[str, object]] | object
"""A piece: its name, or name and parameters, or the built object."""


class Given:
    """Weights that are given: those of `wiring.matrix`, or of any table with `w`."""

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        return meta.w


def build(registry, piece: Named):
    """Build a piece from a registry."""
    if isinstance(piece, str):
        return registry.build(piece)
    return registry.build(*piece) if isinstance(piece, tuple) else piece


def method(
    mixer: Named = "linear",
    *,
    algorithm: Named = "gossip",
    step: Named = ("sgd", {"lr": 0.1}),
    weights_: Named = "metropolis",
    outer: Named | None = None,
    gossip_steps: int = 1,
    **rules: Named,
) -> Method:
    """Return a method from pieces; `mixer` is the rule of every channel that `rules` does not name."""
    built = build(algorithms, algorithm)
    named = {channel.name: build(mixers, rules.get(channel.name, mixer)) for channel in built.channels}
    last = None if outer is None else build(outers, outer)
    return Method(built, build(steps, step), build(weights, weights_), named, last, gossip_steps=gossip_steps)
