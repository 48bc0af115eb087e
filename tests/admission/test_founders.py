"""A founder is stolen or lost."""

import pytest

from peer.admission.frozen import FrozenDocuments
from peer.admission.restored import RestoredStatements
from peer.admission.settings import RoundPace
from peer.admission.statements import announce_revision
from peer.core.admission.discovery_keys import DiscoveryKey
from peer.core.admission.messages import JoinRequest
from peer.core.admission.revisions import Revision
from peer.errors import MurmurationError
from peer.state.documents import document_bytes
from peer.state.schema import as_text
from tests.admission.house import DOOR_KEY, FOUNDER, House, person

ANN, BOB, CAT, EVE = map(person, ("ann", "bob", "cat", "eve"))
AT_ONCE = RoundPace(0, 1.0, counts_rounds=False)


class Team(House):
    """The first founder and its guests. `desks` has their services."""

    def __init__(self, *guests):
        super().__init__()
        self.desks = {FOUNDER: self.moves_in(FOUNDER)}
        for guest in guests:
            self.admit(guest)

    def admit(self, guest, by=FOUNDER, *, may_invite=False, **options):
        grants = self.desks[by]._join_handler.grant(guest.public_key, self.table.time, may_invite=may_invite)
        self.desks[guest] = self.moves_in(guest, grants, **options)
        self.desks[guest].introduce()
        self.table.documents[guest.public_key]["member", "name"] = as_text(guest.seed.rstrip(b".").decode())
        self.table.documents[guest.public_key]["member", "joined"] = as_text(1)
        self.table.everybody_reads()

    async def does(self, who, command, *arguments, **options):
        result = await getattr(self.desks[who], command)(*arguments, **options)
        self.table.everybody_reads()
        self.table.everybody_reads()  # what the first reading has written
        return result

    async def bans(self, who, whom):
        return await self.does(who, "ban", whom.peer_id, "", with_invited=False)

    async def sets(self, who, path, value):
        await self.desks[who].settings.set({path: value}, AT_ONCE)
        self.table.everybody_reads()

    def rounds(self, at):
        """Return the two settings that the tests change."""
        rounds = self.desks[at].settings.coming().rounds
        return rounds.total, rounds.deadline_s

    def founders(self, at):
        return [one for founder in self.desks[at].policy.founders for one in self.desks if one.peer_id == founder]

    def members(self, at):
        policy = self.desks[at].policy
        chains = {one: self.records[one.peer_id].grants for one in self.desks}
        return {one for one, grants in chains.items() if not policy.rejection_reason(one.public_key, grants)}


async def with_second_founder():
    team = Team(ANN, BOB)
    await team.does(FOUNDER, "promote", ANN.peer_id)
    return team


async def test_the_ban_of_the_first_founder_applies_where_it_is_typed():
    team = await with_second_founder()
    assert await team.bans(ANN, FOUNDER)
    assert (team.founders(ANN), team.members(ANN)) == ([ANN], {ANN, BOB})
    assert [(row.peer, row.by) for row in team.desks[ANN].register().founders] == [(ANN.peer_id, FOUNDER.peer_id)]
    assert team.founders(BOB) == [FOUNDER, ANN]
    assert list(team.desks[ANN].members_yet_to_ban().values()) == [["bob"]]
    assert await team.bans(BOB, FOUNDER)
    assert (team.founders(BOB), team.members(BOB)) == ([ANN], {ANN, BOB})
    assert not team.desks[ANN].members_yet_to_ban()
    await team.does(BOB, "unban", FOUNDER.peer_id)
    assert team.founders(BOB) == [FOUNDER, ANN]


async def test_the_earlier_statements_of_a_banned_founder_stay_and_its_later_ones_are_ignored(tmp_path):
    team = await with_second_founder()
    team.admit(CAT)
    await team.bans(FOUNDER, CAT)
    team.desks[BOB] = team.moves_in(BOB, team.records[BOB.peer_id].grants, frozen=FrozenDocuments(tmp_path))
    for member in (ANN, BOB):
        await team.bans(member, FOUNDER)
    await team.bans(FOUNDER, ANN)
    await team.does(FOUNDER, "unban", CAT.peer_id)
    team.admit(EVE)
    await team.does(FOUNDER, "promote", EVE.peer_id)
    await team.bans(BOB, FOUNDER)  # again
    team.desks[BOB] = team.moves_in(BOB, team.records[BOB.peer_id].grants, frozen=FrozenDocuments(tmp_path))
    for member in (ANN, BOB):
        assert (team.founders(member), team.members(member)) == ([ANN], {ANN, BOB})


