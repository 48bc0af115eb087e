"""The commands `backup` and `restore`.

A restored device with the same samples brings no new data, so it neither wakes the swarm nor undoes a rollback.
"""

import gzip
import io
import os
import sqlite3
import tarfile
import tempfile
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path

import click
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from peer.cli.init import make_file, relative_path
from peer.cli.passphrases import given_passphrase, new_passphrase
from peer.cli.terminal import PEER_FILE, peer_file_in
from peer.config.components import COUNT_FILE, SCRIPT_TASK, has_flower_app, run_command
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile
from peer.config.template import change_setting, without_proxy_password
from peer.config.traits import has_personal_models
from peer.errors import ConfigError, StoreError
from peer.identity import Identity, parse_key_file, seal, unseal, write_new
from peer.release import VERSION
from peer.store.state_files import (
    ALLOW_LIST_FILE,
    BANNED_FOUNDERS_FILE,
    FLOWER_STATE_FILE,
    HELD_OUT_RELEASES,
    PERSONAL_FILE,
    POOLED_FILE,
    RESTORED_FILE,
    SPLIT_FILE,
    TRAINING_RELEASES,
)
from peer.system.atomic import is_temporary
from peer.train.team.task_files import task_files

# The backup of a device: one file with everything that other members cannot restore.
#
#     tar.gz      identity.key, membership.json, peer.toml, swarm.toml, the task's files,
#                 state/addresses.json, state/tickets.json, state/backup.json (the backup's date),
#                 state/snapshots/privacy (so that a restored device remembers its spent privacy budget),
#                 state/snapshots/split (so that it holds out the same samples),
#                 state/restored-statements and state/banned-founders (so that it rejects banned devices at once),
#                 state/snapshots/personal-layers, state/flower-state, state/pause.json, state/pooled,
#                 and with the model also the newest checkpoint with a script's state, all documents,
#                 the ledger of versions, and the current version (version/root, version/model)
#     encrypted   a key file (`peer.identity`) whose secret is the archive's key, an empty line, nonce, AES-GCM
#
# The names in the archive are fixed and do not depend on the paths in the settings. Missing files are left out.

SEALED = b"murmuration-key "
NONCE_BYTES = 12
TASK, STATE = "task/", "state/"
NOTE = f"{STATE}backup.json"
VERSION_ROOT, VERSION_MODEL = "version/root", "version/model"
DATABASE = "state.sqlite"
SNAPSHOTS = "snapshots"
TRAINED = f"{STATE}{SNAPSHOTS}/"


def backup_files(peer: PeerFile, settings: Path, swarm: SwarmFile, *, with_model: bool) -> dict[str, bytes]:
    """Return the files of a device's backup, by their names in the archive. The daemon may be running."""
    from peer.store.address_book import ADDRESS_BOOK_FILE
    from peer.store.backup_note import note_of
    from peer.store.pause import PAUSE_FILE
    from peer.store.state_files import TICKET_BOOK_FILE

    place, state = peer.swarm.file.parent, peer.store.folder
    files = {
        "identity.key": peer.identity.key,
        "membership.json": peer.swarm.card,
        "peer.toml": settings,
        "swarm.toml": peer.swarm.file,
        **{f"{TASK}{file.name}": file.path_in(place) for file in task_files(swarm.task)},
        **{
            f"{STATE}{name}": state / name
            for name in (
                ADDRESS_BOOK_FILE,
                TICKET_BOOK_FILE,
                BANNED_FOUNDERS_FILE,
                ALLOW_LIST_FILE,
                RESTORED_FILE,
                FLOWER_STATE_FILE,
                PAUSE_FILE,
                POOLED_FILE,
            )
        },
        **{
            f"{TRAINED}{name}": state / SNAPSHOTS / name
            for name in (COUNT_FILE, HELD_OUT_RELEASES, SPLIT_FILE, TRAINING_RELEASES)
        },
    }
    if with_model:
        files |= _version_files(peer)
    content = {name: path.read_bytes() for name, path in files.items() if path.is_file()}
    content["peer.toml"] = without_proxy_password(content["peer.toml"])
    if (state / DATABASE).exists():
        with suppress(sqlite3.DatabaseError, StoreError):  # damaged, which `backup` reports
            database = _copy_of(state / DATABASE)
            content |= {f"{STATE}{DATABASE}": database} if with_model else {}
            content[f"{STATE}{RESTORED_FILE}"] = _statements_in(database, content.get(f"{STATE}{RESTORED_FILE}"))
    trained = _trained_files(state / SNAPSHOTS, swarm, with_model=with_model)
    return (
        content | {f"{TRAINED}{name}": part for name, part in trained.items()} | {NOTE: note_of(time.time(), VERSION)}
    )


