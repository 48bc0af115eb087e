"""One command at each site: `swarm new --run`, scripts after `--`, `invite`, `stop` and short names."""

import os
import signal
import sys
from pathlib import Path

import pytest

from peer.cli import daemon_process, tickets
from peer.cli.terminal import peer_file_in
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.core.admission.ticket import read_ticket
from peer.errors import ConfigError
from tests.cli.conftest import Says
from tests.control.a_status import a_status

LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/4001")
SCRIPT = ("--", "python", "my train.py", "--epochs", "3")


def test_the_founder_starts_with_its_script_and_invites_the_others(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[object] = []
    monkeypatch.setattr("peer.cli.swarm.new.run_here", lambda *given, **named: started.extend([given, named]))
    says("swarm", "new", "lab", "-y", "--start-members", "4", "--run", *LISTEN, *SCRIPT)
    assert started == [(Path("lab"), None), {"script": SCRIPT[1:], "options": ("--invites", "3"), "until_done": False}]


def test_without_run_the_next_command_has_the_script(says: Says) -> None:
    assert "murmuration run lab -- python 'my train.py' --epochs 3\n" in says(
        "swarm", "new", "lab", "-y", "--start-members", "4", *LISTEN, *SCRIPT
    )
    swarm = read_swarm_file(Path("lab/swarm.toml"))
    assert (swarm.task.name, swarm.rounds.start_members) == ("script", 4)
    assert "murmuration run lab -- python" in says("swarm", "new", "lab", "--run", *SCRIPT, code=2)


def test_two_dashes_still_end_the_options(says: Says) -> None:
    says("swarm", "new", "-y", *LISTEN, "--", "-odd")
    assert read_swarm_file(Path("-odd/swarm.toml")).task.name != "script"


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (("--task", "digits-mlp", *SCRIPT), "leave out --task digits-mlp"),
        (("--data", "rows.csv", *SCRIPT), "leave out --data"),
        (("--no-train", *SCRIPT), "leave out --no-train"),
        (("--task", "script", "--run"), "-- python train.py"),
        (("--template", "table", "--run"), "leave out --run"),
        (("--", "pyhton", "train.py"), "'pyhton' is not a program"),
        (("--start-members", "0"), "--start-members"),
        (("--start-members", "5000"), "at most"),
    ],
)
def test_a_contradiction_writes_nothing(says: Says, words: tuple[str, ...], advice: str) -> None:
    assert advice in says("swarm", "new", "lab", "-y", *words, code=2)
    assert not Path("lab").exists()


def test_invite_makes_a_ticket_and_names_the_script(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    says("swarm", "new", "lab", "-y", *LISTEN, *SCRIPT)
    assert read_ticket(says("invite", "lab", "--uses", "2").strip()).invitation.uses == 2
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert " lab-member -- python train.py\n" in says("invite", "lab")


def test_a_mistyped_script_costs_no_ticket(says: Says) -> None:
    says("swarm", "new", "lab", "-y", *LISTEN, *SCRIPT)
    assert "not a program" in says("join", says("invite", "lab").strip(), "ward", "--", "pyhton", "x.py", code=2)
    assert not Path("ward").exists()


def test_stopping_twice_is_harmless(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    says("swarm", "new", "lab", "-y", *LISTEN)
    assert says("stop", "lab") == "lab is not running.\n"
    sent: list[int] = []
    monkeypatch.setattr(os, "kill", lambda _pid, number: sent.append(number))
    for state in ("training", "stopping"):  # a second signal would end the daemon without saving
        monkeypatch.setattr(daemon_process, "status_of", lambda _, state=state: a_status(state=state))
        daemon_process.stop_process(peer_file_in(Path("lab")), 1)
    assert sent == [signal.SIGTERM]


def test_a_short_name_must_be_unique(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"A": "zurich@pc1", "B": "bern@pc1", "C": "bern@pc2", "D": "basel", "E": "basel@pc3", "F": ""}
    monkeypatch.setattr(tickets, "names_of", lambda _: names)
    assert [tickets.member_id(PeerFile(), name) for name in ("zurich", "bern@pc2", "basel")] == ["A", "C", "D"]
    with pytest.raises(ConfigError, match=r"B \(bern@pc1\) or C \(bern@pc2\)"):
        tickets.member_id(PeerFile(), "bern")
    for unknown in ("zur", ""):
        with pytest.raises(ConfigError, match="neither a peer id nor a member"):
            tickets.member_id(PeerFile(), unknown)


def test_the_help_begins_with_ten_commands(says: Says) -> None:
    heading, *lines = says("--help").split("\n\n")[3].splitlines()
    names = [line.strip().split("  ")[0] for line in lines if not line.startswith("   ")]
    assert (heading, len(names), names[:3]) == ("Most used:", 10, ["swarm new", "invite", "join"])
