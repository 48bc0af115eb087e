"""The admission service: joining, bans and founders."""

import time
from pathlib import Path

import msgspec
import pytest
import trio

from peer.admission.keyring import MembershipCard, write_card
from peer.admission.register import NAME
from peer.admission.service import AdmissionService
from peer.admission.tickets import DAY_S, InvitationTerms
from peer.cli.swarm.member import warn_of_namesakes
from peer.config.swarm_file import canonical
from peer.core.admission.grants import proof_text
from peer.core.admission.messages import JoinAccepted, JoinRejected, JoinRequest, MemberAddress
from peer.core.admission.policy import AdmissionPolicy
from peer.core.admission.ticket import Ticket, read_ticket, ticket_text
from peer.core.hybrid_clock import LOGICAL_BITS
from peer.core.messages import Grants, PeerId
from peer.core.routing.rate_limits import DialRates
from peer.errors import ConfigError, JoinRejectedError, NetError
from peer.identity import Identity
from peer.net.admission.joining import Admitted, ask_to_join
from peer.net.admission.serving import JOIN_PROTOCOL, JoinServer
from peer.net.link import MessageReader, encode_frame, send_message
from peer.net.transport import FaultLog
from peer.node.access_control import AccessControl
from peer.state.documents import MAX_DOCUMENT_BYTES, document_bytes
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport
from topology.registry import ComponentSpec

from .house import DOOR_KEY, FOUNDER, House, person, swarm_file

ANN, BOB, CAT, EVE = (person(name) for name in ("ann", "bob", "cat", "eve"))


class Street(House):
    """A house whose members answer at their doors."""

    def __init__(
        self, nursery: trio.Nursery, admission: str = "invite", inviters: str = "founder", max_members: int = 1024
    ) -> None:
        super().__init__(swarm_file(admission, inviters, max_members))
        self.network = MemoryNetwork()
        self._nursery = nursery
        self.transports: dict[PeerId, MemoryTransport] = {}
        self.num_visits = 0

    async def start(self, identity: Identity) -> MemoryTransport:
        transport = self.network.transport(identity.peer_id[-6:], identity.peer_id)
        await self._nursery.start(transport.run)
        self.transports[identity.peer_id] = transport
        return transport

    async def opens(self, identity: Identity, grants: Grants = (), files: tuple[bytes, ...] = ()) -> JoinServer:
        desk = self.moves_in(identity, grants)
        server = JoinServer(desk.answer, FaultLog("fault"), files=files)
        server.register(await self.start(identity))
        return server

    def ticket(self, inviter: Identity = FOUNDER, **terms: object) -> Ticket:
        return read_ticket(self.table.desks[inviter.public_key].ticket(InvitationTerms(**terms)))  # type: ignore[arg-type]

    async def visits(self, identity: Identity, ticket: Ticket, *, only_looks: bool = False) -> Admitted:
        self.num_visits += 1
        transport = self.network.transport(f"visit {self.num_visits}", identity.peer_id)
        await self._nursery.start(transport.run)
        return await ask_to_join(transport, identity, ticket, lambda line: None, only_looks=only_looks)

    async def joins(self, identity: Identity, ticket: Ticket) -> JoinAccepted:
        return (await self.visits(identity, ticket)).welcome

    async def refusal(self, identity: Identity, ticket: Ticket) -> str:
        with pytest.raises(JoinRejectedError) as caught:
            await self.joins(identity, ticket)
        return caught.value.kind

    def judge_of(self, identity: Identity) -> AdmissionPolicy:
        return self.judges[identity.public_key]


@pytest.fixture
async def street(nursery: trio.Nursery) -> Street:
    street = Street(nursery)
    await street.opens(FOUNDER)
    return street


async def test_the_founder_admits(street: Street) -> None:
    welcome = await street.joins(ANN, street.ticket())
    assert street.judge_of(FOUNDER).rejection_reason(ANN.public_key, welcome.grants) == ""
    assert welcome.door_key == DOOR_KEY
    assert [place.member for place in welcome.places] == [FOUNDER.public_key]


