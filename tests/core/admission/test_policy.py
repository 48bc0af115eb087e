"""All members judge alike once they have read the same, whatever happened in between."""

import itertools
from itertools import permutations
from typing import Any

import pytest

from peer.core.admission.founders import Elector, FounderVotes, founders_of
from peer.core.admission.grants import grant_fingerprint, proof_text
from peer.core.admission.messages import JoinRequest
from peer.core.admission.policy import SHORT_BYTES, effective_bans
from peer.core.messages import PeerId
from peer.identity import Identity

from .people import FOUNDER, SWARM, Member, chain, granted, invitation, person, rules

ANN, BOB, CAT, DAN, EVE = (person(name) for name in ("ann", "bob", "cat", "dan", "eve"))
KEY = person("key of an invitation")


def new_founder(policy: str = "invite") -> Member:
    return Member(FOUNDER, rules(policy))


def gatekeeper(identity: Identity) -> Member:
    return Member(identity, rules(), grants=(granted(FOUNDER, identity, may_invite=True),))


def test_an_open_swarm_takes_everybody_but_the_banned() -> None:
    member = Member(ANN, rules("open"))
    assert member.policy.rejection_reason(EVE.public_key) == ""
    member.read(liars=(EVE.peer_id,))
    assert member.policy.rejection_reason(EVE.public_key) == "banned"


def test_two_members_admit_at_once_during_a_partition() -> None:
    """Both give out the last place. All who have read both documents let in the same one, in whatever order."""
    one, other = gatekeeper(ANN), gatekeeper(BOB)
    ticket = invitation(FOUNDER, KEY, uses=2)
    grants = {
        CAT: one.knocked(CAT, ticket, KEY, at=10).grants,
        DAN: one.knocked(DAN, ticket, KEY, at=30).grants,
        EVE: other.knocked(EVE, ticket, KEY, at=20).grants,
    }
    assert all(grants.values())
    one.read()
    assert one.faults(grants) == {CAT.peer_id: "", DAN.peer_id: "", EVE.peer_id: ""}
    judgements = []
    for documents in itertools.permutations([one, other, new_founder()]):
        reader = documents[0]
        reader.read(*documents[1:])
        judgements.append(reader.faults(grants))
    assert judgements == [{CAT.peer_id: "", DAN.peer_id: "used_up", EVE.peer_id: ""}] * 6


def test_whoever_came_by_one_that_came_too_late_goes_too() -> None:
    late = granted(FOUNDER, DAN, 9, may_invite=True, invitation=b"i", uses=1)
    reader = new_founder()
    reader.admitted = {(b"i", CAT.peer_id): 5, (b"i", DAN.peer_id): 9}
    reader.read()
    assert reader.policy.rejection_reason(EVE.public_key, (late, granted(DAN, EVE))) == "used_up"


def test_only_those_who_may_invite_have_a_say_in_who_came_when() -> None:
    """Else any member could push others out by making up earlier guests."""
    made_up = {(KEY_ID, person(str(number)).peer_id): 1 for number in range(3)}
    honest = granted(FOUNDER, CAT, 9, invitation=KEY_ID, uses=3)
    liar = Member(EVE, rules(), grants=(granted(FOUNDER, EVE),), admitted=made_up)
    for chains in ({}, {EVE.peer_id: liar.grants}, {EVE.peer_id: chain(FOUNDER, ANN)}, {EVE.peer_id: chain(EVE, EVE)}):
        liar.allowed = dict(chains)
        reader = new_founder()
        reader.read(liar)
        assert reader.policy.rejection_reason(CAT.public_key, (honest,)) == ""
    trusted = gatekeeper(ANN)
    trusted.admitted, trusted.allowed = made_up, {ANN.peer_id: trusted.grants}
    reader.read(trusted)
    by_another = (
        granted(FOUNDER, BOB, may_invite=True),
        granted(BOB, CAT, 9, invitation=KEY_ID, uses=3, inviter=FOUNDER.public_key),
    )
    assert reader.policy.rejection_reason(CAT.public_key, by_another) == "used_up", (
        "the same, said by one who is believed"
    )
    assert reader.policy.rejection_reason(CAT.public_key, (honest,)) == "", (
        "whom the ticket's maker has let in it alone can count"
    )
    reader.bans = {ANN.peer_id}
    reader.read(trusted)
    assert reader.policy.rejection_reason(CAT.public_key, by_another) == "", "and no more when that one is banned"


KEY_ID = invitation(FOUNDER, KEY).id


