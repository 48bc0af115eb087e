"""The note of when a device was last backed up."""

import time
from pathlib import Path

import msgspec

from peer.system.atomic import atomic_write

BACKUP_NOTE_FILE = "backup.json"  # the date of the newest backup; the backup contains the same note


class _Note(msgspec.Struct, frozen=True, kw_only=True):
    made_s: float  # Unix time
    release: str = ""  # that has made the backup; those before 0.8.0 wrote none


def note_of(made_s: float, release: str = "") -> bytes:
    """Return the content of the note on a backup that was made at this Unix time."""
    return msgspec.json.encode(_Note(made_s=made_s, release=release)) + b"\n"


def release_in(note: bytes) -> str:
    """Return the release that a note names, or ""."""
    try:
        return msgspec.json.decode(note, type=_Note).release
    except msgspec.DecodeError, UnicodeDecodeError:
        return ""


def note_backup(state: Path, note: bytes) -> None:
    """Save the date of a backup in the state folder. Raises `StoreError` if the disk fails."""
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    atomic_write(state / BACKUP_NOTE_FILE, note)


def backup_age_s(state: Path) -> float | None:
    """Return the age of the newest backup, or None if none is known."""
    try:
        return time.time() - msgspec.json.decode((state / BACKUP_NOTE_FILE).read_bytes(), type=_Note).made_s
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return None
