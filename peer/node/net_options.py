"""Converts the settings of a device to the options of its network parts."""

from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile
from peer.core.membership.view import MembershipConfig
from peer.core.routing.relaying import RelayLimits
from peer.net.link import LinkSettings
from peer.net.nat.reachability import ReachConfig
from peer.net.transport import Limits
from peer.net.websocket.transport import WebSocketConfig


def transport_limits(peer: PeerFile) -> Limits:
    """Return the time limits of a connection."""
    timing = peer.net.timing
    return Limits(
        handshake_s=timing.handshake_s,
        dial_s=timing.request_timeout_s,
        negotiate_s=timing.handshake_s,
        keepalive_s=timing.keepalive_s,
    )


def websocket_config(peer: PeerFile) -> WebSocketConfig:
    """Return the proxy and the certificate."""
    return WebSocketConfig(peer.net.proxy_config, peer.net.tls_certificate, peer.net.tls_key, peer.announced)


def link_settings(peer: PeerFile) -> LinkSettings:
    """Return the settings for links to members."""
    timing = peer.net.timing
    return LinkSettings(
        handshake_s=timing.handshake_s,
        keepalive_s=timing.keepalive_s,
        request_s=timing.request_timeout_s,
        dial_backoff_s=timing.dial_backoff_s,
        dial_backoff_max_s=timing.dial_backoff_max_s,
        max_links=peer.net.max_links,
    )


def reach_config(peer: PeerFile) -> ReachConfig:
    """Return the settings for relays, port mapping and hole punching."""
    reach = peer.reach
    return ReachConfig(
        relay=reach.relay,
        relays=reach.relays,
        announce=peer.announced,
        maps_ports=reach.portmap,
        punches=reach.punch,
        asks_others=reach.autonat,
    )


def relay_limits(peer: PeerFile) -> RelayLimits:
    """Return the limits for traffic that this device relays."""
    reach = peer.reach
    return RelayLimits(
        reservations=reach.relay_reservations,
        data_bytes=reach.relay_circuit_bytes,
        duration_s=reach.relay_circuit_s,
        bytes_per_s=reach.relay_bytes_per_s,
    )


def membership_config(swarm_id: bytes, swarm: SwarmFile) -> MembershipConfig:
    """Return the failure detector's settings. `swarm_id` is the id of the original settings, not of `swarm`."""
    settings = swarm.membership
    return MembershipConfig(
        swarm_id,
        probe_interval_s=settings.probe_interval_s,
        probe_timeout_s=settings.probe_timeout_s,
        indirect_probes=settings.indirect_probes,
        suspicion_mult=settings.suspicion_mult,
        max_members=swarm.limits.max_members,
    )
