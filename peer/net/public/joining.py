"""A newcomer's request to join from behind a router: at the ticket's addresses, and through the public network."""

import random
import re
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import structlog
import trio

from peer.core.admission.messages import MemberAddress
from peer.core.admission.ticket import Ticket
from peer.core.routing.addresses import first_hop, websocket_of
from peer.core.timers import Backoff
from peer.errors import JoinRejectedError, MurmurationError, NetError, UnavailableError
from peer.identity import Identity, peer_id_of, public_key_of
from peer.net.admission.joining import STARTING_S, Admitted, NoDirectPathError, ask_to_join
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.reachability import Reachability, ReachConfig
from peer.net.public.dht import PublicDht, is_loopback_only
from peer.net.public.network import PublicNetwork
from peer.net.websocket.transport import WebSocketConfig

HEAD_START_S = 1.0  # for the ticket's addresses, so that a newcomer in the same LAN contacts no stranger
SEARCH_S = 90.0  # the member may have started a moment ago, and a lookup can take half a minute
SILENT_S = 20.0  # after this time, a public network that does not answer ends the search
CALLED_S = 90.0  # a member that dials us needs a restart, or its next attempt
AGAIN = Backoff(2.0, 16.0)

log = structlog.get_logger()


async def request_admission(
    identity: Identity,
    ticket: Ticket,
    on_progress: Callable[[str], None],
    *,
    listen: Sequence[str] = (),
    public_nodes: Sequence[str] | None = None,
    websockets: WebSocketConfig | None = None,
    only_looks: bool = False,
    waits: bool = True,
) -> Admitted:
    """Run a transport for `ask_to_join`, which explains the result and the errors.

    With `listen`, it punches holes like a daemon. `public_nodes` is None unless the user has agreed to the public
    network. Raises `ConfigError` if it cannot listen.

    A member behind a proxy cannot be dialed. It can dial a newcomer that listens on a WebSocket, and then admits it.
    """
    uses_public = public_nodes is not None and bool(ticket.public and ticket.places) and not is_loopback_only(listen)
    outcomes: dict[bool, Admitted | MurmurationError] = {}  # by whether the public network was used
    websockets = websockets or WebSocketConfig()
    announced = [f"{first_hop(address)}/p2p/{identity.peer_id}" for address in websockets.announced]

    async def ask(places: Sequence[MemberAddress], *, waits: bool = False) -> Admitted:
        reach.transport.swarm.limited.addresses_changed()  # no long pauses, because the search is short
        named = msgspec.structs.replace(ticket, places=tuple(places))
        transport = reach.transport
        own = next(filter(websocket_of, (*announced, *transport.addresses())), None)
        patience_s = STARTING_S if own is None else CALLED_S

        def advise() -> None:
            if own is not None:
                on_progress(f"if that member can only dial out, add {own} to its swarm.bootstrap, and restart it")

        return await ask_to_join(
            transport,
            identity,
            named,
            on_progress,
            only_looks=only_looks,
            patience_s=patience_s if waits else 0.0,
            obstacle_to=transport.websockets.obstacle_to,
            on_retry=advise,
        )

    async def attempt(is_public: bool) -> None:
        try:
            if is_public:
                outcomes[True] = await _search(reach, ticket, public_nodes or (), on_progress, ask)
            else:
                outcomes[False] = await ask(ticket.places, waits=waits and not uses_public)
        except MurmurationError as error:
            outcomes[is_public] = error  # the nursery would wrap it in a group
        if _is_final(outcomes[is_public]) or len(outcomes) > uses_public:
            nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            reach = await _start_transport(nursery, identity, listen, websockets)
            for is_public in {False, uses_public}:
                nursery.start_soon(attempt, is_public)
    except* MurmurationError as group:  # from `_start_transport`
        outcomes[False] = next(error for error in group.exceptions if isinstance(error, MurmurationError))
    outcome = next(filter(_is_final, outcomes.values()), outcomes[max(outcomes)])
    if isinstance(outcome, MurmurationError):
        raise outcome
    return outcome


async def _start_transport(
    nursery: trio.Nursery, identity: Identity, listen: Sequence[str], websockets: WebSocketConfig
) -> Reachability:
    """Listen on the device's ports, which its router may forward. If a daemon has them, as in `move`, use free ones."""
    transport = Libp2pTransport(identity.seed, listen, websockets=websockets)
    try:
        await nursery.start(transport.run)
    except UnavailableError:
        free = [re.sub(r"/(tcp|udp)/\d+", r"/\1/0", one) for one in listen if not websocket_of(one)]
        transport = Libp2pTransport(identity.seed, free, websockets=websockets)
        await nursery.start(transport.run)
    reach = Reachability(transport, ReachConfig(relay="never", maps_ports=False, asks_others=False), random.Random())
    if listen:
        await nursery.start(reach.run)
    return reach


def _is_final(outcome: Admitted | MurmurationError) -> bool:
    """Return whether another way to the members cannot change this outcome."""
    return outcome.kind != "not_here" if isinstance(outcome, JoinRejectedError) else isinstance(outcome, Admitted)


async def _search(
    reach: Reachability,
    ticket: Ticket,
    nodes: Sequence[str],
    on_progress: Callable[[str], None],
    ask: Callable[[Sequence[MemberAddress]], Awaitable[Admitted]],
) -> Admitted:
    """Read the note of the ticket's first member, and request admission at its addresses."""
    await trio.sleep(HEAD_START_S)
    on_progress("connecting through the public network")
    dht = PublicDht(nodes, random.Random())
    network = PublicNetwork(reach, dht, random.Random())
    outcome: Admitted | MurmurationError
    async with trio.open_nursery() as nursery:
        await nursery.start(dht.run)
        nursery.start_soon(network.keep_observers)
        try:
            outcome = await _ask_at_note(dht, network, ticket, ask)
        except MurmurationError as error:
            outcome = error
        nursery.cancel_scope.cancel()
    if isinstance(outcome, MurmurationError):
        raise outcome
    return outcome


async def _ask_at_note(
    dht: PublicDht,
    network: PublicNetwork,
    ticket: Ticket,
    ask: Callable[[Sequence[MemberAddress]], Awaitable[Admitted]],
) -> Admitted:
    assert ticket.public is not None
    began, attempt = trio.current_time(), 0
    failure = NetError(
        "the member that made the ticket was not found in the public network; is its daemon running, and is the ticket "
        "still valid?"
    )
    while trio.current_time() < began + (SILENT_S if dht.is_silent else SEARCH_S):
        found = await dht.read(ticket.public.secret or ticket.swarm, peer_id_of(ticket.places[0].member))
        if found:
            await network.wait_until_observed()
            try:
                return await ask([MemberAddress(public_key_of(member), tuple(ways)) for member, ways in found.items()])
            except NoDirectPathError as error:
                if network.is_symmetric:
                    raise
                failure = error  # the member punches again within a minute
            except NetError as error:  # the note may be from the member's previous run
                log.debug("note_leads_nowhere", error=str(error))
                if not isinstance(failure, NoDirectPathError):
                    failure = NetError("the member that made the ticket does not answer; is its daemon running?")
        await trio.sleep(AGAIN.delay(attempt, random.Random()))
        attempt += 1
    if dht.is_silent:
        raise NetError(
            "the public network does not answer, so a firewall may block it. Let a machine with a public address join "
            "the swarm, and ask for a new ticket"
        )
    raise failure
