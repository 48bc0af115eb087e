"""Codecs: exact or lossy encodings of a vector in fewer bytes."""

from aggregation.codecs.base import Codec, Field, Packet
from topology.registry import Registry

__all__ = ["Codec", "Field", "Packet", "registry"]

registry: Registry[Codec] = Registry(
    "codec",
    "murmuration.codecs",
    {
        "block-quant": "aggregation.codecs.quantizers:BlockQuant",
        "dct-top-k": "aggregation.codecs.sparse:DCTTopK",
        "fedzip": "aggregation.codecs.sparse:FedZip",
        "fragments": "aggregation.codecs.sparse:Fragments",
        "half": "aggregation.codecs.quantizers:Half",
        "identity": "aggregation.codecs.quantizers:IdentityCodec",
        "l-greco": "aggregation.codecs.composite:LGreCo",
        "lattice": "aggregation.codecs.quantizers:Lattice",
        "powersgd": "aggregation.codecs.low_rank:PowerSGD",
        "random-k": "aggregation.codecs.sparse:RandomK",
        "sign": "aggregation.codecs.quantizers:Sign",
        "sketch": "aggregation.codecs.low_rank:Sketch",
        "terngrad": "aggregation.codecs.quantizers:TernGrad",
        "top-k": "aggregation.codecs.sparse:TopK",
    },
)
