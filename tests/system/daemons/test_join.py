"""A private swarm as its people make it: one founds it, others join with a ticket, and strangers stay outside."""

import base64
import shutil
import subprocess
from pathlib import Path

import pytest

from peer.admission.keyring import MembershipCard, read_card, write_card
from peer.control.client import http_get
from peer.core.admission.ticket import Ticket, read_ticket, ticket_text
from tests.processes.devices import LISTEN, Devices
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]


def test_a_founder_and_three_devices_train_and_a_stranger_gets_nothing(devices: Devices) -> None:
    made = devices.does("swarm", "new", "ada", "--yes", "--name", "birds", *LISTEN)
    assert made.returncode == 0, made.stderr
    settings = devices.folder / "ada" / "peer.toml"
    settings.write_text(settings.read_text().replace('#level = "info"', 'level = "debug"'))
    devices.starts("ada", "run", "ada")
    devices.until(lambda: devices.status("ada"))
    ticket = devices.does("swarm", "ticket", "ada", "--uses", "3").stdout.strip()
    for name in ("bob", "cat"):
        devices.starts(name, "join", "-", name, *LISTEN, given=ticket)
    devices.starts("dan", "join", ticket, "dan", *LISTEN)
    everybody = ("ada", "bob", "cat", "dan")

    def train_together() -> bool:
        found = [devices.status(name) for name in everybody]
        return all(
            status is not None and status.num_members == 4 and any(row.mixed_last for row in status.neighbours)
            for status in found
        )

    devices.until(train_together)
    assert mentions(
        last_line(devices.does("join", "-", "eve", "--no-run", given=ticket)), "already been used … new one"
    )
    a_stranger_with_the_swarm_file(devices, read_ticket(ticket))
    no_secret_is_written_anywhere(devices, everybody, ticket)


def last_line(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode != 0
    return done.stderr.splitlines()[-1]


def a_stranger_with_the_swarm_file(devices: Devices, ticket: Ticket) -> None:
    """It knows the swarm's id and where members are, and even makes itself a card."""
    without_invitation = ticket_text(Ticket(ticket.swarm, ticket.name, ticket.places))
    assert last_line(devices.does("join", "-", "eve", given=without_invitation)) == (
        "murmuration: the swarm admits only devices that a member has invited or allowed"
    )
    eve = devices.folder / "eve"
    shutil.copy(devices.folder / "ada" / "swarm.toml", eve / "swarm.toml")
    (eve / "peer.toml").write_text("[train]\nenabled = false\n")
    assert "this device is no member of 'birds'" in last_line(devices.does("run", "eve"))
    write_card(eve / "membership.json", MembershipCard(door_key=bytes(32)))
    assert "this device is no member of 'birds'" in last_line(devices.does("run", "eve"))


def no_secret_is_written_anywhere(devices: Devices, names: tuple[str, ...], ticket: str) -> None:
    """Neither in logs nor in what a daemon says of itself nor in the list of processes, in whatever spelling."""
    card = read_card(devices.folder / "ada" / "membership.json")
    assert card is not None
    spellings = [spelling for secret in (read_ticket(ticket).secret, card.door_key) for spelling in spelled(secret)]
    for name in names:
        process = devices.processes[name].pid
        status = http_get(devices.folder / name / "control.sock", "/status").decode()
        for place in (devices.log(name), status, Path(f"/proc/{process}/cmdline").read_text()):
            assert not [spelling for spelling in (ticket, ticket[-60:], *spellings) if spelling in place]
        assert "Traceback" not in devices.log(name)
        assert (devices.folder / name / "membership.json").stat().st_mode & 0o077 == 0


def spelled(secret: bytes) -> list[str]:
    """Return how a log could write these bytes; of base64 and base32 the middle, which is the same at any offset."""
    padded = [bytes(offset) + secret for offset in range(5)]
    return [
        secret.hex(),
        secret.hex().upper(),
        repr(secret)[2:-1],
        str(list(secret))[1:-1],
        secret.decode("latin-1"),
        *(base64.b64encode(text).decode()[8:-8] for text in padded[:3]),
        *(base64.urlsafe_b64encode(text).decode()[8:-8] for text in padded[:3]),
        *(base64.b32encode(text).decode()[8:-8].lower() for text in padded),
    ]


def test_a_secret_would_be_found() -> None:
    secret = bytes(range(100, 132))
    for text in (f"key={secret!r}", secret.hex(), base64.b64encode(b"x" + secret).decode()):
        assert [spelling for spelling in spelled(secret) if spelling in text]
    assert [one for one in spelled(secret) if one in base64.b32encode(b"abc" + secret + b"d").decode().lower()]
