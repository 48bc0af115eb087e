"""Runs the files with a team's own components."""

import hashlib
from collections.abc import Sequence
from pathlib import Path

from peer.errors import TrainerError
from peer.train.team.running import run_as_module


def run_plugins(paths: Sequence[Path]) -> None:
    """Run each Python file once per process, so that it can register components. Its exceptions propagate."""
    for path in map(Path.resolve, paths):
        if not (path.suffix == ".py" and path.is_file()):
            raise TrainerError(f"plug-in {path}: no such Python file")
        run_as_module(f"murmuration_plugin_{hashlib.sha256(bytes(path)).hexdigest()[:16]}", path, path.read_bytes())
