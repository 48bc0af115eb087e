"""Members of a private swarm with real keys and a memory network. Their documents lie on one table, which a test can
divide: then nobody reads what the other half has written since."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace

import msgspec

from peer.admission.service import AdmissionService
from peer.admission.settings import LiveSettings, RoundPace
from peer.admission.statements import Changes
from peer.admission.tickets import TicketBook, TicketNote, rules_of
from peer.config.swarm_file import LimitSettings, MembershipSettings, SwarmFile, swarm_id
from peer.core.admission.discovery_keys import DiscoveryKey
from peer.core.admission.policy import AdmissionPolicy
from peer.core.messages import Grants, PeerId, PeerRecord, PublicKey
from peer.identity import Identity, peer_id_of, verify
from peer.state.schema import Entries
from topology.registry import ComponentSpec

DOOR_KEY = b"d" * 32


def person(name: str) -> Identity:
    return Identity(name.encode().ljust(32, b"."))


FOUNDER = person("founder")


def swarm_file(admission: str = "invite", inviters: str = "founder", max_members: int = 1024) -> SwarmFile:
    membership = MembershipSettings(admission=admission, founder=FOUNDER.peer_id, inviters=inviters)  # type: ignore[arg-type]
    return SwarmFile(
        name="birds",
        task=ComponentSpec("digits-mlp"),
        membership=membership,
        limits=LimitSettings(max_members=max_members),
    )


class Table:
    """Everybody's documents, and who can read whose."""

    def __init__(self) -> None:
        self.documents: dict[PublicKey, dict[tuple[str, str], str]] = {}
        self.desks: dict[PublicKey, AdmissionService] = {}
        self.halves: dict[PublicKey, int] = {}
        self.gone: set[PublicKey] = set()  # they have left, or have been offline for long
        self.time = 0

    def everybody_reads(self) -> None:
        for desk in self.desks.values():
            desk.read()


@dataclass
class Documents:
    """What one member sees of the table."""

    table: Table
    own: PublicKey
    seen: dict[PublicKey, Entries] = field(default_factory=dict)

    def entries_by_author(self) -> Mapping[PublicKey, Entries]:
        half = self.table.halves.get(self.own)
        for author, entries in self.table.documents.items():
            if self.table.halves.get(author) == half:
                self.seen[author] = dict(entries)
        return self.seen

    def electors(self) -> Collection[PublicKey]:
        return [author for author in self.table.desks if author not in self.table.gone]

    def liars(self) -> Collection[PublicKey]:
        return ()

    def timestamp(self) -> int:
        self.table.time += 1
        return self.table.time

    async def write(self, changes: Changes) -> None:
        self.put(changes)

    def put(self, changes: Changes) -> None:
        document = self.table.documents.setdefault(self.own, {})
        for key, text in changes.items():
            if text is None:
                document.pop(key, None)
            else:
                document[key] = text


class Notes(TicketBook):
    """Notes on tickets, in memory."""

    def __init__(self) -> None:
        self.notes: list[TicketNote] = []

    def tickets(self) -> tuple[TicketNote, ...]:
        return tuple(self.notes)

    def add(self, note: TicketNote, now_s: float) -> None:  # as the real one
        self.notes.append(note)


class House:
    """Makes members; `records` is what all know of each other."""

    def __init__(self, swarm: SwarmFile | None = None) -> None:
        self.swarm = swarm or swarm_file()
        self.table = Table()
        self.records: dict[PeerId, PeerRecord] = {}
        self.judges: dict[PublicKey, AdmissionPolicy] = {}

    def moves_in(self, identity: Identity, grants: Grants = (), address: str = "", **options) -> AdmissionService:
        addresses = (address or f"/memory/{identity.peer_id[-6:]}",)
        record = PeerRecord(identity.public_key, swarm_id(self.swarm), 1, 0, addresses, grants=grants)
        self.records[identity.peer_id] = record
        policy = AdmissionPolicy(rules_of(self.swarm), verify=verify, peer_id_of=peer_id_of, own=identity.peer_id)
        desk = AdmissionService(
            self.swarm,
            identity,
            policy,
            Documents(self.table, identity.public_key),
            discovery_keys=lambda: (DiscoveryKey(DOOR_KEY),),
            members=lambda: self.records,
            own_grants=lambda: self.records[identity.peer_id].grants,
            on_grants=lambda grants: self._renew(identity.peer_id, grants),
            tickets=Notes(),
            **options,
        )
        self.table.desks[identity.public_key] = desk
        self.judges[identity.public_key] = policy
        return desk

    def _renew(self, peer: PeerId, grants: Grants) -> None:
        self.records[peer] = msgspec.structs.replace(self.records[peer], grants=grants)


async def swarm_set(swarm, path, value):
    """Return the revision that the founder's daemon publishes. Raises `ConfigError`."""

    async def say(_changes):
        pass

    documents = SimpleNamespace(revisions=list, timestamp=lambda: 1, say=say)
    settings = LiveSettings(swarm, FOUNDER.peer_id, documents, is_founder=lambda: True)
    return await settings.set({path: value}, RoundPace(0, 1.0, counts_rounds=False))
