"""The commands for data that members share: `kv` for keys; `models`, `fetch`, `provide` and `store` for files."""

import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

import click
import msgspec

from peer.cli.formatting import UNKNOWN, bytes_, plain_table, print_wide, seconds
from peer.cli.job_folders import is_site
from peer.cli.model.content import checked_cid, content_of, progress_bar
from peer.cli.terminal import command_for, echo_json, folder_argument, json_option, peer_file_in
from peer.errors import IntegrityError
from peer.quoting import short_id
from peer.status.content import CidRequest, FetchResult, ModelList, ModelRow
from peer.status.versions import HASH_DIGITS, VersionRow, continuation_note
from peer.system.atomic import HashingWriter, atomic_write

cid_argument = click.argument("cid", metavar="CID", callback=checked_cid)


@click.command()
@folder_argument
@json_option
def models(folder: Path, as_json: bool) -> None:
    """List the versions, the earlier models and the files of the device in DIR (default: here), with their CIDs."""
    from peer.versions.ledger import SavedVersions, version_rows
    from peer.versions.origin import commands_of

    peer = peer_file_in(folder)
    saved = SavedVersions.of(peer)
    commands = {number: own for number, one in saved.log.versions.items() if (own := commands_of(saved, one))}
    with content_of(peer) as content:
        found = msgspec.structs.replace(content.models(), versions=tuple(version_rows(peer)), commands=commands)
    if as_json:
        echo_json(found)
        return
    if found.versions:
        columns = ("version", "made", "round", "members", "hash", "result", "")
        cells = map(_version_cells, found.versions)
        print_wide(plain_table(columns, cells, right=("version", "round", "members"), uncut=("hash",)))
        _print_origins(found)
        click.echo()
    headings = ("cid", "kind", "name", "round", "author", "size", "tensors", "providers", "pinned")
    _print_files(found, headings, map(_model_cells, found.models))
    if is_site(peer):
        click.echo(f"note    Each job has its own models: {command_for('models', folder / 'jobs' / 'NAME')}", err=True)


def _print_origins(found: ModelList) -> None:
    for number, commands in found.commands.items():
        for command in commands:
            click.echo(f"command of version {number}: {command}", err=True)
    for row in [row for row in found.versions if row.continues is not None][-1:]:
        click.echo(f"note    {continuation_note(f'The run of {row.title.lower()}', row.continues or 0)}", err=True)


def _version_cells(row: VersionRow) -> tuple[str, ...]:
    made = time.strftime("%Y-%m-%d %H:%M", time.localtime(row.made_s))
    remarks = [
        "current" * row.is_current,
        "after a rollback" * row.is_rollback,
        "provisional" * (not row.number),
        "partial" * row.is_partial,
        (f"continues version {row.continues}" if row.continues else "continues a run") * (row.continues is not None),
        "not stored here" * (not row.is_stored),
    ]
    remark = ", ".join(filter(None, remarks))
    return (
        str(row.number),
        made,
        str(row.round),
        str(row.members),
        row.hash[:HASH_DIGITS],
        row.figure or UNKNOWN,
        remark,
    )


def _pins(row: ModelRow) -> str:
    return ", ".join("announced" if pin == "pointed" else pin for pin in row.pins)


def _model_cells(row: ModelRow) -> tuple[str, ...]:
    return (
        row.cid,
        row.kind,
        row.name,
        str(row.round) if row.kind == "snapshot" else UNKNOWN,
        short_id(row.author) or UNKNOWN,
        bytes_(row.size_bytes),
        str(row.num_tensors or UNKNOWN),
        UNKNOWN if row.providers is None else str(row.providers),
        _pins(row) or UNKNOWN,
    )


def _usage_cells(row: ModelRow) -> tuple[str, ...]:
    last_used = f"{seconds(max(0.0, time.time() - row.used_s))} ago"
    place = row.path if row.in_place else "store"
    return row.cid, bytes_(row.size_bytes), str(row.uses), last_used, _pins(row) or UNKNOWN, place


