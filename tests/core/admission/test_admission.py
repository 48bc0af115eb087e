"""Chains of grants, tickets, discovery keys, and the explanations of faults."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.admission.tickets import member_addresses
from peer.core.admission.discovery_keys import (
    MAX_KEYS,
    OLD_KEY_ANNOUNCE_S,
    DiscoveryKey,
    announced_keys,
    with_current_key,
)
from peer.core.admission.grants import chain_rejection, may_invite
from peer.core.admission.messages import MemberAddress
from peer.core.admission.rejections import OTHER_CAUSES, REJECTION_REASONS, explain_rejection
from peer.core.admission.ticket import PREFIX, Ticket, TicketError, read_ticket, ticket_text
from peer.core.messages import Grants, PeerId
from peer.identity import Identity, verify
from tests.wording import mentions

from .people import FOUNDER, SWARM, chain, granted, invitation, person, rules

ANN, BOB, CAT, DAN, EVE = (person(name) for name in ("ann", "bob", "cat", "dan", "eve"))


def fault(member: Identity, grants: Grants, *, members_invite: bool = False) -> str:
    return chain_rejection(rules(members_invite=members_invite), member.public_key, grants, verify)


def test_chains_that_hold() -> None:
    assert fault(FOUNDER, ()) == ""
    assert fault(ANN, chain(FOUNDER, ANN, may_invite=False)) == ""
    assert fault(DAN, chain(FOUNDER, ANN, BOB, CAT, DAN)) == ""
    assert fault(BOB, chain(FOUNDER, ANN, BOB, may_invite=False), members_invite=True) == ""


def changed(grants: Grants, place: int, **changes: object) -> Grants:
    return (*grants[:place], msgspec.structs.replace(grants[place], **changes), *grants[place + 1 :])


@pytest.mark.parametrize(
    ("member", "grants", "expected"),
    [
        (ANN, (), "not_invited"),
        (EVE, chain(FOUNDER, ANN, BOB, CAT, DAN, EVE), "chain_too_long"),
        (EVE, chain(FOUNDER, ANN), "broken_chain"),  # somebody else's
        (EVE, chain(EVE, EVE), "broken_chain"),  # her own founder
        (EVE, (*chain(FOUNDER, ANN), *chain(BOB, EVE)), "broken_chain"),
        (BOB, chain(FOUNDER, ANN, BOB, may_invite=False), "issuer_may_not_invite"),
        (EVE, changed(chain(FOUNDER, ANN), 0, member=EVE.public_key), "bad_signature"),
        (BOB, changed(chain(FOUNDER, ANN, BOB, may_invite=False), 0, may_invite=True), "bad_signature"),
        (ANN, changed(chain(FOUNDER, ANN), 0, uses=5), "bad_signature"),
        (ANN, changed(chain(FOUNDER, ANN), 0, signature=b""), "bad_signature"),
        (ANN, changed(chain(FOUNDER, ANN), 0, issuer=b"\xff" * 32), "broken_chain"),
    ],
)
def test_chains_that_do_not_hold(member: Identity, grants: Grants, expected: str) -> None:
    assert fault(member, grants) == expected


def test_a_grant_holds_in_one_swarm_only() -> None:
    grants = chain(FOUNDER, ANN)
    elsewhere = rules()
    moved = type(elsewhere)(b"t" * 32, elsewhere.policy, elsewhere.founder)
    assert chain_rejection(moved, ANN.public_key, grants, verify) == "bad_signature"
    assert SWARM not in msgspec.msgpack.encode(grants)


def test_who_may_invite() -> None:
    plain, deep = chain(FOUNDER, ANN, may_invite=False), chain(FOUNDER, ANN, BOB, CAT, DAN)
    assert may_invite(rules(), FOUNDER.public_key, ())
    assert not may_invite(rules(), ANN.public_key, plain)
    assert may_invite(rules(members_invite=True), ANN.public_key, plain)
    assert may_invite(rules(), ANN.public_key, (granted(FOUNDER, ANN, may_invite=True),))
    assert not may_invite(rules(members_invite=True), DAN.public_key, deep), "nobody below could be a member"


# A ticket survives being copied, and says so when it did not.

KEY = person("key of an invitation")
PLACES = (MemberAddress(FOUNDER.public_key, ("/ip4/192.0.2.1/tcp/4001",)),)
TICKET = Ticket(SWARM, "digits", PLACES, invitation(FOUNDER, KEY), KEY.seed)
TEXT = ticket_text(TICKET)


def test_ticket_survives_encoding_and_line_breaks() -> None:
    assert read_ticket(TEXT) == TICKET
    assert read_ticket(TEXT.upper()) == TICKET, "as a QR code has it"
    assert read_ticket(f"  {TEXT[:50]}\n   {TEXT[50:]}\r\n") == TICKET, "as a mail has it"
    assert len(TEXT) < 600


def test_members_with_long_addresses_leave_a_ticket_readable() -> None:
    long = tuple(chr(0x10000 + number) * 256 for number in range(8))
    members = {person(f"member {number}").peer_id: (*long, "/ip4/192.0.2.1/tcp/4001") for number in range(8)}
    ticket = Ticket(SWARM, "digits", member_addresses(members), invitation(FOUNDER, KEY), KEY.seed)
    assert read_ticket(ticket_text(ticket)) == ticket
    assert {place.addresses for place in ticket.places} == {("/ip4/192.0.2.1/tcp/4001",)}


@settings(max_examples=200)
@given(place=st.integers(0, len(TEXT) - 1), character=st.sampled_from("abcdefghijklmnopqrstuvwxyz0123456789-"))
def test_a_slip_is_found(place: int, character: str) -> None:
    slipped = TEXT[:place] + character + TEXT[place + 1 :]
    if slipped != TEXT:
        with pytest.raises(TicketError):
            read_ticket(slipped)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("", "not a ticket … murmur1"),
        ("12D3KooW", "not a ticket … murmur1"),
        (PREFIX, "the ticket is damaged"),
        (TEXT[:-1], "the ticket is"),
        (TEXT[:-8], "the ticket is damaged"),
        (TEXT + "a" * 8, "the ticket is damaged"),
        (TEXT[:20] + TEXT[21] + TEXT[20] + TEXT[22:], "the ticket is damaged"),
        (TEXT[:20] + "1" + TEXT[21:], "character 21 … invalid"),
        (TEXT.replace(PREFIX, "murmur2"), "another version"),
        (PREFIX + "a" * 10_000, "too long"),
    ],
)
def test_what_is_wrong_is_said_without_quoting_it(text: str, line: str) -> None:
    with pytest.raises(TicketError) as caught:
        read_ticket(text)
    assert mentions(str(caught.value), line)
    assert TEXT[20:40] not in str(caught.value)


def test_the_secret_does_not_show() -> None:
    assert "hidden" in repr(TICKET)
    assert str(KEY.seed) not in repr(TICKET)


# Which discovery keys a member keeps, and by which it can be found.

FIRST = b"0" * 32


def test_the_first_key_is_kept_and_leads_to_founders_and_relays_for_good() -> None:
    """Version 0.1.0 knows no other."""
    keys = (DiscoveryKey(FIRST),)
    assert announced_keys(keys, 0, include_old_keys=True) == (FIRST,)
    newer = [bytes([number]) * 32 for number in range(1, 2 * MAX_KEYS)]
    for number, key in enumerate(newer):
        keys = with_current_key(keys, key, number * OLD_KEY_ANNOUNCE_S)
    assert len(keys) == MAX_KEYS
    now_s = keys[0].since_s + OLD_KEY_ANNOUNCE_S - 1
    assert announced_keys(keys, now_s, include_old_keys=True) == (newer[-1], newer[-2], FIRST)
    assert announced_keys(keys, now_s + 1, include_old_keys=True) == (newer[-1], FIRST)
    assert announced_keys(keys, now_s, include_old_keys=False) == (newer[-1],)


# Whoever is refused reads why, and what to do.


@pytest.mark.parametrize("fault", [*REJECTION_REASONS, *OTHER_CAUSES])
def test_every_refusal_has_a_cause_and_a_next_step(fault: str) -> None:
    says, do = explain_rejection(fault, PeerId("12D3KooWann"), "/home/ann/birds")
    assert {**REJECTION_REASONS, **OTHER_CAUSES}[fault] in says
    assert "`murmuration " in do or "Install" in do
    assert says.endswith(".")
    assert do.endswith(".")


def test_a_key_that_told_two_stories_is_replaced() -> None:
    _, do = explain_rejection("told_two_stories", PeerId("12D3KooWann"), "/home/ann/birds")
    assert "`murmuration join TICKET /home/ann/birds --new-key`" in do
