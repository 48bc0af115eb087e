"""Who is no member of a private swarm learns nothing from its links, neither as a guest nor as a host."""

import random
from collections.abc import Mapping

import msgspec
import pytest
import trio

from peer.core.admission.policy import AdmissionPolicy, Statements
from peer.core.messages import Goodbye, Grants, Hello
from peer.core.routing.discovery import Source
from peer.identity import Identity, peer_id_of, verify
from peer.net.admission.joining import PrivateGreeting, discovery_name
from peer.net.link import LINK_PROTOCOL, Greeting, LinkSettings, encode_frame
from peer.net.links import Links
from tests.core.admission.people import FOUNDER, SWARM, chain, person, rules
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport
from tests.waiting import until

DOOR_KEY, NEW_KEY = b"k" * 32, b"n" * 32
ANN, EVE = person("ann"), person("eve")


def greeting(
    who: Identity, grants: Grants = (), *discovery_keys: bytes, members: Mapping[Identity, Grants] | None = None
) -> PrivateGreeting:
    """`members` are known by their documents."""
    policy = AdmissionPolicy(rules(), verify=verify, peer_id_of=peer_id_of)
    shown = {member.peer_id: Statements(allowed={member.peer_id: chain}) for member, chain in (members or {}).items()}
    policy.read(shown, list(shown))
    keys = discovery_keys or (DOOR_KEY,)
    return PrivateGreeting(
        lambda: keys, who.peer_id, own_grants=lambda: grants, rejection_reason=policy.rejection_reason
    )


def test_members_know_each_other() -> None:
    founder, ann = greeting(FOUNDER), greeting(ANN, chain(FOUNDER, ANN))
    assert founder.rejection_for(ann.hello_to(FOUNDER.peer_id), ANN.peer_id) == ""
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == ""


def test_strangers_hear_one_word_whatever_they_know() -> None:
    founder = greeting(FOUNDER)
    ann = greeting(ANN, chain(FOUNDER, ANN)).hello_to(FOUNDER.peer_id)
    for hello, said_by in [
        (Hello(SWARM), EVE),  # has the swarm file
        (ann, EVE),  # has heard a member
        (greeting(ANN, chain(FOUNDER, ANN)).hello_to(EVE.peer_id), ANN),  # what a member said to another
        (greeting(ANN, chain(FOUNDER, ANN), NEW_KEY).hello_to(FOUNDER.peer_id), ANN),
        (msgspec.structs.replace(ann, credentials=b""), ANN),
        (msgspec.structs.replace(ann, credentials=ann.credentials[:-1] + bytes([ann.credentials[-1] ^ 1])), ANN),
    ]:
        assert founder.rejection_for(hello, said_by.peer_id) == "not_a_member"


def test_who_was_a_member_hears_why_it_is_none() -> None:
    """It has the discovery key, and no grants that hold."""
    assert greeting(FOUNDER).rejection_for(greeting(EVE).hello_to(FOUNDER.peer_id), EVE.peer_id) == "not_invited"


def test_members_with_different_keys_go_back_to_the_first_one() -> None:
    """Ann was away when the key changed; nobody else hears anything by the older one."""
    card = chain(FOUNDER, ANN)
    founder = greeting(FOUNDER, (), NEW_KEY, b"m" * 32, DOOR_KEY, members={ANN: card})
    ann = greeting(ANN, card)
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == "not_a_member"
    assert founder.try_next_hello(ANN.peer_id, is_expected=False)
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == ""
    assert not founder.try_next_hello(ANN.peer_id, is_expected=False), "all members know the first one"

    assert founder.rejection_for(ann.hello_to(FOUNDER.peer_id), ANN.peer_id) == ""
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == "", "answered as it was greeted"

    eve = greeting(EVE)
    assert founder.rejection_for(eve.hello_to(FOUNDER.peer_id), EVE.peer_id) == "not_a_member"
    assert not founder.try_next_hello(EVE.peer_id, is_expected=False)
    assert eve.rejection_for(founder.hello_to(EVE.peer_id), FOUNDER.peer_id) == "not_a_member"


def test_a_member_that_no_document_tells_of_is_known_by_the_grants_that_it_has_shown() -> None:
    """Documents of members that are away are forgotten."""
    policy = AdmissionPolicy(rules(), verify=verify, peer_id_of=peer_id_of)
    keys = [NEW_KEY, DOOR_KEY]
    founder = PrivateGreeting(lambda: keys, FOUNDER.peer_id, own_grants=tuple, rejection_reason=policy.rejection_reason)
    ann = greeting(ANN, chain(FOUNDER, ANN))
    assert founder.rejection_for(ann.hello_to(FOUNDER.peer_id), ANN.peer_id) == ""
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == ""

    assert not founder.try_next_hello(ANN.peer_id, is_expected=False), "it begins with the present key again"
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == "not_a_member"
    assert founder.try_next_hello(ANN.peer_id, is_expected=False)
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == ""

    policy.read({FOUNDER.peer_id: Statements(bans=frozenset({ANN.peer_id}))}, [])
    assert ann.rejection_for(founder.hello_to(ANN.peer_id), FOUNDER.peer_id) == "not_a_member"
    assert not founder.try_next_hello(ANN.peer_id, is_expected=True)


