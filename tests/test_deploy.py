"""What `deploy/` and the image are made of fits the program."""

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file
from peer.config.template import peer_toml

ROOT = Path(__file__).parents[1]


SERVICES = yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text())["services"]

MURMURATION = """#!/bin/sh
# Stands in for the program: `join - DIR` makes the files of a device, `run DIR` runs until its input ends.
case $1 in
join) mkdir "$3"; cp "$TEMPLATE" "$3/peer.toml"; touch "$3/swarm.toml"; echo "$3" > "$3/identity.key" ;;
run) mkdir -p "${2:-.}/state"; touch "${2:-.}/control.sock"; echo "${2:-.}"; cat ;;
esac
"""


class Containers:
    """Runs the command of the compose file's `peer` in a folder for each container. They share the folder `swarm`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "swarm").mkdir()
        (folder / "swarm" / "ticket").write_text("a ticket")
        (folder / "template.toml").write_text(peer_toml(PeerFile()))
        program = folder / "murmuration"
        program.write_text(MURMURATION)
        program.chmod(0o755)
        command = SERVICES["peer"]["command"][0].replace("$$", "$").replace("/swarm/", f"{folder}/swarm/")
        self.command = ["sh", "-ec", command]

    def add_shared_device(self, name: str) -> None:
        """Leave a device in the shared volume, as 0.4.0 did."""
        (self.folder / "swarm" / name).mkdir()
        for file in ("identity.key", "swarm.toml", "is-ready"):
            (self.folder / "swarm" / name / file).write_text(name)

    def start(self, name: str, **variables: str) -> subprocess.Popen[str]:
        """Start the container `name`, for the first time or again."""
        (self.folder / name).mkdir(exist_ok=True)
        environment = {
            "PATH": f"{self.folder}:{os.environ['PATH']}",
            "TEMPLATE": str(self.folder / "template.toml"),
            "DEVICE": "device",
            "PEERS": "8",
            **variables,
        }
        return subprocess.Popen(
            self.command,
            cwd=self.folder / name,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )


def device_of(container: subprocess.Popen[str]) -> str:
    """Wait until a container runs its device; return the name of its folder."""
    assert container.stdout is not None
    return Path(container.stdout.readline().strip()).name


def test_scaled_peers_of_the_compose_file_continue_in_new_containers(tmp_path: Path) -> None:
    containers = Containers(tmp_path)
    with containers.start("a") as a:
        assert device_of(a) == "device-0"
        with containers.start("b") as b:
            assert device_of(b) == "device-1"
        settings = read_peer_file(tmp_path / "b" / "peer.toml")
        assert (settings.data.of, settings.data.index) == (8, 1)
        (found,) = yaml.safe_load((ROOT / "deploy" / "prometheus.yaml").read_text())["scrape_configs"][0][
            "dns_sd_configs"
        ]
        assert settings.net.metrics == f"0.0.0.0:{found['port']}"
    with containers.start("b") as again:
        assert device_of(again) == "device-1"
    (tmp_path / "swarm/device-0/identity.key").write_text("the first key")
    with containers.start("after-down") as new:
        assert device_of(new) == "device-0"
    assert (tmp_path / "after-down/identity.key").read_text() == "the first key"
    assert sorted(tmp_path.glob("*/*/identity.key")) == [tmp_path / f"swarm/device-{one}/identity.key" for one in "01"]


def test_a_site_keeps_its_key_out_of_the_shared_volume(tmp_path: Path) -> None:
    with Containers(tmp_path).start("north", DEVICE="north", OWN_VOLUME="1") as north:
        assert device_of(north) == "device"
    assert list(tmp_path.glob("*/*/identity.key")) == [tmp_path / "north/device/identity.key"]


@pytest.mark.parametrize(("name", "place"), [("device", "swarm/device-0"), ("north", "old/device")])
def test_a_volume_of_0_5_0_opens_and_only_a_scaled_peer_leaves_it(tmp_path: Path, name: str, place: str) -> None:
    containers = Containers(tmp_path)
    containers.add_shared_device("of-0.5.0")
    (tmp_path / "old").mkdir()
    (tmp_path / "swarm/of-0.5.0").rename(tmp_path / "old/device")
    for _ in range(2):
        with containers.start("old", DEVICE=name) as old:
            assert device_of(old) == Path(place).name
        assert list(tmp_path.glob("*/*/identity.key")) == [tmp_path / place / "identity.key"]
        assert (tmp_path / "old/identity.key").read_text() == "of-0.5.0"


def test_shared_device_moves_into_a_named_volume(tmp_path: Path) -> None:
    containers = Containers(tmp_path)
    containers.add_shared_device("device-0")
    for _ in range(2):
        with containers.start("a", OWN_VOLUME="yes") as a:
            assert device_of(a) == "device"
        assert (tmp_path / "a" / "identity.key").read_text() == "device-0"
        assert not (tmp_path / "swarm" / "device-0").exists()


def test_shared_devices_still_open_without_their_containers(tmp_path: Path) -> None:
    containers = Containers(tmp_path)
    containers.add_shared_device("device-0")
    containers.add_shared_device("device-1")
    with containers.start("a") as a:
        assert device_of(a) == "device-0"
        with containers.start("b") as b:
            assert device_of(b) == "device-1"
    with containers.start("b") as again:
        assert device_of(again) == "device-1", "though the other one is free"
        assert (tmp_path / "b" / "state").resolve() == tmp_path / "swarm" / "device-1" / "state"
        with containers.start("new") as new:
            assert device_of(new) == "device-0"


def test_a_peer_that_has_its_device_in_its_container_keeps_it(tmp_path: Path) -> None:
    containers = Containers(tmp_path)
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "swarm.toml").write_text("from version 0.2.0")
    with containers.start("old") as old:
        assert device_of(old) == ""
    assert (tmp_path / "old" / "swarm.toml").read_text() == "from version 0.2.0"


def test_the_founder_of_the_compose_file_is_found_by_its_name(tmp_path: Path) -> None:
    """Its container may get another address with each start."""
    (change,) = re.findall(r"^ *(sed .*)$", SERVICES["founder"]["command"][0].replace("$$", "$"), re.MULTILINE)
    (tmp_path / "peer.toml").write_text(peer_toml(PeerFile()))
    subprocess.run(
        ["sh", "-c", f"uname() {{ echo {SERVICES['founder']['hostname']}; }}; {change}"], cwd=tmp_path, check=True
    )
    assert read_peer_file(tmp_path / "peer.toml").reach.announce == ("/dns4/founder/tcp/4001",)


def test_the_gpu_profile_is_a_peer_with_a_gpu_and_shared_memory() -> None:
    service = SERVICES["gpu-peer"]
    assert (service["profiles"], service["command"]) == (["gpu"], SERVICES["peer"]["command"])
    assert service["deploy"]["resources"]["reservations"]["devices"][0]["capabilities"] == ["gpu"]
    assert service["shm_size"]


def test_the_image_gets_all_that_is_installed() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    wheel = project["tool"]["hatch"]["build"]["targets"]["wheel"]
    about = project["project"]
    needed = {*wheel["packages"], *wheel["shared-data"], about["readme"], *about["license-files"]}
    ignored_but = re.findall(r"^!(.*)$", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    assert needed <= set(ignored_but)


def test_images_that_compose_downloads_have_exact_versions() -> None:
    images = [service["image"] for service in SERVICES.values() if "build" not in service]
    assert images
    assert all(re.search(r":v?\d+\.\d+\.\d+$", image) for image in images)


def test_pod_mounts_the_table_that_it_names_in_an_image_that_reads_tables() -> None:
    pod = next(yaml.safe_load_all((ROOT / "deploy" / "kubernetes.yaml").read_text()))["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    (options,) = (variable["value"] for variable in container["env"] if variable["name"] == "JOIN")
    table = Path(options.removeprefix("--data "))
    (mount,) = (mount for mount in container["volumeMounts"] if table.is_relative_to(mount["mountPath"]))
    assert mount["name"] in [volume["name"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume]
    assert "ARG EXTRAS=tables\n" in (ROOT / "Dockerfile").read_text()