def _trained_files(folder: Path, swarm: SwarmFile, *, with_model: bool) -> dict[str, bytes]:
    """Return the personal layers in the trainer's `folder`, or its whole state, by their names in that folder."""
    from peer.script.files import FOLDER
    from peer.store.personal_layers import personal_layers, whole_checkpoint

    if not (with_model or _needs_checkpoint(folder, swarm)):
        return personal_layers(folder)
    of_script = [path for path in sorted(folder.glob(f"{FOLDER}/*")) if not is_temporary(path.name)]
    return whole_checkpoint(folder) | {f"{FOLDER}/{path.name}": path.read_bytes() for path in of_script}


def _needs_checkpoint(folder: Path, swarm: SwarmFile) -> bool:
    """Return whether this site has personal layers that can be loaded only with its whole checkpoint."""
    from peer.script.files import read_layout

    layout = read_layout(folder)
    return has_personal_models(swarm.method) or (layout is not None and layout.keeps_layers)


def _has_checkpoint(content: Mapping[str, bytes]) -> bool:
    return any(name.startswith(f"{TRAINED}checkpoint-") for name in content)


def _remarks_on_backup(content: Mapping[str, bytes], peer: PeerFile, swarm: SwarmFile) -> Iterator[str]:
    """Yield what a user must know about the content of a new backup."""
    if {f"{TRAINED}{PERSONAL_FILE}", f"{STATE}{FLOWER_STATE_FILE}"} & content.keys() or (
        _has_checkpoint(content) and _may_have_personal_layers(swarm)
    ):
        yield "The backup has this site's personal layers, which can reveal records: protect it like the data."
    if (peer.store.folder / DATABASE).exists() and f"{STATE}{RESTORED_FILE}" not in content:
        yield f"warning The backup lacks the bans, because {DATABASE} is damaged. Run the device, then try again."
    if swarm.jobs:
        yield "The backup has no job. To keep their models and their record, copy jobs/ and job-record.jsonl."
    if peer.net.has_proxy_password:
        yield "The backup omits the proxy's password. After `restore`, add it to net.proxy in peer.toml."


def _may_have_personal_layers(swarm: SwarmFile) -> bool:
    is_partial = bool(swarm.method.selector.params.get("exclude"))
    return is_partial or swarm.task.name == SCRIPT_TASK or has_personal_models(swarm.method)


def _remarks_on_restore(found: Mapping[str, bytes], peer: PeerFile, swarm: SwarmFile) -> Iterator[str]:
    """Yield what the restored device lacks, and what else keeps it from training as before."""
    from peer.store.backup_note import release_in
    from peer.store.pause import PAUSE_FILE

    is_script = swarm.task.name == SCRIPT_TASK and peer.train.enabled
    if not release_in(found.get(NOTE, b"")):
        older = "warning This backup is from a release before 0.8.0, so it lacks"
        if peer.train.enabled and _may_have_personal_layers(swarm) and (is_script or not _has_checkpoint(found)):
            lacking = "the state that the script keeps" if _has_checkpoint(found) else "any personal layers"
            yield (
                f"{older} {lacking}. This site starts them from their first values, and they learn only when the "
                "swarm trains. If the old folder still exists, back it up again with this release."
            )
        if swarm.membership.founder:
            yield (
                f"{older} the ban of a stolen founder. If this device had banned one, start it while a member that "
                "has banned it too is online. Type the ban again, and check `murmuration swarm bans`."
            )
    elif is_script and not _has_checkpoint(found) and not has_flower_app(swarm):
        yield "The script starts at step 0 with the swarm's model, because the backup was made without --with-model."
    yield "Files that this device has provided are not in a backup; `murmuration provide` adds them again."
    if f"{STATE}{PAUSE_FILE}" in found:
        yield "This device was paused, and stays so; `murmuration resume` ends the pause."
    if swarm.privacy.epsilon:
        yield "This device trains no further, because a backup cannot know how much privacy budget is left."
    if swarm.jobs and peer.train.max_epsilon:
        yield "This site declines all jobs from now on, because a backup cannot know how much privacy budget is left."


