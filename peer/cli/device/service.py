"""The command `service`: runs a device under systemd or launchd. The file for launchd has not been tried on macOS.

`murmuration run` exits with 0 after a stop, with 1 after a failure that may pass, and with 2 if a setting or file must
be changed. A service restarts it after 1, but not after 0 or 2. A second Ctrl-C gives 130, and saves nothing.
"""

import contextlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from peer.cli.scripts import WithScript, with_program_found
from peer.cli.terminal import PEER_FILE, command_for, folder_argument, peer_file_in
from peer.config.net_settings import NetSettings
from peer.config.template import change_setting
from peer.core.routing.addresses import endpoint_of, websocket_of
from peer.core.routing.proxy import without_password
from peer.errors import ConfigError, MurmurationError
from peer.quoting import excerpt, without_controls
from peer.system.platforms import is_wsl

UNIT = """\
# Made by `murmuration service install`.
{proxy}[Unit]
Description=Murmuration: the device in {folder}
Wants=network-online.target
After=network-online.target

[Service]
Type=exec
{user}ExecStart={command}
WorkingDirectory={working}
# SIGTERM asks the daemon alone, which saves and ends its trainer, however long a large model takes.
KillMode=mixed
TimeoutStopSec=15min
# The daemon outlives a trainer that runs out of memory, and starts it again after a pause.
OOMPolicy=continue
Restart=on-failure
RestartSec=5
# Exit code 2: a person must change a setting or file.
RestartPreventExitStatus=2
NoNewPrivileges=yes
{capabilities}
[Install]
WantedBy={target}
"""

FIRST_FREE_PORT = 1024  # lower ones need a privilege

_NOT_LOADED = (3, 5, 36, 113)
"""Exit codes of `launchctl bootout` for a service that is not loaded, or that is still ending."""

_LOAD = """\
while launchctl print "$0/$1" >/dev/null 2>&1; do sleep 1; done
until launchctl bootstrap "$0" "$2" 2>/dev/null; do
    [ $((tries += 1)) -lt 10 ] || exec launchctl bootstrap "$0" "$2"
    sleep 2
done"""
"""Loads a launchd service after the old daemon has ended. It retries, because launchd fails for some seconds then."""

_NO_RESTART_AFTER_2 = """\
trap 'was_stopped=1' TERM
"$@" & daemon=$!
[ -n "$was_stopped" ] || { wait "$daemon"; code=$?; }
if [ -n "$was_stopped" ]; then trap '' TERM; kill -TERM "$daemon"; wait "$daemon"; code=$?; fi
[ "$code" = 2 ] || exit "$code"
"""
"""Runs the daemon, and turns its exit code 2 into 0: launchd restarts after any other code, but a person must act."""


class SystemService(NamedTuple):
    """A device's service under systemd or launchd: its file, and the commands that control it."""

    file: Path
    content: bytes
    folder: str  # the device's folder as it appears in `content`
    start: Sequence[Sequence[str]]
    stop: Sequence[Sequence[str]]
    log: str

    @property
    def is_installed(self) -> bool:
        """Whether the file exists and belongs to this device."""
        return self.file.exists() and self.folder in self.file.read_text()


@click.group()
def service() -> None:
    """Run a device as a service of this machine."""


