"""Decides which peers to dial and when.

`Dialer` runs one task per wanted peer. One further task dials candidates (possible members), a few at a time, in the
order that `peer.core.routing.discovery` chooses. `DialRace` dials one peer at all its addresses.

While a peer is reached through a relay, its direct addresses are retried at growing intervals, because routers restart
and devices move. While it is reached over QUIC or a proxy, its TCP addresses are retried in the same way. A limited
circuit gives no link: the dial succeeds only if a hole is punched.

A peer that is only wanted as an extra link is dialed after `NEWS_S`. While many peers join, the choice changes with
each of them, and without this delay every device would link to every other. A device without links does not wait.
"""

import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from peer.core.messages import PeerId
from peer.core.routing.addresses import is_circuit, is_name, is_quic, is_websocket, split_peer
from peer.core.routing.discovery import FALLBACK_SOURCES, NEWS_S, PERMANENT_SOURCES, Candidate, Candidates, Source
from peer.core.routing.relaying import PUNCH_S
from peer.core.timers import Backoff
from peer.errors import NetError
from peer.net.link import LinkSettings
from peer.net.transport import Transport, is_better, realm

if TYPE_CHECKING:
    from peer.net.links import Links

MAX_ENTRIES = 1024  # bans; the oldest is dropped, and other limits stop a stranger that keeps making keys


class Bans:
    """A bounded table of banned peers, with the time at which each ban ends."""

    def __init__(self) -> None:
        self._until: OrderedDict[PeerId, float] = OrderedDict()

    def add(self, peer: PeerId, until: float) -> None:
        """Ban `peer` until that time, or until the end of an earlier, longer ban."""
        self._until[peer] = max(until, self._until.pop(peer, until))
        if len(self._until) > MAX_ENTRIES:
            self._until.popitem(last=False)

    def until(self, peer: PeerId, now: float) -> float | None:
        """Return the end of the ban, None when there is none."""
        until = self._until.get(peer)
        if until is not None and until <= now:
            del self._until[peer]
            return None
        return until


STAGGER_S = 0.25  # RFC 8305, §8: the recommended Connection Attempt Delay
HEAD_START_S = 0.5  # two round trips of a long path for TCP and the first half of the handshake
TCP_HEAD_START_S = 1.0  # five round trips of TCP, Noise and yamux at 200 ms
ANSWERED_S = 5.0  # for handshakes; a proxy that accepts connections for a dead peer delays us no longer than this
MAX_DIALS = 64  # attempts under way at once, over all peers; each costs a socket

PUNCH_LOOK_S = 0.05

Attempt = Callable[[str], Awaitable[bool]]


def is_usable(transport: Transport, peer: PeerId) -> bool:
    """Return whether `peer` is connected on a path that carries models."""
    return is_better(transport.path(peer), "limited")


async def wait_for_punch(transport: Transport, peer: PeerId) -> bool:
    """Wait while a punch may replace a limited circuit. Returns whether the path to `peer` is usable."""
    with trio.move_on_after(PUNCH_S):
        while transport.path(peer) == "limited":  # noqa: ASYNC110  # the path listener belongs to `Links`
            await trio.sleep(PUNCH_LOOK_S)
    return is_usable(transport, peer)


