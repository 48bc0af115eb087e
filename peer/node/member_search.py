"""Finds members through the public network, if `discovery.public_network` is set (`peer.net.public`).

A member is *missing* if this device wants a link to it and has none, or if it counts as offline. The search reads the
member's note and dials the addresses once. It repeats that with growing pauses. It rests while a member relays for this
device, because the missing member finds that relay in our note.
"""

import random
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

import msgspec
import trio

from peer.admission.service import AdmissionService
from peer.config.peer_file import PeerFile
from peer.core.messages import PeerId
from peer.core.routing.addresses import split_peer
from peer.core.routing.rate_limits import PeerTokenBuckets
from peer.core.routing.reachability import ReachStatus
from peer.core.timers import Backoff, UniformSource
from peer.identity import peer_id_of, public_key_of
from peer.net.dialing import wait_for_punch
from peer.net.nat.reachability import Reachability, reach_status
from peer.net.public.dht import PublicDht, is_loopback_only
from peer.net.public.network import PublicNetwork
from peer.node.node import Node
from peer.quoting import short_id
from peer.state.schema import read
from peer.state.shared_state import SharedState
from peer.store.address_book import AddressBook

NODES_FILE = "public-nodes.json"
LOOK_S = 0.5
REMEMBER_S = 600.0
AGAIN = Backoff(2.0, 600.0)
MAX_AT_ONCE = 4
BURST, LOOKUP_S = 48, 30.0  # the budget over all members: this many lookups at once, then one in this time
MAX_SECRETS = 3
MAX_NAMED = 8


class LookupScheduler:
    """Decides which missing member to look up next. Those with the fewest attempts come first."""

    def __init__(self, rng: UniformSource) -> None:
        self._rng = rng
        self._due: dict[PeerId, tuple[int, float]] = {}  # (attempts, time of the next one)
        self._running: set[PeerId] = set()
        self._budget = PeerTokenBuckets(BURST, 1 / LOOKUP_S, 1)

    def start(self, missing: Iterable[PeerId], now: float) -> list[PeerId]:
        """Return the members to look up now. Report the end of each lookup with `end`."""
        self._due = {peer: self._due.get(peer) or (0, now + AGAIN.delay(0, self._rng)) for peer in missing}
        due = [peer for peer, (_, at) in self._due.items() if at <= now and peer not in self._running]
        first = sorted(due, key=lambda peer: self._due[peer][0])[: MAX_AT_ONCE - len(self._running)]
        started = [peer for peer in first if self._budget.take(PeerId(""), now)]
        self._running.update(started)
        return started

    def end(self, peer: PeerId, now: float) -> None:
        self._running.discard(peer)
        if peer in self._due:
            attempts = self._due[peer][0] + 1
            self._due[peer] = attempts, now + AGAIN.delay(attempts, self._rng)

    def hurry(self) -> None:
        """End all pauses, because this device has reconnected or moved."""
        self._due.clear()


