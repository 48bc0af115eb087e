"""Members that accept no connection train through one relay.

The daemons run in one process, with py-libp2p on loopback. Time is virtual, and jumps when all sockets are quiet.
"""

import dataclasses
import random

import pytest
import torch
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import RoundSettings
from peer.daemon import Daemon
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability
from peer.net.transport import inline
from peer.node.net_options import reach_config, relay_limits, transport_limits
from tests.node import hop_worlds, worlds

TOTAL, STEPS_S = 4, 5.0


async def start(device, nursery, relay=None):
    """Start the relay, or a member that has only its address."""
    peer, swarm, identity = device.peer, device.plan.swarm, device.identity
    known = tuple(relay.transport.addresses()) if relay else ()
    reach = replace(peer.reach, relay="never" if relay else "always", portmap=False, punch=False, autonat=False)
    peer = replace(peer, reach=reach, swarm=replace(peer.swarm, bootstrap=known))
    listen = [] if relay else ["/ip4/127.0.0.1/tcp/0"]
    device.transport = Libp2pTransport(identity.seed, listen, limits=transport_limits(peer))
    from_one_address = {"reservations_per_ip": 64, "reservations_per_subnet": 64}
    device.transport.hop.set_limits(dataclasses.replace(relay_limits(peer), **from_one_address))
    if relay:
        device.worker = worlds.Worker(train_config(peer, swarm, identity))
        device.worker.steps_s = STEPS_S
    reachability = Reachability(device.transport, reach_config(peer), random.Random(device.index))
    device.daemon = Daemon(peer, swarm, identity, device.transport, device.worker, reachability, offload=inline)
    await nursery.start(device.daemon.run)


async def play(relay, members):
    async with trio.open_nursery() as nursery:
        await start(relay, nursery)
        for member in members:
            await start(member, nursery, relay)
        while not all(member.is_done for member in members):
            assert trio.current_time() < 300, [member.learning.round for member in members]
            await trio.sleep(5.0)
        for member in members:
            core = member.learning.exchange.core
            assert len(core.plan.members) == len(members)
            assert not core.missing
            assert {member.transport.path(other) for other in core.plan.neighbours} == {"relayed"}
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("count", [20, 48])
def test_members_behind_one_relay_get_the_mean_of_all(count, tmp_path):
    rounds = RoundSettings(total=TOTAL, quorum=1.0, max_wait_s=600.0, start_members=count, leaves=True)
    swarm = replace(hop_worlds.drawn(1).swarm, rounds=rounds)
    data = [DataSettings(how="iid", of=count + 1, index=index) for index in range(count + 1)]
    plan = worlds.Plan(1, swarm, [], 0.0, [], data)
    relay, *members = (
        worlds.Device(index, tmp_path / str(index), plan, None, Identity(bytes([index]) * 32))
        for index in range(count + 1)
    )
    trio.run(play, relay, members, clock=MockClock(autojump_threshold=0.001))
    first, *others = map(hop_worlds.last_mean, members)
    for mean in others:
        torch.testing.assert_close(mean, first)
