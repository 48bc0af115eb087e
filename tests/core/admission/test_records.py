"""The membership knows only who belongs to the swarm, and blames nobody for knowing others still."""

import random

from peer.core.membership.view import BadRecord, MembershipConfig, MembershipCore, MembershipEvent, ViewChanged
from peer.core.messages import PeerId, PeerRecord, Records
from peer.identity import Identity, is_authentic, peer_id_of, signed, verify

from .people import FOUNDER, SWARM, Member, chain, person, rules

ANN, BOB = person("ann"), person("bob")


def core_of(member: Member) -> MembershipCore:
    core = MembershipCore(
        MembershipConfig(SWARM),
        PeerRecord(member.identity.public_key, SWARM, 1, 0),
        own_id=member.identity.peer_id,
        sign=member.identity.sign,
        verify=verify,
        author_of=lambda record: peer_id_of(record.author) if is_authentic(record) else None,
        peer_id_of=peer_id_of,
        rng=random.Random(1),
        now=0.0,
    )
    core.rejection_reason = lambda record: member.policy.rejection_reason(record.author, record.grants)
    return core


def hears(core: MembershipCore, who: Identity, *path: Identity) -> list[MembershipEvent]:
    """Tell a core the record of `who`, admitted by way of `path`; return what it makes of it."""
    grants = chain(FOUNDER, *path, who) if path or who is ANN else ()
    record = signed(who, PeerRecord(who.public_key, SWARM, 1, 1, grants=grants))
    core.receive_message(Records((record,)), PeerId("somebody"), 1.0)
    events = []
    while (event := core.next_event()) is not None:
        events.append(event)
    return events


def test_strangers_are_not_taken_in_and_who_speaks_of_them_is_not_blamed() -> None:
    core = core_of(Member(FOUNDER, rules()))
    hears(core, ANN)
    assert not [event for event in hears(core, BOB) if isinstance(event, BadRecord)]
    assert set(core.members()) == {FOUNDER.peer_id, ANN.peer_id}


def test_a_banned_member_goes_and_does_not_come_back() -> None:
    founder = Member(FOUNDER, rules())
    core = core_of(founder)
    hears(core, ANN)
    hears(core, BOB, ANN)
    assert core.evict_rejected() == []
    founder.bans = {ANN.peer_id}
    founder.read()
    assert core.evict_rejected() == sorted([ANN.peer_id, BOB.peer_id]), "and whom it invited"
    assert core.next_event() == ViewChanged()
    assert set(core.members()) == {FOUNDER.peer_id}
    hears(core, ANN)
    assert set(core.members()) == {FOUNDER.peer_id}
    for now in range(60):  # whatever was on its way to them
        core.handle_timer(float(now))
        core.messages_to_send(float(now))
