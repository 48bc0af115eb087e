"""The command line as a whole: what it imports, how it complains, how other packages join."""

import os
import subprocess
import sys
from pathlib import Path

import click
import pytest
import trio

from peer.cli import main as cli_main
from peer.cli.main import COMMANDS, SECTIONS, exit_code_of
from peer.errors import ConfigError, NetError


def loaded_by(program: str) -> set[str]:
    """Return the top-level modules that a fresh interpreter has loaded after `program`."""
    program += "; print('loaded:', *{name.partition('.')[0] for name in sys.modules})"
    done = subprocess.run([sys.executable, "-c", f"import sys; {program}"], capture_output=True, text=True, check=True)
    return set(done.stdout.partition("loaded:")[2].split())


def test_help_imports_nothing_heavy() -> None:
    loaded = loaded_by("from peer.cli.main import exit_code_of; exit_code_of(['--help'])")
    assert "click" in loaded
    assert not loaded & {
        "torch",
        "libp2p",
        "trio",
        "numpy",
        "networkx",
        "starlette",
        "hypercorn",
        "rich",
        "cryptography",
    }


def test_help_of_each_command_imports_nothing_heavy() -> None:
    program = "from peer.cli.main import *; assert not any([exit_code_of([name, '--help']) for name in COMMANDS])"
    assert not loaded_by(program) & {"torch", "libp2p", "trio", "numpy", "rich"}


def test_status_imports_nothing_heavy(tmp_path: Path) -> None:
    (tmp_path / "peer.toml").touch()
    program = (
        "import msgspec, peer.control.client; from peer.cli.main import exit_code_of;"
        "from tests.control.a_status import a_status;"
        "peer.control.client.http_get = lambda *_: msgspec.json.encode(a_status());"
        f"assert exit_code_of(['status', {str(tmp_path)!r}]) == 0"
    )
    assert not loaded_by(program) & {"torch", "libp2p", "trio", "numpy", "cryptography"}


def test_help_lists_every_command_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert len(COMMANDS) == sum(map(len, SECTIONS.values()))
    assert exit_code_of(["--help"]) == 0
    listed = capsys.readouterr().out
    for name, (_, line) in COMMANDS.items():
        assert name in listed
        assert line in listed
    assert exit_code_of([]) == 0
    assert capsys.readouterr().out == listed


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["--version"]) == 0
    assert capsys.readouterr().out.startswith("murmuration 0.")


@pytest.mark.parametrize(
    ("args", "line"),
    [
        (["statsu"], "no such command: statsu; did you mean `status`? (see `murmuration --help`)"),
        (["run", "--quick"], "No such option '--quick'. (see `murmuration run --help`)"),
        (["run", "a", "b"], "Got unexpected extra argument (b) (see `murmuration run --help`)"),
        (["--quick"], "No such option '--quick'. (see `murmuration --help`)"),
    ],
)
def test_usage_errors_are_one_line(capsys: pytest.CaptureFixture[str], args: list[str], line: str) -> None:
    assert exit_code_of(args) == 2
    captured = capsys.readouterr()
    assert captured.err.replace("No such option: --quick", "No such option '--quick'.") == f"murmuration: {line}\n"
    assert captured.out == ""


def test_an_unlikely_verb_gets_the_list(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["qqqqqq"]) == 2
    assert "known: " in capsys.readouterr().err


@pytest.mark.parametrize(
    ("here", "args", "line"),
    [
        (".", ["status"], "No device in this folder. Name the device: murmuration status 'my clinic'"),
        (".", ["status", ".", "--all"], "Name the device: murmuration status 'my clinic' --all"),
        (".", ["kv", "set", "a", "1"], "Name the device: murmuration kv set a 1 'my clinic'"),
        (".", ["run", "--", "python", "."], "Name the device: murmuration run 'my clinic' -- python ."),
        (".", ["top", "my_clinic"], "my_clinic: no such folder. Name the device: murmuration top 'my clinic'"),
        (".", ["status", "my", "clinic"], "A name with spaces needs quotes: murmuration status 'my clinic'"),
        ("my clinic", ["top", "my clinic"], "Name the device: murmuration top ."),
        ("my clinic/state", ["top"], "Name the device: murmuration top .."),
    ],
)
def test_a_wrong_folder_gets_the_corrected_command(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    here: str,
    args: list[str],
    line: str,
) -> None:
    (tmp_path / "my clinic" / "state").mkdir(parents=True)
    (tmp_path / "my clinic" / "peer.toml").touch()
    monkeypatch.chdir(tmp_path / here)
    assert exit_code_of(args) == 2
    assert capsys.readouterr().err.endswith(f"{line}\n")


