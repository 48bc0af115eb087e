"""Mixing rules: they combine the local model with the received models."""

from aggregation.mixers.base import Mixer
from topology.registry import Registry

__all__ = ["Mixer", "registry"]

registry: Registry[Mixer] = Registry(
    "mixer",
    "murmuration.mixers",
    {
        "balance": "aggregation.mixers.geometric:Balance",
        "bristle": "aggregation.mixers.by_loss:Bristle",
        "coverage-mean": "aggregation.mixers.averaging:CoverageMean",
        "flag": "aggregation.mixers.geometric:Flag",
        "geometric-median": "aggregation.mixers.geometric:GeometricMedian",
        "krum": "aggregation.mixers.selection:Krum",
        "linear": "aggregation.mixers.averaging:Linear",
        "lora-svd": "aggregation.mixers.averaging:LoraSvd",
        "loss-weighted": "aggregation.mixers.by_loss:LossWeighted",
        "mda": "aggregation.mixers.selection:MinimumDiameter",
        "median": "aggregation.mixers.coordinates:Median",
        "multi-krum": "aggregation.mixers.selection:MultiKrum",
        "nna": "aggregation.mixers.nna:NearestNeighbours",
        "premixed": "aggregation.mixers.aggregate:Premixed",
        "self-centred-clipping": "aggregation.mixers.geometric:SelfCentredClipping",
        "sign-vote": "aggregation.mixers.coordinates:SignVote",
        "trimmed-mean": "aggregation.mixers.coordinates:TrimmedMean",
        "ubar": "aggregation.mixers.by_loss:Ubar",
        "update-clustering": "aggregation.mixers.selection:UpdateClustering",
        "variance-corrected": "aggregation.mixers.variance_correction:VarianceCorrected",
    },
)
