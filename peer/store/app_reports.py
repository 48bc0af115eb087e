"""The metrics on which the sites of a Flower app have agreed. The daemon saves them, and the trainer reads them."""

from pathlib import Path

import msgspec

from peer.core.app_turns import Turn
from peer.core.messages import PeerId
from peer.store.content_folder import as_store_errors
from peer.store.record import read_record, write_record

FOLDER = "flower-rounds"  # inside the state folder


class _Saved(msgspec.Struct, array_like=True):
    reports: dict[PeerId, str]


class SavedReports:
    """The reports of each turn, by member. Methods raise `StoreError`."""

    def __init__(self, state_folder: Path) -> None:
        self._folder = state_folder / FOLDER

    def read(self, turn: Turn) -> dict[PeerId, str] | None:
        saved = read_record(self._path(turn), _Saved)
        return None if saved is None else saved.reports

    def write(self, turn: Turn, reports: dict[PeerId, str]) -> None:
        with as_store_errors(self._folder):
            self._folder.mkdir(mode=0o700, exist_ok=True)
        write_record(self._path(turn), _Saved(dict(sorted(reports.items()))))

    def _path(self, turn: Turn) -> Path:
        return self._folder / f"metrics-{turn.round}-{turn.number}"