def _version_files(peer: PeerFile) -> dict[str, Path]:
    from peer.store.content_folder import root_file
    from peer.versions.ledger import LEDGER_FILE, SavedVersions

    files = {f"{STATE}{LEDGER_FILE}": peer.store.folder / LEDGER_FILE}
    saved = SavedVersions.of(peer)
    if saved.current is not None and saved.is_intact(saved.current):
        model = saved.path(saved.current)
        files |= {VERSION_MODEL: model, VERSION_ROOT: root_file(model)}
    return files


def _restore_version(peer: PeerFile, root_block: bytes, model: bytes) -> None:
    """Put the current version into the store, under the CID that it had."""
    from peer.store.content import ContentStore
    from peer.store.dag import decode_root
    from peer.versions.files import pin_of
    from peer.versions.ledger import SavedVersions

    current = SavedVersions.of(peer).current
    if current is None:
        return
    store = ContentStore(peer.store.folder / "content", max_bytes=peer.store.content_bytes)
    with closing(store), tempfile.TemporaryDirectory(dir=peer.store.folder) as folder:
        path = Path(folder, "model")
        path.write_bytes(model)
        store.add_file(path, lambda _outline: decode_root(root_block), in_place=False, pinned=pin_of(current))


def _copy_of(database: Path) -> bytes:
    """Return a consistent copy of an SQLite file, even while another process writes to it."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, database.name)
        with closing(sqlite3.connect(database)) as source, closing(sqlite3.connect(path)) as target:
            source.backup(target)
        return path.read_bytes()


def _statements_in(database: bytes, earlier: bytes | None) -> bytes:
    """Return the file with the members' bans and other statements. An `earlier` restore may have left some."""
    from peer.admission.restored import RestoredStatements

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / DATABASE).write_bytes(database)
        if earlier:
            (folder / RESTORED_FILE).write_bytes(earlier)
        RestoredStatements(folder).add_journal(folder / DATABASE)
        return (folder / RESTORED_FILE).read_bytes()


