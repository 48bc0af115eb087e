"""A daemon loads only a part of libp2p, and the rest still works."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import sys
sys.modules.update(coincurve=None, fastecdsa=None)  # `make setup` leaves them out
import peer.daemon
from peer.net.libp2p_host import Libp2pTransport

transport = Libp2pTransport(bytes(32), [])
print(*sys.modules)

import dns.asyncresolver, libp2p, trio
from libp2p.crypto.rsa import create_new_key_pair
from libp2p.host import basic_host
from libp2p.relay.circuit_v2 import CircuitV2Protocol
from multiaddr import Multiaddr

assert isinstance(libp2p.new_host(), basic_host.BasicHost) and libp2p.__version__
assert basic_host.compute_b36_peer_id(transport.host.get_id()).startswith("k51")
address = Multiaddr("/ip4/127.0.0.1/tcp/1")
assert trio.run(transport.swarm.dns_resolver.resolve, address) == [address]
assert dns.asyncresolver.Resolver(configure=False).nameservers == []
rsa = create_new_key_pair(1024)
assert rsa.public_key.verify(b"a", rsa.private_key.sign(b"a"))
assert not hasattr(libp2p, "no_such_name")
"""
UNUSED = {
    "Crypto.Math",
    "dns.resolver",
    "httpx",
    "libp2p.bitswap",
    "libp2p.transport.websocket",
    "requests",
    "zeroconf._core",
}


def test_unused_parts_are_loaded_on_first_use() -> None:
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "libp2p.host.basic_host" in done.stdout.split()
    assert not UNUSED & set(done.stdout.split())
