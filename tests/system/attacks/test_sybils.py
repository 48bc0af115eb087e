"""Somebody makes a thousand keys, writes a thousand documents, and tries to have honest members thrown out."""

from peer.core.messages import Grants
from peer.identity import Identity
from tests.core.admission.people import FOUNDER, Member, chain, granted, person, rules

ANN, BOB, EVE = (person(name) for name in ("ann", "bob", "eve"))
NUM_SYBILS = 50


def sybils(policy: str, *admitted_by: Identity) -> list[Member]:
    """Documents that all want the honest members out, each with a chain of its own if somebody lets them in."""
    found = []
    for number in range(NUM_SYBILS):
        one = person(f"sybil {number}")
        grants: Grants = chain(*admitted_by, one) if admitted_by else ()
        found.append(Member(one, rules(policy), grants, {ANN.peer_id, BOB.peer_id}, allowed={one.peer_id: grants}))
    return found


def test_in_an_open_swarm_everybody_bans_for_itself() -> None:
    ann = Member(ANN, rules("open"), bans={EVE.peer_id})
    bob = Member(BOB, rules("open"))
    for reader in (ann, bob):
        reader.read(ann, bob, *sybils("open"))
    assert ann.policy.banned == {EVE.peer_id}
    assert bob.policy.banned == frozenset()
    bob.read(Member(FOUNDER, rules("open"), bans={EVE.peer_id}))
    assert bob.policy.banned == {EVE.peer_id}, "but the founder for all"


def test_a_ticket_for_any_number_of_devices_gives_no_votes() -> None:
    """It was posted where everybody reads."""
    honest = [Member(one, rules(), chain(FOUNDER, one)) for one in (ANN, BOB)]
    made_up = sybils("invite", FOUNDER)
    for member in made_up:
        grant = granted(FOUNDER, member.identity, invitation=b"posted", uses=0)
        member.allowed = {member.identity.peer_id: (grant,)}
    for member in honest:
        member.allowed = {member.identity.peer_id: member.grants}
    ruler = Member(FOUNDER, rules())
    ruler.read(*honest, *made_up)
    assert ruler.policy.banned == frozenset()


def test_who_made_them_is_banned_and_their_votes_go_with_it() -> None:
    """A member that may invite lets in whom it likes. One word of the founder must be enough to end that."""
    made_up = sybils("invite", FOUNDER, EVE)
    ruler = Member(FOUNDER, rules())
    ruler.read(*made_up)
    assert {ANN.peer_id, BOB.peer_id} <= ruler.policy.banned, "as long as the founder says nothing"
    ruler.bans = {EVE.peer_id}
    ruler.read(*made_up)
    assert ruler.policy.banned == {EVE.peer_id}
    assert ruler.policy.rejection_reason(ANN.public_key, chain(FOUNDER, ANN)) == ""
