"""The demo of a script, without daemons. `tests/system/daemons/test_demo.py` runs it."""

import io
import json
import os
import shlex
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from rich.console import Console

from netsim.demo import kill_one, script_site
from netsim.demo.run import MARKER
from netsim.demo.script import ScriptOptions, local_swarm, plan_script, progress_line, real_commands
from netsim.demo.script_site import IDLE_S, ScriptSite
from netsim.demo.shared_files import shared_files
from netsim.local_swarm import LocalDaemon
from peer.cli.main import EXIT_CONFIG, exit_code_of
from peer.config.reading import read_peer_file, read_swarm_file
from peer.node.layouts import TOPIC
from peer.script.files import ScriptEndRecord, ScriptFiles
from peer.status.device import TrainerStatus
from peer.status.waiting import Wait
from peer.train.client.liveness import ResourceUsage
from tests.control.a_status import a_status
from tests.wording import mentions


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("choices", [{}, {"method": "monna", "settings": ("rounds.total=7", "method.local_steps = 5")}])
def test_the_printed_command_makes_the_swarm_of_the_demo(choices: dict[str, Any]) -> None:
    script = ("python", "train.py", "--data=my {site}.csv", "{other}")
    options = ScriptOptions(script=script, sites=("0", "1"), num_devices=2, upload_mbit_s=20, **choices)
    first, second = local_swarm(plan_script(options).swarm, options).daemons
    new, join = (shlex.split(line)[1:] for line in real_commands(options).splitlines() if " -- " in line)
    assert tuple(join[-4:]) == second.script == ("python", "train.py", "--data=my 1.csv", "{other}")

    assert exit_code_of([word for word in new if word != "--run"]) == 0
    real, tried = read_swarm_file(Path("site-0/swarm.toml")), read_swarm_file(second.folder / "swarm.toml")
    assert tried == replace(real, name=tried.name, membership=replace(real.membership, founder=first.peer_id))
    real_device, device = read_peer_file(Path("site-0/peer.toml")), read_peer_file(second.folder / "peer.toml")
    assert device.train == real_device.train
    assert device.net == replace(real_device.net, listen=("/ip4/127.0.0.1/tcp/0",), upload_bytes_per_s=2_500_000)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("-- train.py", "'train.py' is not a program"),
        ("--rounds 3 -- python", "rounds.total … leave out --rounds"),
        ("--seed 1 -- python", "leave out --seed"),
        ("--data . -- python", "leave out --data"),
        ("--set seed=2", "need a script"),
        ("--sites a,a -- python", "different words"),
        ("--sites a,../b -- python", "different words"),
        ("--sites a,b --peers 3 -- python", "leave out --peers"),
        ("--upload-mbit nan -- python", "is not a rate"),
        ("--set rounds.start_members=9 -- python", "use --peers"),
        ("--peers 2 --set method.mixer=krum -- python", "use --peers 5"),
        ("-- python --init=demo-output/0.pt", "which the demo empties"),
        ("-- python demo-output/{site}.pt", "which the demo empties"),
        ("--out demo-output/0.pt/x -- python", "cannot make"),
    ],
)
def test_wrong_options_get_one_line_and_keep_earlier_results(
    words: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    earlier = made("demo-output/0.pt", f"demo-output/{MARKER}")
    assert exit_code_of(["demo", *words.split()]) == EXIT_CONFIG
    (line,) = capsys.readouterr().err.splitlines()
    assert mentions(line, message)
    assert all(path.exists() for path in earlier)


@pytest.mark.parametrize(
    ("kill_one", "settings", "interval_s"), [(False, (), 0), (True, (), 1), (True, ("rounds.interval_s=0",), 0)]
)
def test_rounds_wait_only_for_a_killed_site(kill_one: bool, settings: tuple[str, ...], interval_s: float) -> None:
    options = ScriptOptions(script=("python",), sites=("0", "1", "2"), kill_one=kill_one, settings=settings)
    assert plan_script(options).swarm.rounds.interval_s == interval_s


def made(*names: str) -> list[Path]:
    paths = list(map(Path, names))
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return paths


def logged(site: ScriptSite, *events: dict[str, Any] | str) -> list[str]:
    """Append events, or lines of the script, to the site's log. Return its news."""
    with site.daemon.log_path.open("a") as log:
        for event in events:
            log.write(
                json.dumps({"event": "trainer_output", "line": event} if isinstance(event, str) else event) + "\n"
            )
    return site.news()


@pytest.fixture
def site(tmp_path: Path) -> ScriptSite:
    return ScriptSite("north", LocalDaemon(0, tmp_path, ""))


def test_a_long_round_shows_the_steps_of_each_site() -> None:
    busy = a_status(round=0, trainer=TrainerStatus(steps_done=12, steps_planned=200))
    line = progress_line(["north", "south", "west"], [busy, a_status(round=0), None])
    assert line == "2 of 3 sites online, round 0; north at step 12 of 200"


def test_output_is_shown_once_and_as_plain_text(site: ScriptSite) -> None:
    notice = {"event": "notice", "topic": "score", "says": "It falls.", "do": "Name it."}
    assert logged(site, "10 %\r\x1b[31m[b]done\x1b[0m \x9b2J", notice, notice) == [
        "[north] [b]done \\x9b2J",
        "Notice at site north: It falls. Name it.",
    ]
    for half, news in (('{"event": "trainer_output", ', []), ('"line": "late"}\n', ["[north] late"])):
        with site.daemon.log_path.open("a") as log:
            log.write(half)
        assert site.news() == news
    assert not site.failure


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (json.dumps({"event": "trainer_failed", "error": "trainer open: KeyError: 'a'"}), "KeyError: 'a'"),
        (json.dumps({"event": "notice", "topic": TOPIC, "says": "It differs."}), "It differs. All sites need"),
        (json.dumps({"event": "script_failed", "error": "KeyError: 'a'"}), "after its loop: KeyError: 'a'"),
        ("murmuration: add unfreezes=True", "add unfreezes=True"),
    ],
)
def test_the_first_failure_in_the_log_counts(site: ScriptSite, line: str, cause: str) -> None:
    site.daemon.log_path.write_text(f"{line}\nmurmuration: a later error\n")
    site.news()
    assert site.failure.startswith(cause)


