"""The command `swarm`: new swarms, tickets as people paste them, and elections."""

import io
import shutil
import textwrap
from pathlib import Path

import msgspec
import pytest

from peer.admission.keyring import read_card
from peer.cli.main import EXIT_CONFIG, EXIT_FAILED
from peer.cli.swarm.commands import _shown
from peer.cli.swarm.member import write_settings
from peer.cli.tickets import show_code, ticket_in
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import canonical, example_swarm, swarm_id
from peer.control.calls import MembershipResult
from peer.core.admission.messages import JoinAccepted, MemberAddress
from peer.core.admission.ticket import Ticket, read_ticket, ticket_text
from peer.errors import ConfigError
from peer.identity import Identity
from peer.planning.fitting import with_method
from peer.planning.plan import successor_settings
from tests.cli.conftest import Says
from tests.wording import mentions
from topology.registry import ComponentSpec

LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/40404")


def test_a_swarm_is_founded(says: Says) -> None:
    assert "murmuration invite ada" in says("swarm", "new", "ada", "--yes", *LISTEN)
    swarm, peer = read_swarm_file(Path("ada/swarm.toml")), read_peer_file(Path("ada/peer.toml"))
    identity, card = Identity.load(peer.identity.key), read_card(peer.swarm.card)
    assert (swarm.name, swarm.membership.admission, swarm.membership.founder) == ("ada", "invite", identity.peer_id)
    assert swarm.rounds.patience == 200
    assert peer.net.listen == (LISTEN[1],)
    assert card is not None
    assert (len(card.door_key), card.grants) == (32, ())
    assert Path("ada/membership.json").stat().st_mode & 0o777 == 0o600
    before = Path("ada/swarm.toml").read_bytes()
    assert "exists already" in says("swarm", "new", "ada", "--yes", code=EXIT_CONFIG)
    assert Path("ada/swarm.toml").read_bytes() == before


def test_a_founder_gives_the_passphrase_once(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.identity.SCRYPT_LOG2_N", 1)
    monkeypatch.setenv("MURMURATION_PASSPHRASE", "secret")
    says("swarm", "new", "ada", "--yes", "--passphrase", *LISTEN)
    assert Identity.load(Path("ada/identity.key"), "secret").peer_id


def test_a_device_that_only_relays_can_found_a_swarm(says: Says) -> None:
    says("swarm", "new", "ada", "--yes", "--no-train", *LISTEN)
    assert not read_peer_file(Path("ada/peer.toml")).train.enabled


def test_the_founder_is_asked_and_can_take_what_is_proposed(says: Says) -> None:
    asked = says("swarm", "new", "ada", *LISTEN, given="birds\n\ndfedsam\nopen\n")
    assert "Who may join" in asked
    swarm = read_swarm_file(Path("ada/swarm.toml"))
    assert (swarm.name, swarm.task, swarm.method.step.name) == ("birds", ComponentSpec("digits-mlp"), "sam")
    assert swarm.membership.admission == "open"
    assert not Path("ada/membership.json").exists(), "an open swarm has no secret"


def test_only_protocols_that_can_rest_get_patience() -> None:
    for method, patience in (("modest", 0), ("prototypes", 5)):
        assert with_method(method, ComponentSpec("digits-mlp")).rounds.patience == patience
    old, modest = (with_method(method, ComponentSpec("digits-mlp")) for method in ("d-psgd", "modest"))
    assert successor_settings(old, old.task, modest).rounds.patience == 0
    assert successor_settings(old, old.task, None).rounds.patience == 200


def test_by_default_a_device_listens_at_one_port_for_good(says: Says) -> None:
    says("swarm", "new", "ada", "--yes")
    tcp, quic = read_peer_file(Path("ada/peer.toml")).net.listen
    port = tcp.removeprefix("/ip4/0.0.0.0/tcp/")
    assert 20_000 <= int(port) < 32_000
    assert quic == f"/ip4/0.0.0.0/udp/{port}/quic-v1"


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (("--method", "dfedsan"), "did you mean 'dfedsam'"),
        (("--method", "dadao", "--epsilon", "3"), "epsilon"),
        (("--task", "digits"), "swarm.toml: task: unknown task 'digits'"),
        (("--admission", "nobody"), "'nobody' is not one of"),
    ],
)
def test_unusable_settings_are_rejected_before_any_file_is_written(
    says: Says, words: tuple[str, ...], line: str
) -> None:
    assert line in says("swarm", "new", "ada", "--yes", *words, code=EXIT_CONFIG)
    assert not Path("ada/swarm.toml").exists()


