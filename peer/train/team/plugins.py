"""Runs the files with a team's own components."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from pathlib import Path

from peer.errors import TrainerError


def run_plugins(paths: Sequence[Path]) -> None:
    """Run each Python file once per process, so that it can register components. Its exceptions propagate."""
    for path in map(Path.resolve, paths):
        name = f"murmuration_plugin:{path}"
        if name in sys.modules:
            continue
        spec = importlib.util.spec_from_file_location(name, path) if path.is_file() else None
        if spec is None or spec.loader is None:
            raise TrainerError(f"plug-in {path}: no such Python file")
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        try:
            spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[name]
            raise
