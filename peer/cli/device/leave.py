"""The commands that end a device's membership: `leave` and `move`."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from peer.cli.daemon_process import run_here, stop_process
from peer.cli.device.service import warn_of_service
from peer.cli.init import SWARM_FILE, folder_named, make_file, relative_path
from peer.cli.passphrases import VARIABLE, passphrase_for
from peer.cli.status_view import status_of
from peer.cli.swarm.join import join
from peer.cli.terminal import PEER_FILE, folder_argument, peer_file_in, trust_option
from peer.cli.tickets import display_name, names_of, ticket_in
from peer.config.components import needs_script
from peer.config.peer_file import IdentitySettings, PeerFile, SwarmSettings
from peer.config.reading import INIT, read_settings, read_swarm_file
from peer.config.template import peer_toml
from peer.control.calls import LEAVE, SUCCESSOR
from peer.control.client import process_at
from peer.core.admission.ticket import Ticket
from peer.errors import ConfigError, MurmurationError
from peer.identity import Identity, peer_id_of
from peer.system.atomic import DAMAGED, is_temporary

STATE_FILES = frozenset(
    [
        "addresses.json",
        "allow-list",
        "backup.json",
        "banned-founders",
        "changed-rules",
        "content",
        "daemon.lock",
        "exchanges",
        "flower-rounds",
        "flower-state",
        "history.jsonl",
        "incarnation",
        "incarnation.copy",
        "job-budget",
        "jobs",
        "last-exchange",
        "layouts",
        "log",
        "log.1",
        "log.2",
        "open.html",
        "privacy-ledger",
        "owner.json",
        "pause.json",
        "pooled",
        "pooled.part",
        "public-nodes.json",
        "python-call",
        "rehearsal",
        "restored-statements",
        "result",
        "script-sockets",
        "secret-mean",
        "secret-merge",
        "secret-merge-2",
        "secret-merge.part",
        "shares",
        "snapshots",
        "swarm.json",
        "tickets.json",
        "version-entry",
        "versions",
        "state.own",
        "state.sqlite",
        "state.sqlite-wal",
        "state.sqlite-shm",
        "state.sqlite-journal",
    ]
)
"""The files of a device in its state folder (`docs/reference/files.md`)."""


@click.command()
@folder_argument
@click.option("--delete", is_flag=True, help="Also delete the key, the settings, the state and the model.")
@click.option("-y", "--yes", is_flag=True, help="Delete without asking.")
def leave(folder: Path, delete: bool, yes: bool) -> None:
    """Remove the device in DIR (default: here) from its swarm permanently. Its daemon must be running.

    The command waits until another member has all shared keys that this device wrote, then stops the daemon. The model
    is kept, so `murmuration predict`, `evaluate` and `export` still work. To join again, you need a new ticket.
    """
    peer = peer_file_in(folder)
    if delete and not yes:
        click.confirm(f"Delete the key and the model of this device in {relative_path(folder)}?", abort=True)
    status = status_of(peer)
    pid = process_at(peer.control.socket, status.pid)
    names = names_of(peer)
    keeper = LEAVE.send(peer).peer
    stop_process(peer, pid)
    peer.swarm.card.unlink(missing_ok=True)
    kept = f"; {display_name(keeper, names)} keeps what this device has written" if keeper else ""
    click.echo(f"left {status.swarm}{kept}")
    warn_of_service(folder)
    if delete:
        _delete(peer, folder)


def _delete(peer: PeerFile, folder: Path) -> None:
    """Delete the files that Murmuration created. The device's data and the task's files are kept."""
    state, settings = peer.store.folder, [peer.identity.key, peer.swarm.file, folder / PEER_FILE]
    socket, has_jobs = peer.control.socket, (state / "jobs").is_dir() and (folder / "jobs").is_dir()
    for path in [*settings, socket.with_name(f"{socket.name}.lock"), *_state_files(peer)]:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        state.rmdir()
    what = f"this device's files in {relative_path(state)}" if state.exists() else str(relative_path(state))
    click.echo(f"deleted {', '.join([what, *(str(relative_path(path)) for path in settings)])}")
    if has_jobs:
        click.echo(f"kept    {relative_path(folder / 'jobs')}, with the jobs' models and the files that they wrote")


def _state_files(peer: PeerFile) -> Iterator[Path]:
    """Yield the device's files in its state folder. The folder may contain other files too."""
    from peer.monitoring.logs import OLD_FILES

    log = peer.log.file
    logs = {log.name, *(f"{log.name}.{number + 1}" for number in range(OLD_FILES))} if log is not None else set()
    for path in list(peer.store.folder.iterdir()) if peer.store.folder.is_dir() else ():
        is_log = log is not None and path.name in logs and path.parent.resolve() == log.parent.resolve()
        is_rest = is_temporary(path.name) and any(f".{name}." in path.name for name in STATE_FILES)
        if is_log or is_rest or path.name.replace(DAMAGED, "") in STATE_FILES:
            yield path


