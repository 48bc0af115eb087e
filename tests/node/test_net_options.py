"""The limits in `peer.toml` reach the parts that enforce them."""

import pytest
import trio

from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file
from peer.core.routing.relaying import RelayLimits
from peer.daemon import Daemon
from peer.net.content.protocol import TransferDeadlines
from peer.node.net_options import relay_limits
from tests.doubles.memory_transport import MemoryNetwork
from tests.node.test_stop_during_start import SWARM, WHO


def peer_file(folder, text) -> PeerFile:
    (folder / "peer.toml").write_text(text, encoding="utf-8")
    return read_peer_file(folder / "peer.toml")


def test_the_limits_of_a_relay(tmp_path):
    text = (
        "[reach]\nrelay_reservations = 3\nrelay_circuit_bytes = 5000\nrelay_circuit_s = 7.0\nrelay_bytes_per_s = 900.0"
    )
    limits = relay_limits(peer_file(tmp_path, text))
    assert limits == RelayLimits(reservations=3, data_bytes=5000, duration_s=7.0, bytes_per_s=900.0)


class Receiver:
    def __init__(self, peer):
        self.peer = peer

    async def send_all(self, data):
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize(("setting", "expected_s"), [("upload_bytes_per_s", 200), ("upload_bytes_per_s_per_peer", 100)])
async def test_two_uploads_of_ten_megabytes(tmp_path, autojump_clock, setting, expected_s):
    peer = peer_file(tmp_path, f"[net]\n{setting} = 100_000")
    daemon = Daemon(peer, SWARM, WHO, MemoryNetwork().transport("a", WHO.peer_id), None)
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for name in "bc":
            nursery.start_soon(
                daemon.node.server.uplink.send, Receiver(name), bytes(10**7), TransferDeadlines(stall_s=5)
            )
    daemon.close()
    assert trio.current_time() - began == pytest.approx(expected_s, rel=0.03)
