"""Brings the plug-ins of a scenario, such as the user's mixing rule, into containers.

A run mounts this machine's installation, and also the places from which it loads the plug-ins. A written project has
another installation, so it gets a copy of their code and entry points.
"""

import json
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import EntryPoint
from importlib.util import find_spec
from pathlib import Path
from urllib.request import url2pathname

from peer.errors import ConfigError
from peer.train.failures import is_user_file
from peer.train.team.modules import imported_by

IN_IMAGE = ("murmuration", "torch", "numpy")


def places_of(points: Sequence[EntryPoint]) -> list[Path]:
    """Return the files and folders from which this Python loads the plug-ins. Not all of them are on `sys.path`."""
    places = [place for found in _modules(points).values() for place in found]
    for point in points:
        origin = json.loads((point.dist and point.dist.read_text("direct_url.json")) or "{}")
        if origin.get("dir_info", {}).get("editable"):
            places.append(Path(url2pathname(origin["url"], require_scheme=True)))
    return places


def check_portable(points: Sequence[EntryPoint]) -> None:
    """Raise `ConfigError` if a plug-in has compiled code, which may not fit the Python of an image."""
    for point in points:
        places = (place for found in _modules([point]).values() for place in found)
        if compiled := [file for file in _files_in(places) if file.name.endswith(tuple(EXTENSION_SUFFIXES))]:
            raise ConfigError(
                f"--write cannot copy the plug-in {point.name!r}, because {compiled[0]} is compiled for this machine;"
                " leave out --write, so that the containers use this machine's installation"
            )


def copy_plug_ins(points: Sequence[EntryPoint], folder: Path) -> None:
    """Make a folder in which Python finds the plug-ins, if it is on `PYTHONPATH`."""
    folder.mkdir()
    for module, places in _modules(points).items():
        for place in places:
            if place.is_dir():
                shutil.copytree(place, folder / module, ignore=_unneeded, dirs_exist_ok=True)
            else:
                shutil.copy(place, folder / f"{module}{place.suffix}")
    for dist in {point.dist.name: point.dist for point in points if point.dist}.values():
        record = folder / f"{re.sub(r'[-.]', '_', dist.name)}-{dist.version}.dist-info"
        record.mkdir()
        (record / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {dist.name}\nVersion: {dist.version}\n")
        (record / "entry_points.txt").write_text(dist.read_text("entry_points.txt") or "")


def requirements_of(points: Sequence[EntryPoint]) -> list[str]:
    """Return the names of the packages that the plug-ins require, and that an image may lack."""
    lines = (line for point in points if point.dist for line in point.dist.requires or ())
    names = {re.split(r"[^\w.-]", line)[0] for line in lines if not re.search(r"\bextra\b", line.partition(";")[2])}
    return sorted(name for name in names if name.lower() not in IN_IMAGE)


def _modules(points: Sequence[EntryPoint]) -> dict[str, list[Path]]:
    """Return the file or the folders of each top-level module of the plug-ins, and of the user's that they import."""
    found = {top: _locations(top) for top in (point.module.partition(".")[0] for point in points)}
    installed = {file.parts[0].removesuffix(".py") for point in points if point.dist for file in point.dist.files or ()}
    waiting = list(found)
    while waiting:
        for file in _files_in(found[waiting.pop()]):
            imports = imported_by(file.name, file.read_bytes()) if file.suffix == ".py" else ()
            for top in sorted({parts[0] for parts in imports if parts} - found.keys()):
                if places := [place for place in _locations(top) if top in installed or is_user_file(f"{place}/")]:
                    found[top] = places
                    waiting.append(top)
    return found


def _locations(module: str) -> list[Path]:
    try:
        spec = None if module in sys.stdlib_module_names else find_spec(module)
    except ImportError, ValueError:
        return []
    if spec is None:
        return []
    places = map(Path, spec.submodule_search_locations or [spec.origin or ""])
    return [place for place in places if place.is_absolute() and place.exists()]


def _files_in(places: Iterable[Path]) -> Iterator[Path]:
    for place in places:
        if not place.is_dir():
            yield place
        for folder, folders, files in place.walk():
            folders[:] = sorted(set(folders) - _unneeded(folder, folders))
            yield from (folder / name for name in sorted(files) if (folder / name).is_file())


def _unneeded(_folder: object, names: Sequence[str]) -> set[str]:
    return {name for name in names if name.startswith(".") or name == "__pycache__"}
