"""A daemon loads only a part of libp2p, from our copy."""

import os
import subprocess
import sys
from pathlib import Path

PROGRAM = """
import sys
before, first = set(sys.modules), sys.path[0]
import peer.launch
from peer.net.libp2p_host import Libp2pTransport

transport = Libp2pTransport(bytes(32), [])
print(*set(sys.modules) - before)

import dns.asyncresolver, libp2p, trio
from libp2p.crypto.rsa import create_new_key_pair
from libp2p.host import basic_host
from libp2p.relay.circuit_v2 import CircuitV2Protocol
from multiaddr import Multiaddr

assert isinstance(libp2p.new_host(), basic_host.BasicHost) and libp2p.__version__
assert sys.path[0] == first
address = Multiaddr("/ip4/127.0.0.1/tcp/1")
assert trio.run(transport.swarm.dns_resolver.resolve, address) == [address]
assert dns.asyncresolver.Resolver(configure=False).nameservers == []
rsa = create_new_key_pair(1024)
assert rsa.public_key.verify(b"a", rsa.private_key.sign(b"a"))
assert not hasattr(libp2p, "no_such_name")
"""
UNUSED = {
    "Crypto.Math",
    "coincurve",
    "dns.resolver",
    "fastecdsa",
    "httpx",
    "libp2p.bitswap",
    "libp2p.pubsub.pubsub",
    "libp2p.transport.websocket",
    "requests",
    "zeroconf._core",
}


def loaded_modules(**variables: str) -> set[str]:
    command, root = [sys.executable, "-c", PROGRAM], Path(__file__).parents[3]
    done = subprocess.run(command, cwd=root, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def test_unused_parts_are_loaded_on_first_use() -> None:
    loaded = loaded_modules()
    assert "libp2p.host.basic_host" in loaded
    assert not UNUSED & loaded


def test_another_libp2p_of_the_environment_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "libp2p").mkdir()
    (tmp_path / "libp2p/__init__.py").touch()
    assert "libp2p.host.basic_host" in loaded_modules(PYTHONPATH=str(tmp_path))
