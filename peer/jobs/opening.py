"""Recognises the failures of a job's script that precede each line which could read a record. It does no I/O.

The script's *opening* is its docstring and its first imports of installed packages. It ends before any other statement,
and before an import of the job's own files, because these can read data.
"""

import ast
import posixpath
import warnings
from collections.abc import Collection, Iterator

from peer.core.jobs.posts import MAX_NAME, JobFailure, Place
from peer.jobs.code import Code
from peer.jobs.job import Job
from peer.train.client.script_runner import place_of_file

OF_SYNTAX = ("SyntaxError", "IndentationError", "TabError")
OF_IMPORTS = ("ImportError", "ModuleNotFoundError")


def harmless_part(failure: JobFailure, job: Job, code: Code) -> JobFailure:
    """Return the type and the line of a failure in the script's syntax or its opening, and else an empty failure."""
    place = place_of_file(job.command) if job.command else None
    name = "" if place is None else posixpath.normpath(job.command[place])
    if name not in code:
        return JobFailure()
    try:
        with warnings.catch_warnings(action="ignore"):
            compile(code[name].content, name, "exec", dont_inherit=True)  # it finds more errors than the parser
            tree = ast.parse(code[name].content)
    except SyntaxError as error:  # a newer Python may have run the script all the same
        line = Place(name[-MAX_NAME:], error.lineno or 1)
        return JobFailure(type(error).__name__, (line,)) if failure.kind in OF_SYNTAX else JobFailure()
    except ValueError, RecursionError, MemoryError:
        return JobFailure()
    own = {part.removesuffix(".py") for path in code for part in path.split("/")}
    opening = {(Place(name[-MAX_NAME:], line),) for line in _lines_of_opening(tree, own)}
    is_harmless = failure.kind in OF_IMPORTS and failure.places in opening
    return JobFailure(failure.kind, failure.places) if is_harmless else JobFailure()


def _lines_of_opening(tree: ast.Module, own_modules: Collection[str]) -> Iterator[int]:
    """A line that a later statement shares is left out."""
    statements = tree.body[1:] if ast.get_docstring(tree) else tree.body
    first_other = next((one for one in statements if not _imports_a_package(one, own_modules)), None)
    return (one.lineno for one in statements if first_other is None or one.lineno < first_other.lineno)


def _imports_a_package(statement: ast.stmt, own_modules: Collection[str]) -> bool:
    match statement:
        case ast.Import(names=names):
            return all(one.name.partition(".")[0] not in own_modules for one in names)
        case ast.ImportFrom(module=str(module), level=0):
            return module.partition(".")[0] not in own_modules
    return False
