"""Waits until no other device uses this device's key."""

import random
from collections.abc import Callable, Sequence

import trio

from peer.core.membership.duplicate_key import DuplicateKeyDetector, OtherDevice
from peer.core.messages import PeerId
from peer.core.routing.addresses import split_peer
from peer.net.link import Greeting
from peer.net.links import Links
from peer.net.transport import Transport

LOOK_S = 60.0  # between two checks whether the key is free
GREETING_S = 15.0  # for one check: we dial a member, and it contacts the other device
FREE_CHECKS_NEEDED = 5  # consecutive checks that must find the key free
MAX_ASKED = 8  # members per check


async def until_key_is_free(
    fresh_transport: Callable[[], Transport],
    greeting: Greeting,
    fresh_key: Callable[[], DuplicateKeyDetector],
    other: OtherDevice,
    addresses: Sequence[str],
    rng: random.Random,
) -> None:
    """Wait until the `other` device, which runs with the same key, is gone. `addresses` are those of members.

    Each check greets members over a transport that does not listen. It claims to be the newest start of this key, and
    offers to give way. Several consecutive checks must succeed, so that an original that restarts keeps its key.
    """
    places: dict[PeerId, list[str]] = {}
    for address in addresses:
        if (peer := split_peer(address)[1]) is not None:
            places.setdefault(PeerId(peer), []).append(address)
    # The member that reported the other device goes first.
    asked = dict(sorted(places.items(), key=lambda place: place[0] != other.told_by)[:MAX_ASKED])
    num_free = 0
    while num_free < FREE_CHECKS_NEEDED:
        await trio.sleep(LOOK_S)
        transport = fresh_transport()
        key_in_use = trio.Event()
        links = Links(transport, greeting, rng, key=fresh_key(), on_other_device=key_in_use.set)
        is_free = await _is_key_free(transport, links, asked, key_in_use)
        if is_free is not None:
            num_free = num_free + 1 if is_free else 0


async def _is_key_free(
    transport: Transport, links: Links, members: dict[PeerId, list[str]], key_in_use: trio.Event
) -> bool | None:
    """Greet members and return whether the key is free, or None if no member answers."""
    links.add_bootstrap([address for addresses in members.values() for address in addresses])
    links.set_wanted(members)
    async with trio.open_nursery() as outer:
        await outer.start(transport.run)
        async with trio.open_nursery() as inner:
            await inner.start(links.run)
            inner.start_soon(_discard_events, links)
            with trio.move_on_after(GREETING_S):
                await key_in_use.wait()
            is_linked = not links.has_no_links()
            inner.cancel_scope.cancel()
        outer.cancel_scope.cancel()
    return False if links.other_device is not None else is_linked or None


async def _discard_events(links: Links) -> None:
    async for _ in links.events:
        pass
