"""The commands `init` and `id`, and the helpers that create a device's files. Existing files are never overwritten."""

import os
import random
import re
import shlex
import socket
from pathlib import Path

import click

from peer.cli.brief import note_made
from peer.cli.passphrases import new_passphrase
from peer.cli.terminal import PEER_FILE, folder_argument, is_terminal, peer_file_in
from peer.config.peer_file import MAX_NAME, IdentitySettings, PeerFile, SwarmSettings
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import example_swarm, swarm_id
from peer.config.template import peer_toml, swarm_toml
from peer.errors import ConfigError, IdentityError, StoreError
from peer.identity import Identity, peer_id_of, public_key_in, write_new
from peer.quoting import escape_unprintable
from peer.system.platforms import ignores_chmod, is_on_windows_drive
from peer.train.team.task_files import path_exists, task_files

SWARM_FILE = "swarm.toml"
DATA_HELP = "This device's data: a file, a folder or a pattern in quotes. It is never sent."
PORTS = range(20_000, 32_000)  # below the ports that systems use for outgoing connections


def make_file(path: Path, content: str | bytes, *, is_secret: bool = False) -> None:
    """Write a file unless it exists, and print which happened. Raises `ConfigError`."""
    try:
        write_new(path, content.encode() if isinstance(content, str) else content, mode=0o600 if is_secret else 0o644)
        note_made(relative_path(path))
    except FileExistsError:
        click.echo(f"kept    {relative_path(path)}")
    except StoreError as error:
        raise ConfigError(str(error)) from error


def make_key(key: Path, *, passphrase: bool) -> str | None:
    """Create the device's key unless it exists. Returns the passphrase of a new key. Raises `IdentityError`."""
    if key.exists():
        click.echo(f"kept    {relative_path(key)}")
        return None
    folder = next(filter(os.path.isdir, key.absolute().parents))
    if not passphrase and not is_on_windows_drive(key) and ignores_chmod(folder):
        raise IdentityError(
            f"{key}: others could read this key, because its disk ignores chmod; add --passphrase, or name a folder "
            "on another disk"
        )
    given = new_passphrase() if passphrase else None
    Identity.create(key, given)
    note_made(relative_path(key))
    return given


def key_in(folder: Path) -> Path:
    """Return the path of a device's key, which need not exist yet."""
    return peer_file_in(folder).identity.key if (folder / PEER_FILE).exists() else folder / PeerFile().identity.key


def proposed_name(folder: Path) -> str:
    """Return FOLDER@HOST, the default name of a new device."""
    host = escape_unprintable(socket.gethostname().partition(".")[0])[: MAX_NAME // 2]
    return f"{escape_unprintable(folder.resolve().name)[: MAX_NAME - len(host) - 1]}@{host}".strip("@")


def chosen_name(proposed: str, *, takes_default: bool) -> str:
    """Return the name of a new device. A terminal user is asked, and otherwise the proposed name is printed."""
    if takes_default or not is_terminal():
        click.echo(f"name    {escape_unprintable(proposed)} (members see it; identity.name in {PEER_FILE})")
        return proposed
    name: str = click.prompt("Name of this device, which members see", default=proposed, value_proc=_checked_name)
    return name


def _checked_name(answer: str) -> str:
    name = answer.strip()
    if len(name) > MAX_NAME or not name.isprintable():
        raise click.UsageError(f"a name has at most {MAX_NAME} printable characters")
    return name


def folder_named(name: str) -> str:
    """Return `name` as a folder name that needs no quotes in a shell. It is empty if no character is usable."""
    return re.sub(r"[^\w.-]+", "-", name).strip(".-")


def quoted(path: Path) -> str:
    """Return `path` as one word of a command."""
    return shlex.quote(str(path))


def listen_addresses() -> tuple[str, ...]:
    """Return listen addresses on all interfaces, with a port that is free now.

    The port must stay fixed, because tickets and address books contain it.
    """
    for port in random.sample(PORTS, 100):
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("", port))
                udp.bind(("", port))
            except OSError:
                continue
        return f"/ip4/0.0.0.0/tcp/{port}", f"/ip4/0.0.0.0/udp/{port}/quic-v1"
    raise ConfigError("no free port was found to listen on; name an address with --listen")


