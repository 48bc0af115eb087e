"""The base class for the parameters of a component, and the reader of their descriptions."""

import ast
import functools
import inspect
import itertools
import sys

import msgspec


class Parameters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    '''The base of a component's `Config`. A docstring under a field describes that parameter to users.

    class Config(Parameters, frozen=True):
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
        """Weight of the local model."""
    '''


def meanings(config: type[msgspec.Struct]) -> dict[str, str]:
    """Return the description of each field: `Meta(description=...)`, or else its docstring, or else ""."""
    docstrings: dict[str, str] = {}
    for base in reversed(config.__mro__):
        if issubclass(base, msgspec.Struct):
            docstrings |= _field_docstrings(base)
    return {
        field.name: msgspec.json.schema(field.type).get("description") or docstrings.get(field.name, "")
        for field in msgspec.structs.fields(config)
    }


def _field_docstrings(config: type) -> dict[str, str]:
    body = _statements_of(config.__module__)
    for name in config.__qualname__.split("."):
        body = next((one.body for one in body if isinstance(one, ast.ClassDef) and one.name == name), [])
    found = {}
    for statement, following in itertools.pairwise(body):
        match statement, following:
            case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(value=ast.Constant(value=str(text))):
                found[field] = " ".join(text.split())
    return found


@functools.cache
def _statements_of(module: str) -> list[ast.stmt]:
    try:
        return ast.parse(inspect.getsource(sys.modules[module])).body
    except KeyError, OSError, TypeError:  # a class from a notebook, or a package without its source
        return []