def test_a_ban_takes_away_what_rests_on_the_banned_one() -> None:
    reader = new_founder()
    grants = {
        ANN: chain(FOUNDER, ANN),
        BOB: chain(FOUNDER, ANN, BOB),
        CAT: (granted(FOUNDER, CAT, inviter=ANN.public_key),),
        DAN: chain(FOUNDER, DAN),
    }
    reader.bans = {ANN.peer_id}
    reader.read()
    assert list(reader.faults(grants).values()) == ["banned", "invited_by_banned", "invited_by_banned", ""]


def test_members_can_ban_without_the_founder_and_made_up_ones_cannot() -> None:
    """Documents cost nothing: a member could write a thousand, and outvote everybody."""
    people = [Member(one, rules(), grants=chain(FOUNDER, one), bans={EVE.peer_id}) for one in (ANN, BOB, CAT)]
    made_up = [Member(person(f"sybil {number}"), rules(), bans={ANN.peer_id}) for number in range(50)]
    for member in people:
        member.allowed = {member.identity.peer_id: member.grants}
    for liar in made_up:
        liar.allowed = {liar.identity.peer_id: chain(FOUNDER, ANN)}
    reader = new_founder()
    reader.read(*people[:2], *made_up)
    assert reader.policy.banned == {EVE.peer_id}, "two of three"
    reader.read(people[0], *made_up)
    assert reader.policy.banned == frozenset(), "one of two"


def test_the_guests_of_a_banned_member_stay_when_the_ban_says_so() -> None:
    """And it can make no new ones: grants that it dates back are worth nothing, nor better ones for those that stay."""
    ruler, reader = new_founder(), Member(DAN, rules(), grants=chain(FOUNDER, DAN))
    to_bob = (granted(FOUNDER, ANN, may_invite=True), granted(ANN, BOB))
    to_cat = chain(FOUNDER, ANN, CAT)
    ruler.bans, ruler.guests = (
        {ANN.peer_id},
        {ANN.peer_id: frozenset({grant_fingerprint(to_bob[-1]), grant_fingerprint(to_cat[-1])})},
    )
    reader.read(ruler)
    assert reader.policy.rejection_reason(BOB.public_key, to_bob) == ""
    assert reader.policy.rejection_reason(EVE.public_key, (*to_cat, granted(CAT, EVE))) == "", "they may go on inviting"
    better = (to_bob[0], granted(ANN, BOB, may_invite=True))
    assert reader.policy.rejection_reason(BOB.public_key, better) == "invited_by_banned"
    assert reader.policy.rejection_reason(EVE.public_key, (to_bob[0], granted(ANN, EVE, at=0))) == "invited_by_banned"


def test_nobody_keeps_the_guests_of_whom_the_founder_has_banned() -> None:
    ruler, friend = new_founder(), gatekeeper(CAT)
    guest = chain(FOUNDER, ANN, BOB)
    friend.allowed, friend.guests = (
        {CAT.peer_id: friend.grants},
        {ANN.peer_id: frozenset({grant_fingerprint(guest[-1])})},
    )
    ruler.bans = {ANN.peer_id}
    ruler.read(friend)
    assert ruler.policy.rejection_reason(BOB.public_key, guest) == "invited_by_banned"


def test_uses_that_are_written_in_short_count_and_hold() -> None:
    """Two were let in long ago. A third by the same ticket is one too many, whoever lets it in."""
    reader, other = new_founder(), gatekeeper(ANN)
    terms: Any = {"invitation": KEY_ID, "uses": 2}
    reader.settled = {KEY_ID[:SHORT_BYTES]: 2}
    reader.read(other)
    assert reader.policy.num_used(KEY_ID, by_others_than=EVE.peer_id) == 2
    assert reader.policy.rejection_reason(BOB.public_key, (granted(FOUNDER, BOB, 5, **terms),)) == ""
    late = (*other.grants, granted(ANN, CAT, 4, inviter=FOUNDER.public_key, **terms))
    assert reader.policy.rejection_reason(CAT.public_key, late) == "used_up"
    reader.admitted = {(KEY_ID, EVE.peer_id): 9}
    reader.read(other)
    assert reader.policy.rejection_reason(EVE.public_key, (granted(FOUNDER, EVE, 9, **terms),)) == "used_up"


@pytest.mark.parametrize("policy", ["invite", "allow-list"])
def test_who_was_allowed_by_name_needs_no_grants_of_its_own(policy: str) -> None:
    ruler, reader = new_founder(policy), Member(DAN, rules(policy), grants=chain(FOUNDER, DAN))
    ruler.allowed = {EVE.peer_id: ruler.gatekeeper.grant(EVE.public_key, 5, may_invite=False)}
    assert reader.policy.rejection_reason(EVE.public_key) == "not_invited"
    reader.read(ruler)
    assert reader.policy.rejection_reason(EVE.public_key) == ""