class MemberSearch:
    """Connects a daemon to the public network. `secrets(now_s)` returns the secrets of notes, the current one first."""

    def __init__(
        self,
        peer: PeerFile,
        reach: Reachability,
        node: Node,
        state: SharedState,
        admission: AdmissionService,
        secrets: Callable[[float], Sequence[bytes]],
    ) -> None:
        self._peer, self._reach, self._node, self._state = peer, reach, node, state
        self._admission, self._secrets = admission, secrets
        self._rng = random.Random()  # unseeded, so that strangers cannot recognise the device by its choices
        self._network: PublicNetwork | None = None
        self._lookups = LookupScheduler(self._rng)
        self._named: set[PeerId] = set()  # by local files
        self._connecting: set[PeerId] = set()

    async def run(self, addresses: Collection[str], *, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled, or return if the public network is not used. `addresses` name known members."""
        self._named = {PeerId(peer) for _, peer in map(split_peer, addresses) if peer is not None}
        if not self._peer.discovery.public_network or is_loopback_only(self._peer.net.listen):
            task_status.started()
            return
        book = self._peer.store.folder / NODES_FILE
        dht = PublicDht(self._peer.discovery.public_nodes, self._rng, AddressBook(book).read())
        network = self._network = PublicNetwork(self._reach, dht, self._rng)
        async with trio.open_nursery() as nursery:
            await nursery.start(dht.run)
            nursery.start_soon(network.keep_observers)
            nursery.start_soon(network.keep_relay)
            nursery.start_soon(network.keep_notes, self._own_secrets)
            nursery.start_soon(_remember, dht, book)
            task_status.started()
            await self._search(dht, network, nursery)

    def _own_secrets(self) -> set[bytes]:
        return {self._secrets(self._admission.now_s())[0], *self._admission.ticket_secrets()}

    def _members(self) -> set[PeerId]:
        """Return all other members that this device knows, also offline ones."""
        authors = set(self._state.documents.authors()) - self._state.retention.departed()
        members = {*self._named, *self._node.membership.known(), *map(peer_id_of, authors)}
        return members - {self._node.membership.own_id, *self._admission.policy.banned}

    def _missing(self) -> list[PeerId]:
        links, membership = self._node.links, self._node.membership
        offline = [peer for peer in self._members() if not membership.is_alive(peer) and not links.is_linked(peer)]
        return [*links.missing(), *offline]

    async def _search(self, dht: PublicDht, network: PublicNetwork, nursery: trio.Nursery) -> None:
        before: object = None
        while True:
            await trio.sleep(LOOK_S)
            if (own := network.addresses()) and (own, self._reach.now.for_punching) != before:
                self._lookups.hurry()
            before = own, self._reach.now.for_punching
            for peer in self._lookups.start([] if network.has_member_relay else self._missing(), trio.current_time()):
                nursery.start_soon(self._look_up, peer, dht, network)

    async def _look_up(self, peer: PeerId, dht: PublicDht, network: PublicNetwork) -> None:
        """Read a member's note and dial it. A member that was offline during a ban still uses a former secret."""
        try:
            for secret in self._secrets(self._admission.now_s())[:MAX_SECRETS]:
                for member, ways in (await dht.read(secret, peer)).items():
                    await network.wait_until_observed()
                    await self._link(member, ways)
                if self._node.links.is_linked(peer):
                    return
        finally:
            self._lookups.end(peer, trio.current_time())

    async def _link(self, peer: PeerId, ways: Sequence[str]) -> None:
        links, transport = self._node.links, self._reach.transport
        if peer == transport.peer_id or links.is_linked(peer):
            return
        self._connecting.add(peer)
        try:
            await wait_for_punch(transport, peer)  # the member may have opened a circuit to us already
            if await links.reach(peer, [f"{way}/p2p/{peer}" for way in ways]) and not links.is_linked(peer):
                await links.open_link(peer)
        finally:
            self._connecting.discard(peer)

    def status(self) -> ReachStatus:
        """Return how others reach this device, and which members it cannot reach."""
        failed = set(self._reach.transport.swarm.limited.failed(trio.current_time()))
        return msgspec.structs.replace(
            reach_status(self._reach),
            public_network="off" if self._network is None else self._network.state,
            connecting=self._names(self._connecting - failed),
            no_direct_path=self._names(failed and failed & self._members()),
        )

    def _names(self, peers: Iterable[PeerId]) -> tuple[str, ...]:
        return tuple(sorted(map(self._name, peers))[:MAX_NAMED])

    def _name(self, peer: PeerId) -> str:
        text = self._state.documents.entries(public_key_of(peer)).get(("member", "name"))
        return (text and str(read("member", "name", text))) or short_id(peer)


async def _remember(dht: PublicDht, path: Path) -> None:
    """Save the nodes that answer, so that only the first start contacts the well-known nodes."""
    book, pause_s = AddressBook(path), 5.0
    while True:
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, REMEMBER_S)
        if dht.nodes:
            await trio.to_thread.run_sync(book.write, {PeerId(str(split_peer(one)[1])): [one] for one in dht.nodes})
