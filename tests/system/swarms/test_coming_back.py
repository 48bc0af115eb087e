"""Devices that were away during a ban know only older discovery keys, and no document tells of them."""

from pathlib import Path

import pytest
import trio

from tests.life.device import Swarm, person
from tests.state.swarm import until

FORGOTTEN_S = 3700.0
"""Members forget after about this time who is away, and drop its document. Their timers are random."""


@pytest.mark.slow
async def test_devices_with_an_older_door_key_come_back(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    swarm = Swarm(tmp_path, nursery)
    swarm.found()
    await swarm.start("ann")
    for name in ("bob", "cat", "eve", "max"):
        await swarm.joins(name, swarm.ticket("ann"))
    await swarm.is_admitted("dan", swarm.ticket("ann"))  # and does not run yet
    ann, bob = swarm.running["ann"], swarm.running["bob"]
    await until(lambda: len(ann.membership.members()) == len(bob.membership.members()) == 5)

    await swarm.stop("cat")
    for name in ("eve", "max"):
        await ann.desk.ban(person(name).peer_id, "spam", with_invited=False)
    await until(
        lambda: (
            bob.access_control.names(0) == ann.access_control.names(0) != swarm.running["max"].access_control.names(0)
        )
    )
    await swarm.stop("eve", "max")
    await trio.sleep(FORGOTTEN_S)
    await until(lambda: person("cat").public_key not in bob.state.entries_by_author(), within_s=300, every_s=10)

    await ann.desk.unban(person("eve").peer_id)
    await trio.sleep(10)
    await swarm.is_admitted("fay", swarm.ticket("ann"))
    for name in ("cat", "dan", "eve", "fay", "max"):
        await swarm.start(name)
    here = {person(name).peer_id for name in ("ann", "bob", "cat", "dan", "eve", "fay")}
    devices = [device for name, device in swarm.running.items() if name != "max"]
    await until(lambda: all(set(device.membership.members()) == here for device in devices))
    await until(lambda: all(device.access_control.names(0) == ann.access_control.names(0) for device in devices[:-1]))
    assert not swarm.running["max"].links.peers()
    await swarm.stop()