async def test_a_newcomer_is_warned_of_a_member_with_its_name(street: Street, capsys) -> None:
    await street.table.desks[FOUNDER.public_key].say({NAME: '"north"'})
    assert (await street.visits(ANN, street.ticket(), only_looks=True)).welcome.names == ()
    welcome = await street.joins(ANN, street.ticket())
    warn_of_namesakes(welcome, "south")
    assert "warning" not in capsys.readouterr().err
    warn_of_namesakes(welcome, "north")
    assert f"swarm ban --keep-model {FOUNDER.peer_id}" in capsys.readouterr().err


FILES = (b"def model(): ...\n", b"", bytes(300_000))
"""Of a task; one is not at the member that answers."""


async def test_the_files_of_the_task_come_with_the_admission(nursery: trio.Nursery) -> None:
    street = Street(nursery)
    await street.opens(FOUNDER, files=FILES)
    welcome, files = await street.visits(ANN, street.ticket())
    assert files == FILES
    assert welcome.grants
    assert await street.refusal(EVE, Ticket(street.ticket().swarm, "", street.ticket().places)) == "not_invited"


async def test_a_newcomer_gets_the_swarm_file_of_a_wide_table(nursery: trio.Nursery) -> None:
    street = Street(nursery)
    task = ComponentSpec("table", {"target": "ill", "numbers": [f"gene {number}" for number in range(20_000)]})
    street.swarm = msgspec.structs.replace(street.swarm, task=task)
    await street.opens(FOUNDER)
    assert (await street.joins(ANN, street.ticket())).swarm_file == canonical(street.swarm)


async def test_a_member_of_an_older_version_sends_no_files(street: Street) -> None:
    assert (await street.visits(ANN, street.ticket())).files == ()


async def test_a_member_cannot_fill_the_memory_of_a_newcomer(street: Street) -> None:
    async def announce(stream) -> None:  # type: ignore[no-untyped-def]
        await send_message(stream, JoinAccepted(b"{}", file_bytes=(2**40,)))
        await trio.sleep_forever()

    (await street.start(BOB)).set_handler(JOIN_PROTOCOL, announce)
    bob = MemberAddress(BOB.public_key, (f"/memory/{BOB.peer_id[-6:]}",))
    with pytest.raises(NetError):
        await street.visits(ANN, msgspec.structs.replace(street.ticket(), places=(bob,)))


async def test_joining_again_uses_the_ticket_once(street: Street) -> None:
    """The first answer may have been lost, or the device interrupted."""
    ticket = street.ticket()
    for _ in range(3):
        assert (await street.joins(ANN, ticket)).grants
    assert await street.refusal(BOB, ticket) == "used_up"


async def test_a_newcomer_looks_at_the_settings_without_using_the_ticket(street: Street) -> None:
    ticket = street.ticket()
    assert await street.visits(ANN, ticket, only_looks=True) == Admitted(JoinAccepted(canonical(street.swarm)))
    assert (await street.joins(BOB, ticket)).grants
    with pytest.raises(JoinRejectedError):
        await street.visits(ANN, ticket, only_looks=True)


async def test_a_member_names_those_who_may_admit(street: Street) -> None:
    plain = (await street.joins(ANN, street.ticket())).grants
    await street.opens(ANN, plain)
    ticket = street.ticket()
    ann = [place for place in street.table.desks[ANN.public_key]._places() if place.member == ANN.public_key]
    welcome = await street.joins(BOB, msgspec.structs.replace(ticket, places=tuple(ann)))
    assert welcome.grants[0].issuer == FOUNDER.public_key


async def test_nobody_is_there_who_may_admit(street: Street) -> None:
    plain = (await street.joins(ANN, street.ticket())).grants
    await street.opens(ANN, plain)
    ticket = street.ticket()
    del street.records[FOUNDER.peer_id]
    ann = [place for place in street.table.desks[ANN.public_key]._places() if place.member == ANN.public_key]
    assert await street.refusal(BOB, msgspec.structs.replace(ticket, places=tuple(ann))) == "not_here"


