"""The random worlds of `worlds.py` with versions: the founder finishes and rolls back while devices fail.

    python -m tests.node.version_worlds 1000        play the seeds 0 .. 999
    python -m tests.node.version_worlds --seed 17   play one

Besides the faults of `worlds.py`, the swarm is split in two, a device gets other data, and one may join late.

Invariants:
- no two devices ever have different models for one version;
- no device forgets a version, and in the end every surviving device has every version, with the agreed hash;
- every surviving device signs the current version, and all have the same current version;
- after a last rollback, which one device misses, all trainers have the model of that version.
"""

import contextlib
import dataclasses
import random
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import trio
from msgspec.structs import replace

from peer.admission.keyring import card_of, write_card
from peer.admission.tickets import InvitationTerms
from peer.config.swarm_file import MembershipSettings, swarm_id
from peer.core.admission.ticket import read_ticket
from peer.errors import MurmurationError
from peer.identity import Identity, public_key_of, verify
from peer.net.admission.joining import ask_to_join
from peer.train.client.version_requests import WriteModel
from peer.versions.best import BestModel
from peer.versions.ledger import SavedVersions, read_ledger
from peer.versions.service import VersionService
from tests.doubles.memory_transport import MemoryNetwork
from tests.node import worlds
from tests.node.worlds import Device, Fault, Plan

ORDERS = ("finish", "rollback", "new data", "split")
FAULTS_S = 60.0


def identity_of(seed: int, index: int) -> Identity:
    return Identity(f"{seed}/{index}".encode().ljust(32, b"."))


def drawn(seed: int) -> Plan:
    """Return the world of a seed. Half of the worlds have a last round, and the others end when the loss is flat."""
    rng = random.Random(f"versions/{seed}")
    plan = worlds.drawn(seed)
    swarm, count = plan.swarm, len(plan.speeds)
    has_total = bool(swarm.protocol.params.get("group")) or rng.random() < 0.5
    total = min(swarm.rounds.total, 4) * has_total
    rounds = replace(swarm.rounds, versions=True, version_patience=2, total=total)
    method = replace(swarm.method, step=replace(swarm.method.step, params={"lr": 1e-3}))  # flat at once
    founder = MembershipSettings(founder=identity_of(seed, 0).peer_id)
    swarm = replace(swarm, rounds=rounds, method=method, membership=founder)
    faults = [dataclasses.replace(fault, at_s=rng.uniform(0.0, FAULTS_S / 2)) for fault in plan.faults]
    for _ in range(rng.randint(2, 6)):
        at_s, for_s = rng.uniform(0.0, FAULTS_S), rng.uniform(0.0, FAULTS_S)
        faults.append(Fault(at_s, rng.choice(ORDERS), rng.randrange(count), 0, for_s, rng.randrange(24)))
    if rng.random() < 0.5 and not swarm.protocol.params.get("secret"):
        faults.append(Fault(0.0, "late", count - 1, for_s=rng.uniform(0.0, FAULTS_S)))
        swarm = replace(swarm, rounds=replace(rounds, start_members=1))
    speeds = [min(speed, 3.0) for speed in plan.speeds]
    return dataclasses.replace(plan, swarm=swarm, faults=faults, speeds=speeds, data=list(plan.data))


@dataclass
class VersionedDevice(Device):
    """A device with versions. `known` has the hashes of the versions that it has ever had."""

    known: dict[int, bytes] = field(default_factory=dict)
    founder: VersionedDevice | None = None  # of a private swarm that this device must join

    async def _live(self) -> None:
        while self.founder is not None and not self.peer.swarm.card.exists():
            await self._join(self.founder)
            await trio.sleep(0.5)
        if not self.is_gone:
            await super()._live()

    async def _join(self, founder: VersionedDevice) -> None:
        if founder.daemon is None:
            return
        ticket = read_ticket(founder.daemon.admission.ticket(InvitationTerms()))
        transport = self.network.transport(self.name, self.identity.peer_id)
        async with trio.open_nursery() as nursery:
            await nursery.start(transport.run)
            with contextlib.suppress(MurmurationError):
                welcome, _ = await ask_to_join(transport, self.identity, ticket, lambda _: None)
                self.folder.mkdir(exist_ok=True)
                write_card(self.peer.swarm.card, card_of(welcome))
            nursery.cancel_scope.cancel()

    @property
    def versions(self) -> VersionService | None:
        return self.daemon and self.daemon.versions

    @property
    def last_offer(self) -> Path:
        """The newest model that this device has offered for a version, within `keeping_offers`."""
        return self.folder.with_suffix(".offer")

    def saved(self) -> SavedVersions:
        ledger = read_ledger(self.state)
        return SavedVersions(self.state, ledger.log(self.plan.swarm.membership.founder), ledger)

    @property
    def is_ready(self) -> bool:
        status = self.learning and self.versions and self.versions.status()
        return bool(status and status.state == "ready" and self.learning.progress.state in ("waiting", "done"))


def keeping_offers() -> Any:
    write_newest = BestModel.write_newest

    async def write_and_copy(best: BestModel, name: str, pin: str | None) -> Any:
        stored = await write_newest(best, name, pin)
        if name == "offered":
            worlds.running.get().last_offer.write_bytes(stored.path.read_bytes())
        return stored

    return patch.object(BestModel, "write_newest", write_and_copy)