def check_data(text: str) -> None:
    """Raise `ConfigError` if `--data` is given and matches no file."""
    if text and not path_exists(Path(text).expanduser().absolute()):
        raise ConfigError(f"--data {text}: no such file or folder")


def data_given(text: str, *, example: str) -> Path:
    """Return the path of this device's data, from `--data` or from a prompt. Raises `ConfigError`.

    `example` is a command with `--data`, which the error shows if there is no terminal.
    """
    check_data(text)
    while True:
        if not text and not is_terminal():
            raise ConfigError(f"this swarm trains on each device's local data; give the path of yours: {example}")
        given = text or click.prompt("This device's data: a file or folder")
        path = Path(given).expanduser().absolute()
        if path_exists(path):
            return path
        click.echo(f"{given}: no such file or folder")


def relative_path(path: Path) -> Path:
    """Return `path` relative to the current folder, if it is inside it."""
    path = path.absolute()
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


@click.command()
@folder_argument
@click.option("--swarm", "swarm_file", type=click.Path(path_type=Path), help="File of the swarm to join; it is copied.")
@click.option("--bootstrap", multiple=True, metavar="ADDR", help="Address of a member to contact first. Repeatable.")
@click.option("--passphrase", is_flag=True, help="Encrypt the key. Asks, or reads MURMURATION_PASSPHRASE.")
def init(folder: Path, swarm_file: Path | None, bootstrap: tuple[str, ...], passphrase: bool) -> None:
    """Make identity.key, peer.toml and swarm.toml in DIR (default: here). Existing files are kept."""
    make_file(folder / SWARM_FILE, _swarm_text(folder / SWARM_FILE, swarm_file))
    if swarm_file is not None:
        _copy_files(swarm_file, folder)
    make_file(folder / PEER_FILE, _peer_text(folder, bootstrap))
    key = peer_file_in(folder).identity.key
    make_key(key, passphrase=passphrase)
    click.echo(f"peer id {peer_id_of(public_key_in(key))}\n")
    click.echo(f"Next: check swarm.bootstrap and net.listen in {folder / PEER_FILE}, then")
    click.echo(f"  murmuration run {quoted(folder)}\n  murmuration status {quoted(folder)}    in another terminal")


def _swarm_text(target: Path, source: Path | None) -> str:
    if source is None:
        return swarm_toml(example_swarm())
    given = read_swarm_file(source)
    if target.exists() and swarm_id(read_swarm_file(target)) != swarm_id(given):
        raise ConfigError(f"{target}: exists and describes a different swarm from {source}; it is never overwritten")
    return source.read_text(encoding="utf-8")


def _copy_files(swarm_file: Path, folder: Path) -> None:
    """Copy those files of the swarm's task that are beside `swarm_file`."""
    for file in task_files(read_swarm_file(swarm_file).task):
        source, target = file.path_in(swarm_file.parent), file.path_in(folder)
        if source.is_file() and source != target:
            make_file(target, source.read_bytes())


def _peer_text(folder: Path, bootstrap: tuple[str, ...]) -> str:
    target = folder / PEER_FILE
    if bootstrap and target.exists():
        raise ConfigError(f"{target}: exists and is never overwritten; write the address into swarm.bootstrap there")
    if wrong := [address for address in bootstrap if not address.startswith("/")]:
        raise ConfigError(f"--bootstrap {wrong[0]}: write an address as libp2p does, e.g. /ip4/192.0.2.1/tcp/4001")
    identity = IdentitySettings(name=proposed_name(folder))
    return peer_toml(PeerFile(identity=identity, swarm=SwarmSettings(bootstrap=bootstrap)))


@click.command("id")
@folder_argument
def id_(folder: Path) -> None:
    """Show the peer id and public key of the device in DIR (default: here). Needs no passphrase."""
    key = key_in(folder)  # a rejected `join` leaves only the key, and the founder needs its id
    public_key = public_key_in(key if key.exists() else peer_file_in(folder).identity.key)
    click.echo(f"peer id     {peer_id_of(public_key)}")
    click.echo(f"public key  {public_key.hex()}")
