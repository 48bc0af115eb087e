"""How settings are declared, and how their values are written as TOML.

A setting has its type, bounds and explanation in one place:

    deadline_s: Annotated[float, setting("How long ...", unit="s", ge=0.1, larger="...", smaller="...")] = 10.0

Error messages, the comments in new files, `docs/reference/settings.md` and the rules of `swarm set` are made from this
declaration. As in memberlist's config.go, each setting states the effect of a larger and of a smaller value.
"""

import functools
import operator
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Literal

import msgspec

from topology.registry import ComponentSpec

FIRST_RELEASE = "0.1.0"

Change = Literal["never", "at once", "between rounds", "with a new trainer", "parameters only"]
"""How `swarm set` can change a setting. Devices must be able to work together while they briefly disagree on it."""


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base of every table of a settings file. An unknown key is an error."""


def setting(
    meaning: str = "",
    *,
    unit: str = "",
    larger: str = "",
    smaller: str = "",
    example: object = None,
    since: str = FIRST_RELEASE,
    change: Change = "never",
    requires: str = "",
    used_if: str = "",
    **bounds: Any,
) -> msgspec.Meta:
    """Describe one setting, for `Annotated`.

    `unit` is shown to users (`s`, `bytes`, `rounds`). `larger` and `smaller` are the effects of changing the value.
    `example` is shown if the default is not a good example. `bounds` are those of `msgspec.Meta`: `ge`, `gt`, `le`,
    `lt`, `min_length`, `max_length` and `pattern`.

    `since` is the first release that knows the setting. `requires` and `used_if` name a field of `ProtocolTraits`. If
    the protocol lacks that trait, any value but the default gets an error (`requires`) or a warning (`used_if`).
    """
    extra = {"unit": unit, "larger": larger, "smaller": smaller, "example": example}
    extra |= {"since": since, "change": change, "requires": requires, "used_if": used_if}
    return msgspec.Meta(description=meaning, extra=extra, **bounds)


class Setting(msgspec.Struct, frozen=True, kw_only=True):
    """A declared setting, in the form that the reader, the templates and the reference use."""

    name: str
    kind: msgspec.inspect.Type  # without the wrapping Metadata and the None of an optional one
    default: Any  # msgspec.NODEFAULT when it must be given
    meaning: str
    unit: str = ""
    larger: str = ""
    smaller: str = ""
    example: Any = None
    since: str = FIRST_RELEASE
    change: Change = "never"
    requires: str = ""
    used_if: str = ""

    @property
    def is_newer(self) -> bool:
        """Whether the first release would reject the setting."""
        return self.since != FIRST_RELEASE

    @property
    def section(self) -> type[Section] | None:
        """The struct of a table of settings; None for a single setting."""
        cls = self.kind.cls if isinstance(self.kind, msgspec.inspect.StructType) else None
        return cls if cls is not None and issubclass(cls, Section) else None

    @property
    def item_section(self) -> type[Section] | None:
        """The struct of each table of a list of tables (`[[timeline]]`); None for everything else."""
        item = self.kind.item_type if isinstance(self.kind, msgspec.inspect.VarTupleType) else None
        item = item.type if isinstance(item, msgspec.inspect.Metadata) else item
        cls = item.cls if isinstance(item, msgspec.inspect.StructType) else None
        return cls if cls is not None and issubclass(cls, Section) else None

    @property
    def unit_word(self) -> str:
        return {"s": "seconds"}.get(self.unit, self.unit)

    @property
    def is_component(self) -> bool:
        """Whether the setting names a component."""
        return isinstance(self.kind, msgspec.inspect.StructType) and self.kind.cls is ComponentSpec


@functools.cache
def declared_settings(section: type[Section]) -> Mapping[str, Setting]:
    """Return the settings of a table by name, in the order of their declaration."""
    info = msgspec.inspect.type_info(section)
    assert isinstance(info, msgspec.inspect.StructType)
    return MappingProxyType({field.name: _setting_of(field) for field in info.fields})


@functools.cache
def settings_by_path(section: type[Section]) -> Mapping[str, Setting]:
    """Return the single settings of a file by their paths, such as "rounds.total". None is older than its table."""
    found = {}
    for name, outer in declared_settings(section).items():
        if outer.section is None:
            found[name] = outer
            continue
        for path, inner in settings_by_path(outer.section).items():
            found[f"{name}.{path}"] = inner if inner.is_newer else msgspec.structs.replace(inner, since=outer.since)
    return MappingProxyType(found)


def value_at(settings: Section, path: str) -> Any:
    """Return the value of the setting at a path such as "rounds.total"."""
    return operator.attrgetter(path)(settings)


def _setting_of(field: msgspec.inspect.Field) -> Setting:
    meaning, extra, plain = "", {}, field.type
    if isinstance(plain, msgspec.inspect.Metadata):
        meaning = (plain.extra_json_schema or {}).get("description", "")
        extra = plain.extra or {}
        plain = plain.type
    if isinstance(plain, msgspec.inspect.UnionType):  # `X | None`
        plain = next(one for one in plain.types if not isinstance(one, msgspec.inspect.NoneType))
    if isinstance(plain, msgspec.inspect.Metadata):
        plain = plain.type
    if isinstance(plain, msgspec.inspect.StructType) and issubclass(plain.cls, Section):
        meaning = (plain.cls.__doc__ or "").strip()
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return Setting(name=field.encode_name, kind=plain, default=default, meaning=meaning, **extra)
