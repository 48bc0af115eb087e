"""The commands that messages advise are valid, and name the device's folder."""

import re
import shlex
from pathlib import Path

import click
import pytest

from peer.advice import change_setting, new_swarm, successor
from peer.cli.advice import for_device
from peer.cli.main import cli
from tests.messages import PACKAGES, ROOT, messages_in


@pytest.mark.parametrize(
    ("text", "completed"),
    [
        ("`murmuration doctor` shows it", "`murmuration doctor 'my clinic'` shows it"),
        ("`murmuration swarm ban --keep-model 12D3`", "`murmuration swarm ban --keep-model 12D3 'my clinic'`"),
        ("`murmuration swarm new NEW_DIR --from DIR`", "`murmuration swarm new NEW_DIR --from 'my clinic'`"),
        ("`murmuration export DIR --cid bafy -o joint`", "`murmuration export 'my clinic' --cid bafy -o joint`"),
        (
            "`murmuration swarm set topology '{name = 1}'; murmuration swarm set seed 5`",
            "`murmuration swarm set topology '{name = 1}' 'my clinic'; murmuration swarm set seed 5 'my clinic'`",
        ),
    ],
)
def test_advice_gets_the_folder_once(text: str, completed: str) -> None:
    assert for_device(text, Path("my clinic")) == completed
    assert for_device(completed, Path("my clinic")) == completed


def test_advice_for_another_device_and_for_the_current_folder_stays() -> None:
    advice = "`murmuration swarm set rounds.total NUMBER FOUNDER_DIR`"
    assert for_device(advice, Path("clinic")) == advice
    assert for_device("`murmuration doctor`", Path()) == "`murmuration doctor`"


def fault_in(words: list[str]) -> str:
    """Return the first unknown command or option of a command line, or an argument that it lacks."""
    command: click.Command | None = cli
    while isinstance(command, click.Group) and words:
        name, *words = words
        command = command.get_command(click.Context(command), name)
    if command is None:
        return "no such command"
    options = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
    words = words[: words.index("--")] if "--" in words else words
    if unknown := [word for word in words if word.startswith("-") and word not in options]:
        return f"no option {unknown[0]}"
    needed = [parameter for parameter in command.params if isinstance(parameter, click.Argument) and parameter.required]
    return "too few arguments" if 0 < len(words) < len(needed) else ""


def test_each_advised_command_exists_with_its_options() -> None:
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    sources = [source for file in files if "`murmuration " in (source := file.read_text())]
    texts = [message.text for source in sources for message in messages_in(source)]
    advice = (change_setting("seed", "1", "FOUNDER_DIR"), new_swarm("--param a=1"), successor("--newest-edition"))
    texts += [text for one in advice for text in (one.for_swarm, one.for_job)]
    commands = {command for text in texts for command in re.findall(r"`murmuration ([a-z][^`]*)`", text)}
    assert len(commands) > 30
    faults = {command: fault for command in commands if (fault := fault_in(shlex.split(command)))}
    assert not faults
