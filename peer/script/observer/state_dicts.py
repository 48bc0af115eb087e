"""Finds out whether a call of an object's `state_dict` certainly changes nothing. Imports torch.

Some have effects before the first step. A wrapper for torch.distributed.checkpoint steps an optimizer that has no
state, and a wrapper of a loader begins its pass.
"""

import ast
import inspect
import textwrap
from functools import reduce
from typing import Any

from torch import nn

from peer.train.failures import Attempt

READING_PACKAGES = ("torch.optim.", "torch.amp.")
COPIES = ("dict", "list", "vars", "items", "copy", "deepcopy", "clone", "detach", "cpu")  # functions and methods


def state_dict_only_reads(part: Any) -> bool:
    """Return True for a module, for torch's own method, and for one that only returns values or other such states."""
    if isinstance(part, nn.Module):
        return True
    with Attempt():  # a method may lack its source
        if part.state_dict.__module__.startswith(READING_PACKAGES):
            return True
        match ast.parse(textwrap.dedent(inspect.getsource(part.state_dict))).body:
            case [ast.FunctionDef(body=[ast.Return() as line] | [ast.Expr(ast.Constant()), ast.Return() as line])]:
                return all(_only_reads(one, part) for one in ast.walk(line) if isinstance(one, ast.Call))
    return False


def _only_reads(call: ast.Call, owner: object) -> bool:
    match ast.unparse(call.func).split("."):
        case ["self", *attributes, "state_dict"] if attributes:
            return state_dict_only_reads(reduce(getattr, attributes, owner))
        case names:
            return names[-1] in COPIES
