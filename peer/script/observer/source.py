"""Finds out from a script's source whether its loop begins at `swarm.steps`.

A script may read that number only to print it. So the number must reach the start of a `range`, or the test that ends
or skips an outermost loop. It may pass through arithmetic, variables and the functions of the same file.
"""

import ast
import linecache
import sys
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

from peer.train.failures import Attempt

RANGES = ("range", "trange")
ARITHMETIC = ("int", "len", "min", "max", "divmod", "ceil", "floor")  # functions without effects
LOOPS = (ast.For, ast.While, ast.comprehension)


class LoopStart(NamedTuple):
    """A loop that begins at `swarm.steps`."""

    epoch_steps: int | None  # it begins only at a whole epoch of this length; 0: of an unknown one
    turns: int = 0  # the end of its `range`; 0: unknown


def reading_place(depth: int) -> tuple[CodeType, int]:
    """Return the instruction that reads `swarm.steps`, `depth` frames above the caller."""
    frame = sys._getframe(depth + 1)  # noqa: SLF001 - Python documents it
    return frame.f_code, frame.f_lasti


def loop_start(depth: int) -> LoopStart | None:
    """Return the loop of the code that reads `swarm.steps`, `depth` frames above the caller, or None without proof."""
    frame = sys._getframe(depth + 1)  # noqa: SLF001 - Python documents it
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    with Attempt():  # the file may have changed
        return _Flow(ast.parse(source), frame.f_lineno, frame.f_globals | dict(frame.f_locals)).loop()
    return None


