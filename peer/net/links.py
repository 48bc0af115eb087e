"""All links of a daemon: at most one to each peer.

The owner names the peers that it wants (`set_wanted`), sends messages (`send`) and reads `events`. The events of one
peer are `LinkUp`, then `MessageReceived` in order, then `LinkDown`. The channel is bounded, and links stop reading
while it is full. So a peer that floods us only fills the window of its stream.

    dialer ── open_link ──┐
                          ├─▶ _greet ─▶ _establish ─▶ _serve ─▶ events
    remote ── _accept ────┘

A second link to the same peer has three possible causes:

- Both ends dialed at once. Both keep the link that the peer with the smaller id opened. The other link is drained and
  closed, and its queued frames move over. The owner gets no event.
- A better path exists (direct instead of relayed, TCP instead of QUIC). The initiator opens a new link with
  `MOVE_PROTOCOL`. Both ends send Goodbye on the old link and read it to its end before they use the new one. So
  messages stay in order, and the owner gets no event.
- Another daemon uses the same key. Either the remote has restarted and the old link is dead, or its folder was copied.
  `peer.core.membership.view` distinguishes the two. The copy sets `other_device`.

If the path of a link dies, the link ends and the dialer finds another path.
"""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import structlog
import trio

from peer.core.admission.rejections import (
    OTHER_CAUSES,
    PROTOCOL_VIOLATION,
    REJECTION_REASONS,
    SWARM_FULL,
    WRONG_VERSION,
)
from peer.core.membership.duplicate_key import (
    KEY_IN_USE,
    DuplicateKeyDetector,
    OtherDevice,
    is_other_instance,
    started_later,
)
from peer.core.messages import NOT_A_MEMBER, Goodbye, Hello, Message, PeerId
from peer.core.routing.addresses import scope_of, split_peer, subnet_of
from peer.core.routing.discovery import Source
from peer.core.wire import LinkMessage
from peer.errors import NetError
from peer.net.dialing import Bans, Dialer
from peer.net.link import (
    LINK_PROTOCOL,
    MOVE_PROTOCOL,
    MOVED,
    Greeting,
    GreetingError,
    Link,
    LinkSettings,
    OpenGreeting,
    encode_frame,
    greet,
    refuse,
)
from peer.net.transport import FaultLog, PathListener, Stream, Transport, is_better
from peer.release import PREVIOUS, numbers, version_in

# Reasons in a Goodbye
FULL = "full"
UNNEEDED = "unneeded"
DUPLICATE = "duplicate_link"
LEAVING = "leaving"

KNOWN_STAYS = 3  # times `stay_s` before a known member evicts a stranger; newcomers dial again within the difference
MAX_MOVES = 5  # attempts to move one link; a path on which all of them fail is no better than the old one


class LinkSlots:
    """Decides which link is evicted from a full table. It only reads `links`.

        needed     neighbours in the graph: never evicted, and may evict every link that is not needed
        others     further members that we chose: evicted only for a needed peer
        strangers  inbound links that we did not choose: evicted for both groups above, and for another stranger
                   after `stay_s`, which is long enough to learn the list of members

    So a bootstrap peer serves any number of newcomers, one after the other. Strangers from one public subnet (/24,
    /48) may fill only a share of the table. Beyond it they evict each other, so an attacker with rented addresses
    cannot take over the table. All relayed strangers count as one subnet.

    All members want a link to a relay, and dial again at once when they lose it. They wait longer than newcomers, or
    they would take each slot that becomes free.
    """

    def __init__(
        self,
        links: Mapping[PeerId, Link],
        dialer: Dialer,
        transport: Transport,
        settings: LinkSettings,
        ip_of: Callable[[PeerId], str | None],
    ) -> None:
        self._links = links
        self._dialer = dialer
        self._transport = transport
        self._settings = settings
        self._ip_of = ip_of

    def link_to_evict(self, peer: PeerId, *, is_known: bool) -> Link | None:
        """Return the link to evict for a new link to `peer`, or None if no link may be evicted."""
        if not self._dialer.is_wanted(peer):
            return next(iter(self.expired_links(self._strangers(), KNOWN_STAYS if is_known else 1)), None)
        spare = [link for link in self._links.values() if not self._dialer.is_wanted(link.peer)]
        if not spare and self._dialer.is_needed(peer):
            spare = [link for link in self._links.values() if not self._dialer.is_needed(link.peer)]
        return min(spare, key=_age, default=None)

    def _strangers(self) -> list[Link]:
        """Return the links of strangers, those of the largest subnet first."""
        strangers = [link for link in self._links.values() if self._is_stranger(link)]
        sizes = Counter(link.subnet for link in strangers if link.subnet)
        return sorted(strangers, key=lambda link: (-sizes[link.subnet], *_age(link)))

    def _is_stranger(self, link: Link) -> bool:
        return not link.initiated and not self._dialer.is_wanted(link.peer)

    def expired_links(self, links: list[Link], stays: int = 1) -> list[Link]:
        """Return the links that have been up for at least `stays` times `stay_s`."""
        return [link for link in links if trio.current_time() - link.up_since >= stays * self._settings.stay_s]

    def full_subnet(self, peer: PeerId, initiated: bool) -> list[Link] | None:
        """If `peer` is a stranger and its subnet has used up its share, return that subnet's links, oldest first."""
        subnet = self.subnet_of(peer)
        if initiated or not subnet or self._dialer.is_wanted(peer):
            return None
        crowd = [link for link in self._links.values() if link.subnet == subnet and self._is_stranger(link)]
        share = max(1, int(self._settings.max_links * self._settings.subnet_share))
        return sorted(crowd, key=_age) if len(crowd) >= share else None

    def subnet_of(self, peer: PeerId) -> str:
        """Return the group in which `peer` is counted: its public subnet, "relayed", or "" for none."""
        if self._transport.path(peer) == "relayed":
            return "relayed"
        ip = self._ip_of(peer)
        return subnet_of(ip) if ip is not None and scope_of(ip) == "public" else ""


