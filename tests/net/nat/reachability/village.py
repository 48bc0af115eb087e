"""Peers in a lab network, one process each, forked from one so that the libraries are imported once.

Reads one line of JSON: a list of peers

    {"name": "a", "space": "<network namespace>", "seed": 1, "listen": ["/ip4/0.0.0.0/tcp/4001"],
     "dial": ["/ip4/.../p2p/..."], "relays": ["..."], "portmap": false}

A peer prints a line of JSON whenever its situation has changed. All end with the standard input.
"""

import json
import os
import random
import signal
import sys

import msgspec
import structlog
import trio

from netsim.namespaces.spaces import entered
from peer.errors import NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability, ReachConfig, reach_status

TELL_S = 0.1


class Villager(msgspec.Struct, frozen=True, kw_only=True):
    """One peer, and what it is told."""

    name: str
    space: str
    seed: int
    listen: tuple[str, ...]
    dial: tuple[str, ...] = ()
    relays: tuple[str, ...] = ()
    portmap: bool = False


async def live(told: Villager) -> None:
    transport = Libp2pTransport(told.seed.to_bytes(32, "big"), told.listen)
    config = ReachConfig(relays=told.relays, maps_ports=told.portmap)
    reach = Reachability(transport, config, random.Random(told.seed))
    async with trio.open_nursery() as nursery:
        await nursery.start(transport.run)
        await nursery.start(reach.run)
        for address in told.dial:
            nursery.start_soon(dial, transport, address)
        nursery.start_soon(tell, told.name, reach)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(aiter(signals))
        nursery.cancel_scope.cancel()


async def dial(transport: Libp2pTransport, address: str) -> None:
    while True:
        try:
            await transport.dial(address)
        except NetError as error:
            sys.stderr.write(f"{address}: {error}\n")
        await trio.sleep(0.5)


async def tell(name: str, reach: Reachability) -> None:
    before = None
    began = trio.current_time()
    while True:
        status = msgspec.to_builtins(reach_status(reach)) | {"addresses": list(reach.addresses())}
        if status != before:
            before = status
            at_s = round(trio.current_time() - began, 2)
            say = status | {
                "cpu_s": round(sum(os.times()[:2]), 2),
                "name": name,
                "at_s": at_s,
                "faults": dict(reach.transport.faults),
            }
            os.write(1, json.dumps(say).encode() + b"\n")  # at once and whole: several processes share the pipe
        await trio.sleep(TELL_S)


def fork(told: Villager) -> int:
    """Start one peer; returns its process id."""
    child = os.fork()
    if child:
        return child
    code = 1
    try:
        with entered(told.space):
            trio.run(live, told)
        code = 0
    finally:
        sys.stderr.flush()
        os._exit(code)


def main() -> None:
    """Run the village."""
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    children = [fork(told) for told in msgspec.json.decode(sys.stdin.readline(), type=list[Villager])]
    sys.stdin.read()
    for child in children:
        os.kill(child, signal.SIGTERM)
    sys.exit(max(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children))


if __name__ == "__main__":
    main()