@pytest.mark.parametrize(("first", "second", "deadline_s"), [(ANN, BOB, 11.0), (BOB, ANN, 99.0)])
async def test_all_take_the_settings_that_the_next_founder_had_at_its_ban(first, second, deadline_s):
    team = await with_second_founder()
    await team.sets(FOUNDER, "rounds.total", 50)
    await team.sets(FOUNDER, "rounds.deadline_s", 11.0)
    await team.bans(first, FOUNDER)
    await team.sets(FOUNDER, "rounds.deadline_s", 99.0)
    await team.bans(second, FOUNDER)
    await team.sets(FOUNDER, "rounds.total", 7)
    assert team.rounds(ANN) == team.rounds(BOB) == (50, deadline_s)
    assert not team.desks[ANN].disputed_settings()
    assert not team.desks[BOB].disputed_settings()
    await team.desks[ANN].settings.undo(AT_ONCE)
    team.table.everybody_reads()
    assert team.rounds(ANN) == team.rounds(BOB) != (50, deadline_s)
    assert team.rounds(BOB)[0] == 50, "only the newest change is undone"
    await team.does(BOB, "unban", FOUNDER.peer_id)
    assert team.rounds(BOB)[0] == 7
    assert not any(key.startswith("copied") for _, key in team.table.documents[BOB.public_key])


async def test_without_a_next_founder_the_setting_is_named_until_one_is_elected():
    team = Team(ANN, BOB)
    await team.sets(FOUNDER, "rounds.total", 50)
    await team.bans(ANN, FOUNDER)
    await team.sets(FOUNDER, "rounds.deadline_s", 99.0)
    await team.bans(BOB, FOUNDER)
    before = team.rounds(ANN)
    assert team.desks[ANN].disputed_settings() == {"rounds.deadline_s": ["bob"]}
    assert team.desks[BOB].disputed_settings() == {"rounds.deadline_s": ["ann"]}
    for member in (ANN, BOB):
        await team.does(member, "promote", ANN.peer_id)
    assert team.rounds(ANN) == team.rounds(BOB) == before
    assert not team.desks[ANN].disputed_settings()


async def test_a_thief_cannot_fill_the_members_documents_with_its_revisions():
    team = await with_second_founder()
    await team.bans(BOB, FOUNDER)
    for number in range(15):
        junk = Revision({f"junk.{number}": "x" * 1900})
        await team.does(FOUNDER, "say", announce_revision(junk, team.desks[FOUNDER].timestamp()))
    await team.sets(FOUNDER, "rounds.total", 7)
    await team.bans(ANN, FOUNDER)
    assert team.rounds(ANN) == team.rounds(BOB)
    assert document_bytes(team.table.documents[ANN.public_key]) < 12_000


def backup_of(team, who):
    restored = RestoredStatements()
    restored.of = {one.peer_id: dict(team.table.documents.get(one.public_key, {})) for one in team.desks}
    return {"restored": restored, "frozen": team.desks[who]._frozen}


@pytest.mark.parametrize(("stolen", "banning"), [(FOUNDER, BOB), (ANN, FOUNDER), (ANN, BOB)])
async def test_a_restored_device_that_is_alone_keeps_the_ban_of_a_stolen_founder(stolen, banning):
    team = await with_second_founder()
    await team.bans(banning, stolen)
    backup = backup_of(team, BOB)
    team.table.halves[BOB.public_key] = 1
    team.table.documents[BOB.public_key] = {}
    desk = team.moves_in(BOB, team.records[BOB.peer_id].grants, **backup)
    assert desk.policy.banned == {stolen.peer_id}
    team.table.documents[BOB.public_key]["member", "joined"] = as_text(2)
    for _ in range(2):
        desk.read()
    assert desk.policy.banned == {stolen.peer_id}
    assert (("bans", stolen.peer_id) in team.table.documents[BOB.public_key]) == (banning is BOB)
    team.table.halves.clear()
    desk.read()
    assert desk.policy.banned == {stolen.peer_id}
    assert not backup["restored"].of


async def test_a_restore_does_not_repeat_a_ban_that_was_lifted_after_the_backup():
    team = await with_second_founder()
    await team.bans(ANN, BOB)
    backup = backup_of(team, ANN)
    await team.does(ANN, "unban", BOB.peer_id)
    desk = team.moves_in(ANN, team.records[ANN.peer_id].grants, **backup)
    desk.read()
    assert not desk.policy.banned