def _age(link: Link) -> tuple[float, PeerId]:
    return (link.up_since, link.peer)


@dataclass(frozen=True, slots=True)
class LinkUp:
    """A link to `peer` is up. `initiated` means that we opened it."""

    peer: PeerId
    initiated: bool


@dataclass(frozen=True, slots=True)
class LinkDown:
    """The link to `peer` has ended."""

    peer: PeerId
    reason: str

    @property
    def has_broken(self) -> bool:
        """Whether the link ended without either end closing it on purpose."""
        return self.reason in ("broken", "closed", "silent", "stalled")


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message from `peer`. It is never a `Hello`, a `Goodbye` or a ping."""

    peer: PeerId
    message: LinkMessage


LinkEvent = LinkUp | LinkDown | MessageReceived


class Links:
    """The link table of one daemon. Call the other methods while `run` is running.

    `has_room_for(peer)` asks the table of members. `on_other_device()` is called when `other_device` is set, and
    `on_refusal()` when `refused_by` or `outdated` changes. Members with a release before `oldest_release` get no link.
    """

    def __init__(
        self,
        transport: Transport,
        greeting: Greeting | Hello,
        rng: random.Random,
        settings: LinkSettings | None = None,
        *,
        ip_of: Callable[[PeerId], str | None] = lambda peer: None,  # noqa: ARG005  # unknown
        key: DuplicateKeyDetector | None = None,
        has_room_for: Callable[[PeerId], bool] = lambda _peer: True,
        on_other_device: Callable[[], None] = lambda: None,
        on_refusal: Callable[[], None] = lambda: None,
        oldest_release: str = PREVIOUS,
    ) -> None:
        self.settings = settings or LinkSettings()
        self._transport = transport
        self._greeting = OpenGreeting(greeting) if isinstance(greeting, Hello) else greeting
        self._key = key
        self._ip_of = ip_of
        self.other_device: OtherDevice | None = None  # runs with our key, and started before us
        self.on_other_device = on_other_device
        self._links: dict[PeerId, Link] = {}
        self._opening: dict[PeerId, trio.Event] = {}
        self._bans = Bans()
        self._fault_log = FaultLog("link_fault")
        self._refusals = FaultLog("not_let_in")
        self.refused_by: dict[PeerId, str] = {}
        """Members that rejected our last greeting, with the reason: a key of `REJECTION_REASONS` or `OTHER_CAUSES`."""
        self.outdated: dict[PeerId, str] = {}  # the members that we reject, with their releases
        self._oldest_release = numbers(oldest_release)
        self.on_refusal = on_refusal
        self.has_room_for = has_room_for
        self._log = structlog.get_logger()
        self._send_event, self.events = trio.open_memory_channel[LinkEvent](self.settings.max_events)
        self._nursery: trio.Nursery | None = None
        self._is_leaving = False
        self._dialer = Dialer(transport, rng, self.settings, self)
        self.candidates = self._dialer.candidates  # peers that may be members
        self._slots = LinkSlots(self._links, self._dialer, transport, self.settings, ip_of)
        self.knows: Callable[[PeerId], bool] = lambda peer: False  # noqa: ARG005  # the owner's test for membership
        self.faults: Counter[str] = self._fault_log.counts  # protocol violations by kind
        self.path_listeners: list[PathListener] = []  # of others that share the transport, which takes only one

    # The owner's interface

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept, dial and serve links until cancelled. Then send Goodbye on all links within `goodbye_s`.

        The transport must run until this has returned.
        """
        async with trio.open_nursery() as outer:
            await outer.start(self._run_links)
            self._links_scope.shield = True  # so that links can send Goodbye after a cancellation
            self._transport.set_handler(LINK_PROTOCOL, self._accept)
            self._transport.set_handler(MOVE_PROTOCOL, partial(self._accept, moves=True))
            self._transport.set_path_listener(self._note_path)
            outer.start_soon(self._dialer.run)
            outer.start_soon(self._tidy)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(deadline=trio.current_time() + self.settings.goodbye_s, shield=True):
                    await self._leave()
                self._links_scope.cancel()

    def set_wanted(
        self, wanted: Mapping[PeerId, Sequence[str]], others: Mapping[PeerId, Sequence[str]] | None = None
    ) -> None:
        """Keep links to these peers, at the given addresses. `others` get only the slots that `wanted` leaves free.

        Links to strangers stay until their slots are needed.
        """
        self._dialer.set_wanted(wanted, others)

    def add_bootstrap(self, addresses: Iterable[str]) -> None:
        """Dial each address (with or without `/p2p/<id>`) until it gives a link, and again when no link is left."""
        self.add_addresses("bootstrap", addresses)

    def add_addresses(self, source: Source, addresses: Iterable[str]) -> bool:
        """Add addresses of possible members from `source`. Returns whether any is new.

        `peer.core.routing.discovery` decides when they are dialed.
        """
        places: dict[str, list[str]] = {}
        for address in addresses:
            places.setdefault(split_peer(address)[1] or address, []).append(address)
        news = [
            self._dialer.add_candidate(source, None if name == found[0] else PeerId(name), found)
            for name, found in places.items()
        ]
        return any(news)

    def add_members(self, members: Mapping[PeerId, Sequence[str]]) -> None:
        """Replace the members' addresses, which are dialed when no link is left."""
        self.candidates.forget("swarm", members)
        for peer, addresses in members.items():
            self._dialer.add_candidate("swarm", peer, addresses)

    def send(self, peer: PeerId, message: Message) -> bool:
        """Queue a message without blocking. Returns False if there is no link to `peer` or its queue is full.

        A message that is too long for a frame is our bug. It is logged and dropped, so that the daemon keeps running.
        """
        link = self._links.get(peer)
        try:
            return link is not None and link.outbox.put(encode_frame(message))
        except ValueError as error:
            self._log.error("message_too_long", peer=peer, kind=type(message).__name__, error=str(error))
            return False

    async def drop(self, peer: PeerId, reason: str, ban_s: float = 0.0) -> None:
        """Close the connection to a misbehaving peer, and ban it for `ban_s`."""
        if ban_s > 0:
            self.ban(peer, ban_s)
        link = self._links.get(peer)
        if link is not None:
            link.end(reason)
        await self._transport.disconnect(peer)

    def ban(self, peer: PeerId, ban_s: float) -> None:
        """Neither accept nor dial `peer` for `ban_s` seconds. An existing link stays."""
        until = trio.current_time() + ban_s
        self._bans.add(peer, until)
        self._dialer.avoid(peer, until)

    async def reach(self, peer: PeerId, addresses: Sequence[str]) -> bool:
        """Connect to a peer without opening a link. Returns False if it is banned or unreachable."""
        return not self.is_banned(peer) and await self._dialer.reach(peer, addresses)

    def is_banned(self, peer: PeerId) -> bool:
        return self._bans.until(peer, trio.current_time()) is not None

    def is_linked(self, peer: PeerId) -> bool:
        return peer in self._links

    def has_release_before(self, release: tuple[int, ...]) -> bool:
        """Return whether any linked member has an earlier release."""
        found = (version_in(link.hello.agent) for link in self._links.values())
        return any(one and numbers(one) < release for one in found)

    def is_relayed(self, peer: PeerId) -> bool:
        return self._transport.path(peer) == "relayed"

    def is_known(self, peer: PeerId) -> bool:
        """Return whether the owner knows `peer` as a member."""
        return self.knows(peer)

    def has_no_links(self) -> bool:
        """Return whether there is no link at all."""
        return not self._links

    def missing(self) -> list[PeerId]:
        """Return the wanted peers that have no link."""
        return [peer for peer in self._dialer.wanted() if peer not in self._links]

    def peers(self) -> Sequence[PeerId]:
        """Peers with a link, sorted."""
        return sorted(self._links)

    # Opening links

    async def _accept(self, stream: Stream, moves: bool = False) -> None:
        """Serve an inbound link stream. `moves` means that it replaces an existing link.

        The link's task runs in our nursery, so that it outlives the transport's handler.
        """
        if self._nursery is None or self._is_leaving:
            await refuse(stream, LEAVING, self.settings.goodbye_s)
        elif self.is_banned(stream.peer):
            await refuse(stream, PROTOCOL_VIOLATION, self.settings.goodbye_s)
            await self._transport.disconnect(stream.peer)
        else:
            link = await self._greet(stream, initiated=False, moves=moves)
            if link is not None:
                await link.over.wait()

    async def open_link(self, peer: PeerId) -> bool:
        """Open a link to a connected peer. Returns False if that fails.

        A concurrent call shares the result, because a second link would replace the first one.
        """
        if peer in self._opening:
            await self._opening[peer].wait()
            return self.is_linked(peer)
        self._opening[peer] = trio.Event()
        try:
            return await self._open_link(peer)
        finally:
            self._opening.pop(peer).set()

    async def _open_link(self, peer: PeerId) -> bool:
        try:
            with trio.fail_after(self.settings.request_s):
                stream = await self._transport.open_stream(peer, LINK_PROTOCOL)
        except NetError:
            return False
        except trio.TooSlowError:
            await self._transport.disconnect(peer)  # the path has died silently, and the next dial finds another
            return False
        return await self._greet(stream, initiated=True) is not None and self.is_linked(peer)

    async def _greet(self, stream: Stream, initiated: bool, moves: bool = False) -> Link | None:
        try:
            refusal = partial(self._check_hello, stream.peer, initiated)
            link = await greet(stream, self._greeting, initiated, self.settings, refusal, self._key)
        except GreetingError as error:
            await self._greeting_failed(stream.peer, initiated, error)
            return None
        assert self._nursery is not None
        reason = self._refusal(link.peer, initiated, link.hello)  # the table may have changed during the greeting
        if reason:
            link.say_goodbye(reason, drain_s=self.settings.handshake_s if reason == DUPLICATE else 0.0)
            self._nursery.start_soon(self._drain, link)
        else:
            link.ip = self._ip_of(link.peer) or ""
            self._establish(link, moves)
            self._nursery.start_soon(self._serve, link)
            self._path_has_changed(link.peer)  # it may have changed during the greeting
        return link

    async def _greeting_failed(self, peer: PeerId, initiated: bool, error: GreetingError) -> None:
        """Punish a violation, or record that the remote has rejected us."""
        self._check_goodbye(error.goodbye, peer)
        if error.fault:
            await self._punish(peer, error.fault)
        reason = error.reason
        is_ours = reason == WRONG_VERSION and not (error.is_remote or error.fault)
        if is_ours or not initiated:  # only the rejections of peers that we chose to dial count
            return
        is_refusal = reason == WRONG_VERSION or (reason in {*REJECTION_REASONS, *OTHER_CAUSES} and not error.fault)
        is_stranger = not error.fault and reason == NOT_A_MEMBER
        is_expected = is_stranger and self._dialer.is_expected(peer)
        if is_stranger and self._greeting.try_next_hello(peer, is_expected=is_expected):
            self._log.debug("greets_otherwise", peer=peer)
        elif is_refusal:
            self._note_refusal(peer, reason)
            if is_stranger and not is_expected:
                # It may be a member with older keys only, and it avoids us for `ban_s`. Let it dial first after that.
                self._dialer.avoid(peer, trio.current_time() + 2 * self.settings.ban_s)

    def _note_path(self, peer: PeerId) -> None:
        for listener in (self._path_has_changed, *self.path_listeners):
            listener(peer)

    def _path_has_changed(self, peer: PeerId) -> None:
        """Move the link to `peer` if we opened it and a better path exists."""
        if self._nursery is not None and not self._is_leaving and self._should_move(self._links.get(peer)):
            self._nursery.start_soon(self._move, self._links[peer])

    def _should_move(self, link: Link | None) -> bool:
        if link is None or link is not self._links.get(link.peer):
            return False
        return link.initiated and is_better(self._transport.path(link.peer), link.path)

    async def _move(self, link: Link) -> None:
        """Reopen the link on the better path. A new path may be unstable at first, so try several times."""
        for attempt in range(MAX_MOVES):
            try:
                with trio.fail_after(self.settings.request_s):
                    stream = await self._transport.open_stream(link.peer, MOVE_PROTOCOL)
            except NetError, trio.TooSlowError:
                stream = None
            if not self._should_move(link):
                if stream is not None:
                    await stream.reset()
                return
            if stream is not None and await self._greet(stream, initiated=True, moves=True) is not None:
                return
            await trio.sleep(self.settings.dial_backoff_s * 2.0**attempt)

    def _note_refusal(self, peer: PeerId, fault: str) -> None:
        self._refusals.note(fault, peer, why=REJECTION_REASONS.get(fault) or OTHER_CAUSES[fault])
        if len(self.refused_by) < self.settings.max_links and self.refused_by.get(peer) != fault:
            self.refused_by[peer] = fault
            self.on_refusal()

    async def _check_hello(self, peer: PeerId, initiated: bool, hello: Hello) -> Goodbye | None:
        """Return the Goodbye that rejects a member, or None. An outbound link always finds room."""
        if self._note_release(peer, version_in(hello.agent)):
            self._dialer.avoid(peer, trio.current_time() + self.settings.ban_s)  # it may be updated at any time
            return Goodbye(WRONG_VERSION)
        rival = self._links.get(peer)
        if rival is not None and is_other_instance(hello, rival.hello) and started_later(hello, than=rival.hello):
            answer = await rival.ask(hello)
            if answer:
                self._log.info("key_used_twice", peer=peer, older_at=rival.ip, newer_at=self._ip_of(peer))
                return Goodbye(KEY_IN_USE, rival.ip, rival.hello.since_ms, answer)
        reason = "" if initiated else self._refusal(peer, initiated, hello)
        return Goodbye(reason) if reason else None

    def _note_release(self, peer: PeerId, release: str) -> bool:
        """Update `outdated`, and return whether the member's release is too old."""
        is_outdated = bool(release) and numbers(release) < self._oldest_release
        before = self.outdated.pop(peer, None)
        if is_outdated and len(self.outdated) < self.settings.max_links:
            self.outdated[peer] = release
        if self.outdated.get(peer) != before:
            self.on_refusal()
        return is_outdated

    def _check_goodbye(self, goodbye: Goodbye, peer: PeerId) -> None:
        other = self._key.other_in(goodbye, peer) if self._key is not None else None
        if other is not None and self.other_device is None:
            self.other_device = other
            self.on_other_device()

    def _refusal(self, peer: PeerId, initiated: bool, hello: Hello) -> str:
        """Return the reason to reject a link to `peer`, or "" to accept it."""
        if self._is_leaving:
            return LEAVING
        if not self.has_room_for(peer):
            return SWARM_FULL
        rival = self._links.get(peer)
        if rival is not None and is_other_instance(hello, rival.hello):
            return ""  # the remote has restarted, and the old link will be replaced
        if rival is not None:
            return "" if rival.initiated == initiated or initiated == self._goes_first(peer) else DUPLICATE
        crowd = self._slots.full_subnet(peer, initiated)
        if crowd is not None:
            return "" if self._slots.expired_links(crowd) else FULL
        return "" if len(self._links) < self.settings.max_links or self._link_to_evict(peer) is not None else FULL

    def _link_to_evict(self, peer: PeerId) -> Link | None:
        return self._slots.link_to_evict(peer, is_known=self.knows(peer))

    def _goes_first(self, peer: PeerId) -> bool:
        return self._transport.peer_id < peer

    async def _tidy(self) -> None:
        """Close outbound links that are no longer wanted, once at least half of the wanted links are up.

        The graph of a growing swarm changes with every newcomer. Without this task, a device would stay linked to all
        its former neighbours. A remote that still wants the link opens a new one.
        """
        while True:
            await trio.sleep(self.settings.stay_s)
            num_up = sum(self._dialer.is_wanted(peer) for peer in self._links)
            if num_up and 2 * num_up >= self._dialer.num_wanted:
                unneeded = [link for link in self._links.values() if not self._dialer.is_wanted(link.peer)]
                for link in self._slots.expired_links([link for link in unneeded if link.initiated]):
                    link.say_goodbye(UNNEEDED)

    def _establish(self, link: Link, moves: bool) -> None:
        """Put a link that `_refusal` has accepted into the table, and evict or replace another link if necessary."""
        link.subnet = self._slots.subnet_of(link.peer)
        rival = self._links.get(link.peer)
        if rival is not None and moves and rival.initiated == link.initiated:
            rival.hand_over_to(link)
            link.predecessor = rival  # is read to its end first, so that messages stay in order
            rival.say_goodbye(MOVED, drain_s=self.settings.handshake_s)
            self._links[link.peer] = link
            self._log.info("link_moved", peer=link.peer, path=link.path)
            return
        if rival is None:
            crowd = self._slots.full_subnet(link.peer, link.initiated)
            if crowd is not None:
                self._slots.expired_links(crowd)[0].say_goodbye(FULL)
            elif len(self._links) >= self.settings.max_links and (last := self._link_to_evict(link.peer)) is not None:
                last.say_goodbye(FULL)
        elif rival.initiated == link.initiated or is_other_instance(link.hello, rival.hello):
            link.predecessor = rival
            rival.end("replaced")  # the remote has lost it, or it would not have opened another
        else:
            rival.hand_over_to(link)
            rival.say_goodbye(DUPLICATE, drain_s=self.settings.handshake_s)
        if self.refused_by.pop(link.peer, None) is not None:
            self.on_refusal()
        self._links[link.peer] = link
        self._log.info("link_up" if rival is None else "link_replaced", peer=link.peer, path=link.path)

    # Serving and ending links

    async def _run_links(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Open the nursery in which all links run."""
        with trio.CancelScope() as self._links_scope:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await trio.sleep_forever()

    async def _leave(self) -> None:
        self._is_leaving = True
        for link in self._links.values():
            link.say_goodbye(LEAVING)
        while self._links:
            await next(iter(self._links.values())).over.wait()

    async def _serve(self, link: Link) -> None:
        """Run one link, and emit its `LinkUp` and `LinkDown`."""
        try:
            await self._announce(link)
            await link.serve(self._receiver(link))
            await self._end(link)
        finally:
            if self._links.get(link.peer) is link:
                del self._links[link.peer]
            link.over.set()

    async def _drain(self, link: Link) -> None:
        """Run a rejected link until the messages that the remote had already sent have arrived."""
        try:
            await link.serve(self._receiver(link))
        finally:
            link.over.set()

    def _receiver(self, link: Link) -> Callable[[LinkMessage], Awaitable[None]]:
        async def receive(message: LinkMessage) -> None:
            if link.peer in self._links or link.replaced.is_set():
                await self._send_event.send(MessageReceived(link.peer, message))

        return receive

    async def _announce(self, link: Link) -> None:
        """Emit `LinkUp`, unless this link has taken over from one that the owner already knows."""
        if link.predecessor is not None:
            await link.predecessor.over.wait()
        if not link.announced.is_set():
            link.announced.set()
            await self._emit(LinkUp(link.peer, link.initiated))

    async def _end(self, link: Link) -> None:
        self._check_goodbye(link.goodbye, link.peer)
        if link.fault:
            await self._punish(link.peer, link.fault)
        elif link.reason == "silent" and not link.replaced.is_set():
            await self._transport.disconnect(link.peer)  # as in `open_link`
        if link.reason == f"goodbye:{DUPLICATE}":  # the remote finished the other link's greeting before us
            with trio.move_on_after(self.settings.handshake_s):
                await link.replaced.wait()
        if link.replaced.is_set():
            return
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
        self._log.info("link_down", peer=link.peer, reason=link.reason)
        await self._emit(LinkDown(link.peer, link.reason))
        self._dialer.link_is_down(link.peer)

    async def _emit(self, event: LinkUp | LinkDown) -> None:
        if not self._is_leaving:
            await self._send_event.send(event)

    async def _punish(self, peer: PeerId, fault: str) -> None:
        """Count a violation and close the connection. The kind of fault decides when the peer is dialed again."""
        self._fault_log.note(fault, peer)
        if fault in ("wrong_swarm", "wrong_version"):
            self._dialer.avoid(peer, trio.current_time() + self.settings.avoid_s)
        elif fault == NOT_A_MEMBER:  # it may be admitted at any time
            self._dialer.avoid(peer, trio.current_time() + self.settings.ban_s)
        elif fault != "stalled":
            self.ban(peer, self.settings.ban_s)
        await self._transport.disconnect(peer)