class DialRace:
    """Dials one peer at all its addresses, by Happy Eyeballs [RFC 8305, §5]. The first connection cancels the rest.

    - The next attempt starts when the previous one has failed, or has run for `STAGGER_S`.
    - WebSockets come after plain TCP, which is faster and needs no proxy.
    - QUIC starts when all TCP addresses have failed, or after `TCP_HEAD_START_S`. Its shorter handshake would otherwise
      win on every long path, but TCP transfers models faster.
    - Relays start when all direct addresses have failed, or after `HEAD_START_S`, because a circuit uses another peer's
      bandwidth.
    - An address that has answered gets `ANSWERED_S` for its handshakes, because a busy device is no faster on a second
      connection. Without this rule, thirty devices that start together double each other's load.

    `attempt(address)` returns whether it has connected. `has_answered()` returns whether direct handshakes are running.
    """

    def __init__(
        self, attempt: Attempt, limiter: trio.CapacityLimiter, has_answered: Callable[[], bool] = lambda: False
    ) -> None:
        self._attempt = attempt
        self._limiter = limiter
        self._has_answered = has_answered
        self._is_won = False

    async def run(self, addresses: Sequence[str]) -> bool:
        """Return True with the first connection, False when every attempt has failed."""
        addresses = sorted(addresses, key=is_websocket)
        direct = [address for address in addresses if not is_circuit(address)]
        relayed = [address for address in addresses if is_circuit(address)]
        async with trio.open_nursery() as nursery:
            direct_is_over = trio.Event()
            nursery.start_soon(self._run_direct, direct, direct_is_over, nursery.cancel_scope)
            await self._give_time(direct_is_over, HEAD_START_S)
            await self._run_in_turn(relayed, trio.Event(), nursery.cancel_scope)
        return self._is_won

    async def _run_direct(self, addresses: Sequence[str], is_over: trio.Event, race: trio.CancelScope) -> None:
        tcp = [address for address in addresses if not is_quic(address)]
        tcp_is_over = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_in_turn, tcp, tcp_is_over, race)
            await self._give_time(tcp_is_over, TCP_HEAD_START_S)
            await self._run_in_turn([address for address in addresses if is_quic(address)], trio.Event(), race)
        is_over.set()

    async def _run_in_turn(self, addresses: Sequence[str], is_over: trio.Event, race: trio.CancelScope) -> None:
        async with trio.open_nursery() as nursery:
            for address in addresses:
                has_failed = trio.Event()
                nursery.start_soon(self._try, address, has_failed, race)
                await self._give_time(has_failed, STAGGER_S)
        is_over.set()

    async def _give_time(self, is_over: trio.Event, head_start_s: float) -> None:
        """Wait for the running attempts during their head start, or longer if handshakes are running."""
        with trio.move_on_after(head_start_s):
            await is_over.wait()
        if not is_over.is_set() and self._has_answered():
            with trio.move_on_after(ANSWERED_S):
                await is_over.wait()

    async def _try(self, address: str, has_failed: trio.Event, race: trio.CancelScope) -> None:
        async with self._limiter:
            if await self._attempt(address):
                self._is_won = True
                race.cancel()
        has_failed.set()


MAX_CALLS = 16  # candidates dialed at once, so that stale addresses do not delay a live one
CALL_STAGGER_S = 0.1  # between two dials; an early answer makes most of the others unnecessary
IMPROVE = Backoff(base_s=10.0, cap_s=600.0)  # between attempts to find a better path; each costs a few packets


