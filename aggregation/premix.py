"""The released import path of `aggregation.mixers.premix`, for pre-aggregations of other packages."""

from aggregation.mixers.premix import Premix, registry

__all__ = ["Premix", "registry"]