def test_advice_to_run_names_the_device(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(*_: object) -> bytes:
        raise NetError("no model yet; `murmuration run` trains one")

    (tmp_path / "peer.toml").touch()
    monkeypatch.setattr("peer.control.client.http_get", ask)
    assert exit_code_of(["peers", str(tmp_path)]) == 1
    assert capsys.readouterr().err == f"murmuration: no model yet; `murmuration run {tmp_path}` trains one\n"


def test_a_latin_1_terminal_gets_plain_characters() -> None:
    text = ascii("é η ≤ Δ‖x₁‖ ő 鳥")
    program = f"from peer.cli.main import *; cli.command('run')(lambda: print({text}))"
    program += "; MainGroup.get_command = click.Group.get_command; main(['run'])"
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},
        check=True,
    )
    assert done.stdout.decode("latin-1") == "é eta <= Delta||x1|| o \\u9ce5\n"


def test_ctrl_c_during_the_first_imports() -> None:
    program = (
        "import sys, signal;"
        "sys.addaudithook(lambda event, args: event == 'import' and args[0] == 'click' and signal.raise_signal(2));"
        "signal.signal(2, signal.default_int_handler); import peer.cli.main"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (130, b"")


def interrupted_import() -> ImportError:
    error = ImportError("initialization failed")
    error.__cause__ = KeyboardInterrupt()
    return error


def raising(error: BaseException) -> click.Command:
    @click.command()
    def verb() -> None:
        raise error

    return verb


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (ConfigError("peer.toml: wrong"), 2, "murmuration: peer.toml: wrong\n"),
        (NetError("gone"), 1, "murmuration: gone\n"),
        (ExceptionGroup("a", [ExceptionGroup("b", [ConfigError("deep")])]), 2, "murmuration: deep\n"),
        (KeyboardInterrupt(), 130, "murmuration: interrupted\n"),
        (BaseExceptionGroup("nursery", [KeyboardInterrupt()]), 130, "murmuration: interrupted\n"),
        (interrupted_import(), 130, "murmuration: interrupted\n"),
    ],
)
def test_our_errors_are_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int, line: str
) -> None:
    monkeypatch.setattr(cli_main.MainGroup, "get_command", lambda *_: raising(error))
    assert exit_code_of(["run"]) == code
    assert capsys.readouterr().err.lstrip("\n") == line  # click ends the line on which ^C stands


@pytest.mark.parametrize(
    "error", [ZeroDivisionError(), ExceptionGroup("mixed", [ConfigError("ours"), ZeroDivisionError()])]
)
def test_a_bug_is_a_traceback(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    monkeypatch.setattr(cli_main.MainGroup, "get_command", lambda *_: raising(error))
    with pytest.raises(type(error)):
        exit_code_of(["run"])


@pytest.fixture
def third_party(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A one-file package with a verb `greet`, and one whose verb cannot be found."""
    (tmp_path / "greeting.py").write_text(
        '"""Greet the swarm.\n\nMore."""\nimport click\n\n@click.command()\ndef greet():\n    click.echo("hello")\n'
    )
    info = tmp_path / "greeting-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[murmuration.commands]\ngreet = greeting:greet\nbroken = nowhere:at_all\n")
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.usefixtures("third_party")
def test_verbs_of_other_packages_join(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["--help"]) == 0
    listed = capsys.readouterr().out
    assert "Greet the swarm." in listed
    assert "(nowhere:at_all cannot be found)" in listed
    assert "greeting" not in sys.modules
    assert exit_code_of(["greet"]) == 0
    assert capsys.readouterr().out == "hello\n"
    assert exit_code_of(["broken"]) == 1
    assert capsys.readouterr().err == (
        "murmuration: `broken` cannot be loaded from nowhere:at_all: No module named 'nowhere'\n"
    )
    assert exit_code_of(["gret"]) == 2
    assert "did you mean `greet`?" in capsys.readouterr().err


def test_trio_groups_are_looked_into(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail() -> None:
        raise ConfigError("control.http: port in use")

    async def daemon() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            nursery.start_soon(fail)

    @click.command()
    def verb() -> None:
        trio.run(daemon)

    monkeypatch.setattr(cli_main.MainGroup, "get_command", lambda *_: verb)
    assert exit_code_of(["run"]) == 2
    assert capsys.readouterr().err == "murmuration: control.http: port in use\n"
