"""The plug-in registry for all components: graph families, mixers, weights, local steps, tasks and more.

A component (a *piece* in the code) is a class with a nested `Config`, and is built as `cls(config)`. `Config` is a
frozen struct that forbids unknown fields (`Parameters`). There are three ways to register a name. Classes are imported
only on use, so a daemon can list components without loading their dependencies.

    built in    the `builtin` table of the registry:           name -> "package.module:Class"
    outside     an entry point of the registry's group:        name = "package.module:Class"
    at runtime  `@registry.register("name")` on the class      (tests, notebooks)

An unknown name or parameter is an error, so that a typo in a swarm file never silently selects the default. The error
suggests the nearest spelling and lists the valid names.
"""

import difflib
import importlib
import importlib.metadata
import math
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

import msgspec

from topology.errors import (
    BadParameterError,
    BrokenComponentError,
    DuplicateComponentError,
    TopologyError,
    UnknownComponentError,
    UnknownParameterError,
)


class ComponentSpec(msgspec.Struct, frozen=True):
    """A component's name and parameters: `{ name = "regular", degree = 4 }` in TOML. The registry checks them."""

    name: str
    params: dict[str, Any] = {}


class Registry[T]:
    """The components of one kind, by name.

    `kind` is the word for messages ("mixer"). Other packages register under `entry_point_group`.
    `builtin` maps the built-in names to "module:Class".
    """

    def __init__(self, kind: str, entry_point_group: str, builtin: Mapping[str, str] | None = None) -> None:
        self.kind = kind
        self.entry_point_group = entry_point_group
        self._builtin = dict(builtin or {})
        self._runtime: dict[str, type[Any]] = {}
        self._loaded: dict[str, type[Any]] = {}

    def register[C: type](self, name: str) -> Callable[[C], C]:
        """Return a class decorator that registers the class as `name`.

        A taken name raises `DuplicateComponentError`.
        """

        def decorate(cls: C) -> C:
            if name in self._builtin or self._runtime.get(name, cls) is not cls:
                raise DuplicateComponentError(f"{self.kind} {name!r} is registered already; choose another name")
            self._runtime[name] = self._checked(name, cls)
            return cls

        return decorate

    def unregister(self, name: str) -> None:
        """Remove a component that was registered at runtime. Other names are ignored."""
        if self._runtime.pop(name, None) is not None:
            self._loaded.pop(name, None)

    def names(self) -> tuple[str, ...]:
        """Return all names, sorted, without importing any component. A duplicate raises `DuplicateComponentError`."""
        claims: dict[str, set[str]] = {name: {reference} for name, reference in self._builtin.items()}
        for name, cls in self._runtime.items():
            claims.setdefault(name, set()).add(f"{cls.__module__}:{cls.__qualname__}")
        for point in importlib.metadata.entry_points(group=self.entry_point_group):
            claims.setdefault(point.name, set()).add(point.value)
        for name, references in sorted(claims.items()):
            if len(references) > 1:
                raise DuplicateComponentError(
                    f"{self.kind} {name!r} is claimed by {' and '.join(sorted(references))}; only one may have the name"
                )
        return tuple(sorted(claims))

    def builtin_names(self) -> tuple[str, ...]:
        return tuple(sorted(self._builtin))

    def is_builtin(self, name: str) -> bool:
        """Return whether a component is built in. Then its settings can be read without its heavy dependencies."""
        return name in self._builtin

    def builtin_name(self, cls: type) -> str:
        """Return the name under which a class is built in, or ""."""
        reference = f"{cls.__module__}:{cls.__qualname__}"
        return next((name for name, known in self._builtin.items() if known == reference), "")

    def piece(self, name: str) -> type[T]:
        """Return the class for `name`, and import it if necessary."""
        if name not in self._loaded:
            self._loaded[name] = self._load(name)
        return cast("type[T]", self._loaded[name])

    def config(self, name: str) -> type[msgspec.Struct]:
        """Return a component's `Config` class."""
        return cast("type[msgspec.Struct]", self.piece(name).Config)  # type: ignore[attr-defined]  # checked on load

    def check(self, name: str, params: Mapping[str, Any] | None = None) -> msgspec.Struct:
        """Convert `params` to the component's `Config`, with defaults, without building the component.

        Nested tables are sorted by key, so their order in a file does not matter. Numbers must be finite and fit into
        64 bits. Raises `UnknownComponentError` or `BadParameterError`.
        """
        config = self.config(name)
        given = _sorted(params or {})
        fields = list(config.__struct_encode_fields__)
        for key in given:
            if key not in fields:
                valid = _listing("parameters", fields) if fields else "it takes no parameters"
                raise UnknownParameterError(
                    f"{self.kind} {name!r} has no parameter {key!r}{_nearest(key, fields)} ({valid})"
                )
        for key, value in given.items():
            if (number := _unfit_number(value)) is not None:
                raise BadParameterError(
                    f"{self.kind} {name!r}: parameter {key!r}: expected finite numbers of at most 64 bits, got {number}"
                )
        try:
            return msgspec.convert(given, config)
        except msgspec.ValidationError as error:
            raise BadParameterError(f"{self.kind} {name!r}: {_plain(str(error))}") from error

    def build(self, name: str, params: Mapping[str, Any] | None = None) -> T:
        """Build a component. Raises the errors of `check` and of the component's constructor."""
        config = self.check(name, params)
        kind = self.piece(name)
        try:
            return cast("Callable[[msgspec.Struct], T]", kind)(config)
        except Exception as error:
            if name in self._builtin or name in self._runtime or isinstance(error, ValueError | TopologyError):
                raise  # a refusal of the parameters
            place = _place(error, kind.__module__)
            raise BrokenComponentError(f"{self.kind} {name!r} cannot be built: {error!r}{place}") from error

    def _load(self, name: str) -> type[Any]:
        if name in self._builtin:
            return self._checked(name, _import(self._builtin[name]))
        known = self.names()
        if name not in known:
            raise UnknownComponentError(
                f"unknown {self.kind} {name!r}{_nearest(name, known)} ({_listing('known', known)})"
            )
        if name in self._runtime:
            return self._runtime[name]
        point = next(iter(importlib.metadata.entry_points(group=self.entry_point_group, name=name)))
        try:
            cls = point.load()
        except Exception as error:  # a foreign module may raise anything, and that breaks only this component
            raise BrokenComponentError(
                f"{self.kind} {name!r} ({point.value}) cannot be imported: {error!r}{_place(error, point.module)}"
            ) from error
        return self._checked(name, cls)

    def _checked(self, name: str, cls: Any) -> type[Any]:
        config = getattr(cls, "Config", None)
        if not isinstance(cls, type) or not isinstance(config, type) or not issubclass(config, msgspec.Struct):
            raise BrokenComponentError(f"{self.kind} {name!r} must be a class with a nested msgspec struct `Config`")
        if not (config.__struct_config__.frozen and config.__struct_config__.forbid_unknown_fields):
            raise BrokenComponentError(f"{self.kind} {name!r}: Config must be frozen and forbid_unknown_fields")
        return cls


