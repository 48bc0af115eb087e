"""Chooses the shells of a scenario's protocol: those in C where they can run it, otherwise those in Python."""

from typing import cast

from netsim.virtual.exchanges.hops import HopProtocol
from netsim.virtual.exchanges.paced import PacedProtocol
from netsim.virtual.exchanges.pairs import PairProtocol
from netsim.virtual.exchanges.pushes import PushProtocol
from netsim.virtual.exchanges.rounds import RoundProtocol
from netsim.virtual.native.rounds import NativeRounds, why_not
from netsim.virtual.world_access import ExchangeProtocol, WorldAccess
from peer.config.features import hops_of, pace_of
from peer.config.protocols import Modest, Pairs, Pushes, Rounds, protocols
from topology.registry import ComponentSpec


def build_protocol(spec: ComponentSpec, world: WorldAccess) -> ExchangeProtocol:
    """Build the scenario's protocol in `world`. A protocol from another package provides `play_in(world)`."""
    protocol = protocols.build(spec.name, spec.params)
    match protocol:
        case Rounds():
            hops = hops_of(world.scenario)
            if hops is not None:
                return HopProtocol(world, protocol, hops)
            pace = pace_of(world.scenario)
            return RoundProtocol(world, protocol) if pace is None else PacedProtocol(world, protocol, pace)
        case Modest():
            from netsim.virtual.exchanges.modest import ModestProtocol  # late, because it loads the daemon's libraries

            return ModestProtocol(world, protocol.core)
        case Pairs():
            return PairProtocol(world, protocol)
        case Pushes():
            return PushProtocol(world, protocol)
    played: ExchangeProtocol = protocol.play_in(world)
    return played


def build_fast_protocol(spec: ComponentSpec, world: WorldAccess) -> ExchangeProtocol:
    """Build the protocol as `build_protocol` does, but use the C implementation where possible."""
    if why_slow(spec, world):
        return build_protocol(spec, world)
    return NativeRounds(world, cast(Rounds, protocols.build(spec.name, spec.params)))


def why_slow(spec: ComponentSpec, world: WorldAccess) -> str:
    """Return why the C implementation cannot run the protocol in `world`, or "" if it can."""
    protocol = protocols.build(spec.name, spec.params)
    return why_not(world, protocol) if isinstance(protocol, Rounds) else f"the protocol is {spec.name}"
