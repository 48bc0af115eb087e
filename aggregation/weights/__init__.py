"""Mixing weights: factors that depend on the metadata of a slot, never on its values."""

from aggregation.weights.base import Weights, follows_scores, weigh
from topology.registry import Registry

__all__ = ["Weights", "follows_scores", "registry", "weigh"]


registry: Registry[Weights] = Registry(
    "weights",
    "murmuration.weights",
    {
        "age": "aggregation.weights.factors:Age",
        "contribution": "aggregation.contribution:ContributionWeights",
        "interval": "aggregation.weights.factors:IntervalWeights",
        "matrix": "aggregation.weights.matrix:MatrixWeights",
        "metropolis": "aggregation.weights.factors:Metropolis",
        "product": "aggregation.weights.factors:Product",
        "staleness": "aggregation.weights.factors:Staleness",
        "uniform": "aggregation.weights.factors:UniformWeights",
    },
)
