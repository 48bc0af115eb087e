"""The files that `murmuration init` writes explain every setting and mean what they say."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from peer.config.declarations import Section, Setting, declared_settings
from peer.config.net_settings import PROFILES, NetSettings
from peer.config.peer_file import AttackerSettings, ControlSettings, PeerFile, SwarmSettings, WhenSettings
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import SwarmFile, example_swarm
from peer.config.template import change_setting, peer_toml, swarm_toml
from topology.registry import ComponentSpec


def all_settings(section: type[Section]) -> Iterator[Setting]:
    for setting in declared_settings(section).values():
        yield setting
        if setting.section is not None:
            yield from all_settings(setting.section)


def written(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "any.toml"
    path.write_text(text, encoding="utf-8")
    return path


def test_the_peer_template_is_the_defaults(tmp_path: Path) -> None:
    defaults = read_peer_file(written(tmp_path, ""))
    assert read_peer_file(written(tmp_path, peer_toml(PeerFile()))) == defaults


def test_the_peer_template_means_the_same_with_every_setting_taken_out_of_its_comment(tmp_path: Path) -> None:
    defaults = read_peer_file(written(tmp_path, ""))
    tables = re.sub(r"^#(?=\[)", "", peer_toml(PeerFile()), flags=re.MULTILINE)
    text, num_settings = re.subn(r"^#(?=\w)", "", tables, flags=re.MULTILINE)
    assert num_settings == sum(setting.section is None for setting in all_settings(PeerFile)) - len(
        declared_settings(AttackerSettings)
    )
    spelled_out = read_peer_file(written(tmp_path, text))
    assert spelled_out.net.timing == defaults.net.timing
    for name in set(PeerFile.__struct_fields__) - {"net"}:
        expected, found = getattr(defaults, name), getattr(spelled_out, name)
        for setting in expected.__struct_fields__:  # what is not set has an example there
            if getattr(expected, setting) is not None:
                assert getattr(found, setting) == getattr(expected, setting)


def paths(table: dict[str, Any]) -> set[str]:
    """Return the settings of a file, `table.setting`, and the name of each table. A part of a method is one setting."""
    tables = {name: value for name, value in table.items() if isinstance(value, dict) and "name" not in value}
    return {f"{name}.{key}" for name, inside in tables.items() for key in inside} | table.keys()


def test_newer_settings_are_written_when_they_differ_from_their_defaults(tmp_path: Path) -> None:
    peer = PeerFile(when=WhenSettings(power="mains"))
    assert read_peer_file(written(tmp_path, peer_toml(peer))).when == peer.when
    plain = example_swarm()
    swarm = msgspec.structs.replace(plain, rounds=msgspec.structs.replace(plain.rounds, patience=7))
    assert read_swarm_file(written(tmp_path, swarm_toml(swarm))).rounds == swarm.rounds


def test_only_an_attacker_has_the_table_attack(tmp_path: Path) -> None:
    assert "attack" not in peer_toml(PeerFile())
    attacker = PeerFile(attack=AttackerSettings(attack=ComponentSpec("sign-flip")))
    assert read_peer_file(written(tmp_path, peer_toml(attacker))).attack == attacker.attack


def test_a_setting_of_a_table_that_is_a_comment_can_be_changed(tmp_path: Path) -> None:
    path = written(tmp_path, peer_toml(PeerFile()))
    change_setting(path, "when", "power", "mains")
    assert read_peer_file(path).when == WhenSettings(power="mains")
    assert path.read_text().count("[when]") == 1


def test_what_differs_from_the_defaults_is_written_live(tmp_path: Path) -> None:
    peer = PeerFile(
        swarm=SwarmSettings(bootstrap=("/ip4/127.0.0.1/tcp/1",)),
        net=NetSettings(profile="local", stall_s=1.5),
        control=ControlSettings(http="[::1]:0"),
    )
    read = read_peer_file(written(tmp_path, peer_toml(peer)))
    assert (read.net, read.swarm.bootstrap, read.control.http) == (peer.net, peer.swarm.bootstrap, peer.control.http)


def test_the_swarm_template_is_the_example(tmp_path: Path) -> None:
    assert read_swarm_file(written(tmp_path, swarm_toml(example_swarm()))) == example_swarm()


@pytest.mark.parametrize("whole", [PeerFile, SwarmFile])
def test_every_setting_is_explained(whole: type[Section]) -> None:
    for setting in all_settings(whole):
        assert len(setting.meaning) > 10, setting.name
        assert setting.meaning.endswith("."), setting.name
        is_number = type(setting.kind).__name__ in ("IntType", "FloatType")
        if is_number and setting.name not in ("seed", "index", "of", "total"):
            assert setting.larger, setting.name
            assert setting.smaller, setting.name
        assert not setting.name.endswith("_s") or setting.name.endswith("_per_s") or setting.unit == "s"
        assert not setting.name.endswith("_bytes") or setting.unit == "bytes"
        if setting.default is None and not setting.is_component:
            assert setting.example == getattr(PROFILES[NetSettings().profile], setting.name, setting.example)
            assert setting.example is not None, setting.name


def test_one_time_limit_overrides_the_profile() -> None:
    timing = NetSettings(profile="wan", stall_s=3.0).timing
    assert timing.stall_s == 3.0
    assert timing.keepalive_s == PROFILES["wan"].keepalive_s
