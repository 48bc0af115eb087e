"""A node as the daemon has it, with what tests of all kinds agree on."""

from typing import Any

from peer.core.membership.view import MembershipCore
from peer.net.content.protocol import TransferDeadlines
from peer.net.links import Links
from peer.net.transport import Transport, inline
from peer.node.node import Node
from peer.store.content import ContentStore
from topology.families import registry as families


def new_node(
    transport: Transport,
    links: Links,
    membership: MembershipCore,
    store: ContentStore,
    family: str = "complete",
    params: dict[str, Any] | None = None,
    seed: int = 1,
) -> Node:
    return Node(
        transport=transport,
        links=links,
        pace=TransferDeadlines(stall_s=5.0),
        membership=membership,
        family=families.build(family, params or {}),
        seed=seed,
        store=store,
        on_incarnation_behind=lambda seen: membership.update_own(incarnation=seen + 1),
        offload=inline,
    )