def test_an_allowance_counts_only_if_its_chain_holds() -> None:
    liar, reader = Member(EVE, rules()), new_founder()
    liar.allowed = {BOB.peer_id: chain(EVE, BOB), CAT.peer_id: chain(FOUNDER, ANN), DAN.peer_id: ()}
    reader.read(liar)
    assert {reader.policy.rejection_reason(one.public_key) for one in (BOB, CAT, DAN)} == {"not_invited"}


def test_reading_the_same_again_is_no_news() -> None:
    reader, other = new_founder(), gatekeeper(ANN)
    documents = {FOUNDER.peer_id: reader.statements, ANN.peer_id: other.statements}
    assert not reader.policy.read(documents, documents)
    documents[FOUNDER.peer_id] = Member(FOUNDER, rules(), bans={EVE.peer_id}).statements
    assert reader.policy.read(documents, documents)
    assert not reader.policy.read(documents, documents)


# Who is banned follows from what is written, whoever reads it.

A, B, C, D, E = (PeerId(name) for name in "abcde")


def test_the_founders_word_is_enough() -> None:
    assert effective_bans([A], {A: [B]}, [A, B, C]) == {B}
    assert effective_bans((), {A: [B]}, [A, B, C]) == frozenset(), "nobody's in a swarm without one"


def test_more_than_half_of_the_members() -> None:
    assert effective_bans((), {A: [D], B: [D]}, [A, B, C, D]) == frozenset()
    assert effective_bans((), {A: [D], B: [D], C: [D]}, [A, B, C, D]) == {D}
    assert effective_bans((), {A: [D, D, D]}, [A, B, C, D]) == frozenset(), "one member has one vote"
    assert effective_bans((), {E: [D], A: [D], B: [D]}, [A, B, C, D]) == frozenset(), "strangers have none"


def test_the_banned_have_no_vote() -> None:
    votes = {A: [B, C], B: [D], C: [D], E: [D]}
    assert effective_bans([A], votes, [A, B, C, D, E]) == {B, C}


def test_nobody_bans_the_founder() -> None:
    assert effective_bans([A], {A: [A], B: [A], C: [A]}, [A, B, C], liars=[A]) == frozenset()


def test_a_proof_needs_no_vote() -> None:
    assert effective_bans((), {}, [A, B], liars=[B]) == {B}


# Who is a founder follows from what is written, whoever reads it.


def test_founders_name_others_who_stand_after_them() -> None:
    said = {A: FounderVotes({B: 5, D: 9}), B: FounderVotes({C: 7})}
    assert founders_of(A, said) == (A, B, C, D)
    assert founders_of(None, said) == (), "an open swarm need not have any"
    assert founders_of(A, {B: FounderVotes({B: 1, C: 2})}) == (A,), "nobody names itself"


@pytest.mark.parametrize(
    ("dismissed", "left"),
    [
        ({A: [C]}, (A, B)),
        ({B: [A]}, (A, B, C)),
        ({B: [A], A: [B]}, (A,)),  # a stolen device, and whom it has named
        ({C: [B, A]}, (A, B, C)),
    ],
)
def test_each_can_dismiss_those_after_it(dismissed: dict[PeerId, list[PeerId]], left: tuple[PeerId, ...]) -> None:
    named = {A: {B: 5}, B: {C: 7}}
    said = {one: FounderVotes(named.get(one, {}), dismissed.get(one, ())) for one in (A, B, C)}
    assert {founders_of(A, dict(order)) for order in permutations(said.items())} == {left}


def test_more_than_half_of_the_members_name_one_when_the_founders_are_lost() -> None:
    electors = {one: Elector() for one in (A, B, C, D, E)}
    said = {one: FounderVotes({D: 10 + number}) for number, one in enumerate((B, C, E))}
    assert founders_of(A, said, electors) == (A, D)
    assert founders_of(A, {one: said[one] for one in (B, C)}, electors) == (A,)
    guests = {PeerId(str(number)): Elector() for number in range(9)}
    assert founders_of(A, said, electors | guests) == (A,), "who came later counts, too"
    assert founders_of(A, said | {one: FounderVotes({D: 30}) for one in guests}, electors | guests) == (A, D)
    made_up = {PeerId(str(number)): Elector(frozenset({D})) for number in range(9)}
    said_by_them = {one: FounderVotes({D: 3}) for one in made_up}
    assert founders_of(A, said_by_them, electors | made_up) == (A,), "nor who came by the word of whom it is about"