@service.command(cls=WithScript)
@folder_argument
@click.option("--print", "only_prints", is_flag=True, help="Print the service's file, and install nothing.")
def install(script: tuple[str, ...], folder: Path, only_prints: bool) -> None:
    """Start the device in DIR (default: here) now, after each crash, and at each boot.

    This uses systemd, or launchd on macOS. As root, it installs a system service that runs as the owner of DIR.
    Otherwise it installs a user service.

    A service does not inherit HTTPS_PROXY, ALL_PROXY and NO_PROXY, so they are saved in peer.toml, also with --print.

    `murmuration service install DIR -- python train.py` trains with a script, which runs in the current folder.
    """
    from peer.identity import read_key_file

    if read_key_file(peer_file_in(folder).identity.key).is_encrypted:
        raise ConfigError("the key has a passphrase; deploy/murmuration.service reads one from a file")
    unit = _service_for(folder, _checked(script, folder), peer_file_in(folder).net)
    _keep_proxy(folder)
    if only_prints:
        click.echo(unit.content.decode(), nl=False)
        return
    if unit.file.exists() and not unit.is_installed:
        raise ConfigError(f"{unit.file} is the service of another folder; give {folder.resolve()} another name")
    unit.file.parent.mkdir(parents=True, exist_ok=True)
    unit.file.write_bytes(unit.content)
    _execute(unit.start)
    click.echo(f"started {unit.file}\n  log     {unit.log}\n  remove  {command_for('service remove', folder)}")
    if is_wsl():
        click.echo("A service does not keep WSL running, and Windows does not start it. Keep a WSL terminal open.")


@service.command()
@folder_argument
def remove(folder: Path) -> None:
    """Stop and remove the service of the device in DIR (default: here). The device's files are kept."""
    unit = _service_for(folder)
    if not unit.is_installed:
        install_it = command_for("service install", folder)
        raise ConfigError(f"{folder.resolve()} is not installed as a service; `{install_it}` does that")
    _execute(unit.stop)
    unit.file.unlink()
    click.echo(f"removed {unit.file}")


def warn_of_service(folder: Path) -> None:
    """Warn if a service would still start a device that has left its swarm."""
    with contextlib.suppress(ConfigError):  # such a folder has no service
        if _service_for(folder).is_installed:
            click.echo(f"This machine still starts the device: `{command_for('service remove', folder)}` ends that.")


def _keep_proxy(folder: Path) -> None:
    """Save the environment's proxy in `peer.toml`, unless that names one. The service's file is public."""
    net = peer_file_in(folder).net
    proxy = net.proxy_config
    if not proxy.name:
        if proxy.url:
            click.echo("HTTPS_PROXY or ALL_PROXY does not name an HTTP proxy, so the service ignores it.", err=True)
        return
    path = folder / PEER_FILE
    before = path.stat()
    if without_password(proxy.url) != proxy.url:
        path.chmod(0o600)
    for variable, key, value in (("HTTPS_PROXY", "proxy", proxy.url), ("NO_PROXY", "no_proxy", proxy.no_proxy)):
        if value != getattr(net, key):
            change_setting(path, "net", key, value)
            click.echo(f"saved   {variable} as net.{key} in {path}", err=True)
    if os.geteuid() == 0:
        os.chown(path, before.st_uid, before.st_gid)  # the service runs as the folder's owner


def _checked(script: Sequence[str], folder: Path) -> Sequence[str]:
    """Return the script's command as a service finds it. Raises `ConfigError` if the service could not start."""
    from peer.config.components import check_script, needs_script
    from peer.config.reading import read_swarm_file

    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    if not script and needs_script(peer, swarm):
        command = f"{command_for('service install', folder)} -- python train.py"
        raise ConfigError(f"{peer.swarm.file}: this swarm is trained by a script: {command}")
    check_script(script, peer, swarm, folder)
    return with_program_found(script)  # a service has another PATH


def _service_for(folder: Path, script: Sequence[str] = (), net: NetSettings | None = None) -> SystemService:
    folder = folder.resolve()
    working = Path.cwd() if script else folder
    name = f"murmuration-{re.sub(r'[^A-Za-z0-9_-]+', '-', folder.name).strip('-') or 'device'}"
    command = [sys.executable, "-P", "-m", "peer.cli.main", "run", str(folder)]
    if script:
        command += ["--", *script]
    for place in map(str, (folder, working)):
        if "\n" in place or without_controls(place) != place:
            raise ConfigError(f"{place!r}: a service cannot use this name; rename the folder")
    if odd := [word for word in script if without_controls(word) != word]:
        raise ConfigError(f"{excerpt(odd[0])}: a service cannot pass on the control characters in this argument")
    is_macos = sys.platform == "darwin"
    if is_macos:
        return _launchd(name, folder, command, working)
    return _systemd(name, folder, command, working, net or NetSettings())


