"""Runs a team's Python file and its modules. The bytes that run are the bytes that were hashed.

The file's folder is not added to `sys.path`, so no other file there can be imported.
"""

from __future__ import annotations

import hashlib
import importlib.abc
import inspect
import linecache
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path, PurePosixPath
from types import MappingProxyType, ModuleType
from typing import Any, NamedTuple

from peer.errors import TrainerError
from peer.train.local_task import read_hashed
from peer.train.team.modules import PACKAGE, code_hash, hashes_of, import_name, modules_beside

MODULE = "murmuration_task_"  # prefix of the module names of team files


class UserFile(NamedTuple):
    """The arguments of `run_user_file` that run the same code in another process."""

    path: Path
    sha256: str
    modules: Mapping[str, str]


class _Source(NamedTuple):
    path: Path
    content: bytes


class _Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the modules of the newest team file that has any. Like a script's modules, they precede packages."""

    def __init__(self) -> None:
        self._sources: dict[str, _Source] = {}

    def offer(self, folder: Path, modules: Mapping[str, bytes]) -> None:
        """Replace the modules. Raises `TrainerError` if one has the name of a package that is already imported."""
        sources: dict[str, _Source] = {}
        for name, content in modules.items():
            for parent in PurePosixPath(name).parents[:-1]:  # a package needs no `__init__.py`
                sources.setdefault(import_name(str(parent)), _Source(folder / parent / PACKAGE, b""))
            sources[import_name(name)] = _Source(folder / name, content)
        for name, source in sources.items():
            if name in sys.modules and name not in self._sources:
                raise TrainerError(f"{source.path}: the package {name} has the same name; rename this module")
        for name in self._sources:
            sys.modules.pop(name, None)
        self._sources = sources
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        source = self._sources.get(name)
        if source is None:
            return None
        return ModuleSpec(name, self, origin=str(source.path), is_package=source.path.name == PACKAGE)

    def exec_module(self, module: ModuleType) -> None:
        _run(self._sources[module.__name__], module)


_importer = _Importer()
_files: dict[str, UserFile] = {}  # each team file that has run, by module name


def files_named_in(pickled: bytes) -> list[UserFile]:
    """Return the team files whose classes or functions, or those of their modules, may occur in a pickle."""
    named = [file for name, file in _files.items() if name.encode() in pickled and not file.modules]
    return named + [file for file in _files.values() if file.modules][-1:]


def run_user_file(path: Path, sha256: str, modules: Mapping[str, str] = MappingProxyType({})) -> ModuleType:
    """Run a team's Python file as a module, once per process. Exceptions from the file propagate.

    It may import `modules`, which have these hashes. Without `sha256`, it may import any module beside it. The module's
    name depends only on the code, so its objects can be pickled to other processes that have run the same file.
    """
    content = read_hashed(path, sha256)
    contents = {name: read_hashed(path.parent / name, its_hash) for name, its_hash in modules.items()}
    contents = contents if sha256 else modules_beside(path)
    file = UserFile(path.absolute(), hashlib.sha256(content).hexdigest(), hashes_of(contents))
    name = f"{MODULE}{code_hash(file.sha256, file.modules)[:16]}"
    is_newest = name in sys.modules and name == next((one for one in reversed(_files) if _files[one].modules), None)
    if contents and not is_newest:
        _importer.offer(file.path.parent, contents)
        sys.modules.pop(name, None)  # it refers to the replaced modules
    _files.pop(name, None)
    _files[name] = file
    if name in sys.modules:
        return sys.modules[name]
    module = sys.modules[name] = ModuleType(name)
    try:
        _run(_Source(path, content), module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _run(source: _Source, module: ModuleType) -> None:
    module.__file__ = str(source.path)
    code = compile(source.content, str(source.path), "exec")
    linecache.checkcache(str(source.path))
    exec(code, module.__dict__)  # noqa: S102  the team's code, which this device's operator has accepted


def task_module(file: UserFile, needed: Sequence[str], params: Mapping[str, Any]) -> ModuleType:
    """Run a team file. Raises `TrainerError` unless it has the functions `needed` and its `model` accepts `params`."""
    module = run_user_file(*file)
    for name in needed:
        if not callable(getattr(module, name, None)):
            raise TrainerError(f"{file.path}: has no function {name}(); a task needs {' and '.join(needed)}")
    try:
        inspect.signature(module.model).bind(**params)
    except TypeError as error:
        raise TrainerError(f"{file.path}: model() and task.params: {error}") from None
    return module
