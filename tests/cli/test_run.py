"""The commands `run`, `pause`, `resume` and `service`."""

import contextlib
import logging
import os
import plistlib
import shutil
import signal
import subprocess
import sys
import threading
import time
import types
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import msgspec
import pytest
import structlog
import trio
import trio.testing
from rich.console import Console

from peer.cli.device import service
from peer.cli.device.service import _service_for, warn_of_service
from peer.cli.main import exit_code_of
from peer.cli.terminal import until_interrupted
from peer.config.reading import read_peer_file
from peer.errors import ConfigError, UnavailableError
from peer.monitoring.logs import configure_logs
from peer.store.ownership import only_one_daemon
from peer.store.pause import Pause, PauseFile
from peer.system.platforms import stop_signals
from peer.versions.completion import RunEnd
from tests.control.a_status import a_status
from tests.waiting import OTHERS_GUARD_S
from tests.wording import mentions
from topology.families import registry as families

Started = list[tuple[Any, ...]]


@pytest.fixture
def device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    assert exit_code_of(["init", str(tmp_path)]) == 0
    capsys.readouterr()
    return tmp_path


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> Started:
    """Put a fake daemon in the place of the real one; return the arguments that it is started with."""
    calls: Started = []

    async def run_daemon(*args: object) -> None:
        calls.append(args)
        await trio.lowlevel.checkpoint()

    fake = types.ModuleType("peer.launch")
    fake.run_daemon = run_daemon  # type: ignore[attr-defined]  # a module made up for this test
    monkeypatch.setitem(sys.modules, "peer.launch", fake)
    monkeypatch.setattr("peer.monitoring.logs.configure_logs", lambda _settings: None)
    monkeypatch.setattr("peer.cli.run.is_foreground", lambda _: False)
    return calls


