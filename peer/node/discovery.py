"""Finds the swarm's members and models beyond the configured addresses, and publishes this device's addresses.

    mDNS        finds members in the same LAN, without any address
    rendezvous  finds members that registered at a meeting point, which is any reachable peer of any swarm
    DHT         finds members and their newest snapshots, given only the swarm's id and one peer of the DHT

The results are hints for the dialer (`peer.core.routing.discovery`), like the bootstrap list and the address book.

A private swarm's discovery name changes with its discovery key (`peer.core.admission.discovery_keys`). Some members
also stay visible under former names for a while, so each name has a separate `_Sources`.

This module also translates the settings files into the settings of the network layer.
"""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import structlog
import trio

from peer.config.net_settings import DiscoverySettings
from peer.core.messages import PeerId
from peer.core.routing.addresses import split_peer
from peer.core.routing.discovery import Source
from peer.core.routing.kademlia import DialableAddresses
from peer.core.routing.kademlia_records import NAMESPACE, PointerValidator, SwarmPointer, Validators
from peer.errors import NetError
from peer.identity import Identity, peer_id_of, verify
from peer.net.dht.dht import Dht, SwarmPointers
from peer.net.dht.settings import DhtSettings
from peer.net.discovery.mdns import STANDARD, Mdns, service_of
from peer.net.discovery.rendezvous import Rendezvous, RendezvousServer, namespace_of
from peer.net.transport import FaultLog, Transport

FIRST_SEARCH_S, LAST_SEARCH_S = 2.0, 60.0  # between two searches for members in the DHT, doubling
LINK_S = 2.0  # time for the first link to open, if a member is known
PATIENCE_S = 20.0  # a linked device waits up to this long before it uses the DHT, because many may start together
MAX_POINTS = 16

OnFound = Callable[[Source, Sequence[str]], bool]

log = structlog.get_logger()


@dataclass
class _Sources:
    """The DHT, mDNS and rendezvous clients for one discovery name."""

    pointers: SwarmPointers
    mdns: Mdns
    rendezvous: Rendezvous
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(frozen=True, kw_only=True)
class MemberView:
    """What discovery needs to know about the members."""

    is_linked: Callable[[PeerId], bool]
    """The DHT does not close the connection to a linked peer."""
    is_member: Callable[[PeerId], bool] = lambda _peer: False
    has_no_links: Callable[[], bool] = lambda: True
    relays: Callable[[], Mapping[PeerId, Sequence[str]]] = dict
    """Returns the members that relay, with their addresses."""