def plug_in_points() -> tuple[importlib.metadata.EntryPoint, ...]:
    """Return the entry points of all installed plug-ins, of every kind."""
    return _points_on(tuple((place, Path(place).stat().st_mtime_ns) for place in sys.path if Path(place).is_dir()))


@lru_cache(maxsize=1)
def _points_on(folders: tuple[tuple[str, int], ...]) -> tuple[importlib.metadata.EntryPoint, ...]:  # noqa: ARG001  the cache key
    points = importlib.metadata.entry_points()
    found = [one for group in points.groups if group.startswith("murmuration.") for one in points.select(group=group)]
    return tuple(sorted(found, key=lambda point: (point.group, point.name)))


def _place(error: Exception, module: str) -> str:
    """Return the last file and line of a traceback in the package of `module`, or those of a syntax error."""
    if isinstance(error, SyntaxError) and error.filename:
        return f" ({Path(error.filename).name}:{error.lineno})"
    places = [
        f" ({Path(frame.f_code.co_filename).name}:{line})"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).partition(".")[0] == module.partition(".")[0]
    ]
    return "".join(places[-1:])


def _import(reference: str) -> object:
    module, _, attribute = reference.partition(":")
    return getattr(importlib.import_module(module), attribute)


def _sorted(value: Any) -> Any:
    """Return `value` with all tables in it sorted by their keys."""
    if isinstance(value, Mapping):
        return {key: _sorted(value[key]) for key in sorted(value)}
    return [_sorted(entry) for entry in value] if isinstance(value, list | tuple) else value


def _unfit_number(value: object) -> float | None:
    """Return the first number in `value` that is not finite or exceeds 64 bits, or None."""
    if isinstance(value, Mapping | list | tuple):
        parts = value.values() if isinstance(value, Mapping) else value
        return next((number for part in parts if (number := _unfit_number(part)) is not None), None)
    if isinstance(value, float):
        return None if math.isfinite(value) else value
    return value if isinstance(value, int) and not -(2**63) <= value < 2**63 else None


def _nearest(word: str, valid: Iterable[str]) -> str:
    close = difflib.get_close_matches(word, list(valid), n=1, cutoff=0.5)
    return f"; did you mean {close[0]!r}?" if close else ""


def _listing(what: str, names: Iterable[str]) -> str:
    return f"{what}: {', '.join(names) or 'none'}"


def _plain(message: str) -> str:
    """Turn msgspec's ``Expected `float`, got `str` - at `$.lr` `` into ``parameter 'lr': expected float, got str``."""
    text, _, path = message.partition(" - at `$")
    text = text.replace("`", "")
    text = text[:1].lower() + text[1:]
    return f"parameter '{path.strip('`').lstrip('.')}': {text}" if path else text