@pytest.fixture
def ticket(says: Says) -> str:
    says("swarm", "new", "ada", "--yes", *LISTEN)
    return says("swarm", "ticket", "ada", "--uses", "2", "--expires", "12h").strip()


def test_control_characters_in_a_ticket_do_not_reach_the_terminal(says: Says) -> None:
    found = Ticket(bytes(32), "\x1b[2Jbirds\nexpires never", (MemberAddress(bytes(32), ("/dns4/\x1b]0;x\x07",)),))
    shown = says("swarm", "show", ticket_text(found))
    assert shown.replace("\n", "").isprintable()
    assert r"\x1b[2Jbirds\nexpires never" in shown


def test_a_ticket_without_a_daemon(ticket: str, says: Says) -> None:
    found = read_ticket(ticket)
    founder = Identity.load(Path("ada/identity.key"))
    assert found.swarm == swarm_id(read_swarm_file(Path("ada/swarm.toml")))
    assert found.places == (MemberAddress(founder.public_key, (LISTEN[1],)),)
    shown = says("swarm", "show", ticket)
    assert "2 devices" in shown
    assert founder.peer_id in shown
    assert found.secret.hex() not in shown
    assert says("swarm", "show", "-", given=f"{ticket}\n") == shown
    assert "█" in says("swarm", "ticket", "ada", "--qr")


def name_in(folder: str) -> str:
    return read_peer_file(Path(folder, "peer.toml")).identity.name


def test_a_new_device_is_named_after_its_folder_and_host(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "pi.example.org")
    assert "name    ada@pi " in says("swarm", "new", "ada", "--yes", *LISTEN)
    says("init", "b" * 100)
    assert (name_in("ada"), name_in("b" * 100)) == ("ada@pi", "b" * 61 + "@pi")
    monkeypatch.setattr("peer.cli.init.is_terminal", lambda: True)
    asked = says("swarm", "new", "cat", *LISTEN, given=f"\n\n\n\n{'x' * 65}\n porch \n")
    assert asked.count("Name of this device, which members see [cat@pi]") == 2
    assert name_in("cat") == "porch"
    Path("old").mkdir()
    Path("old/peer.toml").write_text("")
    assert "Name of this device" not in says("swarm", "new", "old", *LISTEN, given="\n\n\n\n")
    assert name_in("old") == ""


