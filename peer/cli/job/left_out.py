"""Lists the files that a job leaves out, and warns of each such file or module that its code names.

The search guesses from imports and quoted names, so it never changes which files travel.
"""

import ast
import fnmatch
import functools
import itertools
import os
import posixpath
import re
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from peer.cli.job.sending import Reason, Selection, warn
from peer.jobs.code import Code
from peer.jobs.job import DATA
from peer.quoting import escape_unprintable, listed

COMMAND = "The command"
MAX_PARENTS = 3  # the folders above the project, in which a script may look
MODULE_FILES = (".py", ".pyc", ".pyx", ".so")
OF_MACHINE = ("/bin/", "/dev/", "/etc/", "/lib/", "/proc/", "/sys/", "/usr/")  # each site has its own
FOR_READERS = ("readme", "license", "licence", "changelog", ".git")  # the starts of names that no training reads
TAKE_A_KEY = ("add_argument", "argument", "get", "pop")  # methods whose first argument is no path
_PLACEHOLDER = re.compile(r"\$?\{[^{}]*\}|%\d*[sd]")
_WORD = re.compile(r"[\w.*/@+-]{1,240}")
_DOTTED = re.compile(r"\w+(\.\w+)+")


class Names(NamedTuple):
    """The words of one file that may be paths, and the modules that it imports. A "*" stands for a variable part."""

    paths: set[str]
    modules: set[str]


def left_out_lines(selection: Selection) -> Iterator[tuple[str, str]]:
    """Yield a line for each reason. A folder without any sent file stands for its content."""
    used = {str(folder) for name in selection.code for folder in Path(name).parents}
    lines = []
    for reason in Reason:
        paths = {_outermost(path, used) for path, found in selection.left_out.items() if found is reason}
        if paths:
            names = sorted(paths, key=lambda path: (_is_for_readers(path), path.rstrip("/").count("/"), path))
            lines.append(f"{reason.value}: {listed(names, 6)}")
    return (("left out" * (not number), line) for number, line in enumerate(lines))


def _outermost(path: str, used: set[str]) -> str:
    folders = itertools.accumulate(path.split("/")[:-1], posixpath.join)
    return next((f"{folder}/" for folder in folders if folder not in used), path)


def _is_for_readers(path: str) -> bool:
    return Path(path).name.lower().startswith(FOR_READERS)


def show_references(selection: Selection, command: Sequence[str], *, can_include: bool = True) -> None:
    """Warn of each sent file that names others which stay here. A script that nothing uses gets only a note."""
    sources = dict(_names_in(selection.code, command))
    words = {word for one in sources.values() for name in one.paths | one.modules for word in re.split("[./]", name)}
    search, seen, of_unused = _Search(selection), set[str](), set[str]()
    for source, names in sources.items():
        found = set(search.named_by(source, names)) - seen
        if source.endswith(".py") and Path(re.sub(r"/__\w+__\.py$", "", source)).stem not in words:
            of_unused |= found
        elif found:
            seen |= found
            warn(f"{source} names {listed(sorted(found), 10)}, which {'does' if len(found) == 1 else 'do'} not travel.")
    private = set(filter(search.is_private, seen))
    outside = {path for path in seen - private if path.startswith("../")}
    remedies = {
        f"Data and devices never travel. For each site's data, write {DATA} in the command.": private,
        "A job sends nothing from outside its folder. Copy such a file in, or submit from a folder above.": outside,
        "If the job needs such a file, and it has no records, add it with --include PATH.": (
            can_include and seen - private - outside
        ),
    }
    for remedy in filter(remedies.get, remedies):
        click.echo(f"        {remedy}", err=True)
    if paths := sorted(of_unused - seen):
        note = f"note    Scripts that the command seems not to use name {listed(paths, 10)}."
        click.echo(escape_unprintable(note), err=True)


def _names_in(code: Code, command: Sequence[str]) -> Iterator[tuple[str, Names]]:
    words = [word for place, word in enumerate(command) if DATA not in word and (place or not word.startswith("/"))]
    modules = {word for before, word in itertools.pairwise(command) if before == "-m"}
    yield COMMAND, _names_in_texts(words, modules)
    for name, file in code.items():
        if name.endswith(".py"):
            yield name, _names_in_python(file.content)
        elif not name.endswith((".json", ".jsonl", ".md")) and b"\0" not in file.content:
            lines = file.content.decode(errors="replace").splitlines()
            values = (re.sub(r"(^|\s)#.*|^\s*[\w.-]+\s*[:=]\s*", "", line).strip("'\" ") for line in lines)
            yield name, _names_in_texts(values, set())


