"""Finds the modules beside a task's file that it imports, by parsing. No code runs here.

A module's *name* in a task is its path from the folder of the task's file, such as `nets/unet.py`.
"""

import ast
import hashlib
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Annotated

import msgspec

MAX_MODULES = 64
NAME = r"^(?:[^\W\d]\w{0,99}/){0,7}[^\W\d]\w{0,99}\.py\Z"
PACKAGE = "__init__.py"

Modules = Annotated[
    dict[Annotated[str, msgspec.Meta(pattern=NAME)], Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]],
    msgspec.Meta(
        description="The modules beside the file that it imports, each with its SHA-256.", max_length=MAX_MODULES
    ),
]


def code_hash(sha256: str, modules: Mapping[str, str]) -> str:
    """Return the hash that a user trusts. It covers the task's file and its modules; one file has its own hash."""
    if not modules:
        return sha256
    lines = [f"murmuration/code/1 {sha256}", *(f"{name} {modules[name]}" for name in sorted(modules))]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def modules_beside(file: Path) -> dict[str, bytes]:
    """Return the content of each module that `file` imports from its folder, directly or not. Raises `OSError`."""
    found: dict[str, bytes] = {}
    waiting = [(file.name, file.read_bytes())]
    while waiting:
        importer, source = waiting.pop()
        for module in imported_by(importer, source):
            for name in _files_of(module, file.parent):
                if name not in found and name != file.name:
                    found[name] = (file.parent / name).read_bytes()
                    waiting.append((name, found[name]))
    return dict(sorted(found.items()))


def hashes_of(modules: Mapping[str, bytes]) -> dict[str, str]:
    """Return the SHA-256 of each module's content."""
    return {name: hashlib.sha256(content).hexdigest() for name, content in modules.items()}


def import_name(name: str) -> str:
    """Return the name under which a module is imported: `nets.unet` for `nets/unet.py`."""
    return name.removesuffix(f"/{PACKAGE}").removesuffix(".py").replace("/", ".")


def imported_by(importer: str, source: bytes) -> Iterator[list[str]]:
    """Yield the parts of each dotted name that may be a module. Another step reports a file that is not Python."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return
    folders = PurePosixPath(importer).parts[:-1]
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".") for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level <= len(folders):
            base = list(folders[: len(folders) - node.level + 1]) if node.level else []
            base += node.module.split(".") if node.module else []
            yield from ([*base, alias.name] for alias in node.names)
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
            yield from (str(name.value).split(".") for name in node.args[:1] if isinstance(name, ast.Constant))


def _files_of(parts: list[str], folder: Path) -> Iterator[str]:
    """Yield the files in `folder` that Python runs to import a dotted name."""
    if parts[0] in sys.stdlib_module_names:
        return
    for count in range(1, len(parts) + 1):
        stem = "/".join(parts[:count])
        for name in (f"{stem}/{PACKAGE}", f"{stem}.py"):
            if re.match(NAME, name) and (folder / name).is_file():
                yield name
                break
