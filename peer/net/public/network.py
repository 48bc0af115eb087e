"""This device in the public network: its outside address, its reservation at a relay, and its notes.

Public nodes are run by volunteers, so every activity has a budget:

    observers     3 connections, which show the outside address and dial back
    reservation   1, and none while this device is reachable without a NAT, or through a member
    notes         1 per secret and day; after a change of address 3 at once, then 1 in 10 minutes

Public circuits appear only in notes. Members that have not agreed to the public network never learn of them.
"""

import random
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

import structlog
import trio

from peer.core.messages import PeerId
from peer.core.routing.addresses import scope_of, split_circuit, split_peer
from peer.core.routing.kademlia import ip_of
from peer.core.routing.rate_limits import PeerTokenBuckets
from peer.core.routing.reachability import PublicState
from peer.core.timers import Backoff
from peer.errors import NetError
from peer.net.nat.reachability import Reachability
from peer.net.public.dht import PublicDht
from peer.net.public.notes import day_of

LOOK_S = 0.5
OBSERVERS = 3  # two networks must confirm an address, and one node may be wrong
OBSERVE_AGAIN_S = 30.0
OBSERVED_S = 10.0  # a punch waits this long for the outside address
MAX_CANDIDATES = 16
RESERVE_S = 60.0  # for one set of candidates
FULL_S = 300.0  # before the next set
SILENT_S = 5.0
REWRITES, REWRITE_S = 3, 600.0
WRITE_AGAIN = Backoff(5.0, 600.0)

log = structlog.get_logger()


