"""The catalogue of all components and recipes, read from their docstrings and their `Config`.

Generated pages and `murmuration methods` expect this form of docstring:

    One sentence.

        the formula, indented

    Symbols, assumption, cost. Shapes only if they differ from those of the interface.
    Source: [Author Year, Title].

Costs use B for the number of nodes, K for their neighbours, and D or W for the entries of a model. `entries` imports
the components, but the built-in ones do not load torch.
"""

import inspect
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.attacks import registry as attacks
from aggregation.audits import registry as audits
from aggregation.codecs import registry as codecs
from aggregation.contribution import registry as contribution
from aggregation.mixers import registry as mixers
from aggregation.mixers.premix import registry as premixes
from aggregation.outer import registry as outer
from aggregation.recipes import RECIPES, Recipe
from aggregation.selectors import registry as selectors
from aggregation.step_counts import registry as step_counts
from aggregation.steps import registry as steps
from aggregation.weights import registry as weights
from aggregation.wrappers import registry as wrappers
from topology.errors import BrokenComponentError
from topology.families import registry as families
from topology.parameters import meanings
from topology.registry import Registry
from topology.schedules import registry as schedules

KINDS: tuple[Registry[Any], ...] = (
    mixers,
    premixes,
    weights,
    steps,
    step_counts,
    outer,
    algorithms,
    codecs,
    wrappers,
    selectors,
    audits,
    contribution,
    families,
    schedules,
    attacks,
)
"""The registries, in the order in which they are shown."""

RECIPE = "recipe"


class Parameter(msgspec.Struct, frozen=True):
    """One field of a component's Config."""

    name: str
    takes: str
    """The type in words, with its bounds."""
    default: str
    """As written in a swarm file; empty for a required parameter."""
    meaning: str


class CatalogueEntry(msgspec.Struct, frozen=True):
    """The documentation of one component. Texts may be empty for components of other packages."""

    kind: str
    name: str
    summary: str
    formula: tuple[str, ...]
    source: str
    text: str
    """The whole docstring."""
    parameters: tuple[Parameter, ...]
    outside: bool
    """Whether it comes from another package."""
    library_only: str = ""
    """The reason why only programs can use the component; empty if a setting can select it."""


def entries(registry: Registry[Any]) -> Iterator[CatalogueEntry | BrokenComponentError]:
    """Yield the entries of one kind, sorted by name. A component that cannot be imported yields its error."""
    for name in registry.names():
        try:
            yield entry_of(registry, name)
        except BrokenComponentError as error:
            yield error


def entry_of(registry: Registry[Any], name: str) -> CatalogueEntry:
    """Return the entry of one component. Raises `UnknownComponentError` or `BrokenComponentError`."""
    component = registry.piece(name)
    text = inspect.cleandoc(component.__dict__.get("__doc__") or "")
    return CatalogueEntry(
        kind=registry.kind,
        name=name,
        summary=_summary(text),
        formula=_formula(text),
        source=_source(text),
        text=text,
        parameters=tuple(_parameters(registry.config(name))),
        outside=not registry.is_builtin(name),
        library_only=getattr(component, "library_only", ""),
    )


def recipe_entries() -> Iterator[CatalogueEntry]:
    """Yield an entry for each recipe, with its composition as the formula."""
    for name, recipe in sorted(RECIPES.items()):
        formula = tuple(_composed(recipe))
        text = "\n".join(
            [recipe.summary, "", *(f"    {line}" for line in formula), "", f"Source: {recipe.source}."]
            + ([f"\nAssumes: {recipe.hint}."] if recipe.hint else [])
        )
        yield CatalogueEntry(RECIPE, name, recipe.summary, formula, recipe.source, text, parameters=(), outside=False)


def _composed(recipe: Recipe) -> Iterator[str]:
    composition = recipe.composition
    parts = {
        "algorithm": composition.algorithm,
        "step": composition.step,
        "mixer": composition.mixer,
        "weights": composition.weights,
        "outer": composition.outer,
        "step_count": composition.step_count,
    }
    for part, component in parts.items():
        if component is not None:
            yield f"{part} = {_piece({'name': component.name, **component.params})}"
    if composition.gossip_steps > 1:
        yield f"gossip steps = {composition.gossip_steps}"
    if recipe.protocol is not None:
        yield f"protocol = {recipe.protocol.name}"
    for path, value in recipe.further.items():
        yield f"{path.removeprefix('method.')} = {_piece(value) if isinstance(value, dict) else _written(value)}"
    if recipe.to_give:
        yield f"to be given: {', '.join(recipe.to_give)}"


def _piece(table: Mapping[str, object]) -> str:
    params = ", ".join(f"{name} = {_written(value)}" for name, value in table.items() if name != "name")
    return f"{table['name']} ({params})" if params else str(table["name"])


def _written(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _summary(text: str) -> str:
    return " ".join(text.partition("\n\n")[0].split())


def _formula(text: str) -> tuple[str, ...]:
    """Return the first indented block, without its indentation."""
    for block in re.split(r"\n\s*\n", text)[1:]:
        lines = block.splitlines()
        if all(line.startswith("  ") for line in lines):
            return tuple(inspect.cleandoc(block).splitlines())
    return ()


def _source(text: str) -> str:
    found = re.search(r"^Source: (.+?)(?=\n\s*\n|\Z)", text, re.DOTALL | re.MULTILINE)
    return " ".join(found[1].split()) if found else ""


def _parameters(config: type[msgspec.Struct]) -> Iterator[Parameter]:
    meaning_of = meanings(config)
    for field in msgspec.structs.fields(config):
        schema = msgspec.json.schema(field.type)
        yield Parameter(
            name=field.encode_name,
            takes=_takes(schema),
            default=_default(field),
            meaning=meaning_of[field.name],
        )


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.json.encode(field.default_factory()).decode()
    if field.default is msgspec.NODEFAULT:
        return ""
    return "not set" if field.default is None else msgspec.json.encode(field.default).decode()


def _takes(schema: dict[str, Any]) -> str:
    if "enum" in schema:
        return " or ".join(f'"{value}"' if isinstance(value, str) else str(value) for value in schema["enum"])
    if "anyOf" in schema:
        return " or ".join(_takes(one) for one in schema["anyOf"] if one.get("type") != "null")
    words = {"integer": "whole number", "number": "number", "boolean": "true or false", "string": "text"}
    words |= {"array": "list", "object": "table"}
    return words.get(schema.get("type", ""), "table") + _bounds(schema)


def _bounds(schema: dict[str, Any]) -> str:
    names = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    return "".join(f", {sign} {schema[key]:g}" for key, sign in names.items() if key in schema)
