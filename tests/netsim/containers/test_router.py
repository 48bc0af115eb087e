"""Which packet the router passes on, and when, without a network."""

import runpy
import socket
from pathlib import Path
from typing import Any

import msgspec
import pytest

from netsim.containers.router import ORDERS, LinkChange, PacketRouter, _listening, _serve, send_change
from netsim.namespaces.cables import LinkQuality

NETWORKS = ("198.18.1.0/24", "198.18.2.0/24", "198.19.7.0/24")
SLOW = {line: LinkQuality(delay_s=0.01 * (line + 1)) for line in range(3)}


@pytest.fixture
def router() -> PacketRouter:
    made = PacketRouter(NETWORKS)
    made.change(LinkChange(lines=SLOW))
    return made


def packet(source: str, destination: str, version: int = 4) -> bytes:
    return bytes([version << 4 | 5, *[0] * 11]) + socket.inet_aton(source) + socket.inet_aton(destination) + b"hello"


def passed(router: PacketRouter, sent: bytes, after_s: float = 1.0) -> list[bytes]:
    router.receive(sent, 0.0)
    while (at := router.next_arrival()) is not None and at <= after_s:
        if came := list(router.packets_to_send(at)):
            return came
    return []


def test_a_packet_takes_the_time_of_both_lines(router: PacketRouter) -> None:
    sent = packet("198.18.2.10", "198.19.7.10")
    assert passed(router, sent, after_s=0.049) == []
    assert list(router.packets_to_send(0.05)) == [sent]
    assert router.next_arrival() is None


@pytest.mark.parametrize(
    "sent",
    [
        packet("198.18.1.10", "198.18.9.10"),
        packet("10.0.0.1", "198.18.1.10"),
        packet("198.18.1.10", "198.18.2.10", version=6),
        b"\x45",
    ],
    ids=["to nobody", "from nobody", "not IPv4", "cut off"],
)
def test_what_is_for_no_device_is_dropped(router: PacketRouter, sent: bytes) -> None:
    assert passed(router, sent) == []


def test_sides_of_a_partition_do_not_hear_each_other(router: PacketRouter) -> None:
    near, across = packet("198.18.1.10", "198.18.2.10"), packet("198.18.1.10", "198.19.7.10")
    router.change(LinkChange(sides=(0, 0, 1)))
    assert (passed(router, near), passed(router, across)) == ([near], [])
    router.change(LinkChange(sides=(0, 0, 0)))
    assert passed(router, across) == [across]


def test_orders_come_by_socket_and_wrong_ones_are_refused(router: PacketRouter, tmp_path: Path) -> None:
    """As the router's loop does it, with a client that waits for the answer."""
    with _listening(tmp_path / ORDERS) as orders:
        for wires, answer in (
            (LinkChange(sides=(0, 1, 1)), "done"),
            (LinkChange(lines={3: LinkQuality()}), "from 0 to 2"),
        ):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
                client.connect(str(tmp_path / ORDERS))
                client.send(msgspec.json.encode(wires))
                _serve(orders, router)
                assert answer in client.recv(1000).decode()
    assert passed(router, packet("198.18.1.10", "198.18.2.10")) == []
    with pytest.raises(OSError, match="refused"):
        send_change(tmp_path, LinkChange())


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
def test_the_program_with_an_argument_sends_it_to_the_running_router(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[bytes] = []

    class Connection(socket.socket):
        def connect(self, address: Any) -> None:
            assert address == f"/internet/{ORDERS}"

        def send(self, data: Any, flags: int = 0) -> int:
            sent.append(data)
            return len(data)

        def recv(self, size: int, flags: int = 0) -> bytes:
            return b"done"

    monkeypatch.setattr(socket, "socket", Connection)
    monkeypatch.setattr("sys.argv", ["router", '{"sides": [0, 1]}'])
    runpy.run_module("netsim.containers.wires", run_name="__main__", alter_sys=True)
    assert [msgspec.json.decode(data, type=LinkChange) for data in sent] == [LinkChange(sides=(0, 1))]
