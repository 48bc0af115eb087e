"""The router between all containers, which delays and drops their packets.

`netsim.containers.wires` changes the network while this program runs.

The container is the gateway in the network of each device. The kernel routes every packet into a TUN device. This
program passes it through the sender's line and the receiver's line (`netsim.namespaces.cables.LinkDirection`) and
writes it back. The kernel then delivers it.
"""

import contextlib
import json
import os
import random
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from netsim.namespaces.cables import TUN, LinkDirection, LinkQuality, open_device, read_packets, wait_for_work

FOLDER = Path("/internet")
"""Contains the router's initial settings and its socket."""
SETUP_FILE, ORDERS = "wires.json", "orders.sock"
DONE = "done"
MAX_BYTES = 65_536
ANSWER_S = 20.0


class LinkChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change request: the qualities of lines, and each device's side in a partition. Unset parts stay as they are."""

    lines: dict[int, LinkQuality] = {}
    sides: tuple[int, ...] | None = None


class RouterSetup(msgspec.Struct, frozen=True, kw_only=True):
    """The router's initial settings. `networks[i]` is that of device i, e.g. 198.18.1.0/24."""

    networks: tuple[str, ...]
    wires: LinkChange


def send_change(folder: Path, wires: LinkChange) -> None:
    """Send a change to the router that listens in `folder`, and wait until it applies. Raises `OSError`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(ANSWER_S)
        connection.connect(str(folder / ORDERS))
        connection.send(msgspec.json.encode(wires))
        if (answer := connection.recv(MAX_BYTES).decode()) != DONE:
            raise OSError(f"the router rejected the change: {answer or 'it ended'}")


DEVICE = "wires"
TABLE = 100  # of routes, for packets that come from a device
CLIENT_S = 1.0


class PacketRouter:
    """Decides which packet goes where, and when: no I/O and no clock. `networks[i]` is that of device i."""

    def __init__(self, networks: Sequence[str]) -> None:
        self._line_of = {start_of(text.partition("/")[0]): line for line, text in enumerate(networks)}
        self._up, self._down = (
            [LinkDirection(LinkQuality(), random.Random(f"{way}/{line}")) for line in range(len(networks))]
            for way in ("up", "down")
        )
        self._sides: tuple[int, ...] = (0,) * len(networks)

    def change(self, wires: LinkChange) -> None:
        """Apply a change. Raises `ValueError` for an unknown line or a wrong number of sides."""
        if any(line not in range(len(self._up)) for line in wires.lines):
            raise ValueError(f"lines: there are those from 0 to {len(self._up) - 1}")
        if wires.sides is not None and len(wires.sides) != len(self._up):
            raise ValueError(f"sides: {len(wires.sides)} in place of {len(self._up)}")
        for line, qualities in wires.lines.items():
            self._up[line].qualities = self._down[line].qualities = qualities
        self._sides = self._sides if wires.sides is None else wires.sides

    def receive(self, packet: bytes, now: float) -> None:
        """Take a packet from a device. Drop it unless it is IPv4 and addressed to a device."""
        line = self._line_of.get(packet[12:15])
        if packet[0] >> 4 == 4 and line is not None and packet[16:19] in self._line_of:
            self._up[line].send(packet, now)

    def packets_to_send(self, now: float) -> Iterator[bytes]:
        """Yield the packets that have passed both lines by now. Packets across a partition are dropped."""
        for source, way in enumerate(self._up):
            for packet in way.arrived(now):
                line = self._line_of[packet[16:19]]
                if self._sides[source] == self._sides[line]:
                    self._down[line].send(packet, now)
        for way in self._down:
            yield from way.arrived(now)

    def next_arrival(self) -> float | None:
        """Return when the next packet leaves a line, or None if all lines are empty."""
        return min((at for way in (*self._up, *self._down) if (at := way.next_arrival()) is not None), default=None)


def start_of(address: str) -> bytes:
    """Return the first three bytes of an address: they name its network."""
    return socket.inet_aton(address)[:3]


def main() -> None:
    """Route until the container ends."""
    names = interfaces()
    setup = msgspec.json.decode((FOLDER / SETUP_FILE).read_bytes(), type=RouterSetup)
    router = PacketRouter(setup.networks)
    router.change(setup.wires)
    tun = open_device(DEVICE, TUN)
    _become_gateway(names, setup.networks)
    with _listening(FOLDER / ORDERS) as orders:
        while True:
            now = time.monotonic()
            for packet in router.packets_to_send(now):
                with contextlib.suppress(OSError):  # its queue is full: lost, as on any network
                    os.write(tun, packet)
            readable = wait_for_work([tun, orders.fileno()], [router.next_arrival()])
            if tun in readable:
                now = time.monotonic()
                for packet in read_packets(tun):
                    router.receive(packet, now)
            if orders.fileno() in readable:
                _serve(orders, router)


@contextlib.contextmanager
def _listening(path: Path) -> Iterator[socket.socket]:
    path.unlink(missing_ok=True)  # of an earlier start
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(path))
        path.chmod(0o666)  # the router runs as root, and the folder's mode limits access
        listener.listen()
        yield listener


def _serve(orders: socket.socket, router: PacketRouter) -> None:
    connection, _ = orders.accept()
    with connection, contextlib.suppress(OSError):
        connection.settimeout(CLIENT_S)
        try:
            router.change(msgspec.json.decode(connection.recv(MAX_BYTES), type=LinkChange))
            answer = DONE
        except ValueError as error:  # msgspec's errors are such
            answer = str(error)
        connection.send(answer.encode())


def interfaces() -> dict[bytes, str]:
    """Return the name of the interface in each network, by the network's first three bytes."""
    listed = json.loads(subprocess.run(["ip", "-json", "-4", "address"], capture_output=True, check=True).stdout)  # noqa: S607
    return {start_of(address["local"]): link["ifname"] for link in listed for address in link["addr_info"]}


def _become_gateway(names: dict[bytes, str], networks: Sequence[str]) -> None:
    """Take the first address of each network, and route its packets through this program."""
    lines = [f"link set {DEVICE} up txqueuelen 5000", f"route add default dev {DEVICE} table {TABLE}"]
    for network in networks:
        interface = names[start_of(network.partition("/")[0])]
        gateway = network.replace(".0/", ".1/")
        lines += [f"address add {gateway} dev {interface}", f"rule add iif {interface} lookup {TABLE}"]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)  # noqa: S607


if __name__ == "__main__":
    main()
