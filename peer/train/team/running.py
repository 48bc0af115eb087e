"""Runs a team's Python file and its modules. The bytes that run are the bytes that were hashed.

The file's folder is not added to `sys.path`, so no other file there can be imported. Worker processes get the
same bytes from their parent, and run them when a pickle names their module.
"""

import hashlib
import importlib.abc
import inspect
import linecache
import sys
from annotationlib import Format
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path, PurePosixPath
from types import MappingProxyType, ModuleType
from typing import Any, NamedTuple, NoReturn

from peer.errors import TrainerError
from peer.train.local_task import read_hashed
from peer.train.team.modules import PACKAGE, code_hash, hashes_of, import_name, modules_beside
from peer.train.team.workers import Call, call_in_new_workers

MODULE = "murmuration_task_"  # prefix of the module names of team files


class UserFile(NamedTuple):
    """The arguments of `run_user_file`."""

    path: Path
    sha256: str
    modules: Mapping[str, str]


class _Source(NamedTuple):
    path: Path
    content: bytes


class _Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the team files, and the modules of the newest one that has any. They precede packages."""

    def __init__(self) -> None:
        self.files: dict[str, _Source] = {}
        self.modules: dict[str, _Source] = {}
        self.owner = ""  # the file of `modules`
        self.running: set[str] = set()  # their top level has not ended
        self.unfinished: frozenset[str] = frozenset()  # those of the parent, when it started this worker

    def install(self) -> object:
        """Serve this process and its workers. Return the setting that they inherit."""
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)
        return call_in_new_workers(self._for_worker)

    def _for_worker(self) -> Call:
        return _inherit, (self.files, self.modules, self.owner, self.unfinished | self.running)

    def offer(self, owner: str, folder: Path, modules: Mapping[str, bytes]) -> None:
        """Replace the modules. Raises `TrainerError` if one has the name of a package that is already imported."""
        sources: dict[str, _Source] = {}
        for name, content in modules.items():
            for parent in PurePosixPath(name).parents[:-1]:  # a package needs no `__init__.py`
                sources.setdefault(import_name(str(parent)), _Source(folder / parent / PACKAGE, b""))
            sources[import_name(name)] = _Source(folder / name, content)
        for name, source in sources.items():
            if name in sys.modules and name not in self.modules:
                raise TrainerError(f"{source.path}: the package {name} has the same name; rename this module")
        for name in (owner, *self.modules):  # the file refers to the replaced modules
            sys.modules.pop(name, None)
        self.modules, self.owner = sources, owner

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        source = self.files.get(name) or self.modules.get(name)
        if source is None:
            return None
        is_package = name in self.modules and source.path.name == PACKAGE
        return ModuleSpec(name, self, origin=str(source.path), is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        source = self.files.get(name) or self.modules[name]
        module.__file__ = str(source.path)
        if name in self.unfinished:
            _fill_with_errors(module)
            return
        code = compile(source.content, str(source.path), "exec")
        linecache.checkcache(str(source.path))
        self.running.add(name)
        try:
            exec(code, module.__dict__)  # noqa: S102  the team's code, which this device's operator has accepted
        finally:
            self.running.discard(name)


_importer = _Importer()


def _inherit(files: dict[str, _Source], modules: dict[str, _Source], owner: str, unfinished: frozenset[str]) -> object:
    """Take the parent's code. Return the setting that passes it on to this worker's own workers."""
    _importer.files, _importer.modules, _importer.owner, _importer.unfinished = files, modules, owner, unfinished
    return _importer.install()


def _fill_with_errors(module: ModuleType) -> None:
    """Let each call fail, because the module would start workers again. A Pool would hang after a failed import."""

    class Unusable:
        def __new__(cls, *_: object, **__: object) -> NoReturn:
            raise TrainerError(
                f"{module.__file__}: its top level starts worker processes, and each of them would run it again;"
                " start them inside a function, such as data()"
            )

    def attribute(name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return Unusable

    vars(module).update(__getattr__=attribute)


def run_user_file(path: Path, sha256: str, modules: Mapping[str, str] = MappingProxyType({})) -> ModuleType:
    """Run a team's Python file as a module, once per process. Exceptions from the file propagate.

    It may import `modules`, which have these hashes. Without `sha256`, it may import any module beside it. The module's
    name depends only on the code, so its objects can be pickled to workers, and to processes that have run the file.
    """
    content = read_hashed(path, sha256)
    contents = {name: read_hashed(path.parent / name, its_hash) for name, its_hash in modules.items()}
    contents = contents if sha256 else modules_beside(path)
    name = f"{MODULE}{code_hash(hashlib.sha256(content).hexdigest(), hashes_of(contents))[:16]}"
    if contents and name != _importer.owner:
        _importer.offer(name, path.absolute().parent, contents)
    return run_as_module(name, path, content)


def run_as_module(name: str, path: Path, content: bytes) -> ModuleType:
    """Run the `content` of `path` once per process, under a name without dots. Its exceptions propagate."""
    if name in sys.modules:
        return sys.modules[name]
    _importer.files[name] = _Source(path, content)
    _importer.install()
    module = sys.modules[name] = ModuleType(name)
    try:
        _importer.exec_module(module)  # the lock of `import` would block the threads of a Pool at the top level
    except BaseException:
        del sys.modules[name]
        raise
    return module


def task_module(file: UserFile, needed: Sequence[str], params: Mapping[str, Any]) -> ModuleType:
    """Run a team file. Raises `TrainerError` unless it has the functions `needed` and its `model` accepts `params`."""
    module = run_user_file(*file)
    for name in needed:
        if not callable(getattr(module, name, None)):
            raise TrainerError(f"{file.path}: has no function {name}(); a task needs {' and '.join(needed)}")
    try:
        inspect.signature(module.model, annotation_format=Format.FORWARDREF).bind(**params)
    except TypeError as error:
        raise TrainerError(f"{file.path}: model() and task.params: {error}") from None
    return module