def _systemd(name: str, folder: Path, command: Sequence[str], working: Path, net: NetSettings) -> SystemService:
    is_root = os.geteuid() == 0
    place = Path("/etc/systemd/system") if is_root else Path.home() / ".config" / "systemd" / "user"
    control = ("systemctl",) if is_root else ("systemctl", "--user")
    listeners = [endpoint_of(address) or websocket_of(address) for address in net.listen]
    needs_privilege = is_root and any(0 < one.port < FIRST_FREE_PORT for one in listeners if one)
    proxy = net.proxy_config.name
    unit = UNIT.format(
        proxy=f"# The proxy {proxy} (HTTPS_PROXY, NO_PROXY) is in [net] of peer.toml.\n" if proxy else "",
        capabilities="AmbientCapabilities=CAP_NET_BIND_SERVICE\n" if needs_privilege else "",
        folder=_escaped(folder),
        working=_escaped(working),
        command=" ".join(map(_quoted, command)),
        user=f"User={folder.stat().st_uid}\n" if is_root else "",
        target="multi-user.target" if is_root else "default.target",
    )
    stays = () if is_root else (("loginctl", "enable-linger"),)  # otherwise it ends when the user logs out
    return SystemService(
        file=place / f"{name}.service",
        content=unit.encode(),
        folder=f'"run" {_quoted(str(folder))}',
        start=((*control, "daemon-reload"), (*control, "enable", name), (*control, "restart", name), *stays),
        stop=((*control, "disable", "--now", name),),
        log=f"journalctl {'' if is_root else '--user '}--unit {name} --follow",
    )


def _escaped(folder: Path) -> str:
    """Return a folder as the value of a setting of systemd. Raises `ConfigError` if its end would be misread."""
    if str(folder).endswith(("\\", " ")):
        raise ConfigError(f"{str(folder)!r}: systemd cannot use this name; rename the folder")
    return str(folder).replace("%", "%%")


def _quoted(word: str) -> str:
    """Quote a word of a command line for systemd."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return '"' + escaped.replace("\n", "\\n") + '"'


def _launchd(name: str, folder: Path, command: Sequence[str], working: Path) -> SystemService:
    import plistlib
    from html import escape

    is_root = os.geteuid() == 0
    place = Path("/Library/LaunchDaemons") if is_root else Path.home() / "Library" / "LaunchAgents"
    log = folder / "daemon.log"
    file = place / f"{name}.plist"
    content = {
        "Label": name,
        "ProgramArguments": ["/bin/sh", "-c", _NO_RESTART_AFTER_2, name, *command],
        "WorkingDirectory": str(working),
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ProcessType": "Interactive",  # launchd throttles the processor and the disk of all other kinds
        "ExitTimeOut": 900,
        "StandardErrorPath": str(log),
        **({"UserName": folder.owner()} if is_root else {}),
    }
    domain = "system" if is_root else f"gui/{os.getuid()}"
    unload = ("launchctl", "bootout", f"{domain}/{name}")
    return SystemService(
        file=file,
        content=plistlib.dumps(content),
        folder=f"<string>{escape(str(folder), quote=False)}</string>",
        start=(unload, ("sh", "-c", _LOAD, domain, name, str(file))),
        stop=(unload,),
        log=f"tail -f {shlex.quote(str(log))}",
    )


def _execute(commands: Sequence[Sequence[str]]) -> None:
    """Run system commands. Raises `MurmurationError` with the output of the first one that fails."""
    for command in commands:
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603  # our own commands
        except FileNotFoundError:
            raise ConfigError(
                f"`{command[0]}` is not here; start `murmuration run` with your service manager"
            ) from None
        if done.returncode != 0 and not ("bootout" in command and done.returncode in _NOT_LOADED):
            raise MurmurationError(f"{' '.join(command)}: {' '.join((done.stderr or done.stdout).split())}")