class PublicNetwork:
    """Makes the transport of `reach` reachable through the public network. `dht` must run. `clock` is Unix time."""

    def __init__(
        self, reach: Reachability, dht: PublicDht, rng: random.Random, clock: Callable[[], float] = time.time
    ) -> None:
        self._reach, self._transport, self._dht = reach, reach.transport, dht
        self._rng, self._clock = rng, clock
        self._observers: list[str] = []
        self._is_full = False
        self._transport.dials_fresh = True

    @property
    def has_member_relay(self) -> bool:
        """Whether a member relays for this device. One with a private address does not count."""
        return bool(self._member_circuits())

    @property
    def is_symmetric(self) -> bool:
        """Whether our router maps each connection to another port, so that most punches fail."""
        return self._reach.known().nat == "symmetric"

    @property
    def state(self) -> PublicState:
        if not self._needs_relay():
            return "idle"
        if self._transport.public_reservations.addresses():
            return "ready"
        return "silent" if self._dht.is_silent else "full" if self._is_full else "joining"

    def addresses(self) -> list[str]:
        """Return the addresses for a note. A member that relays for us is named too, because it can be dialed."""
        public = sorted(self._reach.known().public, key=lambda address: ("/tcp/" not in address, address))[:2]
        if circuits := self._member_circuits():
            return [*public[:1], split_circuit(circuits[0])[0], split_peer(circuits[0])[0]]
        if not self._needs_relay():
            return public
        reserved = self._transport.public_reservations.addresses()
        return [*public[:1], *(split_peer(address)[0] for address in reserved)]

    def _member_circuits(self) -> list[str]:
        return [one for one in self._transport.reservations.addresses() if scope_of(ip_of(one) or "") != "private"]

    def _needs_relay(self) -> bool:
        """Behind a NAT, dial-backs do not prove that strangers can connect (`plan_reachability`)."""
        is_reachable = self._reach.judgement.verdict == "public" and not self._reach.now.is_behind_nat
        return not is_reachable and not self.has_member_relay

    # The outside address

    async def keep_observers(self) -> None:
        """Stay connected to a few nodes from the listening port, unless a member relays. Runs until cancelled."""
        observe_at = trio.current_time()
        while True:
            if self.has_member_relay:
                observers, self._observers = self._observers, []
                await self._disconnect(observers)
            elif trio.current_time() >= observe_at and sum(map(self._is_connected, self._observers)) < OBSERVERS - 1:
                await self._dial_observers()
                observe_at = trio.current_time() + (OBSERVE_AGAIN_S if self._observers else SILENT_S)
            await trio.sleep(LOOK_S)

    async def _dial_observers(self) -> None:
        """Dial the former observers again, and fill the gaps with other nodes."""

        async def dial(address: str) -> None:
            with suppress(NetError):
                await self._transport.dial_from_listener(address)

        for is_retry in (True, False):
            if not is_retry and len(self._observers) < OBSERVERS:
                others = [one for one in await self._dht.random_nodes() if one not in self._observers]
                self._observers += others[: OBSERVERS - len(self._observers)]
            async with trio.open_nursery() as nursery:
                for address in self._observers:
                    nursery.start_soon(dial, address)
            self._observers = list(filter(self._is_connected, self._observers))

    async def wait_until_observed(self) -> None:
        """Wait until the observers have reported the outside address, which a punch needs."""
        with trio.move_on_after(OBSERVED_S):
            while self._reach.known().nat == "unknown" and not self.has_member_relay:  # noqa: ASYNC110  # no event
                await trio.sleep(LOOK_S / 5)

    def _is_connected(self, address: str) -> bool:
        return self._transport.path(_peer_of(address)) is not None

    async def _disconnect(self, addresses: Iterable[str]) -> None:
        """Close the connections to these nodes, except to relays and observers."""
        transport = self._transport
        in_use = {*transport.public_reservations.relays(), *transport.reservations.relays()}
        for peer in {*map(_peer_of, addresses)} - in_use - {*map(_peer_of, self._observers)}:
            await transport.disconnect(peer)

    # The relay

    async def keep_relay(self) -> None:
        """Keep a reservation at one public relay while it is needed. Runs until cancelled."""
        while True:
            if not self._needs_relay():
                self._is_full = False
                await trio.sleep(LOOK_S)
            elif not (candidates := (await self._dht.random_nodes())[:MAX_CANDIDATES]):
                await trio.sleep(SILENT_S)
            elif not await self._reserve_at(candidates) and self._needs_relay():
                self._is_full = True
                log.info("public_relays_full", num_asked=len(candidates))
                await trio.sleep(FULL_S)

    async def _reserve_at(self, candidates: list[str]) -> bool:
        """Use these relays until none has been held for `RESERVE_S`. Returns whether one has granted a reservation."""
        reservations = self._transport.public_reservations
        reservations.set_candidates(candidates)
        held: Collection[PeerId] = ()
        give_up_at = trio.current_time() + RESERVE_S
        while self._needs_relay() and trio.current_time() < give_up_at:
            await trio.sleep(LOOK_S)
            if relays := reservations.relays():
                give_up_at, self._is_full = trio.current_time() + RESERVE_S, False
                if relays != held:
                    held = relays
                    log.info("public_relay", peer=relays[0])
                    await self._disconnect(candidates)
        reservations.set_candidates(())
        await self._disconnect(candidates)
        return bool(held)

    # Notes

    async def keep_notes(self, secrets: Callable[[], Collection[bytes]]) -> None:
        """Keep a note with our addresses under each of the secrets. Runs until cancelled."""
        own = self._transport.peer_id
        written: dict[bytes, tuple[int, list[str]]] = {}
        allowed: list[str] = []  # the newest addresses that the budget has admitted
        budget = PeerTokenBuckets(REWRITES, 1 / REWRITE_S, 1)
        num_failures = 0

        async def write(secret: bytes, content: tuple[int, list[str]]) -> None:
            if await self._dht.write(secret, own, content[1]):
                written[secret] = content
                log.info("note_written", addresses=content[1])

        while True:
            await trio.sleep(WRITE_AGAIN.delay(num_failures - 1, self._rng) if num_failures else LOOK_S)
            if (addresses := self.addresses()) and addresses != allowed and budget.take(own, trio.current_time()):
                allowed = addresses
            content, wanted = (day_of(self._clock()), allowed), secrets() if allowed else ()
            async with trio.open_nursery() as nursery:
                for secret in wanted:
                    if written.get(secret) != content:
                        nursery.start_soon(write, secret, content)
            num_failures = 0 if all(written.get(secret) == content for secret in wanted) else num_failures + 1


def _peer_of(address: str) -> PeerId:
    return PeerId(str(split_peer(address)[1]))
