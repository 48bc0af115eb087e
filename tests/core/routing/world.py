"""A network of hundreds of Kademlia peers in virtual time: routing tables and lookups, no I/O.

Each peer answers from its table after its own latency; who is dead never answers, and the asker notices after
`GIVE_UP_S`. Liars answer what their `lie` says.
"""

import heapq
import itertools
import random
from collections.abc import Callable

import base58

from peer.core.routing.kademlia import (
    PEER_ID_PREFIX,
    Contact,
    RoutingTable,
    RoutingTableConfig,
    position_of,
    position_of_peer,
)
from peer.core.routing.kademlia_lookup import Lookup, LookupConfig
from peer.core.routing.kademlia_records import ProviderStore

GIVE_UP_S = 5.0


def peer_id(rng: random.Random) -> str:
    return base58.b58encode(PEER_ID_PREFIX + rng.randbytes(32)).decode()


def address(rng: random.Random, subnet: str = "") -> str:
    """A public address, nearly always in a /24 of its own, or one in `subnet` ("203.0.7")."""
    subnet = subnet or f"{rng.randint(11, 99)}.{rng.randint(0, 255)}.{rng.randint(0, 255)}"
    return f"/ip4/{subnet}.{rng.randint(1, 254)}/tcp/4001"


class Peer:
    def __init__(self, world: World, subnet: str = ""):
        self.world = world
        self.contact = Contact(peer_id(world.rng), (address(world.rng, subnet),))
        self.table = RoutingTable(self.contact.peer, world.table)
        self.providers = ProviderStore(self.contact.peer)
        self.latency_s = world.rng.uniform(0.01, 0.2)
        self.is_alive = True
        self.lie: Callable[[int, Peer], list[Contact]] | None = None

    @property
    def id(self):
        return self.contact.peer

    def closer(self, target: int, asker: Peer) -> list[Contact]:
        if self.lie is not None:
            return self.lie(target, asker)
        return self.table.closest(target, self.world.table.k, without=[asker.id])


class World:
    def __init__(self, seed: int, *, table: RoutingTableConfig | None = None, lookup: LookupConfig | None = None):
        self.rng = random.Random(seed)
        self.table = table or RoutingTableConfig(k=8)
        self.lookup = lookup or LookupConfig(k=self.table.k)
        self.peers: dict[str, Peer] = {}
        self.now = 0.0

    def add(self, count: int, subnet: str = "", *, joins: bool = True) -> list[Peer]:
        added = []
        for _ in range(count):
            peer = Peer(self, subnet)
            known = [other for other in self.peers.values() if other.is_alive and other.lie is None] if joins else []
            self.peers[peer.id] = peer
            added.append(peer)
            if known:
                peer.table.heard(self.rng.choice(known).contact, self.now)
                self.search(peer, position_of_peer(peer.id))
        return added

    def refresh(self) -> None:
        """Every living peer looks for itself and for one key of each far bucket, as the shell does."""
        for peer in list(self.peers.values()):
            if peer.is_alive and peer.lie is None:
                self.search(peer, position_of_peer(peer.id))
                for number in peer.table.buckets_to_refresh(self.now + peer.table.config.refresh_s)[:2]:
                    key = peer.table.key_in_bucket(number, lambda: self.rng.randbytes(16))
                    self.search(peer, position_of(key))

    def search(self, asker: Peer, target: int, on_answer: Callable[[Peer], bool] = lambda peer: False) -> Lookup:
        """Run one lookup to its end; `on_answer` may say that it is enough."""
        seeds = asker.table.closest(target, self.table.k)
        lookup = Lookup(asker.id, target, seeds, self.lookup)
        order = itertools.count()
        queue: list[tuple[float, int, Contact]] = []
        while not lookup.is_over:
            for contact in lookup.next_queries(self.now):
                remote = self.peers.get(contact.peer)
                is_there = remote is not None and remote.is_alive and contact.addresses == remote.contact.addresses
                delay_s = asker.latency_s + remote.latency_s if is_there else GIVE_UP_S
                heapq.heappush(queue, (self.now + delay_s, next(order), contact))
            if lookup.is_over:
                break
            timer = lookup.get_timer()
            if timer is not None and (not queue or timer < queue[0][0]):
                self.now = max(self.now, timer)
                lookup.handle_timer(self.now)
                continue
            self.now, _, contact = heapq.heappop(queue)
            self._deliver(asker, lookup, contact, on_answer)
        asker.table.looked_up(target, self.now)
        return lookup

    def _deliver(self, asker: Peer, lookup: Lookup, contact: Contact, on_answer) -> None:
        remote = self.peers.get(contact.peer)
        if remote is None or not remote.is_alive or contact.addresses != remote.contact.addresses:
            asker.table.failed(contact.peer)
            lookup.failed(contact.peer)
            return
        lookup.answered(contact.peer, remote.closer(lookup.target, asker))
        self._met(asker, remote)
        self._met(remote, asker)
        if on_answer(remote):
            lookup.stop()

    def _met(self, one: Peer, other: Peer) -> None:
        to_probe = one.table.heard(other.contact, self.now)
        if to_probe is not None:
            if self.peers[to_probe.peer].is_alive:
                one.table.heard(to_probe, self.now)
            else:
                one.table.failed(to_probe.peer)

    def truly_closest(self, target: int, count: int, without: tuple[str, ...] = ()) -> list[str]:
        living = [peer.contact for peer in self.peers.values() if peer.is_alive and peer.id not in without]
        return [c.peer for c in sorted(living, key=lambda contact: contact.position ^ target)[:count]]