async def test_a_relay_serves_a_referred_newcomer_for_a_while(street: Street, autojump_clock: object) -> None:
    await street.opens(ANN, (await street.joins(ANN, street.ticket())).grants)
    desk, ticket = street.table.desks[ANN.public_key], street.ticket()
    at_ann = desk._places()[:1]
    assert await street.refusal(EVE, Ticket(ticket.swarm, "", at_ann)) == "not_invited"
    await street.joins(BOB, msgspec.structs.replace(ticket, places=at_ann))
    assert (desk.is_referred(BOB.peer_id), desk.is_referred(EVE.peer_id)) == (True, False)
    await trio.sleep(301)
    assert not desk.is_referred(BOB.peer_id)


async def test_a_newcomer_waits_for_a_founder_that_starts_slowly(street: Street, autojump_clock: object) -> None:
    ticket = street.ticket()
    street.network.cut(FOUNDER.peer_id[-6:], "visit 1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(street.joins, ANN, ticket)
        await trio.sleep(25)
        street.network.mend(FOUNDER.peer_id[-6:], "visit 1")


async def test_whoever_may_invite_admits_while_the_founder_is_away(street: Street) -> None:
    grants = (await street.joins(ANN, street.ticket(may_invite=True))).grants
    await street.opens(ANN, grants)
    ticket = street.ticket(ANN)
    ticket = msgspec.structs.replace(ticket, places=ticket.places[:1])
    assert ticket.places[0].member == ANN.public_key
    welcome = await street.joins(BOB, ticket)
    assert [grant.issuer for grant in welcome.grants] == [FOUNDER.public_key, ANN.public_key]
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, welcome.grants) == ""


async def test_both_halves_of_a_partition_give_out_the_last_place(street: Street) -> None:
    grants = (await street.joins(ANN, street.ticket(may_invite=True))).grants
    await street.opens(ANN, grants)
    ticket = street.ticket()
    at = {place.member: (place,) for place in street.table.desks[FOUNDER.public_key]._places()}
    street.table.halves[ANN.public_key] = 1
    bob = await street.joins(BOB, msgspec.structs.replace(ticket, places=at[FOUNDER.public_key]))
    cat = await street.joins(CAT, msgspec.structs.replace(ticket, places=at[ANN.public_key]))
    street.table.halves.clear()
    street.table.everybody_reads()
    for member in (FOUNDER, ANN):
        assert street.judge_of(member).rejection_reason(BOB.public_key, bob.grants) == ""
        assert street.judge_of(member).rejection_reason(CAT.public_key, cat.grants) == "used_up"


async def test_a_stranger_with_the_swarm_file_learns_nothing(street: Street) -> None:
    ticket = street.ticket()
    assert await street.refusal(EVE, Ticket(ticket.swarm, "", ticket.places)) == "not_invited"
    assert await street.refusal(EVE, Ticket(b"?" * 32, "", ticket.places)) == "not_invited", "the same for any swarm"


async def test_by_name(nursery: trio.Nursery) -> None:
    street = Street(nursery, "allow-list")
    await street.opens(FOUNDER)
    ticket = street.ticket()
    assert ticket.invitation is None
    assert await street.refusal(ANN, ticket) == "not_invited"
    await street.table.desks[FOUNDER.public_key].allow(ANN.peer_id)
    assert (await street.joins(ANN, ticket)).door_key == DOOR_KEY
    assert await street.refusal(BOB, ticket) == "not_invited"


async def test_a_banned_member_does_not_come_back(street: Street) -> None:
    desk = street.table.desks[FOUNDER.public_key]
    grants = (await street.joins(ANN, street.ticket())).grants
    assert await desk.ban(ANN.peer_id, "spam", with_invited=False)
    assert street.judge_of(FOUNDER).rejection_reason(ANN.public_key, grants) == "banned"
    assert await street.refusal(ANN, street.ticket()) == "banned"
    assert not await desk.unban(ANN.peer_id)
    assert (await street.joins(ANN, street.ticket())).grants


