"""Attacks: the messages of faulty or malicious peers, for simulations, tests and fault injection.

An attacker trains and mixes like any other peer. The attack replaces its outgoing messages, possibly with a different
one for each receiver. The simulator passes all nodes and attackers at once. Fault injection in a daemon passes the
models that one attacker received. Attackers collude, and see all honest messages of a round before they send.
"""

from aggregation.attacks.base import Attack, AttackView
from topology.registry import Registry

__all__ = ["Attack", "AttackView", "registry"]


registry: Registry[Attack] = Registry(
    "attack",
    "murmuration.attacks",
    {
        "alie": "aggregation.attacks.informed:Alie",
        "bit-flip": "aggregation.attacks.blind:BitFlip",
        "dissensus": "aggregation.attacks.informed:Dissensus",
        "gaussian": "aggregation.attacks.blind:Gaussian",
        "ipm": "aggregation.attacks.informed:InnerProductManipulation",
        "label-flip": "aggregation.attacks.blind:LabelFlip",
        "mimic": "aggregation.attacks.informed:Mimic",
        "not-finite": "aggregation.attacks.blind:NotFinite",
        "opt-alie": "aggregation.attacks.informed:OptAlie",
        "opt-ipm": "aggregation.attacks.informed:OptIpm",
        "sign-flip": "aggregation.attacks.blind:SignFlip",
        "stale-replay": "aggregation.attacks.blind:StaleReplay",
    },
)
