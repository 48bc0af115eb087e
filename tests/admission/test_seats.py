"""A full swarm rejects newcomers without using their ticket, and a founder can change its limit."""

import pytest
import trio

from peer.admission.register import JOINED, NAME
from peer.admission.seats import RESERVED_S
from peer.admission.settings import RoundPace
from peer.errors import ConfigError, JoinRejectedError
from peer.identity import Identity
from peer.state.member_report import CAPABILITIES
from peer.state.schema import as_text

from .house import FOUNDER
from .test_service import ANN, BOB, CAT, Street

LIMIT = "limits.max_members"
TRAINING = RoundPace(100, 1.0, counts_rounds=True)


def publishes(street: Street, member: Identity, name: str, capabilities: tuple[str, ...] = CAPABILITIES) -> None:
    facts = {JOINED: as_text(1), NAME: as_text(name), ("member", "capabilities"): as_text(capabilities)}
    street.table.documents.setdefault(member.public_key, {}).update(facts)


async def full_street(nursery: trio.Nursery, admission: str = "invite") -> Street:
    street = Street(nursery, admission, max_members=2)
    await street.opens(FOUNDER)
    if admission == "allow-list":
        for guest in (ANN, BOB):
            await street.table.desks[FOUNDER.public_key].allow(guest.peer_id)
    street.moves_in(ANN, (await street.joins(ANN, street.ticket())).grants).introduce()
    publishes(street, FOUNDER, "founder")
    publishes(street, ANN, "ann")
    return street


@pytest.mark.parametrize("admission", ["invite", "allow-list", "open"])
async def test_the_same_ticket_works_after_the_limit_is_raised(nursery: trio.Nursery, admission: str) -> None:
    street = await full_street(nursery, admission)
    ticket = street.ticket()
    for only_looks in (True, False):
        with pytest.raises(JoinRejectedError, match=r"is full.* 2 members.*swarm set limits.max_members"):
            await street.visits(BOB, ticket, only_looks=only_looks)
    await street.joins(ANN, street.ticket())  # a member may repeat its request
    written = await street.table.desks[FOUNDER.public_key].settings.set({LIMIT: 3}, TRAINING)
    assert written.revision.from_round == 0
    await street.joins(BOB if admission == "allow-list" else CAT, ticket)


async def test_an_offline_member_keeps_its_seat_in_a_private_swarm_only(nursery: trio.Nursery) -> None:
    private, public = await full_street(nursery), await full_street(nursery, "open")
    del private.records[ANN.peer_id], public.records[ANN.peer_id]
    assert await private.refusal(BOB, private.ticket()) == "swarm_full"
    await private.joins(ANN, private.ticket())
    await public.joins(BOB, public.ticket())


@pytest.mark.parametrize("how", ["left", "banned"])
async def test_a_former_member_has_no_seat(nursery: trio.Nursery, how: str) -> None:
    street = await full_street(nursery)
    del street.records[ANN.peer_id]
    if how == "left":
        del street.table.documents[ANN.public_key][JOINED]
    else:
        await street.table.desks[FOUNDER.public_key].ban(ANN.peer_id, "", with_invited=False)
    await street.joins(BOB, street.ticket())


async def test_a_newcomer_that_has_not_started_keeps_its_seat_for_a_while(
    nursery: trio.Nursery, autojump_clock: object
) -> None:
    street = Street(nursery, max_members=2)
    await street.opens(FOUNDER)
    ticket = street.ticket(uses=0)
    await street.visits(CAT, ticket, only_looks=True)
    await street.joins(ANN, ticket)
    assert await street.refusal(BOB, ticket) == "swarm_full"
    await trio.sleep(RESERVED_S)
    await street.joins(BOB, ticket)


async def test_the_limit_never_drops_below_the_members(nursery: trio.Nursery) -> None:
    street = await full_street(nursery)
    settings = street.table.desks[FOUNDER.public_key].settings
    await settings.set({LIMIT: 3}, TRAINING)
    await street.joins(BOB, street.ticket())
    with pytest.raises(ConfigError, match="has 3 members"):
        await settings.set({LIMIT: 2}, TRAINING)
    with pytest.raises(ConfigError, match="has 3 members"):
        await settings.undo(TRAINING)
