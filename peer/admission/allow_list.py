"""Keeps the grants of allowed devices that have no room in this device's document.

Any member can hand a newcomer the grants in a document. Those in this file are handed out only by this device.
"""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from peer.admission.statements import Changes, statements_in
from peer.core.messages import Grants, PeerId
from peer.state.documents import document_bytes
from peer.state.room import room_for_posts
from peer.state.schema import Entries
from peer.store.record import read_record, write_record
from peer.store.state_files import ALLOW_LIST_FILE

MIN_PUBLISHED = 2  # the newest grants, because an expelled member learns of its new ones only from a document


class _Saved(msgspec.Struct, frozen=True, array_like=True):
    grants: dict[PeerId, Grants] = {}


class AllowList:
    """The list in the state `folder`. Without a folder, it is not saved. Methods raise `StoreError`."""

    def __init__(self, own: PeerId, folder: Path | None = None) -> None:
        self._own = own
        self._path = None if folder is None else folder / ALLOW_LIST_FILE
        saved = None if self._path is None else read_record(self._path, _Saved)
        self.grants = {} if saved is None else saved.grants

    def take_from(self, document: Entries, room_bytes: int, shown: Mapping[PeerId, Grants]) -> Changes:
        """Save the oldest grants of the local `document`, and return the deletions that leave `room_bytes` for posts.

        `shown` has the grants that members use. Better grants for one of them stay, until it has read them.
        """
        missing_bytes = room_bytes - room_for_posts(document)
        if missing_bytes <= 0:
            return {}
        allowed = statements_in(document).allowed
        movable = [peer for peer, grants in allowed.items() if peer != self._own and shown.get(peer, grants) == grants]
        movable.sort(key=lambda peer: (peer not in shown, allowed[peer][-1].at))
        taken = {}
        for peer in movable[:-MIN_PUBLISHED]:
            if missing_bytes > 0:
                taken[peer] = allowed[peer]
                missing_bytes -= document_bytes({("allowed", peer): document["allowed", peer]})
        self._save(self.grants | taken)
        return {("allowed", peer): None for peer in taken}

    def forget_joined(self, shown: Mapping[PeerId, Grants]) -> None:
        """Delete the grants of the members that show grants themselves."""
        self._save({peer: grants for peer, grants in self.grants.items() if peer not in shown})

    def _save(self, grants: dict[PeerId, Grants]) -> None:
        if self._path is not None and grants != self.grants:
            write_record(self._path, _Saved(grants))
        self.grants = grants
