"""Whole devices in one process, two or three of each protocol, which leave the files that daemons write."""

from pathlib import Path

import trio

from peer.admission.keyring import MembershipCard, write_card
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import (
    ControlSettings,
    DataSettings,
    IdentitySettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
)
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile, swarm_id
from peer.config.template import peer_toml, swarm_toml
from peer.daemon import Daemon
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.store.ownership import Owner, claim, only_one_daemon
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.waiting import until
from topology.registry import ComponentSpec

ROUNDS = 3
EXCHANGES = ("groups_settled", "pairs_committed", "pairs_answered", "parcels_taken")
PROTOCOLS = {
    "rounds": ComponentSpec("rounds", {"group": True}),
    "secret": ComponentSpec("rounds", {"group": True, "secret": True}),
    "pairs": ComponentSpec("pairs", {"rate": 20.0}),
    "pushes": ComponentSpec("pushes"),
}
ALGORITHMS = {
    "rounds": ComponentSpec("gossip"),
    "secret": ComponentSpec("gossip"),
    "pairs": ComponentSpec("acid", {"chi1": 2.0, "chi2": 1.0}),
    "pushes": ComponentSpec("push-sum"),
}


def num_devices(protocol: str) -> int:
    return 3 if protocol == "secret" else 2


def swarm_file(protocol: str) -> SwarmFile:
    return SwarmFile(
        name=protocol,
        task=ComponentSpec("digits-mlp", {"hidden": 4}),
        topology=ComponentSpec("complete"),
        protocol=PROTOCOLS[protocol],
        method=MethodSettings(batch_size=256, algorithm=ALGORITHMS[protocol]),
        rounds=RoundSettings(total=ROUNDS, deadline_s=5.0, quorum=1.0, start_members=num_devices(protocol)),
    )


class Device:
    """One of the members of the swarm of a protocol; in a folder that is there already, the same one once more."""

    def __init__(self, folder: Path, protocol: str, index: int, network: MemoryNetwork) -> None:
        is_new = not folder.exists()
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.swarm = folder, swarm_file(protocol)
        identity = Identity.create(folder / "identity.key") if is_new else Identity.load(folder / "identity.key")
        self.peer = PeerFile(
            identity=IdentitySettings(key=folder / "identity.key"),
            swarm=SwarmSettings(file=folder / "swarm.toml", card=folder / "membership.json"),
            net=NetSettings(profile="local"),
            discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
            store=StoreSettings(folder=folder / "state"),
            data=DataSettings(of=8, index=index),
            control=ControlSettings(socket=folder / "control.sock"),
        )
        (folder / "swarm.toml").write_text(swarm_toml(self.swarm))
        (folder / "peer.toml").write_text(peer_toml(PeerFile()))
        write_card(folder / "membership.json", MembershipCard(door_key=b"d" * 32))
        self.owner = Owner(swarm=swarm_id(self.swarm).hex(), name=protocol, peer=identity.peer_id)
        executor = InlineExecutor(train_config(self.peer, self.swarm, identity))
        transport = network.transport(f"{protocol}-{index}", identity.peer_id)
        self.daemon = Daemon(self.peer, self.swarm, identity, transport, executor)

    async def run(self, *, task_status: trio.TaskStatus[object]) -> None:  # noqa: ASYNC128  # the daemon does
        store = self.peer.store.folder
        with only_one_daemon(store / "daemon.lock", "store.folder"):
            claim(store, self.owner)
            await self.daemon.run(task_status=task_status)

    @property
    def is_done(self) -> bool:
        """Whether it has exchanged and saved."""
        learning = self.daemon.current.learning
        assert learning is not None
        counts = learning.counters
        has_exchanged = (
            counts["groups_settled"] or counts["pairs_committed"] + counts["pairs_answered"] or counts["parcels_taken"]
        )
        return bool(has_exchanged) and (learning.progress.saved_round or 0) >= ROUNDS


async def live(folder: Path) -> None:
    """Have some devices of each protocol learn, tell each other a value, and end."""
    async with trio.open_nursery() as nursery:
        network = MemoryNetwork()
        devices = []
        for protocol in PROTOCOLS:
            group = [
                Device(folder / protocol / str(index), protocol, index, network)
                for index in range(num_devices(protocol))
            ]
            for device in group:
                await nursery.start(device.run)
            for device in group[1:]:
                device.daemon.network.links.add_bootstrap(group[0].daemon.parts.transport.addresses())
            devices += group
        for device in devices:
            await device.daemon.state.set_value("colour", "green")
        await until(lambda: all(device.is_done for device in devices))
        await until(lambda: all((device.folder / "state" / "addresses.json").exists() for device in devices))
        await until((folder / "secret" / "0" / "state" / "secret-mean").exists)
        nursery.cancel_scope.cancel()
