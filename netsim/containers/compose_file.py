"""The compose file for a swarm: a service and a network for each device, and the routers between them.

The host has no address in these networks (`inhibit_ipv4`). So no packet leaves them, and the router can take the
gateway address of each.

Containers can mount this machine's installation of murmuration read-only. Their image then needs no build, because it
contains only the links at the root of this machine's file system.
"""

import io
import json
import os
import sys
import tarfile
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple

from netsim.namespaces.plan import PUBLIC

SYSTEM = ("/usr", "/etc/alternatives", "/etc/ld.so.cache", "/etc/passwd")
ROOTS = ("/bin", "/lib", "/lib32", "/lib64")
"""Links into /usr on most systems, folders on others. /sbin is left out, because Docker puts its init existing."""


def needed() -> list[Path]:
    """Return the folders and files that this Python needs, none within another."""
    system = [Path(name) for name in (*SYSTEM, *ROOTS) if Path(name).exists() and not Path(name).is_symlink()]
    folders = map(Path, (*filter(None, sys.path), sys.prefix, sys.base_prefix))
    return outermost([*system, *folders, *map(_folder_of, _way_to(Path(sys.executable)))])


def _way_to(file: Path) -> list[Path]:
    """Return the path of a file before and after each link on the way is followed."""
    link = next((one for one in (*reversed(file.parents), file) if one.is_symlink()), None)
    if link is None:
        return [file]
    target = os.path.normpath(link.parent / link.readlink())
    return [file, *_way_to(target / file.relative_to(link))]


def _folder_of(python: Path) -> Path:
    """Return the installation around a path of Python, or else its folder.

    A link that is mounted alone becomes a file, and Python would then look for its library beside that file.
    """
    installation = Path(sys.base_prefix).resolve()
    return next((folder for folder in python.parents if folder.resolve() == installation), python.parent)


def pretrained_models() -> Path:
    """Return the download cache of Hugging Face's libraries."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("HF_HOME") or cache / "huggingface").expanduser()


def outermost(paths: Iterable[Path]) -> list[Path]:
    """Return the paths that exist, without those within others."""
    existing = {path.resolve() for path in paths if path.exists()} | {
        path.absolute() for path in paths if path.exists()
    }
    return sorted(path for path in existing if existing.isdisjoint(path.parents))


def skeleton() -> bytes:
    """Return the image's file system as a tar archive."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in ROOTS:
            if Path(name).is_symlink():
                link = tarfile.TarInfo(name.lstrip("/"))
                link.type, link.linkname = tarfile.SYMTYPE, str(Path(name).readlink())
                tar.addfile(link)
    return archive.getvalue()


NETWORKS = tuple(IPv4Network("198.18.0.0/15").subnets(new_prefix=24))
"""The networks that are available for devices."""
DEVICE, ROUTER = "device", "internet"
FOLDER = "/device"
"""The mount point of the device's folder in its container."""
PORT = 4001
HOME = "/tmp"  # noqa: S108  the container's own
HOME_MOUNT = f"{HOME}:exec"  # compiled code is cached there, and Docker's default is noexec
SHARED_MEMORY = "8gb"  # a limit; the workers of a `DataLoader` need more than Docker's 64 MB
NO_HOST_ADDRESS = "com.docker.network.bridge.inhibit_ipv4"
NO_HOST = {NO_HOST_ADDRESS: "true", "com.docker.network.bridge.enable_ip_masquerade": "false"}


class Program(NamedTuple):
    """An image, its Python, and the host folders that it needs, which are mounted read-only at the same paths."""

    image: str
    python: str
    folders: tuple[str, ...] = ()
    environment: Mapping[str, str] = {}


class SiteScript(NamedTuple):
    """The command that trains at a device. It runs in `folder`, and also reads the paths `reads` outside it."""

    command: tuple[str, ...]
    folder: Path
    reads: tuple[Path, ...] = ()
    environment: Mapping[str, str] = {}


class ComposeService(NamedTuple):
    """A device: its service name, its folder, further read-only mounts as `source:target`, its NAT and its script."""

    name: str
    folder: str
    reads: tuple[str, ...] = ()
    nat: str = PUBLIC
    script: SiteScript | None = None

    @property
    def home_router(self) -> str:
        """The service name of its NAT, or empty."""
        return "" if self.nat == PUBLIC else f"{self.name}-nat"


def address_in(network: IPv4Network) -> str:
    """Return the address of the device in a network."""
    return str(network[10])


def home_of(line: IPv4Network) -> IPv4Network:
    """Return the private network behind a NAT. Each line has a different one, because Docker forbids overlaps."""
    return IPv4Network(f"10.{str(line).partition('.')[2]}")


