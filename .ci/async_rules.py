"""flake8-async in a fraction of its time: `python .ci/async_rules.py --disable CODES FILES`.

Most of it goes into concrete syntax trees, which it needs for two rules and for `noqa` comments. Of the two, ruff has
ASYNC100, and ASYNC101 is about a `yield` inside a `with`. Only files with such a `yield` get a concrete syntax tree.
"""

import ast
import gc
import sys
from collections.abc import Iterable

import flake8_async
from flake8_async.base import Error
from flake8_async.runner import Flake8AsyncRunner, Flake8AsyncRunner_cst
from flake8_async.visitors import ERROR_CLASSES, utility_visitors
from flake8_async.visitors.visitor_utility import NOQA_INLINE_REGEXP
from libcst import Module

parse_in_full = flake8_async.cst_parse_module_native
run_in_full = Flake8AsyncRunner_cst.run
visit_with_all_rules = Flake8AsyncRunner.visit
VISITS = {name for rule in (*ERROR_CLASSES, *utility_visitors) for name in dir(rule)} - set(dir(ast.NodeVisitor))


def parse(source: str) -> Module | str:
    """Return the concrete syntax tree if a rule needs it, and otherwise the source."""
    blocks = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.With | ast.AsyncWith))
    if "yield" in source and any(isinstance(node, ast.Yield) for block in blocks for node in ast.walk(block)):
        return parse_in_full(source)
    return source


def run(self: Flake8AsyncRunner_cst) -> Iterable[Error]:
    """Return the errors that only a concrete syntax tree shows, and note the lines with `noqa` comments."""
    if isinstance(self.module, Module):
        yield from run_in_full(self)
        return
    for line, text in enumerate(self.module.splitlines(), 1):
        if found := NOQA_INLINE_REGEXP.search(text):
            self.noqas[line] = set((found["codes"] or "").replace(",", " ").split())


def visit(self: Flake8AsyncRunner, node: ast.AST) -> None:
    """Offer a node to the rules only if one of them looks at its kind."""
    if f"visit_{type(node).__name__}" in VISITS:
        visit_with_all_rules(self, node)
    else:
        self.generic_visit(node)


gc.disable()
Flake8AsyncRunner.visit = visit
flake8_async.cst_parse_module_native = parse
Flake8AsyncRunner_cst.run = run
sys.exit(flake8_async.main())
