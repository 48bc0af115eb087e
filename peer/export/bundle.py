"""Copies definitions from this package into one Python file that runs without it.

Exports use it, so that they read data and build models with the same code as the trainer. The file gets the named
top-level definitions, all that these use, and the imports of other packages. A definition must not import this package
in its body, and the copied names must differ.
"""

import ast
import importlib.util
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

OURS = ("aggregation", "peer", "topology")


class _Import(NamedTuple):
    """`from module import name`, or `import module` if `name` is empty."""

    module: str
    name: str = ""


def bundle(module: str, names: Iterable[str], given: Mapping[str, str], about: str) -> str:
    """Return a program with the docstring `about`, and with the definitions `names` of `module`.

    `given` has the source of definitions that replace or extend those of `module`.
    """
    known = {module: {**dict(_definitions(module)), **given}}
    origins: dict[str, str] = {}
    imports: set[_Import] = set()
    parts: list[str] = []

    def add(module: str, name: str) -> None:
        if module not in known:
            known[module] = dict(_definitions(module))
        found = known[module].get(name)  # None for built-in names
        if isinstance(found, _Import) and found.module.partition(".")[0] in OURS:
            assert found.name == name, f"{module} must import {name} by its own name"
            add(*found)
        elif isinstance(found, _Import):
            imports.add(found)
        elif found is not None and origins.get(name) != module:
            assert name not in origins, f"{module} and {origins[name]} both define {name}; rename one"
            origins[name] = module
            for used in _names_in(found):
                add(module, used)
            if found not in parts:  # one assignment may define several names
                parts.append(found)

    for name in names:
        add(module, name)
    head = [f'"""{about}"""', "from __future__ import annotations", *_import_blocks(imports)]
    return "\n\n\n".join(["\n\n".join(head), *parts]) + "\n"


def _definitions(module: str) -> Iterator[tuple[str, str | _Import]]:
    """Yield each top-level name of a module with its source or its import."""
    spec = importlib.util.find_spec(module)
    assert spec is not None, module
    source = Path(str(spec.origin)).read_text(encoding="utf-8")
    lines = source.split("\n")
    for node, following in pairwise([*ast.parse(source).body, ast.Pass()]):
        if isinstance(node, ast.Import):
            yield from (((one.asname or one.name).partition(".")[0], _Import(ast.unparse(one))) for one in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((one.asname or one.name, _Import(str(node.module), ast.unparse(one))) for one in node.names)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            first = min(part.lineno for part in (node, *node.decorator_list))
            yield node.name, "\n".join(lines[first - 1 : node.end_lineno])
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            last = following if isinstance(following, ast.Expr) else node  # its docstring
            text = "\n".join(lines[node.lineno - 1 : last.end_lineno])
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((name.id, text) for one in targets for name in ast.walk(one) if isinstance(name, ast.Name))


def _names_in(source: str) -> list[str]:
    """Return the names that a definition uses and does not bind."""
    nodes = list(ast.walk(ast.parse(source)))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    bound = {node.arg for node in nodes if isinstance(node, ast.arg)}
    bound |= {name.id for name in names if isinstance(name.ctx, ast.Store)}
    return list(dict.fromkeys(name.id for name in names if name.id not in bound))


def _import_blocks(imports: set[_Import]) -> list[str]:
    """Return the imports of the standard library, then the others."""
    blocks: tuple[list[str], list[str]] = [], []
    for module, has_names in sorted({(one.module, bool(one.name)) for one in imports}, key=lambda pair: pair[::-1]):
        names = ", ".join(sorted(one.name for one in imports if one.module == module and one.name))
        line = f"from {module} import {names}" if has_names else f"import {module}"
        blocks[module.partition(".")[0] not in sys.stdlib_module_names].append(line)
    return ["\n".join(block) for block in blocks if block]