def test_a_script_has_finished_only_after_its_last_lines(site: ScriptSite) -> None:
    (folder := Path("state/snapshots")).mkdir(parents=True)
    for has_exited in (False, True):
        ScriptFiles(folder, bytes(32)).write_end(ScriptEndRecord(has_loop_ended=True, has_exited=has_exited))
        assert site.has_finished == has_exited


@pytest.mark.parametrize(
    ("load", "seconds", "cause"), [(0.5, 2 * IDLE_S, ""), (0.0, IDLE_S / 2, ""), (0.0, 2 * IDLE_S, "idle")]
)
def test_last_lines_may_hang(
    site: ScriptSite, load: float, seconds: float, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for now_s in range(int(seconds)):
        monkeypatch.setattr(script_site, "usage_of", lambda _, now_s=now_s: ResourceUsage(load * now_s, 0))
        site.watch_last_lines(1, now_s)
    assert mentions(site.failure, cause) if cause else not site.failure


def test_only_new_files_that_belong_to_no_site_are_shared() -> None:
    shared = made("best.pt", "checkpoints/last.pt", "resnet18.pt")
    made("0.pt", "1.pt", "site-01/best.pt", "logs/version_7/a.csv", "logs/version_8/a.csv", "train.py", ".git/index")
    made("other-demo/results.json", f"other-demo/{MARKER}")
    os.utime(*made("data.csv"), (0, 0))
    with Path("log.txt").open("w"):
        assert shared_files([Path()], 1.0, ("0", "1")) == shared


@pytest.mark.parametrize(
    ("total", "wait", "last_actions"),
    [(0, Wait.NOTHING, ["kill", "start"]), (9, Wait.MISSING_SITES, ["kill", "start"]), (9, Wait.NOTHING, ["kill"])],
)
def test_a_site_returns_soon_if_the_others_make_no_rounds(
    monkeypatch: pytest.MonkeyPatch, total: int, wait: Wait, last_actions: list[str]
) -> None:
    done: list[str] = []
    for action in ("kill", "start"):
        monkeypatch.setattr(LocalDaemon, action, lambda _, action=action: done.append(action))
    away = kill_one.KillOne(LocalDaemon(1, Path(), ""), "south", total)
    for now_s, round, actions in ((0, 2, []), (1, 3, ["kill"]), (2, 3, ["kill"]), (7, 3, last_actions)):
        monkeypatch.setattr(kill_one, "monotonic", lambda now_s=now_s: now_s)
        away.advance([a_status(round=round, wait_reason=wait), a_status(round=round)], Console(file=io.StringIO()))
        assert done == actions
