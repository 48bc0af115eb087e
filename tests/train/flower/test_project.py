"""Configs of a Flower app, and the state of a site."""

from pathlib import Path

import pytest

from peer.config.peer_file import FlowerSettings
from peer.errors import ConfigError
from peer.flower.project import config_text, parse_config, read_project
from peer.flower.state import SiteState, SiteStates
from tests.train.flower.central import APP


def test_a_config_keeps_its_types() -> None:
    config = parse_config(["a=1 b.c=1.0 d='x y'", r'e="1\"" f=true g=data/a.toml h=2020-01-01'], "--node-config")
    expected = {"a": 1, "b.c": 1.0, "d": "x y", "e": '1"', "f": True, "g": "data/a.toml", "h": "2020-01-01"}
    assert repr(config) == repr(parse_config([config_text(config)], "")) == repr(expected)


def test_wrong_configs_and_folders_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="'file' is not KEY=VALUE"):
        parse_config(["path=my file"], "--node-config")
    with pytest.raises(ConfigError, match=r"no key 'scale'.*train\.scale"):
        read_project(FlowerSettings(app=APP)).run_config({"scale": 2})
    (tmp_path / "pyproject.toml").write_text("[project]")
    with pytest.raises(ConfigError, match="not a Flower app"):
        read_project(FlowerSettings(app=tmp_path))


def test_after_a_crash_the_state_fits_the_checkpoint_or_the_swarm(tmp_path: Path) -> None:
    states = SiteStates(tmp_path / "state")
    checkpoints = {}
    for round in range(1, 8):
        states.add(round, SiteState(b"%d" % round, []))
        checkpoints[round] = states.state_dict()
    restarted = SiteStates(tmp_path / "state")
    restarted.load_state_dict(checkpoints[2])
    assert [restarted.after(round).context for round in (0, 2, 6, 9)] == [b"", b"2", b"6", b"7"]
    assert len(checkpoints[7]) == 2