class _Flow:
    """Follows the number through the code of `module` that runs if `line` does."""

    def __init__(self, module: ast.Module, line: int, variables: dict[str, object]) -> None:
        self._line, self._variables = line, variables
        self._nodes = list(self._certain(module))
        reads = [one for one in self._nodes if isinstance(one, ast.Attribute) and one.attr == "steps"]
        functions = [one for one in self._nodes if isinstance(one, ast.FunctionDef)]
        elsewhere = {inner for one in functions if not self._has_line(one) for inner in ast.walk(one)}
        self._reads = {one for one in reads if one not in elsewhere and self._is_session(one.value)}
        self._parameters = {one.name: [arg.arg for arg in one.args.args if arg.arg != "self"] for one in functions}
        self._carriers: dict[str, list[ast.expr]] = {}  # variables with the number, and the way that it has taken
        assignments = [pair for node in self._nodes for pair in self._assignments(node)]
        for name, value in assignments * 2:  # a function may come before its call
            if way := self._way(value):
                self._carriers[name] = way
            else:
                self._carriers.pop(name, None)

    def loop(self) -> LoopStart | None:
        for node in self._nodes:
            if way := [one for bound in self._bounds(node) for one in self._way(bound)]:
                return LoopStart(self._epoch_steps(node, way), self._end_of(node))
        return None

    def _certain(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes outside the bodies of loops, and outside the branches that may not run."""
        yield node
        children: list[ast.AST] = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.If):
            children = [
                one for branch in (node.body, node.orelse) if any(map(self._has_line, branch)) for one in branch
            ]
        elif isinstance(node, ast.IfExp | ast.BoolOp | ast.Dict | ast.Match):
            children = [one for one in children if self._has_line(one) and not isinstance(node, ast.Dict)]
        elif isinstance(node, LOOPS):
            children = [*_tests_of(node), *([node.iter] if isinstance(node, ast.For) else [])]
        for child in children:
            yield from self._certain(child)

    def _has_line(self, node: ast.AST) -> bool:
        return any(getattr(one, "lineno", 0) == self._line for one in ast.walk(node))

    def _is_session(self, node: ast.expr) -> bool:
        """Distinguish `swarm.steps` from `args.steps`."""
        return hasattr(type(self._value_of(node)), "num_mixes")

    def _assignments(self, node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                yield from zip(map(_name_of, targets), values, strict=False)
            case ast.Assign([ast.Tuple(targets)], value) | ast.Assign(targets, value):
                yield from ((_name_of(target), value) for target in targets)
            case ast.AnnAssign(target, _, ast.expr() as value):
                yield _name_of(target), value
            case ast.Call(function, values, keywords) if _name_of(function) in self._parameters:
                yield from zip(self._parameters[_name_of(function)], values, strict=False)
                yield from ((one.arg or "", one.value) for one in keywords)

    def _way(self, node: ast.expr) -> list[ast.expr]:
        """Return the expressions through which the number reaches `node`, or nothing."""
        inputs: list[ast.expr] = []
        match node:
            case ast.Name() | ast.Attribute():
                return [node] if node in self._reads else self._carriers.get(_name_of(node), [])
            case ast.BinOp(left, ast.FloorDiv() | ast.Div()):
                inputs = [left]
            case ast.BinOp(left, ast.Add() | ast.Sub(), right):
                inputs = [left, right]
            case ast.IfExp(_, body, orelse) if self._has_line(node):
                inputs = [body, orelse]
            case ast.Call(function, values) if _name_of(function) in ARITHMETIC:
                inputs = values
        way = [one for value in inputs for one in self._way(value)]
        return [*way, node] if way else []

    def _bounds(self, node: ast.AST) -> Iterator[ast.expr]:
        """Yield the expressions that make a loop shorter when they grow."""
        match node:
            case ast.Call(function, [start, end] | [ast.BinOp(end, ast.Sub(), start)]) if _name_of(function) in RANGES:
                if not self._way(end):
                    yield start
            case ast.For() | ast.While():
                for test in _tests_of(node):
                    sides = [one for one in (test.left, *test.comparators) if self._way(one)]
                    yield from sides if len(sides) == 1 and _steps_in(node) else ()

    def _epoch_steps(self, loop: ast.AST, way: list[ast.expr]) -> int | None:
        divisions = [one for one in way if isinstance(one, ast.BinOp) and isinstance(one.op, ast.FloorDiv | ast.Div)]
        if not divisions:
            return 0 if isinstance(loop, ast.While) and any(map(_is_whole_epoch, loop.body)) else None
        rests = [one for one in self._nodes if isinstance(one, ast.BinOp) and isinstance(one.op, ast.Mod)]
        if any(self._way(one.left) for one in rests):  # the script skips the first batches itself
            return None
        divisor = self._value_of(divisions[0].right)
        return divisor if isinstance(divisor, int) else 0

    def _end_of(self, loop: ast.AST) -> int:
        end = self._value_of(loop.args[1]) if isinstance(loop, ast.Call) and len(loop.args) == 2 else None
        return end if isinstance(end, int) else 0

    def _value_of(self, node: ast.expr) -> object:
        if all(_name_of(one.func) in ARITHMETIC for one in ast.walk(node) if isinstance(one, ast.Call)):
            with Attempt():  # a variable may not exist yet
                return eval(ast.unparse(node), self._variables)  # noqa: S307  the script's own code
        return None


def _tests_of(loop: ast.AST) -> list[ast.Compare]:
    """Return the comparisons that end a `while`, or skip the first turns of a `for`."""
    tests: list[ast.expr] = []
    match loop:
        case ast.While(ast.Constant(True), body):
            tests = [one.test for one in body if isinstance(one, ast.If) and isinstance(one.body[-1], ast.Break)]
        case ast.While(ast.BoolOp(ast.And(), values)):
            tests = values
        case ast.While(test) | ast.For(target=ast.Name(), body=[ast.If(test, [ast.Continue()]), *_]):
            tests = [test]
    return [one for one in tests if isinstance(one, ast.Compare) and not isinstance(one.ops[0], ast.Eq | ast.NotEq)]


def _steps_in(loop: ast.For | ast.While) -> bool:
    """Distinguish a training loop from one that only winds a scheduler forward."""
    return any(isinstance(one, ast.Call) and (one.args or _name_of(one.func) != "step") for one in ast.walk(loop))


def _is_whole_epoch(node: ast.stmt) -> bool:
    inner = list(ast.walk(node))
    has_step = any(isinstance(one, ast.Call) and _name_of(one.func) == "step" for one in inner)
    return isinstance(node, ast.For) and has_step and not any(isinstance(one, ast.Break | ast.Return) for one in inner)


def _name_of(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")