class Discovery:
    """The discovery sources that a daemon's settings enable.

    `on_found(source, addresses)` receives possible members and returns whether they are new.
    """

    def __init__(
        self,
        transport: Transport,
        identity: Identity,
        name: bytes,
        settings: DiscoverySettings,
        members: MemberView,
        *,
        ip_of: Callable[[PeerId], str | None] | None = None,
        on_found: OnFound = lambda _source, _addresses: False,
    ) -> None:
        self._transport = transport
        self._identity = identity
        self._settings = settings
        self._on_found = on_found
        self._members = members
        self._given: dict[PeerId, list[str]] = {}
        self._rng = rng = random.Random(f"{identity.peer_id}/dht")
        self.dht = Dht(
            transport,
            rng,
            DhtSettings(protocol=settings.dht_protocol),
            Validators({NAMESPACE: PointerValidator(peer_id_of, verify)}),
            ip_of=ip_of,
            is_in_use=members.is_linked,
            rest=self._rest,
        )
        self._fault_log = FaultLog("rendezvous_fault")
        self.meeting_point = RendezvousServer(
            transport, random.randbytes(8), self._fault_log, **({"ip_of": ip_of} if ip_of is not None else {})
        )
        self._nursery: trio.Nursery | None = None
        self._newest: tuple[bytes, int, int] | None = None
        self._by_name = {name: self._new_sources(name)}  # the current name first

    def _new_sources(self, name: bytes) -> _Sources:
        return _Sources(
            SwarmPointers(self.dht, self._identity, name),
            Mdns(
                self._identity.peer_id,
                service_of(name) if self._settings.mdns == "swarm" else STANDARD,
                random.Random(),  # unseeded, so that the mDNS name is unique and changes at each start
                addresses=self._transport.addresses,
                on_found=self._found_in_lan,
            ),
            Rendezvous(
                self._transport,
                self._identity,
                namespace_of(name),
                self._fault_log,
                points=self._meeting_points,
                addresses=self._transport.addresses,
                on_found=lambda peer, addresses: self._found("rendezvous", peer, addresses),
                sequence=time.time_ns,
            ),
        )

    @property
    def _present(self) -> _Sources:
        return next(iter(self._by_name.values()))

    def use_names(self, names: Sequence[bytes]) -> None:
        """Search and announce under these discovery names from now on. The first one is the current name."""
        if list(names) == list(self._by_name):
            return
        before, self._by_name = self._by_name, {}
        for name in names:
            known = before.pop(name, None)
            self._by_name[name] = known or self._new_sources(name)
            if known is None and self._nursery is not None:
                self._nursery.start_soon(self._follow, self._by_name[name])
        for gone in before.values():
            gone.scope.cancel()
        if self._newest is not None:
            self._present.pointers.announce(*self._newest)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. The transport must be running."""
        try:
            async with trio.open_nursery() as nursery:
                self.note_reach(is_public=False)
                if self._settings.dht:
                    await nursery.start(self.dht.run)
                self._nursery = nursery
                for sources in self._by_name.values():
                    nursery.start_soon(self._follow, sources)
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None  # `use_names` may still be called while the daemon stops

    async def _follow(self, sources: _Sources) -> None:
        with sources.scope:
            async with trio.open_nursery() as nursery:
                if self._settings.dht:
                    nursery.start_soon(self._use_dht, sources.pointers)
                if self._settings.mdns != "off":
                    nursery.start_soon(sources.mdns.run)
                if self._settings.rendezvous:
                    nursery.start_soon(sources.rendezvous.run)

    @property
    def faults(self) -> Counter[str]:
        """Protocol violations of other peers, by kind."""
        return self.dht.faults + self._fault_log.counts

    def note_reach(self, *, is_public: bool, is_relay: bool = False) -> None:
        """Update the sources after a change of this device's addresses, reachability or relay role."""
        self.dht.set_mode("server" if self._settings.serves_dht(is_reachable=is_public) else "client")
        self.dht.addresses_changed()
        self.meeting_point.set_serving(is_relay and self._settings.rendezvous)
        for sources in self._by_name.values():
            sources.mdns.addresses_changed()
            sources.rendezvous.hurry()

    # Members ---------------------------------------------------------------------------------------------------

    async def _use_dht(self, pointers: SwarmPointers) -> None:
        """Announce this device in the DHT, and search it for members."""
        await self.dht.wait_joined()
        await self._rest()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pointers.run)
            nursery.start_soon(self._search_dht, pointers)

    async def _rest(self) -> None:
        """Wait before using the DHT: briefly if there is no link, otherwise longer."""
        await trio.sleep(LINK_S)
        if not self._members.has_no_links():
            await trio.sleep(self._rng.uniform(0.5, 1.0) * PATIENCE_S)

    async def _search_dht(self, pointers: SwarmPointers) -> None:
        """Search the DHT for members. The pause doubles as long as no new member is found."""
        pause_s = FIRST_SEARCH_S
        while True:
            members = await pointers.members()
            news = [self._found("dht", one.peer, [f"{at}/p2p/{one.peer}" for at in one.addresses]) for one in members]
            pause_s = FIRST_SEARCH_S if any(news) else min(2 * pause_s, LAST_SEARCH_S)
            await trio.sleep(pause_s)

    def _found(self, source: Source, peer: PeerId, addresses: Sequence[str]) -> bool:
        """Pass the dialable addresses to `on_found`. Return whether they are new and belong to no known member."""
        given = [address for places in self._given.values() for address in places]
        useful = DialableAddresses(self._transport.addresses(), given).worth_dialing(addresses)
        if peer == self._transport.peer_id or not useful:
            return False
        return self._on_found(source, useful) and not self._members.is_member(peer)

    def _found_in_lan(self, peer: PeerId, addresses: Sequence[str]) -> None:
        if peer != self._transport.peer_id:
            self._on_found("mdns", addresses)

    def _meeting_points(self) -> dict[PeerId, Sequence[str]]:
        """Return the meeting points to try: relays, and bootstrap peers that are not members."""
        given = {peer: places for peer, places in self._given.items() if not self._members.is_member(peer)}
        points = {**given, **self._members.relays()}
        points.pop(self._transport.peer_id, None)
        return dict(list(points.items())[:MAX_POINTS])

    # The DHT ---------------------------------------------------------------------------------------------------

    def bootstrap(self, addresses: Iterable[str]) -> None:
        """Use these peers to join the DHT and as meeting points. Each call adds to the earlier ones."""
        addresses = list(addresses)
        self.dht.bootstrap(addresses)
        for address in addresses:
            peer = split_peer(address)[1]
            if peer is not None and (peer in self._given or len(self._given) < MAX_POINTS):
                self._given.setdefault(PeerId(peer), []).append(address)

    def announce(self, root: bytes, round: int, size_bytes: int) -> None:
        """Publish a pointer to this device's newest snapshot, in the background."""
        self._newest = root, round, size_bytes
        self._present.pointers.announce(root, round, size_bytes)

    async def newest_models(self, members: Iterable[PeerId] = ()) -> list[SwarmPointer]:
        """Return pointers to the swarm's newest models, the most credible first."""
        return await self._present.pointers.pointers(members)

    async def providers(self, digest: bytes, limit: int = 20) -> list[tuple[PeerId, tuple[str, ...]]]:
        """Return the peers that claim to have this file, with their addresses."""
        return await self._present.pointers.providers(digest, limit)

    def stop_providing(self, digest: bytes) -> None:
        """Stop announcing a file. Its existing DHT records expire by themselves."""
        self.dht.stop_providing(digest)

    async def provide(self, digest: bytes) -> bool:
        """Announce a file in the DHT. Return False if no server has the record yet, or if too many are provided."""
        try:
            return await self.dht.provide(digest)
        except NetError as error:
            log.warning("not_provided", error=str(error))
            return False