OF_THE_OLD_SWARM = frozenset({"identity", "swarm", "store", "control"})
"""Tables of `peer.toml` that `move` does not copy."""


@click.command()
@folder_argument
@click.option(
    "--to", "new", type=click.Path(path_type=Path), help="New folder; default: beside DIR, named as the swarm."
)
@trust_option
@click.option("--no-run", is_flag=True, help="Only set up; `murmuration run` starts it later.")
@click.pass_context
def move(ctx: click.Context, folder: Path, new: Path | None, trust: str, no_run: bool) -> None:
    """Join the new swarm that replaces the swarm of the device in DIR (default: here).

    The device keeps its settings, data and passphrase, and starts from the new swarm's model. Its old folder is not
    changed. The old daemon must be running, and is stopped when everything is ready.
    """
    from peer.store.pause import PauseFile

    peer = peer_file_in(folder)
    old = read_swarm_file(peer.swarm.file) if peer.swarm.file.exists() else None
    if old is not None and (peer.train.max_epsilon if old.jobs else old.privacy.epsilon):
        raise ConfigError("a new swarm would add to the ε of your records; if you accept that, join it with a ticket")
    pid = 0 if no_run else process_at(peer.control.socket, status_of(peer).pid)
    word = SUCCESSOR.send(peer).ticket
    if not word:
        raise MurmurationError("this swarm has not moved; a founder moves it with `murmuration swarm move`")
    secret, ticket = _passphrase_of(peer.identity.key), ticket_in(word)
    new = new or folder.absolute().parent / (folder_named(ticket.name) or "new-swarm")
    _carry_settings(folder, new, ticket)
    if secret is not None:
        os.environ[VARIABLE] = secret  # `join` removes it
    ctx.invoke(join, ticket_word=word, folder=new, trust=trust, passphrase=secret is not None, no_run=True, script=())
    if (pause := PauseFile(peer.store.folder).read()) is not None:
        PauseFile(peer_file_in(new).store.folder).write(pause)
    if not no_run:
        stop_process(peer, pid)
        warn_of_service(folder)
        if not needs_script(peer_file_in(new), read_swarm_file(new / SWARM_FILE)):  # `join` has shown that command
            run_here(new, secret)


def _passphrase_of(key: Path) -> str | None:
    """Return the passphrase of the old key, for use with the new one. Raises `IdentityError` if it is wrong."""
    secret = passphrase_for(key)
    Identity.load(key, secret)
    return secret


def _carry_settings(old: Path, new: Path, ticket: Ticket) -> None:
    """Write the device's settings for the new swarm, unless the file exists."""

    before = read_settings(old / PEER_FILE, PeerFile, advice=INIT)
    kept = {name: getattr(before, name) for name in before.__struct_fields__ if name not in OF_THE_OLD_SWARM}
    if before.data.path is not None:
        kept["data"] = msgspec.structs.replace(before.data, path=(old.absolute() / before.data.path.expanduser()))
    absolute = peer_file_in(old)
    net = absolute.net
    kept |= {"net": net, "flower": absolute.flower, "train": absolute.train, "jobs": absolute.jobs}
    places = tuple(f"{way}/p2p/{peer_id_of(place.member)}" for place in ticket.places for way in place.addresses)
    settings = PeerFile(
        identity=IdentitySettings(name=before.identity.name),
        swarm=SwarmSettings(bootstrap=places, start_from="newest"),
        **kept,
    )
    make_file(new / PEER_FILE, peer_toml(settings), is_secret=net.has_proxy_password)
