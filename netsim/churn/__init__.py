"""Churn models: rules for when each peer is online. `trace.py` has the model that replays a file."""

from netsim.churn.base import Churn, Session
from topology.registry import Registry

__all__ = ["Churn", "Session", "registry"]

registry: Registry[Churn] = Registry(
    "churn",
    "murmuration.churn",
    {
        "diurnal": "netsim.churn.models:Diurnal",
        "renewal": "netsim.churn.models:Renewal",
        "trace": "netsim.churn.trace:Trace",
    },
)
