"""Outer optimizers: they treat the progress of a whole round as a gradient (see `aggregation.outer.base`)."""

from aggregation.outer.base import Outer
from topology.registry import Registry

__all__ = ["Outer", "registry"]


registry: Registry[Outer] = Registry(
    "outer optimizer",
    "murmuration.outer",
    {
        "average": "aggregation.outer.optimizers:Average",
        "co2": "aggregation.outer.optimizers:CO2",
        "delayed-nesterov": "aggregation.outer.optimizers:DelayedNesterov",
        "diloco": "aggregation.outer.optimizers:DiLoCo",
        "fedopt": "aggregation.outer.optimizers:FedOpt",
        "slowmo": "aggregation.outer.optimizers:SlowMo",
    },
)