async def test_guests_of_a_banned_member_stay_unless_they_go_too(street: Street) -> None:
    grants = (await street.joins(ANN, street.ticket(may_invite=True))).grants
    await street.opens(ANN, grants)
    ann = msgspec.structs.replace(street.ticket(ANN), places=street.ticket(ANN).places[:1])
    bob = (await street.joins(BOB, ann)).grants
    street.moves_in(BOB, bob)
    desk = street.table.desks[FOUNDER.public_key]
    await desk.ban(ANN.peer_id, "", with_invited=False)
    street.table.everybody_reads()
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, bob) == ""
    assert street.judge_of(BOB).rejection_reason(BOB.public_key, bob) == ""
    await desk.ban(ANN.peer_id, "", with_invited=True)
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, bob) == "invited_by_banned"
    await desk.unban(ANN.peer_id)
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, bob) == ""


async def test_guests_that_are_away_stay_when_who_invited_them_is_banned(street: Street) -> None:
    ann = (await street.joins(ANN, street.ticket(may_invite=True))).grants
    await street.opens(ANN, ann)
    bob = (await street.joins(BOB, msgspec.structs.replace(street.ticket(ANN), places=ANN_ALONE))).grants
    street.moves_in(BOB, bob).introduce()
    del street.records[BOB.peer_id]  # for hours, but its document is here
    desk = street.table.desks[FOUNDER.public_key]
    desk.read()
    await desk.ban(ANN.peer_id, "", with_invited=False)
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, bob) == ""


ANN_ALONE = (MemberAddress(ANN.public_key, (f"/memory/{ANN.peer_id[-6:]}",)),)


async def test_a_banned_member_does_not_come_back_with_a_new_key(street: Street) -> None:
    """It still has the ticket for the whole class."""
    ticket = street.ticket(uses=30)
    for guest in (ANN, BOB):
        street.moves_in(guest, (await street.joins(guest, ticket)).grants)
    await street.table.desks[FOUNDER.public_key].ban(ANN.peer_id, "", with_invited=False)
    assert await street.refusal(EVE, ticket) == "closed"
    assert street.judge_of(FOUNDER).rejection_reason(BOB.public_key, street.records[BOB.peer_id].grants) == ""


async def test_a_ticket_that_went_to_the_wrong_address_is_withdrawn(street: Street) -> None:
    desk, ticket = street.table.desks[FOUNDER.public_key], street.ticket(uses=0)
    street.moves_in(ANN, (await street.joins(ANN, ticket)).grants)
    await desk.withdraw(ticket_text(ticket))
    assert await street.refusal(EVE, ticket) == "closed"
    assert street.judge_of(FOUNDER).rejection_reason(ANN.public_key, street.records[ANN.peer_id].grants) == ""
    with pytest.raises(ConfigError, match="not a ticket"):
        await desk.withdraw("murmuration")
    with pytest.raises(ConfigError, match="may not admit others"):
        await street.table.desks[ANN.public_key].withdraw(ticket_text(ticket))


async def test_a_founder_admits_hundreds_of_devices_in_a_day(street: Street) -> None:
    """Half of them with a ticket each, half with one for all. Its document has room for that, and all of them stay."""
    desk = street.table.desks[FOUNDER.public_key]
    for_all = street.ticket(uses=200)
    admitted = {}
    for number in range(400):
        guest = person(f"device {number}")
        ticket = for_all if number % 2 else street.ticket()
        answer = await desk.answer(knock(ticket, guest), guest.peer_id)
        assert isinstance(answer, JoinAccepted), number
        admitted[guest] = answer.grants
    document = street.table.documents[FOUNDER.public_key]
    assert document_bytes(document) < MAX_DOCUMENT_BYTES / 2.5
    policy = street.judge_of(FOUNDER)
    assert {policy.rejection_reason(guest.public_key, grants) for guest, grants in admitted.items()} == {""}
    assert await desk.answer(knock(for_all, EVE), EVE.peer_id) == JoinRejected("used_up")


