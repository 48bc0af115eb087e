"""Publishes this device's addresses, and gives those of the members to the network."""

from itertools import islice

import trio

from peer.admission.service import AdmissionService
from peer.core.membership.view import MembershipCore
from peer.core.messages import PeerId
from peer.net.nat.reachability import Reachability
from peer.net.transport import Transport
from peer.node.access_control import AccessControl
from peer.node.discovery import Discovery
from peer.node.node import Node
from peer.store.address_book import MAX_MEMBERS, AddressBook

ADDRESS_BOOK_PAUSE_S = 2.0  # after a membership change, so that a starting swarm causes one write, not many


def relays_in(membership: MembershipCore) -> dict[PeerId, tuple[str, ...]]:
    """Return the members that relay, and their addresses."""
    members = membership.members()
    return {peer: members[peer].addresses for peer in members.relays()}


class AddressPublisher:
    """Publishes this device's addresses, and passes the members' addresses to the relay client and the address book."""

    def __init__(
        self,
        node: Node,
        transport: Transport,
        reach: Reachability | None,
        discovery: Discovery,
        access_control: AccessControl,
        admission: AdmissionService,
        address_book: AddressBook,
    ) -> None:
        self._node, self._transport, self._reach = node, transport, reach
        self._discovery, self._access_control, self._admission = discovery, access_control, admission
        self._address_book = address_book

    def publish_addresses(self) -> None:
        """Put the current addresses and relay role into this device's membership record."""
        membership, is_relay = self._node.membership, self._reach is not None and self._reach.is_relay
        addresses, published = tuple(self._transport.addresses()), membership.own_record.addresses
        if sorted(addresses) == sorted(published):
            addresses = published  # a new order alone is not worth a message to every member
        membership.update_own(addresses=addresses, relays=is_relay)
        self._node.flush()
        is_public = self._reach is not None and self._reach.judgement.verdict == "public"
        self._discovery.note_reach(is_public=is_public, is_relay=is_relay)
        self.update_discovery_names()

    def update_discovery_names(self, *, looks_back: bool = False) -> None:
        """Update the discovery names.

        Founders and relays also use former names, so that devices that were offline during a key change find them.
        With `looks_back`, a device without any link does the same.
        """
        membership = self._node.membership
        is_founder = membership.own_id in self._admission.policy.founders
        has_no_links = looks_back and not self._node.links.peers()
        include_old_keys = is_founder or has_no_links or membership.own_record.relays
        self._discovery.use_names(
            self._access_control.names(self._admission.now_s(), include_old_keys=include_old_keys)
        )

    async def follow_relays(self) -> None:
        """Keep the list of known relays up to date. This device relays only for members and invited newcomers."""
        if (reach := self._reach) is None:
            return
        node = self._node
        reach.may_relay_for = lambda peer: (
            peer in node.membership.members() or node.links.is_linked(peer) or self._admission.is_referred(peer)
        )
        while True:
            changed = node.view_changed
            reach.set_known_relays(relays_in(node.membership))
            await changed.wait()

    async def keep_address_book(self) -> None:
        """Save the members' addresses for the next start, until cancelled."""
        while True:
            membership = self._node.membership
            members = membership.members()
            reachable = (peer for peer in members if peer != membership.own_id and members[peer].addresses)
            others = {peer: members[peer].addresses for peer in islice(reachable, MAX_MEMBERS)}
            self._node.links.add_members(others)
            if others:  # if all members are offline, keep their last addresses
                await self._node.offload(self._address_book.write, others)
            await self._node.view_changed.wait()
            await trio.sleep(ADDRESS_BOOK_PAUSE_S)
