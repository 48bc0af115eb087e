"""Step counts: how many local steps a device does in a round."""

from aggregation.step_counts.base import StepCount
from topology.registry import Registry

__all__ = ["StepCount", "registry"]


registry: Registry[StepCount] = Registry(
    "step count",
    "murmuration.step_counts",
    {
        "between": "aggregation.step_counts.rules:Between",
        "compass": "aggregation.step_counts.rules:Compass",
        "dylu": "aggregation.step_counts.rules:DyLU",
        "qsr": "aggregation.step_counts.rules:QSR",
    },
)
