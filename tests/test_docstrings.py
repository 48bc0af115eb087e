"""Docstrings name only types that exist."""

import ast
import builtins
import re

from tests.test_imports import modules

QUOTED_TYPE = re.compile(r"`(?:[a-z_.]+\.)?([A-Z][a-z]+(?:[A-Z][a-z0-9]*)*)\b[^`]*`")
CAPITALISED = re.compile(r"\b[A-Z][a-z]+(?:[A-Z][a-z0-9]*)*\b")
ARROW = re.compile("[─│▶◀▲▼]")
# Names that belong to libraries, papers, tests or users' files.
FOREIGN = """Aa Cancelled Criterion DataParallel EvaluateRes FitRes InlineExecutor Lifeguard MessagePack
ModelCheckpoint Pat PatientID SameSite ServerApp StatefulDataLoader TrioTCPStream UpnpManager
Yes""".split()  # noqa: SIM905
DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


def names_in_code(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr


def types_in_docstrings(tree):
    """Yield the capitalised names between backticks, and those in the lines of diagrams."""
    for node in ast.walk(tree):
        text = (isinstance(node, DOCUMENTED) and ast.get_docstring(node)) or ""
        for quoted in re.findall("`[^`]*`", text):
            yield from QUOTED_TYPE.findall(quoted)
        for line in filter(ARROW.search, text.splitlines()):
            yield from CAPITALISED.findall(line)


def unknown_types(sources):
    trees = {module: ast.parse(source) for module, source in sources.items()}
    known = {*dir(builtins), *FOREIGN, *(name for tree in trees.values() for name in names_in_code(tree))}
    unknown = {module: set(types_in_docstrings(tree)) - known for module, tree in trees.items()}
    return {module: sorted(names) for module, names in unknown.items() if names}


def test_docstrings_name_only_types_that_exist():
    assert unknown_types({module: path.read_text(encoding="utf-8") for module, path in modules().items()}) == {}


def test_a_removed_type_would_be_noticed():
    source = '"""A `Kept` one, and `old.Gone.run`.\n\nKept ──Want──▶ links\n"""\nclass Kept: ...'
    assert unknown_types({"module": source}) == {"module": ["Gone", "Want"]}
