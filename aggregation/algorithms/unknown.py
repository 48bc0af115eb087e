"""A stand-in for a tensor whose value a hook cannot know. Any use of it raises, so that no wrong number is used."""

from __future__ import annotations

from typing import Any, NoReturn, cast

from aggregation.errors import NeedsError
from aggregation.lazy_torch import Tensor

_OPERATORS = (
    *("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul"),
    *("radd", "rsub", "rmul", "rtruediv", "rfloordiv", "rmod", "rpow", "rmatmul"),
    *("eq", "ne", "lt", "le", "gt", "ge", "neg", "bool", "int", "float", "index", "len", "iter", "array"),
)


class _Unknown:
    def __init__(self, reason: str) -> None:
        self._reason = reason

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise NeedsError(self._reason)

    def __getitem__(self, _rows: object) -> _Unknown:  # as in `Ctx.rows`
        return self

    def __repr__(self) -> str:
        return f"<unknown: {self._reason}>"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    @classmethod
    def __torch_function__(cls, _function: object, _types: object, args: Any = (), kwargs: Any = None) -> NoReturn:
        given = [*args, *(kwargs or {}).values()]
        given += [one for several in given if isinstance(several, list | tuple) for one in several]
        raise NeedsError(next(one for one in given if isinstance(one, cls))._reason)


for _name in _OPERATORS:
    setattr(_Unknown, f"__{_name}__", _Unknown._refuse)


def unknown(reason: str) -> Tensor:
    """Return an object that raises `NeedsError(reason)` when it is used as a tensor."""
    return cast("Tensor", _Unknown(reason))