def knock(ticket: Ticket, newcomer: Identity) -> JoinRequest:
    proof = Identity(ticket.secret).sign(proof_text(ticket.swarm, newcomer.public_key, FOUNDER.public_key))
    return JoinRequest(ticket.swarm, ticket.invitation, proof)


async def test_nobody_answers(street: Street, autojump_clock: object) -> None:
    ticket = street.ticket()
    street.network.cut(FOUNDER.peer_id[-6:], "visit 1")
    with pytest.raises(NetError, match="Is the daemon running there"), trio.fail_after(40):
        await street.joins(ANN, ticket)
    with pytest.raises(NetError, match="names no member"):
        await street.joins(ANN, msgspec.structs.replace(ticket, places=()))


async def test_a_broken_connection_is_retried(
    street: Street, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def breaks_once(*_: object) -> None:
        monkeypatch.undo()
        raise NetError("connection reset")

    monkeypatch.setattr(MemoryTransport, "open_stream", breaks_once)
    assert (await street.joins(ANN, street.ticket())).grants


async def test_a_member_that_is_slow_at_first(street: Street, autojump_clock: object) -> None:
    """Its device has just woken up, or is busy with a class of others."""
    transport = await street.start(BOB)
    desk = street.moves_in(BOB, (await street.joins(BOB, street.ticket(may_invite=True))).grants)
    server = JoinServer(desk.answer, FaultLog("fault"))

    async def sleep_first(stream) -> None:  # type: ignore[no-untyped-def]
        server.register(transport)
        await trio.sleep_forever()

    transport.set_handler(JOIN_PROTOCOL, sleep_first)
    ticket = street.ticket(BOB)
    assert (await street.joins(ANN, msgspec.structs.replace(ticket, places=ticket.places[:1]))).grants


async def test_a_member_of_another_version(street: Street) -> None:
    transport = await street.start(BOB)
    street.moves_in(BOB)
    places = tuple(p for p in street.table.desks[FOUNDER.public_key]._places() if p.member == BOB.public_key)
    ticket = msgspec.structs.replace(street.ticket(), places=places)
    with pytest.raises(NetError, match=r"install the same version"):
        await street.joins(ANN, ticket)

    async def answer_otherwise(stream) -> None:  # type: ignore[no-untyped-def]
        await stream.send_all(b"\0\0\0\1\xc0")
        await stream.aclose()

    transport.set_handler(JOIN_PROTOCOL, answer_otherwise)
    with pytest.raises(NetError, match=r"install the same version"):
        await street.joins(ANN, ticket)


async def test_questions_are_bounded(street: Street, autojump_clock: object) -> None:
    """Of one place, of all; and who asks without asking loses its stream."""
    rates = DialRates(per_s=1.0, burst=5.0, per_place_per_s=0.1, per_place_burst=3.0, max_wait_s=0.0)
    desk = street.moves_in(BOB)
    faults = FaultLog("fault")
    server = JoinServer(desk.answer, faults, ip_of=lambda peer: "192.0.2.1", rates=rates)
    server.register(await street.start(BOB))
    visitor = await street.start(EVE)
    await visitor.dial(f"/memory/{BOB.peer_id[-6:]}")
    answers = [await asked(visitor, BOB.peer_id) for _ in range(5)]
    assert [answer.reason for answer in answers] == ["not_invited"] * 3 + ["busy"] * 2
    await trio.sleep(100)
    silent = await visitor.open_stream(BOB.peer_id, JOIN_PROTOCOL)
    assert await until_end(silent) == b""
    await trio.sleep(100)
    garbage = await visitor.open_stream(BOB.peer_id, JOIN_PROTOCOL)
    await garbage.send_all(encode_frame(JoinRejected("x")))
    assert await until_end(garbage) == b""
    assert faults.counts == {"too_many_questions": 2, "stalled": 1, "bad_message": 1}


async def test_a_whole_class_joins_at_once(street: Street, nursery: trio.Nursery, autojump_clock: object) -> None:
    """From one address, and more than are answered at a time: those that hear that it is busy ask again."""
    rates = DialRates(per_s=2.0, burst=5.0, per_place_per_s=1.0, per_place_burst=5.0, max_wait_s=0.0)
    desk = street.moves_in(BOB, (await street.joins(BOB, street.ticket(may_invite=True))).grants)
    JoinServer(desk.answer, FaultLog("fault"), ip_of=lambda peer: "192.0.2.1", rates=rates).register(
        await street.start(BOB)
    )
    ticket = street.ticket(BOB, uses=20)
    ticket = msgspec.structs.replace(ticket, places=ticket.places[:1])
    joined = []

    async def joins(number: int) -> None:
        joined.append((await street.joins(person(f"pupil {number}"), ticket)).grants)

    async with trio.open_nursery() as lesson:
        for number in range(20):
            lesson.start_soon(joins, number)
    assert len(joined) == 20
    street.table.everybody_reads()
    assert await street.refusal(EVE, ticket) == "used_up"


async def test_what_has_served_its_time_is_taken_back(street: Street) -> None:
    """The document of a founder has room for some hundred entries, and its swarm for more members."""
    desk = street.table.desks[FOUNDER.public_key]
    street.table.time = int(time.time() * 1000) << LOGICAL_BITS
    for guest in (ANN, BOB):
        await desk.allow(guest.peer_id)
    street.moves_in(ANN, (await street.joins(ANN, street.ticket())).grants)
    await street.joins(CAT, street.ticket())
    document = street.table.documents[FOUNDER.public_key]
    assert sorted(root for root, _ in document) == ["admitted", "allowed", "allowed"]
    await desk.tidy()
    assert sorted(document) == [("admitted", next(key for root, key in document if root == "admitted")), BOB_ALLOWED]
    street.table.time += 32 * DAY_S * 1000 << LOGICAL_BITS
    await desk.tidy()
    assert list(document) == [BOB_ALLOWED], "who has not come yet is still expected"


BOB_ALLOWED = ("allowed", BOB.peer_id)


async def asked(visitor: MemoryTransport, member: PeerId) -> JoinRejected:
    stream = await visitor.open_stream(member, JOIN_PROTOCOL)
    await send_message(stream, JoinRequest(b"s" * 32))
    answer = await MessageReader[JoinRejected](stream, JoinRejected).receive()
    assert answer is not None
    return answer


async def until_end(stream) -> bytes:  # type: ignore[no-untyped-def]
    try:
        return await stream.receive_some(100)  # type: ignore[no-any-return]
    except NetError:
        return b""


async def test_a_ticket_ends(street: Street) -> None:
    ticket = street.ticket(valid_s=DAY_S)
    street.table.time = ticket.invitation.expires * 1000 << LOGICAL_BITS  # type: ignore[union-attr]
    assert await street.refusal(ANN, ticket) == "expired"


# Founders who name and dismiss each other, with real keys and documents.


def moves_in(house: House, guest: Identity, by: Identity = FOUNDER, *, may_invite: bool = False) -> AdmissionService:
    inviter = house.table.desks[by.public_key]
    return house.moves_in(guest, inviter._join_handler.grant(guest.public_key, 1, may_invite=may_invite))


async def test_an_elected_founder_admits_devices_that_have_read_nothing_yet(tmp_path: Path) -> None:
    house = House()
    house.moves_in(FOUNDER)
    ann, bob, cat = (moves_in(house, guest) for guest in (ANN, BOB, CAT))
    for desk in (ann, bob, cat):
        desk.introduce()
    house.table.everybody_reads()
    for num_votes, desk in enumerate((ann, bob, cat), 1):
        is_elected = await desk.promote(ANN.peer_id)
        house.table.everybody_reads()
        assert desk.ballot(ANN.peer_id) == (num_votes, 3)
    assert is_elected
    first, second = cat.register().founders
    assert (first.since_s, first.by, second.peer, second.by) == (None, "", ANN.peer_id, "")
    assert second.since_s is not None, "else it would seem to be named by the swarm file"
    grants = ann._join_handler.grant(EVE.public_key, 9, may_invite=False)
    assert house.judges[BOB.public_key].rejection_reason(EVE.public_key, grants) == ""

    write_card(tmp_path / "card", MembershipCard(door_key=DOOR_KEY, grants=grants))
    assert AccessControl(house.swarm, EVE, tmp_path / "card", tmp_path, tmp_path).grants == grants
    with pytest.raises(ConfigError, match="is no member"):  # with the grants of another device
        AccessControl(house.swarm, person("dan"), tmp_path / "card", tmp_path, tmp_path)


async def test_founders_that_ban_in_two_halves_of_a_swarm_agree_on_a_key_that_nobody_banned_has() -> None:
    house = House()
    founder = house.moves_in(FOUNDER)
    ann = moves_in(house, ANN)
    for guest in (BOB, CAT, EVE):
        moves_in(house, guest)
    await founder.promote(ANN.peer_id)
    house.table.everybody_reads()

    async def tidies(*desks: AdmissionService) -> dict[int, bytes]:
        for desk in desks:
            await desk.tidy()
            house.table.everybody_reads()
        return founder.key_fingerprints()

    await founder.ban(CAT.peer_id, "", with_invited=False)
    house.table.everybody_reads()
    await ann.ban(EVE.peer_id, "", with_invited=False)
    house.table.everybody_reads()
    before = founder.key_fingerprints()
    assert await tidies(founder, ann) == before, "who has banned last knew all"

    house.table.halves = {ANN.public_key: 1}
    await founder.ban(BOB.peer_id, "", with_invited=False)
    await ann.ban(person("dan").peer_id, "", with_invited=False)  # and gives the key to Bob, too
    house.table.halves = {}
    house.table.everybody_reads()
    last = max(founder.key_fingerprints())
    after = await tidies(founder, ann)
    assert max(after) > last
    assert await tidies(founder, ann) == after, "one is enough"

    await founder.unban(BOB.peer_id)
    await founder.demote(ANN.peer_id)
    after = founder.key_fingerprints()
    assert await tidies(founder, ann) == after


async def test_a_made_up_document_makes_nobody_a_member() -> None:
    house = House()
    desk = house.moves_in(FOUNDER)
    moves_in(house, BOB).introduce()
    (shown,) = house.table.documents[BOB.public_key].values()
    house.table.documents[EVE.public_key] = {("member", "joined"): "5", ("allowed", EVE.peer_id): shown}
    assert {row.peer for row in desk.register().members} == {FOUNDER.peer_id, BOB.peer_id}


async def test_in_an_open_swarm_only_founders_name_founders() -> None:
    house = House(swarm_file("open"))
    house.moves_in(FOUNDER)
    house.moves_in(BOB)
    with pytest.raises(ConfigError, match=r"only founders.*open swarm"):
        await house.moves_in(ANN).promote(BOB.peer_id)


async def test_the_bans_of_a_dismissed_founder_stay_as_they_were() -> None:
    house = House()
    desk = house.moves_in(FOUNDER)
    ann = moves_in(house, ANN)
    moves_in(house, BOB)
    moves_in(house, CAT, may_invite=True)
    moves_in(house, EVE, by=CAT)
    house.table.everybody_reads()
    assert not await ann.ban(BOB.peer_id, "a quarrel", with_invited=False), "one vote of five"
    for founder in (BOB, ANN):
        house.table.everybody_reads()
        assert await desk.promote(founder.peer_id)
    house.table.everybody_reads()
    assert await ann.ban(CAT.peer_id, "stolen", with_invited=False)
    house.table.everybody_reads()
    assert not await desk.demote(ANN.peer_id)
    house.table.everybody_reads()
    for policy in house.judges.values():
        assert policy.founders == (FOUNDER.peer_id, BOB.peer_id)
        assert policy.banned == {CAT.peer_id}
        assert policy.rejection_reason(EVE.public_key, house.records[EVE.peer_id].grants) == ""
