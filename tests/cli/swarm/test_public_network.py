"""Consent to the public network in `swarm new` and `join`, and the tickets that lead through it."""

from pathlib import Path

import msgspec
import pytest

from peer.admission.tickets import DAY_S, MAX_VALID_S, member_addresses, note_secret
from peer.cli.main import EXIT_CONFIG, EXIT_FAILED
from peer.cli.tickets import warning_about
from peer.config.reading import read_peer_file
from peer.config.template import change_setting
from peer.core.admission.messages import MemberAddress
from peer.core.admission.ticket import PublicEntry, Ticket, read_ticket, ticket_text
from peer.errors import NetError
from peer.identity import Identity
from tests.cli.conftest import Says

ANNA = Identity(b"a" * 32)
NODE = f"/ip4/127.0.0.1/tcp/9/p2p/{ANNA.peer_id}"
NEW = ("swarm", "new", "ada", "--no-train", "--listen", "/ip4/127.0.0.1/tcp/40404")
ANSWERED = ("--name", "birds", "--task", "digits-mlp", "--method", "d-psgd", "--admission", "invite")


@pytest.mark.parametrize(
    ("options", "is_terminal", "answer", "agrees"),
    [
        (("-y",), True, None, False),
        (ANSWERED, False, None, False),
        (ANSWERED, True, "", False),
        (ANSWERED, True, "y", True),
        (("-y", "--public-network"), False, None, True),
        ((*ANSWERED, "--no-public-network"), True, None, False),
    ],
)
def test_the_founder_decides(says: Says, monkeypatch, options, is_terminal, answer, agrees) -> None:
    monkeypatch.setattr("peer.cli.tickets.is_terminal", lambda: is_terminal)
    assert ("Use the public network?" in says(*NEW, *options, given=f"{answer}\n")) == (answer is not None)
    assert read_peer_file(Path("ada/peer.toml")).discovery.public_network == agrees
    assert (read_ticket(says("swarm", "ticket", "ada")).public is not None) == agrees


@pytest.mark.parametrize(
    ("options", "answer", "nodes"),
    [((), "y", (NODE,)), ((), "", None), (("-y",), "y", None), (("--public-network",), "", (NODE,))],
)
def test_each_newcomer_decides_too(says: Says, monkeypatch, options, answer, nodes) -> None:
    says(*NEW, "-y", "--public-network")
    change_setting(Path("ada/peer.toml"), "discovery", "public_nodes", [NODE])
    ticket, used = says("swarm", "ticket", "ada"), []
    assert f"public      through {NODE}" in says("swarm", "show", ticket)

    async def request_admission(*_, public_nodes, **__):
        used.append(public_nodes)
        raise NetError("is it running?")

    monkeypatch.setattr("peer.net.public.joining.request_admission", request_admission)
    monkeypatch.setattr("peer.cli.tickets.is_terminal", lambda: True)
    said = says("join", ticket, "bob", *options, given=f"{answer}\n", code=EXIT_FAILED)
    assert used == [nodes]
    assert said.endswith("add --public-network") == (nodes is None)


def test_a_node_without_a_peer_id_is_named(says: Says) -> None:
    ticket = ticket_text(Ticket(bytes(32), "birds", (), public=PublicEntry(nodes=("/ip4/127.0.0.1/tcp/9",))))
    assert "must end in /p2p/<id>" in says("join", ticket, "bob", "--public-network", code=EXIT_CONFIG)


def test_older_versions_read_the_ticket() -> None:
    class Older(msgspec.Struct, array_like=True):
        swarm: bytes
        name: str
        places: list
        invitation: None
        secret: bytes

    ticket = Ticket(bytes(32), "birds", (), public=PublicEntry(b"s" * 16))
    assert read_ticket(ticket_text(ticket)) == ticket
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(ticket), type=Older).name == "birds"


def test_all_open_tickets_need_few_notes() -> None:
    for now_s in range(0, 7 * DAY_S, DAY_S):
        assert 5 <= len({note_secret(ANNA, now_s + valid_s) for valid_s in range(0, MAX_VALID_S, DAY_S)}) <= 6


def test_a_ticket_has_the_address_that_works_or_a_warning() -> None:
    lan, circuit = "/ip4/192.168.1.2/tcp/1", f"/ip4/192.0.2.1/tcp/1/p2p/{ANNA.peer_id}/p2p-circuit"
    published = [f"{way}/p2p/{ANNA.peer_id}" for way in (lan, "/ip4/192.168.1.2/udp/1/quic-v1", circuit)]
    places = member_addresses({ANNA.peer_id: published})
    assert places == (MemberAddress(ANNA.public_key, (lan, circuit)),)
    assert not warning_about(Ticket(bytes(32), "birds", places))
    at_home = Ticket(bytes(32), "birds", member_addresses({ANNA.peer_id: published[:2]}))
    assert "Only devices in this network" in warning_about(at_home)
    assert not warning_about(msgspec.structs.replace(at_home, public=PublicEntry()))
