"""Builds the largest value of a type, so that a new field is tested without a change here."""

import string

from msgspec import inspect


def largest(kind, rng, given=None):
    """Return a random value in which all lengths and numbers are at their limits.

    `given` maps "Struct.field" to a value. It is needed for each field whose type has no limit.
    """
    return _largest(inspect.type_info(kind), rng, given or {}, "")


def _largest(kind, rng, given, path):
    def inner(other):
        return _largest(other, rng, given, path)

    if path in given:
        return given[path]
    assert getattr(kind, "max_length", 0) is not None, f"{path} has no limit"
    match kind:
        case inspect.Metadata():
            value = inner(kind.type)
        case inspect.StructType() | inspect.NamedTupleType():
            name = kind.cls.__name__
            value = kind.cls(**{one.name: _largest(one.type, rng, given, f"{name}.{one.name}") for one in kind.fields})
        case inspect.UnionType():
            value = max(map(inner, kind.types), key=lambda one: 0 if one is None else len(repr(one)))
        case inspect.VarTupleType():
            value = tuple(inner(kind.item_type) for _ in range(kind.max_length))
        case inspect.FrozenSetType():
            highest = inner(kind.item_type)  # only sets of numbers have a limit
            value = frozenset(rng.sample(range(highest // 2, highest), kind.max_length))
        case inspect.TupleType():
            value = tuple(map(inner, kind.item_types))
        case inspect.DictType():
            value = {inner(kind.key_type): inner(kind.value_type) for _ in range(kind.max_length)}
        case _:
            value = _scalar(kind, rng)
    return value


def _scalar(kind, rng):
    match kind:
        case inspect.BytesType():
            value = rng.randbytes(kind.max_length)
        case inspect.StrType():
            value = "".join(rng.choices(string.ascii_letters, k=kind.max_length))
        case inspect.IntType():
            value = kind.le or (kind.lt or 2**53) - 1
        case inspect.FloatType():
            value = rng.random()
        case inspect.LiteralType():
            value = max(kind.values, key=lambda one: len(str(one)))
        case inspect.EnumType():
            value = rng.choice(list(kind.cls))
        case _:
            value = {inspect.BoolType: True, inspect.NoneType: None}[type(kind)]
    return value