class _Target:
    """The addresses of a wanted peer, and an event that wakes its task early."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)
        self.is_wanted = True
        self._wakeup = trio.Event()

    def wake(self) -> None:
        self._wakeup.set()

    async def wait(self, at_most_s: float = float("inf")) -> None:
        with trio.move_on_after(at_most_s):
            await self._wakeup.wait()
        self._wakeup = trio.Event()


class Dialer:
    """Keeps dialing every peer that is wanted and has no link."""

    def __init__(self, transport: Transport, rng: random.Random, settings: LinkSettings, links: Links) -> None:
        self._transport = transport
        self._rng = rng
        self._settings = settings
        self._links = links
        self._backoff = Backoff(settings.dial_backoff_s, settings.dial_backoff_max_s)
        self._wanted: dict[PeerId, _Target] = {}
        self._needed: frozenset[PeerId] = frozenset()
        self.candidates = Candidates(
            transport.peer_id, self._backoff, rng, is_known=links.is_known, is_linked=links.is_linked
        )
        self._candidate_news = trio.Event()
        self._avoided = Bans()
        self._limiter = trio.CapacityLimiter(MAX_DIALS)
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for peer, target in self._wanted.items():
                    nursery.start_soon(self._keep, peer, target)
                await self._dial_candidates(nursery)
        finally:
            self._nursery = None  # `set_wanted` is still called while the daemon shuts down

    def set_wanted(
        self, wanted: Mapping[PeerId, Sequence[str]], others: Mapping[PeerId, Sequence[str]] | None = None
    ) -> None:
        """Replace the wanted peers and their addresses. `wanted` peers are *needed*, so they may evict `others`."""
        newly_needed, self._needed = wanted.keys() - self._needed, frozenset(wanted)
        for peer in newly_needed & self._wanted.keys():
            self._wanted[peer].wake()
        wanted = {**(others or {}), **wanted}
        for peer in [peer for peer in self._wanted if peer not in wanted]:
            target = self._wanted.pop(peer)
            target.is_wanted = False
            target.wake()
        for peer in sorted(wanted):
            if peer != self._transport.peer_id:
                self._want(peer, list(wanted[peer]))

    def _want(self, peer: PeerId, addresses: list[str]) -> None:
        target = self._wanted.get(peer)
        if target is None:
            target = self._wanted[peer] = _Target(addresses)
            if self._nursery is not None:
                self._nursery.start_soon(self._keep, peer, target)
        elif target.addresses != addresses:
            target.addresses = addresses
            target.wake()

    def add_candidate(self, source: Source, peer: PeerId | None, addresses: Iterable[str]) -> bool:
        """Add the addresses of a possible member. Returns whether that is new information."""
        is_news = self.candidates.add(source, peer, addresses, trio.current_time())
        if is_news:
            self._candidate_news.set()
        return is_news

    def wanted(self) -> list[PeerId]:
        return list(self._wanted)

    def is_wanted(self, peer: PeerId) -> bool:
        return peer in self._wanted

    def is_expected(self, peer: PeerId) -> bool:
        """Return whether the operator or a member has named `peer`, and not only strangers."""
        named = {source for one in self.candidates if one.peer == peer for source in one.named}
        return self.is_wanted(peer) or not named.isdisjoint(PERMANENT_SOURCES | FALLBACK_SOURCES)

    @property
    def num_wanted(self) -> int:
        return len(self._wanted)

    def is_needed(self, peer: PeerId) -> bool:
        """Return whether `peer` keeps its link even in a full table."""
        return peer in self._needed

    def avoid(self, peer: PeerId, until: float) -> None:
        """Do not dial `peer` before that time."""
        self._avoided.add(peer, until)

    def link_is_down(self, peer: PeerId) -> None:
        """Allow a new dial to `peer`, and to all candidates if this was the last link."""
        if peer in self._wanted:
            self._wanted[peer].wake()
        self.candidates.link_is_down(peer, trio.current_time(), self._settings.keepalive_s)
        self._candidate_news.set()

    async def _keep(self, peer: PeerId, target: _Target) -> None:
        """Keep a link to `peer` while it is wanted."""
        await self._delay_extra_link(peer, target)
        if self._transport.peer_id > peer:
            # Usually both ends want the link at the same time, so the one with the smaller id dials first.
            await target.wait(self._backoff.delay(0, self._rng))
        attempt = 0
        while target.is_wanted:
            wait_s = self._avoided_s(peer)
            if wait_s == 0.0:
                if await self._try(peer, target):
                    attempt = await self._watch_link(peer, target, attempt)
                wait_s = self._backoff.delay(attempt, self._rng)
                attempt += 1
            await target.wait(wait_s)

    async def _delay_extra_link(self, peer: PeerId, target: _Target) -> None:
        """Wait for `NEWS_S`, unless `peer` is needed or linked, or there is no link at all."""
        until = trio.current_time() + NEWS_S
        while target.is_wanted and not self.is_needed(peer) and not self._links.is_linked(peer):
            left_s = until - trio.current_time()
            if left_s <= 0.0 or self._links.has_no_links():
                return
            await target.wait(left_s)

    async def _watch_link(self, peer: PeerId, target: _Target, attempt: int) -> int:
        """Wait while the link is up, and look for a better path meanwhile. Returns the new count of attempts."""
        up_since = trio.current_time()
        num_looks = 0
        while self._links.is_linked(peer) and target.is_wanted:
            has_slow_path = self._has_slow_path(peer)
            await target.wait(IMPROVE.delay(num_looks, self._rng) if has_slow_path else float("inf"))
            if has_slow_path and self._links.is_linked(peer) and target.is_wanted:
                num_looks += 1
                await self._improve(peer, target)
        lived_s = trio.current_time() - up_since
        return 0 if lived_s >= self._settings.keepalive_s else attempt  # a short-lived link counts as a failure

    async def _dial_candidates(self, nursery: trio.Nursery) -> None:
        limiter = trio.CapacityLimiter(MAX_CALLS)
        while True:
            self._candidate_news = trio.Event()
            has_no_links = self._links.has_no_links()
            if limiter.available_tokens == 0:
                due = None
            elif (candidate := self.candidates.next_dial(trio.current_time(), has_no_links=has_no_links)) is not None:
                await limiter.acquire_on_behalf_of(candidate)
                nursery.start_soon(self._call, candidate, limiter)
                await trio.sleep(CALL_STAGGER_S)
                continue
            else:
                due = self.candidates.get_timer(has_no_links=has_no_links)
            with trio.move_on_at(due if due is not None else float("inf")):
                await self._candidate_news.wait()

    async def _call(self, candidate: Candidate, limiter: trio.CapacityLimiter) -> None:
        """Dial a candidate once at all its addresses, and open a link."""
        try:
            peer = await self._reach(candidate)
            avoided_s = self._avoided_s(peer) if peer is not None else 0.0
            if avoided_s:
                self.candidates.postpone(candidate, trio.current_time() + avoided_s)
            elif peer is not None and await self._link(peer):
                self.candidates.linked(candidate, peer, trio.current_time())
            else:
                self.candidates.failed(candidate, trio.current_time())
        finally:
            limiter.release_on_behalf_of(candidate)
            self._candidate_news.set()

    async def _reach(self, candidate: Candidate) -> PeerId | None:
        peer = candidate.peer
        if peer is None:
            return await self._dial(candidate.addresses[0])
        return peer if await self.reach(peer, candidate.addresses) else None

    async def reach(self, peer: PeerId, addresses: Sequence[str]) -> bool:
        """Connect to a peer unless it is connected. Returns False if it is unreachable."""
        return self._is_connected(peer) or await self._race(peer, addresses)

    def _is_connected(self, peer: PeerId) -> bool:
        return peer in self._transport.connected_peers() and is_usable(self._transport, peer)

    def _avoided_s(self, peer: PeerId) -> float:
        now = trio.current_time()
        until = self._avoided.until(peer, now)
        return 0.0 if until is None else until - now

    async def _try(self, peer: PeerId, target: _Target) -> bool:
        is_reached = self._links.is_linked(peer) or await self._reach_target(peer, target)
        return is_reached and await self._link(peer)

    async def _reach_target(self, peer: PeerId, target: _Target) -> bool:
        """Connect to a peer at its addresses, including those that arrive during the dial.

        A peer that has just started publishes its direct addresses first, and its relay addresses seconds later.
        """
        if self._is_connected(peer):
            return True
        outcomes: list[bool] = []

        async def reach(addresses: Sequence[str]) -> None:
            outcomes.append(await self.reach(peer, addresses))
            target.wake()

        tried: dict[str, None] = {}
        num_begun = 0
        async with trio.open_nursery() as nursery:
            while target.is_wanted and not any(outcomes):
                if fresh := [address for address in target.addresses if address not in tried]:
                    tried.update(dict.fromkeys(fresh))
                    num_begun += 1
                    nursery.start_soon(reach, fresh)
                elif len(outcomes) == num_begun:
                    break
                await target.wait()
            nursery.cancel_scope.cancel()
        return any(outcomes)

    async def _improve(self, peer: PeerId, target: _Target) -> None:
        """Dial the addresses that offer a better path. `Links` then moves the link."""
        if self._has_slow_path(peer):
            direct = [address for address in target.addresses if not is_circuit(address)]
            if self._transport.path(peer) != "relayed":
                direct = [address for address in direct if not is_quic(address)]
            await self._race(peer, direct)

    def _has_slow_path(self, peer: PeerId) -> bool:
        return self._transport.path(peer) in ("relayed", "quic", "proxied")

    async def _race(self, peer: PeerId, addresses: Sequence[str]) -> bool:
        """Dial a peer at its addresses, skipping those that end in another peer's id."""
        is_behind = self._has_slow_path(peer) or any(map(is_circuit, addresses))

        async def attempt(address: str) -> bool:
            is_connected = await self._dial(address, is_fresh=is_behind) is not None
            return is_connected and await wait_for_punch(self._transport, peer)

        named = [(place, name) for place, name in map(split_peer, self._allowed(addresses)) if name in (None, peer)]
        race = DialRace(attempt, self._limiter, has_answered=partial(self._transport.has_answered, peer))
        return await race.run([f"{place}/p2p/{peer}" for place, _ in named])

    def _allowed(self, addresses: Sequence[str]) -> list[str]:
        """Return the addresses that are safe to dial. Those from the operator or from mDNS always are.

        Without this filter, a member could aim our connections at devices in our LAN or at local programs.
        """
        given = {address for one in self.candidates for address in one.named.get("bootstrap", ())}
        lan = {address for one in self.candidates for address in one.named.get("mdns", ())}
        near = realm(self._transport.addresses(), given)
        allowed = given | lan
        return [one for one in addresses if one in allowed or is_name(one) or near.is_worth_dialing(one)]

    async def _link(self, peer: PeerId) -> bool:
        return self._links.is_linked(peer) or await self._links.open_link(peer)

    async def _dial(self, address: str, *, is_fresh: bool = False) -> PeerId | None:
        try:
            with trio.fail_after(self._settings.request_s):
                return await self._transport.dial(address, is_fresh=is_fresh)
        except NetError, trio.TooSlowError:
            return None