def test_a_question_gives_nothing_away() -> None:
    """Who is dialed by mistake sees neither swarm nor founder, and no two questions are alike."""
    ann = greeting(ANN, chain(FOUNDER, ANN))
    said = [msgspec.msgpack.encode(ann.hello_to(peer.peer_id)) for peer in (EVE, EVE, FOUNDER)]
    assert len(set(said)) == 3
    for secret in (SWARM, FOUNDER.public_key, DOOR_KEY, discovery_name(DOOR_KEY)):
        assert not any(secret in text for text in said)


@pytest.fixture
async def founder(nursery: trio.Nursery) -> MemoryNetwork:
    network = MemoryNetwork()
    await moves_in(network, nursery, FOUNDER, greeting(FOUNDER))
    return network


async def moves_in(
    network: MemoryNetwork, nursery: trio.Nursery, who: Identity, first_words: Greeting | Hello
) -> tuple[MemoryTransport, Links]:
    transport = network.transport(who.peer_id, who.peer_id)
    links = Links(transport, first_words, random.Random(1), LinkSettings())
    await nursery.start(transport.run)
    await nursery.start(links.run)
    return transport, links


async def test_a_link_needs_grants(founder: MemoryNetwork, nursery: trio.Nursery, autojump_clock: object) -> None:
    _, ann = await moves_in(founder, nursery, ANN, greeting(ANN, chain(FOUNDER, ANN)))
    _, eve = await moves_in(founder, nursery, EVE, greeting(EVE))
    for links in (ann, eve):
        links.add_bootstrap([f"/memory/{FOUNDER.peer_id}"])
    await trio.sleep(10)
    assert (ann.peers(), eve.peers()) == ([FOUNDER.peer_id], [])


async def test_a_link_finds_the_key_that_both_know(nursery: trio.Nursery, autojump_clock: object) -> None:
    """Whoever dials."""
    network, card = MemoryNetwork(), chain(FOUNDER, ANN)
    new = greeting(FOUNDER, (), NEW_KEY, DOOR_KEY, members={ANN: card})
    _, founder = await moves_in(network, nursery, FOUNDER, new)
    _, ann = await moves_in(network, nursery, ANN, greeting(ANN, card))
    founder.add_bootstrap([f"/memory/{ANN.peer_id}"])
    await until(ann.peers, within_s=10, every_s=0.1)
    assert not founder.refused_by


@pytest.mark.parametrize(("source", "within_s"), [("bootstrap", 2), ("address_book", 2), ("mdns", 80)])
async def test_a_link_finds_the_older_key_without_documents(
    nursery: trio.Nursery, autojump_clock: object, source: Source, within_s: float
) -> None:
    """Whom strangers have named is not greeted with an older key. So the other one has to dial."""
    network = MemoryNetwork()
    _, founder = await moves_in(network, nursery, FOUNDER, greeting(FOUNDER, (), NEW_KEY, DOOR_KEY))
    _, ann = await moves_in(network, nursery, ANN, greeting(ANN, chain(FOUNDER, ANN)))
    founder.add_addresses(source, [f"/memory/{ANN.peer_id}/p2p/{ANN.peer_id}"])
    await trio.sleep(0.5)
    if source == "mdns":
        ann.add_addresses(source, [f"/memory/{FOUNDER.peer_id}/p2p/{FOUNDER.peer_id}"])
    with trio.fail_after(within_s):
        while not ann.peers():  # noqa: ASYNC110  virtual time
            await trio.sleep(0.1)


async def test_all_that_a_stranger_gets_is_a_goodbye(
    founder: MemoryNetwork, nursery: trio.Nursery, autojump_clock: object
) -> None:
    eve = founder.transport("eve", EVE.peer_id)
    await nursery.start(eve.run)
    await eve.dial(f"/memory/{FOUNDER.peer_id}")
    stream = await eve.open_stream(FOUNDER.peer_id, LINK_PROTOCOL)
    await stream.send_all(encode_frame(Hello(SWARM)))
    heard = b""
    while data := await stream.receive_some(1000):
        heard += data
    assert heard == encode_frame(Goodbye("not_a_member"))