def compose_file(
    program: Program,
    services: Sequence[ComposeService],
    networks: Sequence[IPv4Network],
    *,
    router_folder: str,
    user: str,
    project: str = "",
    cgroup_parent: str = "",
) -> str:
    """Return the text of the file. `networks[i]` is the line of `services[i]` or of its NAT.

    `project`, if given, is the prefix of the container names.
    """
    common = {
        "image": program.image,
        "init": True,
        "read_only": True,
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "healthcheck": {"disable": True},
        **({"cgroup_parent": cgroup_parent} if cgroup_parent else {}),
    }
    mounts = [f"{folder}:{folder}:ro" for folder in program.folders]
    environment = {"HOME": HOME, **program.environment}
    device = {
        **common,
        "entrypoint": [program.python, "-P", "-m", "peer.cli.main"],
        "command": ["run", FOLDER],
        "user": user,
        "environment": environment,
        "tmpfs": [HOME_MOUNT],
        "stop_grace_period": "30s",
        "depends_on": [ROUTER],
    }
    routes = {
        **common,
        "user": "0:0",
        **({"environment": program.environment} if program.environment else {}),
        "cap_add": ["NET_ADMIN", "DAC_OVERRIDE"],
        "sysctls": {"net.ipv4.ip_forward": 1, "net.ipv4.conf.all.rp_filter": 0, "net.ipv4.conf.default.rp_filter": 0},
        "stop_grace_period": "1s",
    }
    made: dict[str, Mapping[str, object]] = {
        ROUTER: {
            **routes,
            **_named(project, ROUTER),
            "entrypoint": [program.python, "-P", "-m", "netsim.containers.router"],
            "devices": ["/dev/net/tun"],
            "volumes": [*mounts, f"{router_folder}:/{ROUTER}"],
            "networks": {f"line-{i}": {"ipv4_address": str(network[2])} for i, network in enumerate(networks)},
        }
    }
    subnets = {f"line-{i}": network for i, network in enumerate(networks)}
    for i, (service, line) in enumerate(zip(services, networks, strict=True)):
        within = f"line-{i}"
        if nat := service.home_router:
            within = f"home-{i}"
            subnets[within] = home_of(line)
            made[nat] = {
                **routes,
                **_named(project, nat),
                "entrypoint": [program.python, "-P", "-m", "netsim.containers.home_router", service.nat, str(line)],
                "volumes": mounts,
                "networks": {
                    f"line-{i}": {"ipv4_address": address_in(line)},
                    within: {"ipv4_address": str(subnets[within][2])},
                },
                "depends_on": [ROUTER],
            }
        volumes = [*mounts, f"{service.folder}:{FOLDER}", *(f"{read}:ro" for read in service.reads)]
        made[service.name] = {
            "<<": f"*{DEVICE}",
            **_named(project, service.name),
            **(_with_script(service.script, volumes, environment) if service.script else {"volumes": volumes}),
            "networks": {within: {"ipv4_address": address_in(subnets[within])}},
            **({"depends_on": [nat]} if nat else {}),
        }
    lines = {
        name: {"driver_opts": NO_HOST, "ipam": {"config": [{"subnet": str(network), "gateway": str(network[1])}]}}
        for name, network in subnets.items()
    }
    anchored = f"x-{DEVICE}: &{DEVICE}\n{_yaml(device, 1)}"
    return anchored + _yaml({"services": made, "networks": lines})


def _with_script(script: SiteScript, volumes: Sequence[str], environment: Mapping[str, str]) -> dict[str, object]:
    """Return the settings of a device with a script. Its folder is writable, even if Python's files are there."""
    own = {**dict.fromkeys(script.reads, True), script.folder: False}  # whether a path is read-only
    replaced = [f"{path}:{path}:ro" for path in own]
    binds = [
        {"type": "bind", "source": _literal(path), "target": _literal(path), "read_only": is_read_only}
        for path, is_read_only in own.items()
    ]
    return {
        "command": ["run", FOLDER, "--", *map(_literal, script.command)],
        "working_dir": _literal(script.folder),
        "environment": {**environment, **script.environment},
        "tmpfs": [] if Path(HOME) in own else [HOME_MOUNT],
        "shm_size": SHARED_MEMORY,
        "volumes": [*(volume for volume in volumes if volume not in replaced), *binds],
    }


def _literal(text: object) -> str:
    """Keep compose from reading `$` as a variable."""
    return str(text).replace("$", "$$")


def _named(project: str, service: str) -> dict[str, str]:
    return {"container_name": f"{project}-{service}"} if project else {}


def _yaml(mapping: Mapping[str, object], depth: int = 0) -> str:
    """Write mappings as indented blocks and other values as JSON, which is valid YAML. A merge key keeps its alias."""
    text = ""
    for key, value in mapping.items():
        text += f"{'  ' * depth}{key}:"
        if isinstance(value, Mapping):
            text += f"\n{_yaml(value, depth + 1)}"
        else:
            text += f" {value if key == '<<' else json.dumps(value, ensure_ascii=False)}\n"
    return text
