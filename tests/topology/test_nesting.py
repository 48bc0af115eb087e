"""Deeply nested TOML and JSON is rejected by name."""

from pathlib import Path

import click
import pytest

from netsim.churn.trace import read_fedscale
from netsim.experiments.running import parse_value
from peer.cli.swarm.chosen_task import parameters
from peer.config.reading import read_peer_file
from peer.errors import ConfigError
from peer.train.team.task_files import dependencies_of
from topology.errors import BadParameterError
from topology.families import registry as families
from topology.nesting import MAX_DEPTH, TooDeepError, parse_json, parse_toml

DEEP = "nested more than 100 levels"


def lists(depth: int) -> str:
    return "[" * depth + "]" * depth


def test_the_limit_is_exact() -> None:
    assert parse_json(lists(MAX_DEPTH))
    assert parse_toml(f"a = {lists(MAX_DEPTH - 1)}\n# {'.' * 500}\nb = [{'1.5, ' * 500}]")
    with pytest.raises(TooDeepError):
        parse_json(lists(MAX_DEPTH + 1))


@pytest.mark.parametrize(
    "text",
    [f"a = {lists(101)}", f"a = {lists(9999)}", "a = " + "{a = " * 9999, "a." * 400_000 + "a = 1", f"[{'a.' * 200}a]"],
    ids=["lists", "many lists", "tables", "dotted key", "heading"],
)
def test_a_settings_file_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "peer.toml").write_text(text)
    with pytest.raises(ConfigError, match=rf"peer\.toml: is {DEEP}"):
        read_peer_file(tmp_path / "peer.toml")


@pytest.mark.parametrize("depth", [300, 9999])
def test_options_and_other_files_are_rejected(tmp_path: Path, depth: int) -> None:
    file = tmp_path / "deep.json"
    file.write_text(f'{{"a": {lists(depth)}}}')
    with pytest.raises(click.UsageError, match=DEEP):
        parameters([f"a={lists(depth)}"])
    with pytest.raises(ConfigError, match=DEEP):
        parse_value(lists(depth))
    with pytest.raises(ValueError, match=DEEP):
        dependencies_of(f"# /// script\n# a = {lists(depth)}\n# ///\n".encode())
    with pytest.raises(BadParameterError, match=rf"deep\.json.*{DEEP}"):
        read_fedscale(file)
    with pytest.raises(BadParameterError, match=rf"deep\.json.*{DEEP}"):
        families.build("file", {"path": str(file)})