def test_dates_that_voters_make_up_neither_win_an_election_nor_block_it() -> None:
    ann, bob, cat, dan = (person(name) for name in ("ann", "bob", "cat", "dan"))
    members = [
        Member(one, rules(), grants=(granted(FOUNDER, one, at),)) for at, one in enumerate((ann, bob, cat, dan), 10)
    ]
    for member in members:
        member.allowed = {member.identity.peer_id: member.grants}
    early = members[0]
    early.named = members[1].named = {ann.peer_id: 11}  # when only these two were there
    members[3].read(*members[:3])
    assert members[3].policy.founders == (FOUNDER.peer_id,)
    early.named, members[2].named = {ann.peer_id: 0}, {ann.peer_id: 50}
    members[3].read(*members[:3])
    assert members[3].policy.founders == (FOUNDER.peer_id, ann.peer_id)


def test_an_election_does_not_depend_on_what_was_read_before() -> None:
    first, ann, bob = (Member(one, rules()) for one in (FOUNDER, person("ann"), person("bob")))
    cat = person("cat").peer_id
    for member, ticket in ((ann, {"invitation": b"for anybody"}), (bob, {})):
        member.grants = (granted(FOUNDER, member.identity, **ticket),)
        member.allowed = {member.identity.peer_id: member.grants}
    early, late = (Member(person("reader"), rules(), grants=bob.grants) for _ in range(2))
    first.named = {ann.identity.peer_id: 5}
    early.read(first, ann, bob)
    first.named, ann.named, bob.named = {}, {cat: 7}, {cat: 8}
    for reader in (early, late):
        reader.read(first, ann, bob)
        assert reader.policy.founders == (FOUNDER.peer_id,), "who came with a ticket for anybody has no vote"


def test_who_has_told_two_stories_holds_no_office() -> None:
    assert founders_of(A, {A: FounderVotes({B: 5})}, liars=(A, B)) == (A,)


def test_an_elected_founder_can_ban_and_admit() -> None:
    ann, bob, cat, eve = (person(name) for name in ("ann", "bob", "cat", "eve"))
    members = [Member(one, rules(), grants=(granted(FOUNDER, one),)) for one in (ann, bob, cat)]
    for member in members:
        member.allowed = {member.identity.peer_id: member.grants}
        member.named = {ann.peer_id: 7}
    members[0].bans = {cat.peer_id}
    reader = members[1]
    reader.read(members[0], members[2])
    assert reader.policy.founders == (FOUNDER.peer_id, ann.peer_id)
    assert reader.policy.banned == {cat.peer_id}
    by_ann = (granted(FOUNDER, ann), granted(ann, eve, 9))
    assert reader.policy.rejection_reason(eve.public_key, by_ann) == ""
    reader.named = members[0].named = {}
    reader.read(members[0], members[2])
    assert reader.policy.rejection_reason(eve.public_key, by_ann) == "issuer_may_not_invite"


# Whom a member lets in.


@pytest.fixture
def founder() -> Member:
    return Member(FOUNDER, rules())


def test_a_ticket_admits(founder: Member) -> None:
    decision = founder.knocked(ANN, invitation(FOUNDER, KEY, may_invite=True), KEY, at=7)
    assert founder.policy.rejection_reason(ANN.public_key, decision.grants) == ""
    assert decision.use == decision.grants[-1]
    assert (decision.use.at, decision.use.may_invite, decision.use.uses) == (7, True, 1)


def test_asking_again_costs_no_use(founder: Member) -> None:
    ticket = invitation(FOUNDER, KEY)
    for at in (1, 2):  # the answer may have been lost on its way
        decision = founder.knocked(ANN, ticket, KEY, at=at)
        founder.read()
        assert founder.policy.rejection_reason(ANN.public_key, decision.grants) == ""
    assert founder.knocked(BOB, ticket, KEY).fault == "used_up"
    assert founder.knocked(ANN, ticket, KEY).fault == ""


@pytest.mark.parametrize("policy", ["open", "invite", "allow-list"])
def test_a_thousand_new_keys(policy: str) -> None:
    """Keys cost nothing. Only an open swarm lets them in; a ticket for three lets in three."""
    founder = Member(FOUNDER, rules(policy))
    ticket = invitation(FOUNDER, KEY, uses=3)
    keys = [person(f"sybil {number}") for number in range(100)]
    without = [founder.knocked(key).fault for key in keys]
    assert without == [("" if policy == "open" else "not_invited")] * 100
    faults = []
    for key in keys:
        founder.read()
        faults.append(founder.knocked(key, ticket, KEY).fault)
    expected = {"open": [""] * 100, "invite": [""] * 3 + ["used_up"] * 97, "allow-list": ["not_invited"] * 100}
    assert faults == expected[policy]