def _print_files(found: ModelList, headings: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    numbers = ("round", "size", "tensors", "providers", "uses", "last used")
    total = f"{len(found.models)} files; {bytes_(found.size_bytes)} of {bytes_(found.max_bytes)} used in the store"
    print_wide(plain_table(headings, rows, right=numbers, uncut=("cid",)), footer=total)


@click.group()
def store() -> None:
    """Manage the content store: models and files that this device keeps and offers to others."""


@store.command("list")
@folder_argument
@json_option
def list_(folder: Path, as_json: bool) -> None:
    """List the files in the store of the device in DIR (default: here)."""
    with content_of(peer_file_in(folder)) as content:
        found = content.models()
    if as_json:
        echo_json(found)
    else:
        _print_files(found, ("cid", "size", "uses", "last used", "pinned", "place"), map(_usage_cells, found.models))


@store.command()
@folder_argument
@click.option(
    "--to", "to_bytes", type=click.IntRange(min=0), metavar="BYTES", help="Delete files until at most BYTES are used."
)
@json_option
def gc(folder: Path, to_bytes: int | None, as_json: bool) -> None:
    """Delete the least useful files and unfinished downloads, but nothing that is pinned or in use."""
    with content_of(peer_file_in(folder)) as content:
        report = content.gc(to_bytes)
    if as_json:
        echo_json(report)
        return
    click.echo(
        f"removed {report.num_objects} files and {report.num_partials} unfinished ones, {bytes_(report.freed_bytes)}; "
        f"{bytes_(report.size_bytes)} of {bytes_(report.max_bytes)} are left"
    )


@store.command()
@folder_argument
@json_option
def verify(folder: Path, as_json: bool) -> None:
    """Check all files and remove damaged ones. Exit code 1: a file was damaged."""
    with (
        content_of(peer_file_in(folder)) as content,
        progress_bar("verifying", is_shown=not as_json and sys.stderr.isatty()) as show,
    ):
        report = content.verify(show)
    if as_json:
        echo_json(report)
    else:
        for damage in report.damaged:
            click.echo(f"damaged: {damage.cid}: {damage.reason}")
        click.echo(f"{report.num_objects} files, {bytes_(report.size_bytes)}, {len(report.damaged)} damaged")
    if report.damaged:
        raise IntegrityError(f"damaged files: {len(report.damaged)}; `murmuration fetch CID` gets them again")


@store.command()
@cid_argument
@folder_argument
@click.option("--reason", help="A label for this pin; default: operator.")
def pin(cid: str, folder: Path, reason: str | None) -> None:
    """Never delete the file CID automatically."""
    with content_of(peer_file_in(folder)) as content:
        row = content.pin(CidRequest(cid=cid, reason=reason))
    click.echo(f"{row.cid}: pinned for {_pins(row)}")


@store.command()
@cid_argument
@folder_argument
@click.option("--reason", help="Remove only this pin; default: all of them.")
def unpin(cid: str, folder: Path, reason: str | None) -> None:
    """Allow the file CID to be deleted when space is needed, and stop offering it."""
    with content_of(peer_file_in(folder)) as content:
        row = content.unpin(CidRequest(cid=cid, reason=reason))
    click.echo(f"{row.cid}: {'pinned for ' + _pins(row) if row.pins else 'not pinned'}")


@click.command()
@cid_argument
@folder_argument
@click.option("-o", "--output", type=click.Path(path_type=Path, dir_okay=False), help="Also write it to this file.")
@click.option("--json", "as_json", is_flag=True, help="JSON lines: progress, then the result.")
def fetch(cid: str, folder: Path, output: Path | None, as_json: bool) -> None:
    """Download the file CID from other peers into the store of the device in DIR (default: here).

    An interrupted download continues the next time. A terminal also shows the peers that have sent the file.
    """
    with content_of(peer_file_in(folder)) as content:
        if as_json:
            fetched = content.fetch(cid, echo_json)
        else:
            with progress_bar("fetching", is_shown=sys.stderr.isatty()) as show:
                fetched = content.fetch(cid, show)
        if output is not None:
            copy_out(fetched, output)
        is_model = any(row.cid == fetched.cid and row.kind == "snapshot" for row in content.models().models)
    if as_json:
        echo_json(fetched)
    else:
        click.echo(output or fetched.path)
    if fetched.senders and not as_json and sys.stderr.isatty():
        from peer.cli.tickets import display_name
        from peer.control.calls import PEERS

        names = {row.peer: row.name for row in PEERS.send(peer_file_in(folder)).peers}
        click.echo(f"provided by {', '.join(display_name(sender, names) for sender in fetched.senders)}", err=True)
    if fetched.was_damaged:
        click.echo("the copy in the store was damaged; it has been repaired with the bytes of other peers", err=True)
    if is_model and not as_json:
        click.echo(f"to use this model in a program: {command_for('export', folder)} --cid {cid} -o model", err=True)


def copy_out(fetched: FetchResult, target: Path) -> None:
    """Copy a file out of the store atomically, and verify its hash. Raises `StoreError`."""
    from peer.store.content_folder import as_store_errors

    source = Path(fetched.path)

    def copy(sink: HashingWriter) -> None:
        with source.open("rb") as file:
            while data := file.read(1 << 20):
                sink.write(data)
        if fetched.sha256 != sink.written().sha256.hex():
            raise IntegrityError(f"{source} has changed since it was checked; fetch it again")

    with as_store_errors(source):
        atomic_write(target, copy)


@click.command()
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@folder_argument
@click.option("--name", default="", help="The name that others see; default: the name of the file.")
@json_option
def provide(file: Path, folder: Path, name: str, as_json: bool) -> None:
    """Copy FILE into the store of the device in DIR (default: here), and offer it to all peers that know its CID.

    `murmuration store unpin CID` ends the offer.
    """
    with content_of(peer_file_in(folder)) as content:
        row = content.provide(file, name)
    if as_json:
        echo_json(row)
    else:
        click.echo(row.cid)
