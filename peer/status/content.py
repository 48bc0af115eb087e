"""Requests and answers about the files in the content store. `--json` prints these structs; fields may be added.

The functions at the end serve both the daemon and a command that opens the store itself. They block on the disk.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Protocol

import msgspec

from peer.status.versions import VersionRow

if TYPE_CHECKING:
    from peer.store.content import ContentStore
    from peer.store.content_objects import StoredObject

OPERATOR = "operator"  # the default reason of a pin that a user sets


class ModelRow(msgspec.Struct, frozen=True, kw_only=True):
    """A file in the content store."""

    cid: str
    kind: str  # "snapshot": a model of a swarm; "file": anything
    name: str = ""
    size_bytes: int
    round: int = 0
    steps: int = 0
    author: str = ""  # full peer id; "": unsigned
    num_tensors: int = 0
    swarm_id: str = ""  # hex
    pins: tuple[str, ...] = ()
    providers: int | None = None  # other peers that are known to offer it
    in_place: bool = False  # the file is outside the store's folder
    path: str
    added_s: float  # Unix time
    used_s: float
    uses: int = 0


class ModelList(msgspec.Struct, frozen=True, kw_only=True):
    """All files in the store, and the space that they use."""

    models: tuple[ModelRow, ...]
    size_bytes: int  # in the store's own folder, unfinished files included
    max_bytes: int
    versions: tuple[VersionRow, ...] = ()  # oldest first; only `murmuration models` fills this in
    commands: dict[int, tuple[str, ...]] = {}  # ditto; those that have made each version on this device


class FetchResult(msgspec.Struct, frozen=True, kw_only=True):
    """A fetched file whose bytes have all been verified."""

    cid: str
    path: str
    size_bytes: int
    name: str = ""
    sha256: str = ""  # of the whole file, hex
    was_damaged: bool = False  # the local copy was damaged, and has been repaired from other peers
    senders: tuple[str, ...] = ()  # the peers whose chunks this call has stored


class CallProgress(msgspec.Struct, frozen=True, kw_only=True, tag="progress"):
    """The progress of a long call."""

    done_bytes: int = 0
    total_bytes: int = 0  # 0: not known yet
    providers: int = 0  # peers that are sending the file
    what: str = ""  # the current stage: "looking for providers"


class CallDone(msgspec.Struct, frozen=True, kw_only=True, tag="done"):
    """The last line of a long call that succeeded."""

    result: msgspec.Raw


class CallFailed(msgspec.Struct, frozen=True, kw_only=True, tag="failed"):
    """The last line of a long call that failed."""

    reason: str


Line = CallProgress | CallDone | CallFailed


class CidRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A file by its CID, and the reason of a pin."""

    cid: Annotated[str, msgspec.Meta(max_length=128)]
    reason: Annotated[str, msgspec.Meta(min_length=1, max_length=256)] | None = None

    @property
    def digest(self) -> bytes:
        """The digest of the root block."""
        from peer.store.dag import parse_root_cid  # slow to import, and most commands do not need it

        return parse_root_cid(self.cid)

    def __post_init__(self) -> None:
        _ = self.digest  # msgspec turns a ValueError into a validation error


class ProvideRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A local file to add to the store and announce."""

    path: Annotated[str, msgspec.Meta(pattern=r"^/", max_length=4096)]
    name: Annotated[str, msgspec.Meta(max_length=255)] = ""


class GcRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The size to shrink the store to; None: the limit in the settings."""

    to_bytes: Annotated[int, msgspec.Meta(ge=0)] | None = None


OnProgress = Callable[[CallProgress], None]


class ContentService(Protocol):
    """The daemon's operations on files that need the network. They raise `MurmurationError`."""

    def fetch(self, digest: bytes, on_progress: OnProgress) -> Awaitable[FetchResult]:
        """Download and pin the file with this root digest. Cancelled when the client disconnects."""

    def provide(self, path: Path, name: str) -> Awaitable[ModelRow]:
        """Add a local file, pin it, and announce it."""

    def unpin(self, request: CidRequest, /) -> Awaitable[ModelRow]:
        """Remove one pin or all. A provided file is no longer announced once its pin is gone."""

    def models(self) -> Awaitable[ModelList]:
        """List the files in the store."""


def row_of(stored: StoredObject, providers: int | None = None) -> ModelRow:
    """Describe a stored file."""
    from peer.identity import peer_id_of

    root = stored.root
    return ModelRow(
        cid=stored.cid,
        kind=root.kind,
        name=root.name,
        size_bytes=root.size_bytes,
        round=root.round,
        steps=root.steps,
        author=peer_id_of(root.author) if root.author else "",
        num_tensors=len(root.layout),
        swarm_id=root.swarm.hex(),
        pins=stored.pins,
        providers=providers,
        in_place=stored.in_place,
        path=str(stored.path),
        added_s=stored.added_s,
        used_s=stored.used_s,
        uses=stored.uses,
    )


def model_list(store: ContentStore, providers: Callable[[bytes], int | None] = lambda _digest: None) -> ModelList:
    """List the files in `store`. `providers(digest)` counts the other peers that are known to offer one."""
    from peer.store.content_index import VERSION_LOG

    files = (stored for stored in store.objects() if (stored.root.name, stored.root.author) != (VERSION_LOG, b""))
    rows = tuple(row_of(stored, providers(stored.digest)) for stored in files)
    return ModelList(models=rows, size_bytes=store.size_bytes(), max_bytes=store.max_bytes)


def pin(store: ContentStore, request: CidRequest) -> ModelRow:
    """Pin a file for the user."""
    store.pin(request.digest, request.reason or OPERATOR)
    return row_of(store.get(request.digest))


def unpin(store: ContentStore, request: CidRequest) -> ModelRow:
    """Remove the pin with the given reason, or all pins."""
    stored = store.get(request.digest)
    store.unpin(stored.digest, request.reason)
    return row_of(store.get(stored.digest))
