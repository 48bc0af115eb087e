"""A daemon that is stopped during its start ends, at whatever moment that is."""

from pathlib import Path

import pytest
import trio

from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import ControlSettings, PeerFile, StoreSettings, SwarmSettings
from peer.config.swarm_file import SwarmFile
from peer.daemon import Daemon
from peer.identity import Identity
from tests.doubles.memory_transport import MemoryNetwork
from tests.waiting import GUARD_S
from topology.registry import ComponentSpec

SWARM = SwarmFile(name="stops", task=ComponentSpec("digits-mlp", {"hidden": 8}))
WHO = Identity(b"a" * 32)


@pytest.mark.parametrize("num_steps", range(0, 40, 2))
async def test_a_stop_during_the_start_ends_the_daemon(tmp_path: Path, num_steps: int) -> None:
    (tmp_path / "state").mkdir()
    peer = PeerFile(
        swarm=SwarmSettings(file=tmp_path / "swarm.toml", card=tmp_path / "membership.json"),
        net=NetSettings(profile="local"),
        discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
        store=StoreSettings(folder=tmp_path / "state"),
        control=ControlSettings(socket=tmp_path / "control.sock"),
    )
    daemon = Daemon(peer, SWARM, WHO, MemoryNetwork().transport("a", WHO.peer_id), None)
    with trio.fail_after(GUARD_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(daemon.run)
            for _ in range(num_steps):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
    assert not peer.control.socket.exists()