async def test_the_next_founder_admits_and_bans():
    team = await with_second_founder()
    for member in (ANN, BOB):
        await team.bans(member, FOUNDER)
    team.admit(CAT, by=ANN)
    assert team.members(BOB) == {ANN, BOB, CAT}
    assert team.founders(CAT) == [FOUNDER, ANN], "a newcomer must ban it too"
    assert list(team.desks[ANN].members_yet_to_ban().values()) == [["cat"]]
    await team.bans(ANN, CAT)
    assert team.members(BOB) == {ANN, BOB}


async def test_a_ban_by_the_thief_can_be_lifted():
    team = await with_second_founder()
    await team.bans(FOUNDER, ANN)
    await team.bans(BOB, FOUNDER)
    assert team.founders(BOB) == []
    await team.does(BOB, "unban", ANN.peer_id)
    assert (team.founders(BOB), team.members(BOB)) == ([ANN], {ANN, BOB})


async def test_a_member_gets_the_new_key_only_after_its_own_ban():
    team = await with_second_founder()
    desk, new = team.desks[ANN], DiscoveryKey(b"n" * 32, 1)
    await team.bans(ANN, FOUNDER)
    assert desk.key_fingerprints()
    desk._discovery_keys = lambda: (new, DiscoveryKey(DOOR_KEY))
    request = JoinRequest(desk.policy.rules.swarm)
    assert (await desk.answer(request, FOUNDER.peer_id)).reason == "banned"
    assert (await desk.answer(request, BOB.peer_id)).newer_keys == ()
    await team.bans(BOB, FOUNDER)
    assert (await desk.answer(request, BOB.peer_id)).newer_keys == (new,)


async def test_a_stolen_second_founder_gains_nothing():
    team = await with_second_founder()
    puppets = [person(f"puppet {number}") for number in range(4)]
    for puppet in puppets:
        team.admit(puppet, by=ANN)
    for thief in (*puppets, ANN):
        if thief is not ANN:
            await team.does(thief, "promote", puppets[0].peer_id)
        await team.bans(thief, FOUNDER)
    for honest in (FOUNDER, BOB):
        assert team.founders(honest)[0] is FOUNDER
        assert {FOUNDER, BOB} <= team.members(honest)
    await team.does(FOUNDER, "ban", ANN.peer_id, "", with_invited=True)
    for honest in (FOUNDER, BOB):
        assert (team.founders(honest), team.members(honest)) == ([FOUNDER], {FOUNDER, BOB})


async def test_the_first_founder_cannot_be_banned_with_its_guests():
    team = await with_second_founder()
    with pytest.raises(MurmurationError, match="without --with-invited"):
        await team.does(BOB, "ban", FOUNDER.peer_id, "", with_invited=True)


async def test_the_members_elect_a_founder_after_they_have_banned_the_only_one():
    team = Team(ANN, BOB)
    for member in (ANN, BOB):
        await team.bans(member, FOUNDER)
    for member in (ANN, BOB):
        await team.does(member, "promote", ANN.peer_id)
    assert team.founders(BOB) == team.founders(ANN) == [ANN]


async def test_an_election_by_a_majority_of_all_members_outlasts_its_voters():
    team = Team(ANN, BOB)
    for member in (ANN, BOB):
        await team.does(member, "promote", ANN.peer_id)
    team.admit(CAT, by=ANN)
    del team.table.documents[BOB.public_key], team.table.desks[BOB.public_key]
    for desk in team.table.desks.values():
        desk._documents.seen.pop(BOB.public_key)
    team.admit(EVE, by=ANN)
    for member in (ANN, CAT, EVE):
        assert team.founders(member) == [FOUNDER, ANN]
        assert {CAT, EVE} <= team.members(member)


@pytest.mark.parametrize("has_documents", [True, False])
async def test_an_election_while_most_members_are_offline_is_not_for_good(has_documents):
    team = Team(ANN, BOB, CAT, EVE)
    for absent in (CAT, EVE):
        await team.does(FOUNDER, "allow", absent.peer_id)
        team.table.gone.add(absent.public_key)
        if not has_documents:
            del team.table.documents[absent.public_key]
            for desk in team.table.desks.values():
                desk._documents.seen.pop(absent.public_key)
    for member in (ANN, BOB):
        await team.does(member, "promote", ANN.peer_id)
    assert team.founders(BOB) == [FOUNDER, ANN]
    team.table.gone.clear()
    for member in (CAT, EVE):
        team.desks[member].introduce()
    team.table.everybody_reads()
    assert team.founders(BOB) == [FOUNDER]