def _names_in_python(source: bytes) -> Names:
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError, ValueError, RecursionError, MemoryError:  # a site may have a newer Python
        return _names_in_texts(source.decode(errors="replace").splitlines(), set())
    no_names = {node.value for node in nodes if isinstance(node, ast.Expr)}  # docstrings
    no_names |= {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    no_names |= {node.slice for node in nodes if isinstance(node, ast.Subscript)}
    no_names |= {key for node in nodes if isinstance(node, ast.Dict) for key in node.keys if key}
    no_names |= {node.args[0] for node in nodes if isinstance(node, ast.Call) and _takes_a_key(node)}
    texts, modules = [], set[str]()
    for node in nodes:
        match node:
            case ast.Constant(value=str(text)) if node not in no_names:
                texts.append(text)
            case ast.JoinedStr(values=parts):
                texts.append("".join(str(part.value) if isinstance(part, ast.Constant) else "*" for part in parts))
            case ast.Import(names=names):
                modules.update(one.name for one in names)
            case ast.ImportFrom(module=module, names=names):
                modules.update(".".join(filter(None, [module, one.name])) for one in names)
    return _names_in_texts(texts, modules)


def _takes_a_key(call: ast.Call) -> bool:
    return bool(call.args) and isinstance(call.func, ast.Attribute) and call.func.attr in TAKE_A_KEY


def _names_in_texts(texts: Iterable[str], modules: set[str]) -> Names:
    """A plain word in a sentence is no path."""
    paths = set[str]()
    for text in (_PLACEHOLDER.sub("*", text) for text in texts):
        paths.update(word for word in _WORD.findall(text) if "." in word.strip(".") or "/" in word or word[0] == ".")
        if len(text) <= 240 and text.isprintable():
            paths.update((text, text.rpartition("=")[2]))
    paths = {path for path in paths if path.strip(". *")}
    return Names(paths, modules)


class _Search:
    """Finds the things that stay here by their paths in the job's folder. That of a folder ends in "/"."""

    def __init__(self, selection: Selection) -> None:
        self._root = selection.root
        self._left_out: Mapping[str, Reason] = selection.left_out
        self._sent = {str(part) for name in selection.code for part in (name, *Path(name).parents)}
        self._sent_names = {Path(name).name.removesuffix(".py") for name in self._sent}
        self._parents = list(self._root.parents[:MAX_PARENTS])
        self._code_in = functools.cache(_code_in)
        self._by_suffix: dict[str, list[str]] = {}  # each path has a "/" before it
        for path in self._left_out:
            self._by_suffix.setdefault(path.rpartition(".")[2], []).append(f"/{path}")

    def named_by(self, source: str, names: Names) -> Iterator[str]:
        """Yield all that the file `source` seems to need, except the files that have a warning already."""
        near = [self._root / folder for folder in Path(source).parents]
        found = [path for word in names.paths for path in self._paths(word, near)]
        near.append(self._root / "src")
        far = functools.cache(lambda: self._further_folders(names.paths, near))
        found += [path for module in names.modules for path in self._modules(module, near, far)]
        found += [path for word in filter(_DOTTED.fullmatch, names.paths) for path in self._modules(word, near, list)]
        return (one for one in found if not (_is_for_readers(one) or self._left_out.get(one) is Reason.SECRET))

    def is_private(self, path: str) -> bool:
        places = (path, *(f"{folder}/" for folder in Path(path).parents))
        return any(self._left_out.get(place) is Reason.PRIVATE for place in places)

    def _paths(self, word: str, near: Sequence[Path]) -> list[str]:
        """The exact path counts first. A script may also join a name to any folder."""
        if word.startswith(OF_MACHINE):
            return []
        tail = re.sub(r"^(\*?/|\.\.?/)+", "", word)
        if "*" in tail:
            has_fixed_part = any(map(str.isalnum, tail.rpartition(".")[0]))
            return self._ending_in(tail) if has_fixed_part else []
        for place in (base / word.removeprefix("*/") for base in near):
            if os.path.isfile(place) or (os.path.isdir(place) and not self._name_of(place).startswith("..")):  # noqa: PTH112, PTH113  they take any length
                return self._unsent([place])
        name = posixpath.basename(tail)
        if "." not in name or name.removesuffix(".py") in self._sent_names:
            return []
        above = self._unsent(filter(os.path.isfile, (parent / tail for parent in self._parents)))
        return self._ending_in(tail) or above[:1]

    def _ending_in(self, pattern: str) -> list[str]:
        paths = self._by_suffix.get(pattern.rpartition(".")[2], [])
        return [path[1:] for path in fnmatch.filter(paths, f"*/{pattern.replace('[', '[[]')}")] if paths else []

    def _further_folders(self, words: Iterable[str], near: Sequence[Path]) -> list[Path]:
        """Return the folders that a script may have added to its import path."""
        named = [base / word for word in sorted(words) for base in (*near, *self._parents)]
        above = [parent / inner for parent in self._parents for inner in ("", "src")]
        paths = [Path(path).absolute() for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        return list(filter(os.path.isdir, (*named, *above, *paths)))

    def _modules(self, module: str, near: Sequence[Path], far: Callable[[], list[Path]]) -> list[str]:
        """Only a module that the job lacks altogether is searched in the `far` folders."""
        parts = module.split(".")
        if parts[0] in sys.stdlib_module_names or parts[0] == "murmuration":
            return []
        folders = near if parts[0] in self._sent_names else [*near, *far()]
        for folder in folders:
            if files := list(self._files_of_module(folder, parts)):
                return self._unsent(files)[:1]
        return []

    def _files_of_module(self, folder: Path, parts: Sequence[str]) -> Iterator[Path]:
        """Yield the packages on the way to a module, and then its file. A package must have code."""
        for part in parts:
            files = [folder / name for name in self._code_in(folder) if name.partition(".")[0] == part]
            if files:
                yield min(files, key=lambda file: file.suffix != ".py")
                return
            folder /= part
            if self._code_in(folder):
                yield folder

    def _unsent(self, places: Iterable[Path]) -> list[str]:
        names = ((self._name_of(place), place.is_dir()) for place in places)
        return [name + "/" * is_folder for name, is_folder in names if name not in self._sent]

    def _name_of(self, place: Path) -> str:
        return os.path.relpath(place, self._root)


def _code_in(folder: Path) -> list[str]:
    try:
        return [path.name for path in folder.iterdir() if path.suffix in MODULE_FILES]
    except OSError, ValueError:
        return []
