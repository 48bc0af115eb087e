"""Resolves `method.script_fit = "automatic"`. The results depend only on the model's size, so all members agree."""

from msgspec.structs import replace

from peer.config.components import allows_codec
from peer.config.features import HALF, features_of
from peer.config.swarm_file import LimitSettings, MethodSettings, SwarmFile
from peer.train.profiles import PROFILES, SCRIPT_KINDS, ModelFacts, codec_for
from topology.registry import ComponentSpec

MIB = 1024**2
PAIRS = ComponentSpec("hops", {"complete_up_to": 3, "group": 2})


def with_codec_for[M: MethodSettings](method: M, protocol: str, width: int) -> M:
    """Return `method` with the codec for a script that exchanges `width` parameters."""
    sent = codec_for(PROFILES[SCRIPT_KINDS[method.script_fit]], ModelFacts(width), allows_changes=method.changes)
    halved = replace(method, codec=HALF)
    return halved if method.codec is None and sent != "float32" and allows_codec(halved, protocol) else method


def with_hops_for(swarm: SwarmFile, width: int) -> SwarmFile:
    """Return the settings with the groups for a script of this size. They need only links that the graph has."""
    is_large = 0 < swarm.method.pairs_from <= width
    has_choice = swarm.topology == ComponentSpec("hops") and features_of(swarm).changes  # a quorum needs larger groups
    return replace(swarm, topology=PAIRS) if is_large and has_choice else swarm


def size_limit(swarm: SwarmFile, size_bytes: int) -> int:
    """Return the largest model that a device fetches, if its own messages have `size_bytes`."""
    limit = swarm.limits.model_max_bytes
    if swarm.method.script_fit == "off" or limit != LimitSettings().model_max_bytes:
        return limit
    return MIB * -(-2 * size_bytes // MIB)
