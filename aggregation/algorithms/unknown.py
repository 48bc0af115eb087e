"""A stand-in for a tensor whose values a hook cannot know. Any use of them raises, so that no wrong number is used.

Its shape, dtype and device are known. A view, a cast or a copy of it is unknown too.
"""

# ruff: noqa: SLF001  `_Unknown` has only private names, because a public one would pass for a tensor's attribute

from collections.abc import Iterator
from typing import Any, NoReturn, cast

from aggregation.errors import NeedsError
from aggregation.lazy_torch import Tensor

_OPERATORS = (
    *("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and", "or", "xor"),
    *("radd", "rsub", "rmul", "rtruediv", "rfloordiv", "rmod", "rpow", "rmatmul", "rand", "ror", "rxor"),
    *("eq", "ne", "lt", "le", "gt", "ge", "neg", "pos", "abs", "invert", "bool", "int", "float", "index", "array"),
)

# torch's attributes, methods and functions that ignore the values of their first tensor
_READ_FORM = frozenset(
    {
        *("shape", "size", "ndim", "dim", "ndimension", "numel", "nelement", "is_same_size", "stride", "layout"),
        *("dtype", "itemsize", "element_size", "nbytes", "is_floating_point", "is_complex", "is_signed", "result_type"),
        *("device", "get_device", "is_cpu", "is_cuda", "is_meta", "is_sparse", "is_contiguous", "requires_grad"),
        *("zeros_like", "ones_like", "full_like", "empty_like", "rand_like", "randn_like", "randint_like"),
        *("new_zeros", "new_ones", "new_full", "new_empty", "new_tensor", "zero_", "fill_"),
    }
)
# those that ignore the values of their second tensor
_READ_OTHER_FORM = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as", "is_same_size", "result_type"})
# those that only pass the values of their first tensor on
_PASS_ON = frozenset(
    {
        *("to", "type_as", "float", "double", "half", "bfloat16", "long", "int", "bool", "cpu", "cuda"),
        *("view", "reshape", "expand", "view_as", "reshape_as", "expand_as", "unsqueeze", "squeeze", "flatten"),
        *("repeat", "clone", "detach", "contiguous"),
    }
)


class _Unknown:
    def __init__(self, reason: str, form: Tensor) -> None:
        self._reason = reason
        self._form = form  # its values mean nothing

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise NeedsError(self._reason)

    def __len__(self) -> int:
        if not self._form.ndim:  # `torch.tensor` is about to read this value
            self._refuse()
        return len(self._form)

    def __getitem__(self, rows: Any) -> _Unknown:
        return _Unknown(self._reason, self._form[rows])

    def __iter__(self) -> Iterator[_Unknown]:
        return (self[row] for row in range(len(self)))

    def __repr__(self) -> str:
        return f"<unknown: {self._reason}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name not in _READ_FORM and name not in _PASS_ON:
            self._refuse()
        found = getattr(type(self._form), name)
        if not callable(found):
            return getattr(self._form, name)
        return lambda *args, **kwargs: self.__torch_function__(found, (), (self, *args), kwargs)

    @classmethod
    def __torch_function__(cls, function: Any, _types: object, args: Any = (), kwargs: Any = None) -> Any:
        name, args, kwargs = getattr(function, "__name__", ""), list(args), dict(kwargs or {})
        if not args and "input" in kwargs:
            args.append(kwargs.pop("input"))
        first = args[0] if args else None
        if isinstance(first, cls) and (name in _READ_FORM or name in _PASS_ON):
            args[0] = first._form.clone()  # `fill_` must not change the caller's tensor
        if name in _READ_OTHER_FORM and len(args) > 1 and isinstance(args[1], cls):
            args[1] = args[1]._form
        given = [*args, *kwargs.values()]
        given += [one for several in given if isinstance(several, list | tuple) for one in several]
        for one in given:
            if isinstance(one, cls):
                one._refuse()
        result = function(*args, **kwargs)
        return cls(first._reason, result) if isinstance(first, cls) and name in _PASS_ON else result


for _name in _OPERATORS:
    setattr(_Unknown, f"__{_name}__", _Unknown._refuse)


def unknown(reason: str, like: Tensor) -> Tensor:
    """Return an object with the shape, dtype and device of `like`. A use of its values raises `NeedsError(reason)`."""
    given: object = like
    return like if isinstance(given, _Unknown) else cast("Tensor", _Unknown(reason, like))