@pytest.fixture
def watched(started: Started, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Pretend a terminal, and a daemon that logs a trainer's line and gets SIGINT after the view has been drawn."""
    asked = threading.Semaphore(0)

    def ask(_socket: Path, path: str) -> bytes:
        if path == "/status":
            asked.release()
        return msgspec.json.encode(a_status(pid=os.getpid(), name="cleveland"))

    async def run_daemon(*_args: object) -> None:
        structlog.get_logger().info("trainer_output", line="\x1b[1mepoch 1\x1b[0m [loss]")
        for _ in range(2 if any(thread.name == "view" for thread in threading.enumerate()) else 0):
            assert await trio.to_thread.run_sync(asked.acquire, True, OTHERS_GUARD_S)
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    monkeypatch.setattr(sys.modules["peer.launch"], "run_daemon", run_daemon)
    monkeypatch.setattr("peer.control.client.http_get", ask)
    monkeypatch.setattr("peer.monitoring.logs.configure_logs", configure_logs)
    monkeypatch.setattr("peer.cli.run.is_foreground", lambda _: True)
    monkeypatch.setattr("peer.cli.run.REFRESH_S", 0.001)
    monkeypatch.setattr(Console, "is_terminal", True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "300")
    config, handlers = structlog.get_config(), logging.getLogger().handlers
    yield
    structlog.configure(**config)
    logging.getLogger().handlers = handlers
    logging.captureWarnings(False)


@pytest.mark.usefixtures("watched")
def test_a_terminal_shows_the_view_and_the_log_goes_to_a_file(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["run", str(device)]) == 0
    said = capsys.readouterr().err
    for part in ("cleveland", "7 of 30", "94.2 %", f"murmuration open {device}", "Ctrl-C saves and stops."):
        assert part in said
    assert f"murmuration invite {device}" in said
    assert said.endswith(f"quit without saving.\nStopped. Start again: murmuration run {device}\n")
    assert "epoch 1" not in said
    assert "epoch 1" in (device / "state" / "log").read_text()


@pytest.mark.usefixtures("watched")
def test_the_view_shows_the_lines_of_a_script(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["swarm", "new", str(tmp_path / "a b"), "-y", "--task", "script"]) == 0
    assert exit_code_of(["run", str(tmp_path / "a b"), "--", "python", "my train.py"]) == 0
    said = capsys.readouterr().err
    assert said.count("epoch 1 [loss]\n") == 1
    assert said.endswith(f"murmuration run '{tmp_path}/a b' -- python 'my train.py'\n")


@pytest.mark.parametrize(("flags", "settings"), [(["--log"], ""), ([], '[log]\nformat = "json"\n')])
@pytest.mark.usefixtures("watched")
def test_the_log_replaces_the_view_on_request(
    device: Path, capsys: pytest.CaptureFixture[str], flags: list[str], settings: str
) -> None:
    (device / "peer.toml").write_text(settings)
    assert exit_code_of(["run", str(device), *flags]) == 0
    said = capsys.readouterr().err
    assert "trainer_output" in said
    assert "Ctrl-C saves" not in said
    assert not (device / "state" / "log").exists()


@pytest.mark.usefixtures("started")
def test_a_device_that_is_already_running(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_daemon(*_args: object) -> None:
        with only_one_daemon(device / "daemon.lock", "store.folder"), only_one_daemon(device / "daemon.lock", ""):
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr(sys.modules["peer.launch"], "run_daemon", run_daemon)
    assert exit_code_of(["run", str(device)]) == 1
    said = f"{device} is already running (pid {os.getpid()}). Watch it: murmuration top {device}"
    assert capsys.readouterr().err == f"murmuration: {said}\n"


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize(("result", "code"), [("success", 0), ("failure", 1), ("unfit", 2), (None, 1)])
def test_until_done_ends_with_the_cause_and_its_exit_code(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, result: Any, code: int
) -> None:
    async def run_daemon(*args: Any) -> None:
        if result:
            args[5](RunEnd(result, "The cause."))
        signal.raise_signal(signal.SIGTERM)
        await trio.sleep_forever()

    monkeypatch.setattr(sys.modules["peer.launch"], "run_daemon", run_daemon)
    assert exit_code_of(["run", str(device), "--until-done"]) == code
    last = "".join(capsys.readouterr()).splitlines()[-1]
    assert mentions(last, "The cause." if result else f"before the end … murmuration run {device} --until-done")


def test_the_daemon_gets_what_the_files_say(device: Path, started: Started) -> None:
    assert exit_code_of(["run", str(device)]) == 0
    ((peer, swarm, identity, script, *_),) = started
    assert peer.store.folder == device / "state"
    assert (swarm.name, script) == ("digits", ())
    assert identity.peer_id.startswith("12D3KooW")


def test_what_follows_two_dashes_is_the_script(tmp_path: Path, started: Started) -> None:
    device = str(tmp_path / "a")
    assert exit_code_of(["swarm", "new", device, "-y", "--task", "script"]) == 0
    assert exit_code_of(["run", device, "--", "torchrun", "--nproc-per-node", "2", "train.py", "--", "-x"]) == 0
    assert started[0][3] == ("torchrun", "--nproc-per-node", "2", "train.py", "--", "-x")
    assert exit_code_of(["run", device]) == 2
    assert exit_code_of(["run", device, "train.py"]) == 2, "an argument too many"


@pytest.mark.parametrize(
    ("file", "text", "line"),
    [
        ("peer.toml", "[net]\nmax_link = 3\n", "peer.toml: net.max_link  … did you mean net.max_links?"),
        ("peer.toml", '[swarm]\nfile = "x.toml"\n', "x.toml: no such file; `murmuration init` makes one"),
        ("swarm.toml", "name = \n", "swarm.toml:1: not valid TOML: invalid value"),
        (
            "swarm.toml",
            'name = "x"\ntask = { name = "digits-mlp" }\ntopology = { name = "rings" }\n',
            "swarm.toml: topology: unknown graph family 'rings'; did you mean 'ring'? "
            f"(known: {', '.join(families.names())})",
        ),
        ("identity.key", "x", "identity.key: not a Murmuration key file"),
    ],
)
def test_mistakes_are_said_before_anything_starts(
    device: Path, started: Started, capsys: pytest.CaptureFixture[str], file: str, text: str, line: str
) -> None:
    (device / file).write_text(text)
    assert exit_code_of(["run", str(device)]) == 2
    assert mentions(capsys.readouterr().err, f"murmuration: {device}/{line}")
    assert not started


def test_a_key_that_others_may_read(device: Path, started: Started, capsys: pytest.CaptureFixture[str]) -> None:
    (device / "identity.key").chmod(0o644)
    assert exit_code_of(["run", str(device)]) == 2
    assert capsys.readouterr().err.endswith(f"run: chmod 600 {device}/identity.key\n")
    assert not started


def test_an_error_of_the_running_daemon(
    device: Path, started: Started, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_daemon(*_args: object) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            raise ConfigError("net.listen: port in use")

    monkeypatch.setattr(sys.modules["peer.launch"], "run_daemon", run_daemon)
    assert exit_code_of(["run", str(device)]) == 2
    assert capsys.readouterr().err == "murmuration: net.listen: port in use\n"


def test_errors_that_may_pass_let_a_service_try_again(
    device: Path,
    started: Started,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    async def run_daemon(*_args: object) -> None:
        async with trio.open_nursery():
            raise UnavailableError("net.listen: the port is in use")

    monkeypatch.setattr(sys.modules["peer.launch"], "run_daemon", run_daemon)
    assert exit_code_of(["run", str(device)]) == 1
    assert mentions(capsys.readouterr().err, "net.listen: … in use")
    for folder in (device / "gone", tmp_path_factory.mktemp("no disk is mounted here")):
        assert exit_code_of(["run", str(folder)]) == 1


SERVE = """
import trio
from functools import partial
from peer.cli.terminal import until_interrupted
from peer.config.peer_file import LogSettings
from peer.monitoring.logs import configure_logs

async def serve(saving):
    print("serving", flush=True)
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            print("saving", flush=True)
            await saving()
            print("saved", flush=True)

configure_logs(LogSettings())
trio.run(until_interrupted, partial(serve, trio.{saving}))
print("clean", flush=True)
"""


@contextlib.contextmanager
def serving(saving: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", SERVE.replace("{saving}", saving)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            assert next_line(process) == "serving"
            yield process
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.mark.parametrize("number", [pytest.param(signal.SIGINT, marks=pytest.mark.slow), signal.SIGTERM])
def test_the_first_signal_lets_it_save(number: signal.Signals) -> None:
    with serving("lowlevel.checkpoint") as process:
        process.send_signal(number)
        assert [next_line(process) for _ in range(3)] == ["saving", "saved", "clean"]
        assert process.wait(OTHERS_GUARD_S) == 0


@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
def test_the_second_signal_ends_it_at_once(number: signal.Signals) -> None:
    with serving("sleep_forever") as process:
        process.send_signal(number)
        assert next_line(process) == "saving"
        process.send_signal(number)
        assert next_line(process) == ""
        assert process.wait(OTHERS_GUARD_S) == 130


@pytest.mark.parametrize("names", ["HUP HUP", "HUP TERM", "TERM HUP"])
async def test_a_closed_terminal_stops_it_and_never_cuts_the_saving(
    names: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[object] = []
    monkeypatch.setattr(os, "_exit", events.append)

    async def serve() -> None:
        with trio.CancelScope(shield=True):
            for name in names.split():
                signal.raise_signal(signal.Signals[f"SIG{name}"])
                await trio.testing.wait_all_tasks_blocked()
                assert events == ["stop"]

    with hangup_handler(lambda *_: None):
        await until_interrupted(serve, lambda: events.append("stop"))


def test_under_nohup_a_closed_terminal_stops_nothing() -> None:
    with hangup_handler(signal.SIG_IGN):
        assert signal.SIGHUP not in stop_signals()


@contextlib.contextmanager
def hangup_handler(handler: Any) -> Iterator[None]:
    before = signal.signal(signal.SIGHUP, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def test_both_units_leave_the_trainer_to_the_daemon() -> None:
    for unit in (service.UNIT, UNIT.read_text()):
        assert {"KillMode=mixed", "OOMPolicy=continue"} <= set(unit.splitlines())


@pytest.fixture
def bare_device(tmp_path: Path) -> Path:
    (tmp_path / "peer.toml").write_text("")
    return tmp_path


def paused_for_s(bare_device: Path) -> float:
    pause = PauseFile(bare_device / "state").read()
    assert pause is not None
    assert pause.until_s is not None
    return pause.until_s - time.time()


@pytest.mark.parametrize(("text", "length_s"), [("2h", 7200), ("30min", 1800), ("1.5h", 5400), ("1d", 86_400)])
def test_a_length_of_time(bare_device: Path, text: str, length_s: float, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["pause", text, str(bare_device)]) == 0
    assert length_s - 60 < paused_for_s(bare_device) <= length_s
    said = capsys.readouterr().out
    assert said.startswith("Paused until ")
    assert mentions(said, "Other devices continue … No daemon runs")


def test_a_time_of_the_day_is_the_next_one(bare_device: Path) -> None:
    assert exit_code_of(["pause", "22:00", str(bare_device)]) == 0
    assert 0 < paused_for_s(bare_device) <= 86_400
    assert time.localtime(time.time() + paused_for_s(bare_device) + 1)[3:5] == (22, 0)


def test_until_resume(bare_device: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(bare_device)
    assert exit_code_of(["pause"]) == 0
    assert PauseFile(bare_device / "state").read() == Pause()
    assert exit_code_of(["resume"]) == 0
    assert PauseFile(bare_device / "state").read() is None
    monkeypatch.chdir("/")
    assert exit_code_of(["pause", str(bare_device)]) == 0, "a folder alone is no time"
    assert PauseFile(bare_device / "state").read() == Pause()


@pytest.mark.parametrize("text", ["soon", "2 weeks", "25:00", "-1h", "0h"])
def test_what_is_no_time(bare_device: Path, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["pause", "--", text, str(bare_device)]) == 2
    assert mentions(capsys.readouterr().err, "not a time … 2h, 30min, 1d or 22:00")
    assert PauseFile(bare_device / "state").read() is None


UNIT = Path(__file__).parents[2] / "deploy" / "murmuration.service"


@pytest.mark.parametrize(
    "kind",
    ["nvidia-frontend", "nvidia", "nvidia-uvm", "nvidia-caps", "kfd", "drm"],
    ids=["NVIDIA up to 535", "NVIDIA", "CUDA", "MIG", "ROCm", "render nodes"],
)
def test_the_trainer_may_use_a_gpu(kind: str) -> None:
    """Names as /proc/devices has them, matched as systemd does."""
    rules = [
        line.partition("=")[2].split() for line in UNIT.read_text().splitlines() if line.startswith("DeviceAllow=")
    ]
    assert any(fnmatch(f"char-{kind}", pattern) and "rw" in access for pattern, access in rules)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_knows_all_that_it_says(tmp_path: Path) -> None:
    path = tmp_path / UNIT.name
    path.write_text(UNIT.read_text().replace("ExecStart=/opt/murmuration/bin/murmuration", "ExecStart=/bin/sh"))
    done = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.fixture
def service_device(tmp_path: Path) -> Path:
    folder = tmp_path / "north 100 % $HOME"
    assert exit_code_of(["init", str(folder)]) == 0
    return folder


def test_a_service_keeps_the_proxy_but_its_unit_has_no_password(
    service_device: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://ada:s3cret@proxy.test:3128")
    monkeypatch.setenv("NO_PROXY", ".clinic.test")
    assert exit_code_of(["service", "install", "--print", str(service_device)]) == 0
    assert "s3cret" not in "".join(capsys.readouterr())
    net = read_peer_file(service_device / "peer.toml").net
    assert (net.proxy, net.no_proxy) == ("http://ada:s3cret@proxy.test:3128", ".clinic.test")
    assert (service_device / "peer.toml").stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_the_unit_of_a_folder_at_hand(service_device: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    capsys.readouterr()
    assert exit_code_of(["service", "install", "--print", str(service_device)]) == 0
    path = tmp_path / "murmuration-north.service"
    path.write_text(capsys.readouterr().out)
    done = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_service_is_started_told_apart_and_removed(
    service_device: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With a stand-in for what starts services, and as no root: the unit goes into the home folder."""
    tools, said = tmp_path / "bin", tmp_path / "said"
    tools.mkdir()
    for tool in ("systemctl", "loginctl"):
        (tools / tool).write_text(f'#!/bin/sh\necho {tool} "$@" >> {said}\n')
        (tools / tool).chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "platform", "linux")
    assert exit_code_of(["service", "install", str(service_device)]) == 0
    (unit,) = (tmp_path / ".config" / "systemd" / "user").iterdir()
    assert f"systemctl --user restart {unit.stem}" in said.read_text()
    assert f"journalctl --user --unit {unit.stem}" in capsys.readouterr().out
    namesake = tmp_path / "elsewhere" / service_device.name
    shutil.copytree(service_device, namesake)
    assert exit_code_of(["service", "install", str(namesake)]) == 2
    assert exit_code_of(["service", "remove", str(namesake)]) == 2
    warn_of_service(namesake)
    assert not capsys.readouterr().out
    warn_of_service(service_device)
    assert f"`murmuration service remove '{service_device}'` ends that" in capsys.readouterr().out
    (service_device / "identity.key").unlink()  # as `murmuration leave --delete` does
    assert exit_code_of(["service", "remove", str(service_device)]) == 0
    assert not unit.exists()


def test_a_service_runs_the_script_where_the_command_was_typed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "platform", "linux")
    assert exit_code_of(["swarm", "new", "d", "--task", "script", "--listen", "/ip4/127.0.0.1/tcp/0", "-y"]) == 0
    install = ["service", "install", "d", "--print"]
    assert exit_code_of(install) == exit_code_of([*install, "--", "train.py"]) == 2
    assert mentions(capsys.readouterr().err, "service install d -- python train.py … not a program")
    assert exit_code_of([*install, "--", "python", "train.py", "--note", "50%\nUser=0"]) == 0
    unit = capsys.readouterr().out
    assert f'"--" "python" "train.py" "--note" "50%%\\nUser=0"\nWorkingDirectory={tmp_path}\n' in unit
    assert _service_for(tmp_path / "d").folder in unit, "`service remove` needs no script"


def test_launchd_gets_the_same_command(service_device: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    manager = _service_for(service_device)
    assert plistlib.loads(manager.content)["ProgramArguments"][-2:] == ["run", str(service_device)]
    assert manager.folder in manager.content.decode()


@pytest.mark.parametrize(("code", "seen"), [(0, 0), (1, 1), (2, 0)])
@pytest.mark.parametrize(
    "ending", ["exit {}", "trap 'sleep 0.1; exit {}' TERM; kill $PPID; while :; do sleep 0.01; done"]
)
def test_launchd_restarts_after_failures_but_not_after_exit_code_2(service_device, monkeypatch, ending, code, seen):
    monkeypatch.setattr(sys, "platform", "darwin")
    job = plistlib.loads(_service_for(service_device).content)
    assert (job["KeepAlive"], job["ProcessType"]) == ({"SuccessfulExit": False}, "Interactive")
    shell = job["ProgramArguments"][: job["ProgramArguments"].index(sys.executable)]
    assert subprocess.run([*shell, "sh", "-c", ending.format(code)], check=False).returncode == seen


def test_launchd_loads_a_changed_service_anew(
    service_device: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a stand-in for launchctl, which refuses a service that is loaded, as the real one does."""
    tools, loaded = tmp_path / "bin", tmp_path / "loaded"
    tools.mkdir()
    (tools / "launchctl").write_text(f"""#!/bin/sh
case $1 in
    bootout) [ -e {loaded} ] || exit 113; rm {loaded};;
    print) [ -e {loaded} ];;
    bootstrap) [ ! -e {loaded} ] || exit 5; cp "$3" {loaded};;
esac
""")
    (tools / "launchctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "platform", "darwin")
    for python in ("/old/python", "/new/python"):
        monkeypatch.setattr(sys, "executable", python)
        assert exit_code_of(["service", "install", str(service_device)]) == 0
        assert python in plistlib.loads(loaded.read_bytes())["ProgramArguments"]
    assert exit_code_of(["service", "remove", str(service_device)]) == 0
    assert not loaded.exists()


@pytest.mark.parametrize(
    "line",
    ["novelty = 1", 'method.layout = "novel"', 'method.step = { name = "sgd", novelty = 1 }', 'recipe = "novel"'],
)
def test_settings_of_a_newer_release_need_an_update(
    device: Path, capsys: pytest.CaptureFixture[str], line: str
) -> None:
    (device / "swarm.toml").write_text(f'name = "a"\ntask = {{ name = "digits-mlp" }}\n{line}')
    assert exit_code_of(["run", str(device)]) == 2
    assert "update Murmuration" in capsys.readouterr().err