def check_versions(devices: list[VersionedDevice]) -> None:
    """Compare the ledgers on all disks with each other, and with their past."""
    for device in devices:
        if device.learning is not None:  # the folder of a killed one is about to be replaced
            found = {number: version.sha256 for number, version in device.saved().log.versions.items()}
            assert device.known.items() <= found.items(), f"{device.name} has lost a version"
            device.known = found
    for number in {number for device in devices for number in device.known}:
        hashes = {device.known[number] for device in devices if number in device.known}
        assert len(hashes) == 1, f"two models for version {number}"


def _problem(devices: list[VersionedDevice], everyone: list[VersionedDevice]) -> str:
    """Return why the world is not over yet; empty if it is."""
    for device in devices:
        if not device.is_ready:
            progress = device.learning and (device.learning.progress.state, device.learning.progress.waiting_for)
            return f"{device.name} is not ready: {progress}, {device.versions and device.versions.status()}"
    saved = [device.saved() for device in devices]
    if len({(one.log.head, one.current) for one in saved}) > 1:
        return "the logs or the current versions differ"
    log, current = saved[0].log, saved[0].current
    if any(len(device.known) > len(log.versions) for device in everyone):
        return "a version is lost"
    if not all(one.is_intact(version) for one in saved for version in log.versions.values()):
        return "a model is missing"
    signed = log.evaluations(current)
    swarm = swarm_id(devices[0].plan.swarm)
    assert all(verify(public_key_of(peer), one.signed_part(swarm), one.signature) for peer, one in signed.items())
    due = {one.peer for one in current.contributors} & {device.identity.peer_id for device in devices}
    return "" if due <= signed.keys() else "an evaluation is missing"


async def _until_over(devices: list[VersionedDevice], everyone: list[VersionedDevice]) -> None:
    deadline = trio.current_time() + worlds.PATIENCE_S
    while (problem := _problem(devices, everyone)) and trio.current_time() < deadline:  # noqa: ASYNC110  # no event
        await trio.sleep(2.0)
    assert not problem, problem


async def _watch(devices: list[VersionedDevice]) -> None:
    while True:
        check_versions(devices)
        await trio.sleep(1.0)


async def _happen(fault: Fault, devices: list[VersionedDevice], network: MemoryNetwork) -> None:
    await trio.sleep_until(fault.at_s)
    device, founder = devices[fault.device], devices[0]
    match fault.kind:
        case "finish" | "rollback" if founder.learning is not None and founder.versions is not None:
            worlds.running.set(founder)
            with contextlib.suppress(MurmurationError):  # too early, or its disk fails
                if fault.kind == "finish":
                    await founder.versions.finish()
                else:
                    await founder.versions.roll_back(1 + fault.number % max(1, len(founder.known)))
        case "new data":
            data = device.plan.data[device.index]
            other = {"path": data.path.with_name("budapest.csv")} if data.path else {"of": 9 + fault.number}
            device.plan.data[device.index] = replace(data, **other)
            device.kill(0.0)
        case "split":
            pairs = [(one.name, other.name) for one in devices[: fault.device] for other in devices[fault.device :]]
            for pair in pairs:
                network.cut(*pair)
            await trio.sleep(fault.for_s)
            for pair in pairs:
                network.mend(*pair)
        case "gone" if len(device.saved().log.voters) < 3:
            pass  # the others would rightly wait forever
        case "finish" | "rollback" | "late":
            pass
        case _:
            await worlds.happen(fault, devices, network)


async def _run(device: VersionedDevice) -> None:
    await trio.sleep(sum(one.for_s for one in device.plan.faults if (one.kind, one.device) == ("late", device.index)))
    await device.run()


async def _roll_back_all(survivors: list[VersionedDevice], everyone: list[VersionedDevice]) -> None:
    """Return to version 1 while the last device is off, and compare the models in all trainers."""
    founder = survivors[0]
    survivors[-1].kill(20.0)
    await founder.versions.roll_back(1)
    await trio.sleep(25.0)
    await _until_over(survivors, everyone)
    for device in survivors:
        saved = device.saved()
        assert saved.current.number == 1, f"{device.name} has not gone back"
        written = await device.learning.supervisor.retry_until_done(WriteModel())
        assert written.path.read_bytes() == saved.path(saved.current).read_bytes(), f"{device.name} has another model"


async def play(plan: Plan, folder: Path) -> list[VersionedDevice]:
    """Play a world by a virtual clock, and return its survivors. A broken invariant raises `AssertionError`."""
    network = MemoryNetwork(lambda one, other: plan.latency_s)
    devices = [
        VersionedDevice(index, folder / str(index), plan, network, identity_of(plan.seed, index))
        for index in range(len(plan.speeds))
    ]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_watch, devices)
        for device in devices:
            nursery.start_soon(_run, device)
        async with trio.open_nursery() as faults:
            for fault in plan.faults:
                faults.start_soon(_happen, fault, devices, network)
        survivors = [device for device in devices if not device.is_gone]
        await _until_over(survivors, devices)
        for device in devices:
            device.doom = None
        if not devices[0].is_gone:
            await _roll_back_all(survivors, devices)
        check_versions(devices)
        nursery.cancel_scope.cancel()
    return survivors


WITH_VERSIONS = worlds.Family("tests.node.version_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(min(1, worlds.main(sys.argv[1:], WITH_VERSIONS)))
