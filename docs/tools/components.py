"""The site's reference of recipes and components, with the formulas and parameters in their docstrings."""

import re
import textwrap
from collections.abc import Iterable, Iterator

from aggregation.catalogue import RECIPE, CatalogueEntry, entry_of, recipe_entries
from docs.tools.reference import table_head, table_row
from peer.cli.methods import KINDS, scenario_kinds


def component_pages() -> dict[str, str]:
    """Return a page for each kind of component, by its name."""
    pages = {RECIPE: _page(RECIPE, "Choose one with `swarm new --method NAME`.", recipe_entries())}
    for registry in (*KINDS, *scenario_kinds()):
        entries = [entry_of(registry, name) for name in registry.builtin_names()]
        pages[registry.kind] = _page(registry.kind, f"Entry points: `{registry.entry_point_group}`.", entries)
    return pages


def _page(kind: str, lead: str, entries: Iterable[CatalogueEntry]) -> str:
    return "\n".join([f"# {kind.capitalize()}", "", lead, "", *(line for one in entries for line in _section(one))])


def _section(entry: CatalogueEntry) -> Iterator[str]:
    yield from (f"## {entry.name}", "", _markdown(entry.text), "")
    if entry.library_only:
        yield from (f"Only in the library: {entry.library_only}.", "")
    if entry.parameters:
        yield from table_head("parameter", "if omitted", "takes", "meaning")
        for one in entry.parameters:
            default = f"`{one.default}`" if one.default else "required"
            yield table_row(f"`{one.name}`", default, _escaped(one.takes), _escaped(one.meaning))
        yield ""


def _markdown(text: str) -> str:
    """Return a docstring whose indented lines are code, and whose other formulas are no markup."""
    parts = re.split(r"(?m)((?:^ {2,}.*\n*)+)", text)
    parts[::2] = [re.sub(r"\n(?=[A-Z][a-z]+: )", "\n\n", _escaped(prose)) for prose in parts[::2]]
    parts[1::2] = [f"\n```text\n{textwrap.dedent(code).rstrip()}\n```\n\n" for code in parts[1::2]]
    return "".join(parts)


def _escaped(prose: str) -> str:
    parts = prose.split("`")
    parts[::2] = [re.sub(r"[*_\[\]\\]", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)
