"""Access to a device's content store for commands: through the daemon if one runs, otherwise directly.

Both ways return the same structs (`peer.status.content`) and raise `MurmurationError`. Direct access takes the
daemon's lock, so that no daemon can start meanwhile.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from peer.cli.formatting import progress_display
from peer.cli.passphrases import passphrase_for
from peer.config.peer_file import PeerFile
from peer.control import client
from peer.control.calls import FETCH, GC, MODELS, PIN, PROVIDE, UNPIN, VERIFY
from peer.errors import IntegrityError, StoreError
from peer.identity import Identity
from peer.quoting import escape_unprintable
from peer.status import content
from peer.status.content import (
    CallProgress,
    CidRequest,
    FetchResult,
    GcRequest,
    ModelList,
    ModelRow,
    OnProgress,
    ProvideRequest,
)
from peer.store.dag import parse_root_cid

if TYPE_CHECKING:
    from peer.store.content import ContentStore, GcReport, VerifyReport


def checked_cid(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    """Validate a parameter that is a CID (a click callback)."""
    if value is None:
        return None
    try:
        parse_root_cid(value)
    except ValueError as error:
        raise click.UsageError(f"{value[:80]!r} is not a CID; copy one from `murmuration models`: {error}") from None
    return value


@contextlib.contextmanager
def progress_bar(title: str, *, is_shown: bool) -> Iterator[OnProgress]:
    """Show a bar for bytes on standard error, and yield the function that updates it."""
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    label = TextColumn("{task.description}", markup=False)
    columns = label, BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()
    with progress_display(*columns, is_shown=is_shown) as bar:
        task = bar.add_task(title, total=None)

        def show(progress: CallProgress) -> None:
            sources = f" from {progress.providers}" if progress.providers else ""
            description = escape_unprintable(progress.what) or title + sources
            bar.update(task, description=description, completed=progress.done_bytes, total=progress.total_bytes or None)

        yield show


@contextlib.contextmanager
def content_of(peer: PeerFile) -> Iterator[DaemonContent | DirectContent]:
    """Open the content store of a device. Raises `ConfigError` while a daemon starts or stops."""
    if _is_running(peer):
        yield DaemonContent(peer)
        return
    from peer.store.content import ContentStore
    from peer.store.ownership import only_one_daemon

    with only_one_daemon(peer.store.folder / "daemon.lock", "store.folder"):
        damages: list[tuple[str, str]] = []  # damage that is found after opening is reported by the command
        store = ContentStore(
            peer.store.folder / "content",
            max_bytes=peer.store.content_bytes,
            on_damaged=lambda *damage: damages.append(damage),
        )
        for name, reason in damages:
            click.echo(f"damaged: {name}: {reason}", err=True)
        with contextlib.closing(store):
            yield DirectContent(store, peer.identity.key)


def _is_running(peer: PeerFile) -> bool:
    """Return whether a daemon runs. Raises `NoAnswerError` if one runs but does not answer properly."""
    try:
        client.http_get(peer.control.socket, "/healthz")
    except client.NoDaemonError:
        return False
    return True


class DaemonContent:
    """The store of a device whose daemon runs."""

    def __init__(self, peer: PeerFile) -> None:
        self._peer = peer

    def models(self) -> ModelList:
        return MODELS.send(self._peer)

    def gc(self, to_bytes: int | None) -> GcReport:
        return GC.send(self._peer, GcRequest(to_bytes=to_bytes))

    def verify(self, on_progress: OnProgress) -> VerifyReport:
        return VERIFY.send(self._peer, None, on_progress)

    def pin(self, request: CidRequest) -> ModelRow:
        return PIN.send(self._peer, request)

    def unpin(self, request: CidRequest) -> ModelRow:
        return UNPIN.send(self._peer, request)

    def provide(self, path: Path, name: str) -> ModelRow:
        return PROVIDE.send(self._peer, ProvideRequest(path=str(path.absolute()), name=name))

    def fetch(self, cid: str, on_progress: OnProgress) -> FetchResult:
        return FETCH.send(self._peer, CidRequest(cid=cid), on_progress)


class DirectContent:
    """The store of a device without a daemon. The caller holds the daemon's lock."""

    def __init__(self, store: ContentStore, key: Path) -> None:
        self._store = store
        self._key = key

    def models(self) -> ModelList:
        return content.model_list(self._store)

    def gc(self, to_bytes: int | None) -> GcReport:
        return self._store.gc(to_bytes)

    def verify(self, on_progress: OnProgress) -> VerifyReport:
        return self._store.verify(lambda done, total: on_progress(CallProgress(done_bytes=done, total_bytes=total)))

    def pin(self, request: CidRequest) -> ModelRow:
        return content.pin(self._store, request)

    def unpin(self, request: CidRequest) -> ModelRow:
        self._store.unpin(request.digest, request.reason)  # also for a lost file, which has no row
        return content.unpin(self._store, request)

    def provide(self, path: Path, name: str) -> ModelRow:
        """Add a file. The daemon offers it after its next start."""
        from peer.store.content import add_provided

        identity = Identity.load(self._key, passphrase_for(self._key))
        return content.row_of(add_provided(self._store, path, name, identity))

    def fetch(self, cid: str, on_progress: OnProgress) -> FetchResult:  # noqa: ARG002  # nothing is downloaded
        """Verify and return a stored file. Raises `StoreError` if it is missing or damaged."""
        digest = parse_root_cid(cid)
        stored = self._store.info(digest)
        if stored is None:
            raise StoreError(
                f"{cid} is not here, and no daemon runs that could fetch it; start it with `murmuration run`"
            )
        try:
            sha256 = self._store.check(digest)
        except IntegrityError as error:
            raise IntegrityError(
                f"{error}, and no daemon runs that could fetch it again; start it with `murmuration run`"
            ) from error
        root = stored.root
        return FetchResult(
            cid=cid, path=str(stored.path), size_bytes=root.size_bytes, name=root.name, sha256=sha256.hex()
        )