def pack_backup(content: Mapping[str, bytes], passphrase: str | None) -> bytes:
    """Return the backup file. Raises `ConfigError` when it is too large for a passphrase."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, data in content.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o600
            tar.addfile(entry, io.BytesIO(data))
    if passphrase is None:
        return archive.getvalue()
    key, nonce = Identity.generate(), os.urandom(NONCE_BYTES)
    sealed = seal(key.seed, key.public_key, passphrase)
    try:
        return sealed + b"\n" + nonce + AESGCM(key.seed).encrypt(nonce, archive.getvalue(), sealed)
    except OverflowError:
        raise ConfigError("an encrypted backup holds 2 GiB at most; leave out --with-model, or --passphrase") from None


def is_encrypted(backup: bytes) -> bool:
    """Return whether a backup needs a passphrase."""
    return backup.startswith(SEALED)


def unpack_backup(path: Path, backup: bytes, passphrase: str | None) -> dict[str, bytes]:
    """Return the files in a backup. Raises `ConfigError`, or `IdentityError` for a wrong passphrase."""
    damaged = ConfigError(f"{path}: not a backup of Murmuration, or a damaged one")
    if is_encrypted(backup):
        sealed, _, rest = backup.partition(b"\n\n")
        sealed += b"\n"
        seed = unseal(path, parse_key_file(path, sealed), passphrase)
        try:
            backup = AESGCM(seed).decrypt(rest[:NONCE_BYTES], rest[NONCE_BYTES:], sealed)
        except InvalidTag, ValueError:
            raise damaged from None
    try:
        with gzip.open(io.BytesIO(backup)) as plain, tarfile.open(fileobj=plain, mode="r:") as tar:
            found = dict(_files_in(tar))
            plain.read()  # gzip verifies its checksum only at the end
    except tarfile.TarError, OSError, EOFError, zlib.error:
        raise damaged from None
    if "identity.key" not in found or "peer.toml" not in found:
        raise damaged
    return found


def _files_in(tar: tarfile.TarFile) -> Iterator[tuple[str, bytes]]:
    for entry in tar:
        file = tar.extractfile(entry)
        if file is not None:
            yield entry.name, file.read()


@click.command()
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@click.option("--passphrase", is_flag=True, help="Encrypt the backup with a passphrase.")
@click.option("--with-model", is_flag=True, help="Include the model and shared keys, in case all devices are lost.")
def backup(folder: Path, file: Path, passphrase: bool, with_model: bool) -> None:
    """Back up the key, settings, bans and personal layers of the device in DIR to FILE. Its daemon may keep running.

    `murmuration restore FILE NEW_DIR` restores the device on any machine. It then gets everything else from the other
    members. The backup does not contain the device's training data.
    """
    from peer.store.backup_note import note_backup

    peer = peer_file_in(folder)
    swarm = read_swarm_file(peer.swarm.file)
    content = backup_files(peer, folder / PEER_FILE, swarm, with_model=with_model)
    if "identity.key" not in content:
        raise ConfigError(f"{peer.identity.key}: no such file; without its key a device cannot be restored")
    sealed = pack_backup(content, new_passphrase() if passphrase else None)
    try:
        write_new(file, sealed, mode=0o600)
    except FileExistsError:
        raise ConfigError(f"{file}: exists already; a backup is never overwritten") from None
    note_backup(peer.store.folder, content[NOTE])
    click.echo(f"made    {file}, {len(sealed) / 1000:,.0f} kB: {', '.join(content)}")
    for remark in _remarks_on_backup(content, peer, swarm):
        click.echo(remark)
    if not passphrase:
        click.echo(
            "Anyone who has this file can act as this device: keep it as safe as a password, or use --passphrase."
        )


@click.command()
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
def restore(file: Path, folder: Path) -> None:
    """Restore the device from the backup FILE into the new folder DIR.

    The restored device has the same key, so the old one must never run again. It gets newer bans, shared keys and the
    newest model from the other members when it starts.
    """
    from peer.store.backup_note import note_backup, note_of

    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"{folder}: is a file; name a new folder")
    if folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder}: is not empty; name a new folder")
    content = file.read_bytes()
    found = unpack_backup(file, content, given_passphrase(file) if is_encrypted(content) else None)
    make_file(folder / PEER_FILE, found["peer.toml"])
    peer = peer_file_in(folder)
    try:
        peer.store.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"store.folder: {peer.store.folder}: {error.strerror}") from error
    places = {"identity.key": peer.identity.key, "membership.json": peer.swarm.card, "swarm.toml": peer.swarm.file}
    for name, path in places.items():
        if name in found:
            make_file(path, found[name], is_secret=name != "swarm.toml")
    swarm = read_swarm_file(peer.swarm.file)
    for task_file in task_files(swarm.task):
        if (text := found.get(f"{TASK}{task_file.name}")) is not None:
            make_file(task_file.path_in(peer.swarm.file.parent), text)
    for name, part in found.items():
        if name.startswith(STATE) and ".." not in Path(name).parts:
            make_file(peer.store.folder / Path(name).relative_to(STATE), part, is_secret=True)
    if VERSION_ROOT in found and VERSION_MODEL in found:
        _restore_version(peer, found[VERSION_ROOT], found[VERSION_MODEL])
    if NOTE not in found:  # as in older backups
        note_backup(peer.store.folder, note_of(file.stat().st_mtime))
    change_setting(folder / PEER_FILE, "swarm", "start_from", "newest")
    for remark in _remarks_on_restore(found, peer, swarm):
        click.echo(remark)
    if peer.data.path is not None and not peer.data.path.exists():
        click.echo(
            f"{peer.data.path}: this device's data is not here; change data.path in {relative_path(folder / PEER_FILE)}"
        )
    click.echo(
        f"\nThe old device must never run again: both have one key.\nNext:\n  {run_command(folder, peer, swarm)}"
    )
