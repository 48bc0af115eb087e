"""A program for network namespaces: a relay, and a caller who reaches the called one through it and then without it.

    python -m tests.system.namespaces.travellers ADDRESS NAMESPACE NAMESPACE NAMESPACE LISTEN..

The namespaces are the relay's (whose address is ADDRESS), the caller's and that of the called one. For each LISTEN
(`tcp`, `udp`, `tcp+udp`: what both listen on and dial) a new pair meets, and one JSON object is written: the path
at first, and by which address it became direct (null: not within `PATIENCE_S`). One process forks them all, since
importing takes longer than everything else.
"""

import json
import os
import random
import signal
import sys
from collections.abc import Callable

import structlog
import trio
from libp2p.identity.identify.pb.identify_pb2 import Identify
from multiaddr import Multiaddr

from netsim.namespaces.spaces import entered
from peer.core.messages import PeerId
from peer.errors import NetError
from peer.identity import Identity
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.punch import HolePuncher
from peer.net.stack.connection import Connection
from peer.net.transport import FaultLog
from tests.waiting import until

ECHO = "/test/echo/1"
WAYS = {"tcp": "tcp/4001", "udp": "udp/4001/quic-v1"}
PATIENCE_S = 20.0


def seed_of(number: int) -> bytes:
    return bytes(31) + bytes([number])


class Traveller:
    """A peer that punches from the addresses at which others have seen it."""

    def __init__(self, number: int, listen: str) -> None:
        self.transport = Libp2pTransport(seed_of(number), [f"/ip4/0.0.0.0/{WAYS[kind]}" for kind in listen.split("+")])
        self.transport.set_handler(ECHO, echo)
        self.observed: dict[str, None] = {}
        self.transport.host.on_identified.append(self._identified)
        self.punching = HolePuncher(
            self.transport, self.transport.host, self._own, random.Random(number), FaultLog("punch_test")
        )

    def _identified(self, connection: Connection, message: Identify) -> None:
        if message.observed_addr and not connection.is_relayed:
            self.observed[str(Multiaddr(message.observed_addr))] = None

    def _own(self) -> list[str]:
        return [*self.observed, *self.transport.addresses()]

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.punching.run)
            task_status.started()

    async def dial(self, address: str) -> None:
        """Dial until it works: the others are just starting."""
        while True:
            try:
                await self.transport.dial(address)
            except NetError:
                await trio.sleep(0.02)
            else:
                return


async def echo(stream) -> None:
    while data := await stream.receive_some(65536):
        await stream.send_all(data)
    await stream.aclose()


async def relay(number: int, listen: str) -> None:
    traveller = Traveller(number, listen)
    traveller.transport.hop.set_serving(True)
    await traveller.run()


async def called(number: int, listen: str, relays: list[str]) -> None:
    traveller = Traveller(number, listen)
    async with trio.open_nursery() as nursery:
        await nursery.start(traveller.run)
        for address in relays:
            await traveller.dial(address)
        await until(lambda: traveller.observed)
        traveller.transport.reservations.set_candidates(relays)
        traveller.transport.reservations.set_want(1)
        await trio.sleep_forever()


async def caller(number: int, listen: str, relays: list[str], target: PeerId) -> None:
    traveller = Traveller(number, listen)
    transport = traveller.transport
    async with trio.open_nursery() as nursery:
        await nursery.start(traveller.run)
        for address in relays:
            await traveller.dial(address)
        await until(lambda: traveller.observed)
        await traveller.dial(f"{relays[0]}/p2p-circuit/p2p/{target}")
        began = trio.current_time()
        first, via, path = transport.path(target), None, None
        with trio.move_on_after(PATIENCE_S):
            await until(lambda: transport.path(target) != "relayed")
            after_s = round(trio.current_time() - began, 3)
            found = [c for c in transport.swarm.all_connections() if str(c.muxed_conn.peer_id) == target]
            via = str(next(c for c in found if not c.is_relayed).muxed_conn.get_transport_addresses()[0])
            stream = await transport.open_stream(target, ECHO)
            await stream.send_all(b"hello")
            if await stream.receive_some(5) == b"hello":
                path = stream.path
        said = {"listen": listen, "first": first, "via": via, "after_s": after_s if via else None, "echo": path}
        sys.stdout.write(json.dumps(said) + "\n")
        sys.stdout.flush()
        nursery.cancel_scope.cancel()


def fork(namespace: str, run: Callable[..., object], *arguments: object) -> int:
    """Run an async function in a process of its own, in a namespace."""
    pid = os.fork()
    if pid == 0:
        try:
            with entered(namespace):
                trio.run(run, *arguments)  # type: ignore[arg-type]  # one of the three above
        finally:
            os._exit(0)
    return pid


def end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def main(ip: str, relay_space: str, caller_space: str, called_space: str, *listens: str) -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    relays = {kind: f"/ip4/{ip}/{way}/p2p/{Identity(seed_of(1)).peer_id}" for kind, way in WAYS.items()}
    relaying = fork(relay_space, relay, 1, "tcp+udp")
    for i, listen in enumerate(listens):
        ways = [relays[kind] for kind in listen.split("+")]
        one, other = 2 * i + 2, 2 * i + 3
        waiting = fork(called_space, called, one, listen, ways)
        os.waitpid(fork(caller_space, caller, other, listen, ways, Identity(seed_of(one)).peer_id), 0)
        end(waiting)
    end(relaying)


if __name__ == "__main__":
    main(*sys.argv[1:])
