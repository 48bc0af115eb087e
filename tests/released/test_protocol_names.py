"""Devices of two releases find a protocol by its name, and tests within one release cannot notice another one."""

from peer.net.admission.serving import JOIN_PROTOCOL
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.dht.settings import PROTOCOL as DHT_PROTOCOL
from peer.net.link import LINK_PROTOCOL, MOVE_PROTOCOL
from peer.net.probes import PROBE_PROTOCOL


def test_protocols_keep_their_names():
    assert JOIN_PROTOCOL == "/murmuration/join/1"
    assert CONTENT_PROTOCOL == "/murmuration/content/1"
    assert DHT_PROTOCOL == "/murmuration/kad/1.0.0"
    assert LINK_PROTOCOL == "/murmuration/link/1"
    assert MOVE_PROTOCOL == "/murmuration/link/1/move"
    assert PROBE_PROTOCOL == "/murmuration/probe/1"
