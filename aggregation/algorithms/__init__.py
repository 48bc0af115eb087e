"""Algorithms: the state that a peer keeps and sends besides its model, and how mixing changes it."""

from aggregation.algorithms.base import Algorithm, Pattern
from topology.registry import Registry

__all__ = ["Algorithm", "Pattern", "registry"]

registry: Registry[Algorithm] = Registry(
    "algorithm",
    "murmuration.algorithms",
    {
        "accelerated-gossip": "aggregation.algorithms.gossip:AcceleratedGossip",
        "acid": "aggregation.algorithms.pairwise:Acid",
        "ad-psgd": "aggregation.algorithms.pairwise:AdPsgd",
        "beer": "aggregation.algorithms.tracking:Beer",
        "cdproxsgt": "aggregation.algorithms.tracking:CDProxSGT",
        "choco": "aggregation.algorithms.tracking:Choco",
        "d2": "aggregation.algorithms.tracking:D2",
        "dadao": "aggregation.algorithms.dadao:Dadao",
        "decoupled-momentum": "aggregation.algorithms.shared_updates:DecoupledMomentum",
        "des-loc": "aggregation.algorithms.local_updates:DesLoc",
        "dilocox": "aggregation.algorithms.progress:DiLoCoX",
        "dgc": "aggregation.algorithms.compressed_updates:DeepGradientCompression",
        "distributed-lion": "aggregation.algorithms.shared_updates:DistributedLion",
        "eager": "aggregation.algorithms.local_updates:Eager",
        "extra": "aggregation.algorithms.tracking:Extra",
        "fedcac": "aggregation.algorithms.personalised:FedCAC",
        "frl": "aggregation.algorithms.shared_updates:FRL",
        "gossip": "aggregation.algorithms.gossip:Gossip",
        "gossip-learning": "aggregation.algorithms.push_sum:GossipLearning",
        "gradient-tracking": "aggregation.algorithms.tracking:GradientTracking",
        "knfu": "aggregation.algorithms.personalised:KnFu",
        "network-lasso": "aggregation.algorithms.pairwise:NetworkLasso",
        "noloco": "aggregation.algorithms.local_updates:NoLoCo",
        "one-bit-adam": "aggregation.algorithms.compressed_updates:OneBitAdam",
        "one-byte-zo": "aggregation.algorithms.one_byte_zo:OneByteZO",
        "pbt": "aggregation.algorithms.personalised:PopulationBasedTraining",
        "prototypes": "aggregation.algorithms.personalised:Prototypes",
        "push-sum": "aggregation.algorithms.push_sum:PushSum",
        "qgm": "aggregation.algorithms.gossip:QuasiGlobalMomentum",
        "shared-progress": "aggregation.algorithms.progress:SharedProgress",
        "stiefel": "aggregation.algorithms.gossip:Stiefel",
        "streaming-diloco": "aggregation.algorithms.local_updates:StreamingDiLoCo",
        "vra-dgt": "aggregation.algorithms.noisy_tracking:VraDgt",
    },
)
