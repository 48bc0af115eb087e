"""Daemons of a private swarm over a long virtual time, on a memory network.

Their trainers never start. Learning is a figure that grows slowly, and is looked at as rounds look at it.
"""

import random
from collections import Counter
from pathlib import Path

import trio
from msgspec.structs import replace

from peer.admission.keyring import MembershipCard, card_of, read_card, write_card
from peer.admission.settings import RoundPace
from peer.admission.tickets import InvitationTerms
from peer.config.net_settings import NetSettings
from peer.config.swarm_file import MembershipSettings, RoundSettings, SwarmFile
from peer.core.admission.ticket import read_ticket
from peer.core.rounds.early_stopping import PlateauBackoff
from peer.daemon import Daemon
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.net.admission.joining import ask_to_join
from peer.net.transport import inline
from peer.state.shared_state import WallClock
from tests.doubles.inline_executor import InlineExecutor
from tests.doubles.memory_transport import MemoryNetwork
from tests.node.worlds import peer_file
from topology.registry import ComponentSpec

START_MS = 1_750_000_000_000
ROUND_S = 3.0
GAIN = 0.0005  # of accuracy, in a round


def person(name: str) -> Identity:
    return Identity(name.encode().ljust(32, b"."))


SWARM = SwarmFile(
    name="birds",
    task=ComponentSpec("digits-mlp"),
    topology=ComponentSpec("complete"),
    rounds=RoundSettings(interval_s=ROUND_S, patience=12),
    membership=MembershipSettings(
        admission="invite", founder=person("ann").peer_id, probe_interval_s=10.0, probe_timeout_s=2.0
    ),
)


class NoTrainer(InlineExecutor):
    """Takes forever to load its data."""

    async def open(self):
        await trio.sleep_forever()


class Device:
    """One start of a device; made again in the same folder it is the same one."""

    def __init__(
        self, name: str, folder: Path, network: MemoryNetwork, known: list[str], learned: Counter[str]
    ) -> None:
        self.name, self.identity = name, person(name)
        self.rests: list[float] = []
        self._learned = learned
        self._transport = network.transport(name, self.identity.peer_id)
        self._rng = random.Random(f"{name}/{learned[name]}")
        peer = replace(peer_file(name, folder, known), net=NetSettings(keepalive_s=60.0))
        trainer = NoTrainer(train_config(peer, SWARM, self.identity))
        clock = WallClock(lambda: START_MS + int(trio.current_time() * 1000), lambda: True)
        daemon = Daemon(peer, SWARM, self.identity, self._transport, trainer, offload=inline, wall_clock=clock)
        self._daemon = daemon
        self.node, self.state, self.desk = daemon.node, daemon.state, daemon.admission
        self.links, self.membership = daemon.node.links, daemon.node.membership
        self.access_control = daemon.network.access_control
        self.resting = self._resting()
        self.gets_better = True
        self._scope, self.is_over = trio.CancelScope(), trio.Event()

    @property
    def address(self) -> str:
        return self._transport.addresses()[0]

    @property
    def round(self) -> int:
        return int(trio.current_time() / ROUND_S)

    @property
    def pace(self) -> RoundPace:
        return RoundPace(self.round, ROUND_S, counts_rounds=True)

    def _resting(self) -> PlateauBackoff:
        rounds = self.desk.settings.present.rounds
        return PlateauBackoff(patience=rounds.patience, interval_s=rounds.interval_s, max_s=rounds.rest_max_s)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self._daemon.run)
                    nursery.start_soon(self._learn)
                    task_status.started()
        finally:
            self.is_over.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self.is_over.wait()

    async def _learn(self) -> None:
        """End a round whenever it is time: each makes the model a little better."""
        while True:
            if self.desk.settings.look(self.round):
                self.resting = self._resting()
            self._learned[self.name] += self.gets_better
            self.resting.round_ended(0.6 + self._rng.gauss(self._learned[self.name], 0.2) * GAIN, None)
            self.rests.append(self.resting.rest_s)
            await trio.sleep(ROUND_S)


class Swarm:
    """Makes devices, and starts them again. Each has a folder of its own."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.folder = folder
        self.running: dict[str, Device] = {}
        self._network = MemoryNetwork()
        self._nursery = nursery
        self._num_visits = 0
        self._learned: Counter[str] = Counter()

    def found(self) -> None:
        """Make the founder's device."""
        (self.folder / "ann" / "state").mkdir(parents=True)
        write_card(self.folder / "ann" / "membership.json", MembershipCard(door_key=b"d" * 32))

    async def start(self, *names: str) -> None:
        for name in names:
            known = [other.address for other in self.running.values()][:2]
            device = Device(name, self.folder / name, self._network, known, self._learned)
            await self._nursery.start(device.run)
            self.running[name] = device

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self.running):
            await self.running.pop(name).stop()

    def ticket(self, inviter: str, **terms: int) -> str:
        return self.running[inviter].desk.ticket(InvitationTerms(**terms))

    async def joins(self, name: str, ticket: str) -> None:
        """Join, and start."""
        await self.is_admitted(name, ticket)
        await self.start(name)

    async def is_admitted(self, name: str, ticket: str) -> None:
        self._num_visits += 1
        identity = person(name)
        transport = self._network.transport(f"visit {self._num_visits}", identity.peer_id)
        async with trio.open_nursery() as nursery:
            await nursery.start(transport.run)
            welcome, _ = await ask_to_join(transport, identity, read_ticket(ticket), lambda _: None)
            nursery.cancel_scope.cancel()
        (self.folder / name / "state").mkdir(parents=True, exist_ok=True)
        write_card(self.folder / name / "membership.json", card_of(welcome))

    def card(self, name: str) -> MembershipCard:
        card = read_card(self.folder / name / "membership.json")
        assert card is not None
        return card
