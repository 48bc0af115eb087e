"""Runs flake8-async, several times faster: `python .ci/lint_async.py OPTIONS FILE...`.

Its rules ASYNC100 and ASYNC101 read a slow kind of syntax tree. They concern only cancel scopes and a `yield` within
`with`, so that tree gets only the functions that have one. The other enabled rules read the whole file.
"""

import argparse
import ast
import re
import sys
from pathlib import Path

from flake8_async import Plugin

SCOPE = re.compile(r"move_on_|fail_a|CancelScope|timeout")
NOQA = re.compile(r"# noqa.*")


def has_scope(function: ast.AST) -> bool:
    """Return whether the slow rules may find something in a function."""
    blocks = (node for node in ast.walk(function) if isinstance(node, ast.With | ast.AsyncWith))
    return any(
        any(SCOPE.search(ast.unparse(item)) for item in block.items)
        or any(isinstance(node, ast.Yield | ast.YieldFrom) for node in ast.walk(block))
        for block in blocks
    )


def shortened(tree: ast.Module, lines: list[str]) -> list[str]:
    """Replace the other functions with `pass`. Line numbers and `noqa` comments stay."""
    members = [member for node in tree.body if isinstance(node, ast.ClassDef) for member in node.body]
    for node in (*tree.body, *members):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not has_scope(node):
            first = min(part.lineno for part in (node, *node.decorator_list)) - 1
            for place in range(first, node.end_lineno or first):
                code = " " * node.col_offset + "pass  " if place == first else ""
                lines[place] = code + "".join(NOQA.findall(lines[place])) + "\n"
    return lines


def main() -> int:
    """Print the errors, and return the exit status."""
    parser = argparse.ArgumentParser()
    Plugin.add_options(parser)
    arguments = parser.parse_args()
    Plugin.parse_options(arguments)
    errors = []
    for file in arguments.files:
        source = Path(file).read_text()
        tree = ast.parse(source)
        lines = shortened(tree, [f"{line}\n" for line in source.split("\n")])
        errors += [f"{file}:{error}\n" for error in sorted(Plugin(tree, lines, file).run())]
    sys.stdout.writelines(errors)
    return int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
