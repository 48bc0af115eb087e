"""The file with a device's pooled results. The daemon writes it, and `export` and `backup` read it."""

from pathlib import Path

import msgspec

from peer.core.pooling.results import PoolResult
from peer.store.record import read_record
from peer.store.state_files import POOLED_FILE


class PoolRecord(msgspec.Struct, frozen=True, array_like=True):
    """The swarm's results, oldest first, and their use on this device."""

    results: tuple[PoolResult, ...] = ()
    late_inputs: dict[str, bytes] = {}  # by name, the first `input_stamp` for each result that lacks this site
    used: frozenset[str] | None = None  # the names in the last script that has joined


def read_pooled(state_folder: Path) -> PoolRecord:
    """Return the record, which is empty if no script has pooled a value. Raises as `read_record` does."""
    return read_record(state_folder / POOLED_FILE, PoolRecord) or PoolRecord()
