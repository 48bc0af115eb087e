"""Resolves `method.script_fit = "automatic"`. The results depend only on the model's size, so all members agree."""

from __future__ import annotations

from typing import TypeVar

from msgspec.structs import replace

from peer.config.components import check_codec
from peer.config.sites import HALF
from peer.config.swarm_file import LimitSettings, MethodSettings, SwarmFile
from topology.errors import ComponentError

M = TypeVar("M", bound=MethodSettings)

CHANGES_FROM, HALF_FROM = 1_000_000, 10_000_000  # exchanged parameters
MIB = 1024**2


def with_codec_for(method: M, protocol: str, width: int) -> M:
    """Return `method` with the codec for a script that exchanges `width` parameters."""
    smallest = CHANGES_FROM if method.changes else HALF_FROM
    if method.script_fit == "off" or method.codec is not None or width < smallest:
        return method
    halved = replace(method, codec=HALF)
    try:
        check_codec(replace(halved, squares_every=0), protocol)
    except ComponentError:
        return method
    return halved


def for_flower_client(method: M) -> M:
    """Return `method` without the automatic choices, because a client of Flower expects the exact result of FedAvg."""
    if method.script_fit == "off":
        return method
    return replace(method, squares_every=0, mean_rounds=1)


def size_limit(swarm: SwarmFile, size_bytes: int) -> int:
    """Return the largest model that a device fetches, if its own messages have `size_bytes`."""
    limit = swarm.limits.model_max_bytes
    if swarm.method.script_fit == "off" or limit != LimitSettings().model_max_bytes:
        return limit
    return MIB * -(-2 * size_bytes // MIB)
