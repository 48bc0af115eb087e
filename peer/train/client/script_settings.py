"""Resolves `method.script_fit = "automatic"`. The results depend only on the model's size, so all members agree."""

from __future__ import annotations

from typing import TypeVar

from msgspec.structs import replace

from aggregation.features import Features
from peer.config.components import allows_codec
from peer.config.features import HALF
from peer.config.swarm_file import LimitSettings, MethodSettings, SwarmFile
from peer.train.profiles import PROFILES, SCRIPT_KINDS, ModelFacts, codec_for

M = TypeVar("M", bound=MethodSettings)

MIB = 1024**2
FLOWER_CLIENT = "a client of Flower expects the exact result of FedAvg"


def with_codec_for(method: M, protocol: str, width: int) -> M:
    """Return `method` with the codec for a script that exchanges `width` parameters."""
    sent = codec_for(PROFILES[SCRIPT_KINDS[method.script_fit]], ModelFacts(width), allows_changes=method.changes)
    halved = replace(method, codec=HALF)
    return halved if method.codec is None and sent != "float32" and allows_codec(halved, protocol) else method


def for_flower_client(features: Features) -> Features:
    """Return the features without the automatic choices."""
    plain = features.without("squares", "running_mean", "bound", "growth", because=FLOWER_CLIENT, is_expected=True)
    return replace(plain, squares_every=0)


def size_limit(swarm: SwarmFile, size_bytes: int) -> int:
    """Return the largest model that a device fetches, if its own messages have `size_bytes`."""
    limit = swarm.limits.model_max_bytes
    if swarm.method.script_fit == "off" or limit != LimitSettings().model_max_bytes:
        return limit
    return MIB * -(-2 * size_bytes // MIB)