def test_an_invitation_ends(founder: Member) -> None:
    assert founder.knocked(ANN, invitation(FOUNDER, KEY, expires=1000), KEY).fault == "expired"
    assert founder.knocked(ANN, invitation(FOUNDER, KEY, expires=1001), KEY).fault == ""


def test_a_proof_is_good_for_one_newcomer_at_one_member(founder: Member) -> None:
    """Whoever hears it, the member that it was for included, can do nothing with it."""
    other = Member(BOB, rules(), grants=(granted(FOUNDER, BOB, may_invite=True),))
    ticket = invitation(FOUNDER, KEY)
    proof = KEY.sign(proof_text(SWARM, ANN.public_key, FOUNDER.public_key))

    def fault(member: Member, newcomer: Identity) -> str:
        knock = JoinRequest(SWARM, ticket, proof)
        return member.gatekeeper.decide(knock, newcomer.public_key, (), now_s=0.0, at=1).fault

    assert (fault(founder, EVE), fault(other, ANN), fault(founder, ANN)) == ("bad_proof", "bad_proof", "")


def test_who_makes_its_own_invitation(founder: Member) -> None:
    stranger = invitation(EVE, KEY)
    plain_member = invitation(BOB, KEY, grants=(granted(FOUNDER, BOB),))
    borrowed = invitation(EVE, KEY, grants=chain(FOUNDER, ANN))
    in_anothers_name = invitation(EVE, KEY, grants=chain(FOUNDER, ANN))
    in_anothers_name = type(in_anothers_name)(KEY.public_key, ANN.public_key, signature=in_anothers_name.signature)
    faults = [founder.knocked(DAN, one, KEY).fault for one in (stranger, plain_member, borrowed, in_anothers_name)]
    assert faults == [*["inviter_may_not_invite"] * 3, "bad_invitation"]


def test_a_member_that_may_not_invite_sends_to_others() -> None:
    member = Member(BOB, rules(), grants=(granted(FOUNDER, BOB),))
    assert member.knocked(ANN, invitation(FOUNDER, KEY), KEY).fault == "not_here"
    assert member.knocked(ANN).fault == "not_invited", "strangers do not hear who could"


def test_a_banned_member_does_not_return(founder: Member) -> None:
    """Not with its grants, not with a new invitation, not by name; and nobody by an invitation of it."""
    founder.bans = {ANN.peer_id}
    founder.allowed = {ANN.peer_id: chain(FOUNDER, ANN)}
    founder.read()
    assert founder.policy.rejection_reason(ANN.public_key, chain(FOUNDER, ANN)) == "banned"
    assert founder.knocked(ANN, invitation(FOUNDER, KEY), KEY).fault == "banned"
    assert founder.knocked(ANN).fault == "banned"
    assert founder.knocked(BOB, invitation(ANN, KEY, grants=chain(FOUNDER, ANN)), KEY).fault == "inviter_may_not_invite"


def test_a_member_that_invites_is_named_by_who_admits_in_its_place(founder: Member) -> None:
    ticket = invitation(ANN, KEY, grants=chain(FOUNDER, ANN))
    grants = founder.knocked(BOB, ticket, KEY).grants
    assert (len(grants), grants[0].inviter) == (1, ANN.public_key)
    founder.bans = {ANN.peer_id}
    founder.read()
    assert founder.policy.rejection_reason(BOB.public_key, grants) == "invited_by_banned"


def test_another_swarm(founder: Member) -> None:
    assert founder.gatekeeper.decide(JoinRequest(b"t" * 32), ANN.public_key, (), now_s=0.0, at=1).fault == "not_invited"


@pytest.mark.parametrize(("keeps", "is_kept"), [([True, True], True), ([True, False], False)])
def test_the_model_is_kept_if_those_votes_suffice(keeps: list[bool], is_kept: bool) -> None:
    voters = [
        Member(
            one,
            rules(),
            chain(FOUNDER, one),
            {EVE.peer_id},
            allowed={one.peer_id: chain(FOUNDER, one)},
            keeps_model=keep,
        )
        for one, keep in zip((ANN, BOB, CAT), keeps, strict=False)
    ]
    founder = new_founder()
    founder.read(*voters)
    assert founder.policy.voted_out == {EVE.peer_id}
    assert bool(founder.policy.kept_in_model) == is_kept
    founder.bans.add(EVE.peer_id)
    founder.read(*voters)
    assert not founder.policy.kept_in_model, "a founder has found its data bad"
