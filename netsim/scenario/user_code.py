"""Finds the user's code that a scenario runs: its plug-ins, and what they and its Python files import.

The search parses files and runs none. Installed libraries do not count, unless they are plug-ins of the scenario.
"""

import hashlib
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import EntryPoint
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from peer.train.failures import is_user_file
from peer.train.team.modules import imported_by, modules_beside
from topology.registry import plug_in_points

Sources = dict[str, Path]
"""Files by a name that does not depend on where they are."""


def plug_ins_in(tables: Mapping[str, Any]) -> list[EntryPoint]:
    """Return the installed plug-ins that the tables of a scenario name, at any depth."""
    points = plug_in_points()
    names = set(_component_names({**tables, "name": "", "variants": {}})) if points else ()
    return [point for point in points if point.name in names]


def describe_plug_ins(tables: Mapping[str, Any]) -> dict[str, str]:
    """Return class, package, version and the code's hash of each plug-in, by kind and name."""
    return {
        f"{point.group.partition('.')[2]}/{point.name}": ", ".join(
            [
                point.value,
                *([f"{point.dist.name} {point.dist.version}"] if point.dist else []),
                f"code {hashlib.sha256(code_digest([point], ())).hexdigest()[:12]}",
            ]
        )
        for point in plug_ins_in(tables)
    }


def code_digest(points: Iterable[EntryPoint], files: Iterable[Path]) -> bytes:
    """Return the names and hashes of the code of plug-ins, and of the modules that the Python `files` import.

    The result is empty if there is no such code. Raises `OSError`.
    """
    lines: list[str] = []
    found: Sources = {}
    for point in points:
        lines.append(f"{point.group} {point.name} {point.value}")
        _add_module(point.module, found, is_plug_in=True)
    for file in files:
        beside = {name: file.parent / name for name in modules_beside(file)}
        found.update({f"{file.name}: {name}": path for name, path in beside.items()})
        local = {name.partition("/")[0].removesuffix(".py") for name in beside}
        for name, path in {file.name: file, **beside}.items():
            for module in _parsed(name, path)[1]:
                if module.partition(".")[0] not in local:
                    _add_module(module, found)
    lines += [f"{name} {_parsed(name, path)[0]}" for name, path in sorted(found.items())]
    return "\n".join(lines).encode()


def _component_names(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        for key, entry in value.items():
            if key == "name" and isinstance(entry, str):
                yield entry
            yield from _component_names(entry)
    elif isinstance(value, list | tuple):
        for entry in value:
            yield from _component_names(entry)


def _add_module(module: str, found: Sources, *, is_plug_in: bool = False) -> None:
    """Add a module of the user, with its whole package and with all that these files import."""
    if f"{module.partition('.')[0]}/__init__.py" in found:  # a search of a large package takes long
        return
    for name, path in _files_of(module, is_plug_in=is_plug_in).items():
        if name not in found:
            found[name] = path
            for imported in _parsed(name, path)[1]:
                _add_module(imported, found)


def _files_of(module: str, *, is_plug_in: bool) -> Sources:
    top, *inner = module.split(".")
    try:
        spec = None if top in sys.stdlib_module_names else find_spec(top)
    except ImportError, ValueError:
        return {}
    if spec is None:
        return {}
    places = [Path(place) for place in spec.submodule_search_locations or ()]
    if not spec.has_location:  # a folder without __init__.py may hold anything, so only the named module counts
        stems = [place.joinpath(*inner[:count]) for place in places for count in range(1, len(inner) + 1)]
        files = [file for stem in stems for file in (stem.with_suffix(".py"), stem / "__init__.py") if file.is_file()]
    else:
        files = [Path(str(spec.origin))]
    if not files or not (is_plug_in or is_user_file(str(files[0]))):
        return {}
    if not places:
        return {files[0].name: files[0]}
    for folder in [file.parent for file in files if file.name == "__init__.py"]:
        files += [file for file in folder.rglob("*") if file.name.endswith((".py", *EXTENSION_SUFFIXES))]
    return {
        file.relative_to(place.parent).as_posix(): file
        for file in files
        for place in places
        if file.is_relative_to(place) and file.is_file() and "/." not in f"/{file.relative_to(place)}"
    }


def _parsed(name: str, path: Path) -> tuple[str, tuple[str, ...]]:
    """Return the hash of a file, and the modules that it imports."""
    return _parsed_content(name.rpartition(": ")[2], path.read_bytes())


@lru_cache(maxsize=4096)
def _parsed_content(name: str, content: bytes) -> tuple[str, tuple[str, ...]]:
    modules = {".".join(parts) for parts in imported_by(name, content) if parts and parts[0]}
    return hashlib.sha256(content).hexdigest(), tuple(sorted(modules))
