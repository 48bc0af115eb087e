"""The compose file that people get: all that the devices need is beside it, and nobody may do more than he must."""

import os
from ipaddress import IPv4Network
from pathlib import Path

import msgspec
import pytest
import yaml

from netsim.containers import engine
from netsim.containers.home_router import commands
from netsim.containers.router import SETUP_FILE, RouterSetup
from netsim.emulation import command
from peer.cli.main import exit_code_of
from peer.config.reading import read_peer_file
from tests.netsim.emulation.scenarios import behind, of_a_team, small

LINKS = "\n[links]\nlatency_s = { name = 'constant', value = 0.02 }\n"


@pytest.fixture(autouse=True)
def _rootless_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "call", lambda *_: "rootless")
    monkeypatch.setattr(os, "getgid", lambda: 100)


@pytest.fixture
def written(tmp_path: Path) -> Path:
    folder = tmp_path / "network"
    arguments = [str(of_a_team(tmp_path, LINKS)), "--in", "compose", "--write", str(folder)]
    command.emulate(arguments, standalone_mode=False)
    return folder


def test_devices_find_each_other_and_their_data(written: Path) -> None:
    compose = yaml.safe_load((written / "compose.yaml").read_text())
    beginning = msgspec.json.decode((written / "internet" / SETUP_FILE).read_bytes(), type=RouterSetup)
    assert [qualities.delay_s for qualities in beginning.wires.lines.values()] == [0.01] * 3
    listening = [read_peer_file(written / f"{peer:04d}" / "peer.toml").net.listen[0] for peer in range(3)]
    for peer in range(3):
        service = compose["services"][f"peer-{peer:04d}"]
        ((line, seat),) = service["networks"].items()
        assert compose["networks"][line]["ipam"]["config"][0]["subnet"] == beginning.networks[peer]
        assert listening[peer] == f"/ip4/{seat['ipv4_address']}/tcp/4001"
        settings = read_peer_file(written / f"{peer:04d}" / "peer.toml")
        known = {address.partition("/p2p/")[0] for address in settings.swarm.bootstrap}
        assert known == set(listening) - {listening[peer]}
        mounted = {target: source for source, target, *_ in (volume.split(":") for volume in service["volumes"])}
        assert settings.data.path is not None
        assert (written / mounted[str(settings.data.path)]).read_text() == settings.data.path.read_text()
        assert (written / mounted["/device"] / "patients.py").is_file()


def test_a_device_can_open_its_folder_and_load_compiled_code(written: Path) -> None:
    device = yaml.safe_load((written / "compose.yaml").read_text())["services"]["peer-0000"]
    deployed = yaml.safe_load((Path(__file__).parents[3] / "deploy/compose.yaml").read_text())["services"]["peer"]
    assert device["user"] == "0:0"
    assert device["tmpfs"] == deployed["tmpfs"] == ["/tmp:exec"]


def test_a_device_behind_a_nat_is_alone_with_its_router(tmp_path: Path) -> None:
    folder = tmp_path / "network"
    scenario = small(tmp_path, behind("symmetric", "peer-0001"))
    command.emulate([str(scenario), "--in", "compose", "--write", str(folder)], standalone_mode=False)
    compose = yaml.safe_load((folder / "compose.yaml").read_text())
    services = compose["services"]
    router, device = services["peer-0001-nat"], services["peer-0001"]
    (home,) = device["networks"]
    assert [name for name, service in services.items() if home in service["networks"]] == ["peer-0001-nat", "peer-0001"]
    assert set(router["networks"]) - {home} == set(services["internet"]["networks"]) - {
        line for name in ("peer-0000", "peer-0002") for line in services[name]["networks"]
    }
    settings = [read_peer_file(folder / f"{peer:04d}" / "peer.toml") for peer in range(3)]
    inside = device["networks"][home]["ipv4_address"]
    assert settings[1].net.listen == (f"/ip4/{inside}/tcp/4001",)
    assert all(inside not in address for one in settings for address in one.swarm.bootstrap)
    assert len(settings[1].swarm.bootstrap) == 2


def test_interfaces_of_a_home_router_get_the_names_of_its_rules() -> None:
    line = IPv4Network("198.19.7.0/24")
    text = commands(line, {b"\xc6\x13\x07": "eth1", b"\x0a\x13\x07": "eth0"})
    assert "link set eth1 name wan\n" in text
    assert "link set eth0 name lan\n" in text
    assert "address add 10.19.7.1/24 dev lan\n" in text
    assert text.endswith("route replace default via 198.19.7.1 dev wan\n")


def test_only_the_router_has_a_capability_and_none_is_on_the_host_s_network(written: Path) -> None:
    compose = yaml.safe_load((written / "compose.yaml").read_text())
    services = compose["services"]
    assert [name for name, service in services.items() if "cap_add" in service] == ["internet"]
    for service in services.values():
        assert service["cap_drop"] == ["ALL"]
        assert service["read_only"]
        assert not {"privileged", "network_mode", "ports"} & set(service)
    for network in compose["networks"].values():
        assert network["driver_opts"]["com.docker.network.bridge.inhibit_ipv4"] == "true"


def test_what_is_there_is_not_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["emulate", str(small(tmp_path)), "--in", "compose", "--write", str(tmp_path)]) == 2
    assert "is not empty" in capsys.readouterr().err
    assert exit_code_of(["emulate", str(small(tmp_path)), "--keep"]) == 2
    assert "--in compose" in capsys.readouterr().err
