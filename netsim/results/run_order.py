"""The order in which the scenarios of an output folder were requested.

A run's folder is named by a hash, so a shell pattern such as `runs/study-*` lists scenarios in an order without
meaning. The file `.order` beside the runs has one scenario hash on each line, and reports follow it.
"""

import contextlib
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from netsim.results.run_folder import Run
from netsim.scenario.scenario_file import HASH_DIGITS
from peer.errors import StoreError
from peer.system.atomic import atomic_write

ORDER = ".order"
FOLDER_NAME = re.compile(rf"(?P<name>.+)-(?P<hash>[0-9a-f]{{{HASH_DIGITS}}})-s\d+.*")


def note_order(out: Path, hashes: Iterable[str]) -> None:
    """Record that these scenarios were requested in this order. Other scenarios keep their places."""
    if not out.is_dir():
        return
    requested = dict.fromkeys(hashes)
    others = [one for one in _hashes_in(out) if one not in requested]
    before = _recorded(out) or (others if len(others) == 1 else [])  # a single scenario has no file
    in_turn = iter(requested)
    after = [next(in_turn) if one in requested else one for one in dict.fromkeys([*before, *requested])]
    if after != before and len(after) > 1:
        with contextlib.suppress(StoreError, OSError):  # finished runs may be in a folder that is read-only
            atomic_write(out / ORDER, "".join(f"{one}\n" for one in after).encode())


def is_by_hash(runs: Sequence[Run]) -> bool:
    """Return whether the scenarios of some name are complete and sorted by hash, as a shell pattern lists them."""
    listed: dict[tuple[Path, str], dict[str, None]] = {}
    for run in runs:
        if found := FOLDER_NAME.fullmatch(run.folder.name):
            listed.setdefault((run.folder.parent, found["name"]), {})[found["hash"]] = None
    return any(len(hashes) > 1 and list(hashes) == _hashes_in(*place) for place, hashes in listed.items())


def requested_places(runs: Sequence[Run]) -> list[tuple[int, int]] | None:
    """Return a sort key for each run: the place of its output folder, and its place in it. None if one is unknown."""
    recorded = {out: _recorded(out) for out in dict.fromkeys(run.folder.parent for run in runs)}
    places = []
    for run in runs:
        out, digits = run.folder.parent, run.record.scenario_hash[:HASH_DIGITS]
        if digits not in recorded[out]:
            return None
        places.append((list(recorded).index(out), recorded[out].index(digits)))
    return places


def _recorded(out: Path) -> list[str]:
    try:
        return (out / ORDER).read_text(encoding="ascii").split()
    except OSError, ValueError:
        return []


def _hashes_in(out: Path, name: str = "") -> list[str]:
    found = (FOLDER_NAME.fullmatch(path.name) for path in out.iterdir() if path.suffix != ".part")
    return sorted({one["hash"] for one in found if one and name in ("", one["name"])})
