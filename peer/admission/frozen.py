"""The statements of the higher founders that this device has banned, as they were at the ban.

A stolen founder can rewrite its document, and can give any date to an entry. So a device keeps a copy of the entries
that it had read before its ban, and reads only that copy from then on.
"""

from collections.abc import Collection
from pathlib import Path

import msgspec
import structlog

from peer.core.messages import PeerId
from peer.errors import StoreError
from peer.state.schema import STATEMENTS, Entries
from peer.store.record import read_record, write_record
from peer.store.state_files import BANNED_FOUNDERS_FILE

log = structlog.get_logger()


class _Copies(msgspec.Struct, frozen=True, array_like=True):
    entries: dict[PeerId, list[tuple[str, str, str]]] = {}  # (map, key, text), by founder


class FrozenDocuments:
    """The copies in the state `folder`. Without a folder, they are not saved."""

    file = BANNED_FOUNDERS_FILE

    def __init__(self, folder: Path | None = None) -> None:
        self._path = None if folder is None else folder / self.file
        saved = (None if self._path is None else read_record(self._path, _Copies)) or _Copies()
        self.of: dict[PeerId, Entries] = {
            peer: {(root, key): text for root, key, text in entries} for peer, entries in saved.entries.items()
        }

    def freeze(self, peer: PeerId, entries: Entries) -> None:
        """Keep the statements among `entries` as the document of `peer`."""
        self.of[peer] = {key: text for key, text in entries.items() if key[0] in STATEMENTS}
        self._save()

    def keep_only(self, peers: Collection[PeerId]) -> None:
        if self.of.keys() - peers:
            self.of = {peer: entries for peer, entries in self.of.items() if peer in peers}
            self._save()

    def _save(self) -> None:
        if self._path is None:
            return
        listed = {peer: [(*key, text) for key, text in entries.items()] for peer, entries in self.of.items()}
        try:
            write_record(self._path, _Copies(listed))
        except StoreError as error:  # the next start copies the document again
            log.warning("banned_founder_not_saved", reason=str(error))