def test_join_names_a_new_device_and_a_copy(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = example_swarm()
    monkeypatch.setattr(
        "peer.cli.swarm.join._request_admission", lambda *_, **__: ((JoinAccepted(canonical(swarm)), ()), swarm)
    )
    monkeypatch.setattr("socket.gethostname", lambda: "pi")
    monkeypatch.setattr("peer.cli.init.is_terminal", lambda: True)
    join = ("join", ticket_text(Ticket(swarm_id(swarm), "digits", ())), "--no-run", *LISTEN)
    says(*join, "ada", given="porch\n")
    says(*join, "ada")
    says(*join, "bob", "-y")
    shutil.copytree("bob", "cat")
    says(*join, "cat", "--new-key", "-y")
    assert [name_in(folder) for folder in ("ada", "bob", "cat")] == ["porch", "bob@pi", "cat@pi"]


def test_a_terminal_shows_the_command_that_joins(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "invite 'my birds' " in says("swarm", "new", "my birds", "--yes", *LISTEN)
    assert len(says("swarm", "ticket", "my birds").split()) == 1, "scripts get the bare ticket"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    said = says("swarm", "ticket", "my birds")
    assert said.startswith(f"{name_in('my birds')} invites 1 device to the swarm my birds.\n")
    assert "█" not in said
    program, command, word, folder = said.partition("On the other device, type:\n\n")[2].splitlines()[0].split()
    assert (program, command, read_ticket(word).name, folder) == ("murmuration", "join", "my birds", "my-birds-member")
    assert " St.-Mary-s\n" in says("swarm", "ticket", "my birds", "--for", "St. Mary's")


def test_a_code_on_a_latin_1_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr("sys.stdout", terminal)
    show_code("murmur1" + "a" * 500)
    terminal.seek(0)
    assert "\x1b[7m" in terminal.read()


def test_member_without_the_right_to_invite_gets_no_ticket(ticket: str, says: Says) -> None:
    says("init", "bob", "--swarm", "ada/swarm.toml")
    assert "may not admit" in says("swarm", "ticket", "bob", code=EXIT_CONFIG)


@pytest.mark.parametrize(
    ("words", "code", "line"),
    [
        (("swarm", "ticket", "ada", "--expires", "soon"), EXIT_CONFIG, "90m, 12h or 7d"),
        (("swarm", "ticket", "ada", "--expires", "31d"), EXIT_CONFIG, "30d at most"),
        (("swarm", "allow", "bob", "ada"), EXIT_CONFIG, "'bob' is not a peer"),
        (("swarm", "ban", "{id}", "ada"), EXIT_FAILED, "is not running. Start it"),
        (("join", "murmur1aaaa"), EXIT_CONFIG, "the ticket is damaged"),
        (("join", "hello"), EXIT_CONFIG, "not a ticket"),
    ],
)
def test_wrong_arguments_get_an_error_with_the_cause(
    ticket: str, says: Says, words: tuple[str, ...], code: int, line: str
) -> None:
    peer = Identity.load(Path("ada/identity.key")).peer_id
    said = says(*[word.replace("{id}", peer) for word in words], code=code)
    assert line in said
    assert "\n" not in said


def test_join_rejects_the_folder_of_another_swarm(ticket: str, says: Says) -> None:
    says("init", "bob")
    assert "in another swarm" in says("join", ticket, "bob", code=EXIT_CONFIG)


def test_join_rejects_missing_data_before_it_uses_the_ticket(ticket: str, says: Says) -> None:
    said = says("join", "-", "bob", "--data", "south.csv", code=EXIT_CONFIG, given=ticket)
    assert said == "--data south.csv: no such file or folder"
    assert not Path("bob").exists(), "nobody was asked"


def test_join_fails_if_no_member_answers(ticket: str, says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.net.admission.joining.STARTING_S", 0)
    said = says("join", "-", "bob", "--no-run", code=EXIT_FAILED, given=ticket)
    assert mentions(said.splitlines()[-1], "daemon running … firewall")
    assert "the member at 127.0.0.1 port " in said
    assert not Path("bob/swarm.toml").exists(), "it can be repeated"
    key = Path("bob/identity.key").read_bytes()
    says("join", "-", "bob", "--no-run", code=EXIT_FAILED, given=ticket)
    assert Path("bob/identity.key").read_bytes() == key
    says("init", "bob", "--swarm", "ada/swarm.toml")
    assert "murmuration run bob" in says("join", "-", "bob", "--no-run", given=ticket), "it had joined before"
    Path("bob/swarm.toml").unlink()
    nowhere = ticket_text(msgspec.structs.replace(read_ticket(ticket), places=()))
    assert "names no member" in says("join", nowhere, "bob", code=EXIT_FAILED)


def test_a_ticket_that_is_too_long_for_a_code(capsys: pytest.CaptureFixture[str]) -> None:
    show_code("murmur1" + "a" * 500)
    assert capsys.readouterr().out
    show_code("murmur1" + "a" * 5000)
    assert mentions(capsys.readouterr().err, "too long … QR code")


def test_invalid_addresses_of_a_member_are_not_saved(tmp_path: Path) -> None:
    """Who admits passes on where others say that they are."""
    swarm, member = example_swarm(), Identity(b"m" * 32)
    said = ("nonsense", "", "/" + "a" * 255, "/ip4/192.0.2.1/tcp/1\n", '/ip4/192.0.2.1/tcp/1"]', "/ip4/192.0.2.1/tcp/1")
    welcome = JoinAccepted(canonical(swarm), places=(MemberAddress(member.public_key, said),))
    write_settings(tmp_path, Ticket(swarm_id(swarm), "birds", ()), welcome, swarm, (LISTEN[1],), trains=False, name="")
    found = read_peer_file(tmp_path / "peer.toml").swarm.bootstrap
    assert [address.partition("/p2p/")[0] for address in found] == [
        "",
        '/ip4/192.0.2.1/tcp/1"]',
        "/ip4/192.0.2.1/tcp/1",
    ]


def test_members_in_many_networks_leave_room_for_the_addresses_of_others(tmp_path: Path) -> None:
    swarm, members = example_swarm(), [Identity(bytes([number]) * 32) for number in range(7)]
    addresses = tuple(f"/ip4/192.0.2.{number}/tcp/1" for number in range(8))
    welcome = JoinAccepted(canonical(swarm), places=tuple(MemberAddress(one.public_key, addresses) for one in members))
    write_settings(tmp_path, Ticket(swarm_id(swarm), "birds", ()), welcome, swarm, (LISTEN[1],), trains=False, name="")
    found = " ".join(read_peer_file(tmp_path / "peer.toml").swarm.bootstrap)
    assert [found.count(one.peer_id) for one in members] == [8, 4, 4, 4, 4, 4, 4]


def test_members_are_not_sent_to_a_swarm_that_does_not_let_them_in(says: Says) -> None:
    says("swarm", "new", "old", "--yes", *LISTEN)
    says("swarm", "new", "new", "--yes", "--admission", "allow-list", *LISTEN)
    assert "a ticket does not work" in says("swarm", "move", "old", "new", code=EXIT_CONFIG)


def test_a_terminal_does_not_obey_changed_settings() -> None:
    assert _shown("method.\x1b[2J", 1) == "method.\\x1b[2J = 1"


TICKET = Ticket(bytes(range(32)), "north", (MemberAddress(bytes(32), ("/ip4/192.0.2.1/tcp/4001",)),), secret=bytes(32))
WORD = ticket_text(TICKET)
LINES = textwrap.fill(WORD, 40)
PASTED = {
    "as it is": WORD,
    "capitals": WORD.upper(),
    "quotes": f'"{WORD}"',
    "curly quotes": f"“{WORD}”",
    "angle brackets and a full stop": f"<{WORD}>.",
    "lines": f"\n{LINES}\n\n",
    "a quoted mail": textwrap.indent(LINES, "> "),
    "soft line ends of a mail": LINES.replace("\n", "=\r\n"),
    "a byte-order mark": f"\ufeff{WORD}",
    "unseen marks": WORD[:50] + "\u200b" + WORD[50:90] + "\u00ad" + WORD[90:],
    "no-break blanks": WORD[:50] + "\u00a0" + WORD[50:],
    "a message": f"Hello Anna,\nhere is your ticket: {LINES}\n\nBest wishes\nBert",
}


@pytest.mark.parametrize("text", PASTED.values(), ids=PASTED)
def test_a_ticket_is_found(text: str) -> None:
    assert ticket_in(text) == TICKET


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_ticket_is_read_from_a_file_or_standard_input(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    content = f"{LINES}\r\n".encode(encoding)
    (tmp_path / "ticket.txt").write_bytes(content)
    assert ticket_in(str(tmp_path / "ticket.txt")) == TICKET
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    assert ticket_in("-") == TICKET


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (WORD[:-9], "ticket"),
        (WORD[:60] + ("a" if WORD[60] != "a" else "b") + WORD[61:], "the ticket is damaged"),
        (WORD.replace("murmur1", "murmur9"), "another version"),
        ("none.txt", r"not a ticket.*murmur1"),
        ("x" * 5000, "not a ticket"),
        ("", "not a ticket"),
    ],
)
def test_text_without_a_ticket_is_rejected_and_not_quoted(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        ticket_in(text)
    assert WORD[20:40] not in str(caught.value)


def test_a_large_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(bytes(70_000))
    with pytest.raises(ConfigError, match=r"larger than 65536 bytes"):
        ticket_in(str(tmp_path / "large"))


@pytest.mark.parametrize(
    ("standing", "line"),
    [
        (MembershipResult(is_founder=True, votes=3, votes_needed=3), "ann is a founder"),
        (
            MembershipResult(votes=1, votes_needed=3),
            "ann has 1 of 3 votes … 2 more members run … two hours",
        ),
        (
            MembershipResult(votes=2, votes_needed=3),
            "ann has 2 of 3 votes … 1 more member runs … two hours",
        ),
    ],
)
def test_a_vote_says_how_many_are_missing(
    standing: MembershipResult, line: str, says: Says, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("peer.toml").touch()
    monkeypatch.setattr("peer.cli.swarm.commands._send_about", lambda call, folder, member: standing)
    assert mentions(says("swarm", "promote", "ann"), line)
