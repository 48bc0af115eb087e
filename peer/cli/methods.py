"""The command `methods`: lists recipes and components, with their formulas, sources and parameters."""

import difflib
import pkgutil
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click
import msgspec

from aggregation.catalogue import KINDS as METHOD_KINDS
from aggregation.catalogue import RECIPE, CatalogueEntry, entries, entry_of, recipe_entries
from aggregation.recipes import recipe_name
from peer.config.protocols import protocols
from peer.errors import ConfigError
from peer.train.task import tasks
from topology.errors import BrokenComponentError
from topology.registry import Registry
from topology.samplers import registry as samplers

if TYPE_CHECKING:
    from rich.console import Console

KINDS: tuple[Registry[Any], ...] = (*METHOD_KINDS, tasks, samplers, protocols)
"""All kinds of component that a swarm file can name."""
SCENARIO_KINDS = ("netsim.events", "topology.disruption", "netsim.churn", "netsim.distributions")
"""The modules with the further kinds that a scenario can name. A device does not depend on them."""


def scenario_kinds() -> tuple[Registry[Any], ...]:
    """Return the registries of events, targets, churn models and distributions."""
    return tuple(pkgutil.resolve_name(f"{module}:registry") for module in SCENARIO_KINDS)


@click.command()
@click.argument("what", required=False)
@click.option("--json", "as_json", is_flag=True, help="One JSON document, for programs.")
def methods(what: str | None, as_json: bool) -> None:
    """List the published methods and their components, with formula and source.

    WHAT is a kind of component (mixer, event, churn) or the name of one (linear, area-blackout), which is then shown in
    full. Components from other installed packages are listed too.
    """
    kinds = (*KINDS, *scenario_kinds())
    if what and not any(what in registry.names() for registry in kinds):
        what = recipe_name(what)
    chosen = _chosen(what, kinds)
    found = [entry for entry in chosen if not isinstance(entry, BrokenComponentError)]
    broken = [entry for entry in chosen if isinstance(entry, BrokenComponentError)]
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(found), indent=2))  # bytes, so UTF-8 on any terminal
    elif found and what in {entry.name for entry in found}:
        for entry in found:
            _print_whole(entry)
    else:
        _print_lists(found)
    for error in broken:
        click.echo(f"murmuration: {error}", err=True)


def _chosen(what: str | None, kinds: Sequence[Registry[Any]]) -> list[CatalogueEntry | BrokenComponentError]:
    if what is None:
        return [*recipe_entries(), *(entry for registry in kinds for entry in entries(registry))]
    if RECIPE in _singular(what):
        return list(recipe_entries())
    of_kind = [registry for registry in kinds if _singular(what) & _words(registry)]
    if of_kind:
        return [entry for registry in of_kind for entry in entries(registry)]
    named: list[CatalogueEntry | BrokenComponentError] = [entry for entry in recipe_entries() if entry.name == what]
    for registry in kinds:
        if what in registry.names():
            try:
                named.append(entry_of(registry, what))
            except BrokenComponentError as error:
                named.append(error)
    if named:
        return named
    known = [RECIPE, *(entry.name for entry in recipe_entries())]
    known += [name for registry in kinds for name in (registry.kind, *registry.names())]
    close = difflib.get_close_matches(what, known, n=1, cutoff=0.7)
    hint = f"; did you mean {close[0]!r}?" if close else "; `murmuration methods` lists all"
    raise ConfigError(f"unknown component {what!r}{hint}")


def _words(registry: Registry[Any]) -> set[str]:
    """Return the accepted names of a kind: "outer optimizer", "optimizer" and "outer"."""
    return {registry.kind, registry.kind.split()[-1], registry.entry_point_group.rpartition(".")[2]}


def _singular(what: str) -> set[str]:
    word = what.lower()
    return {word, word.removesuffix("s"), word.removesuffix("ies") + "y"}


def _print_lists(found: list[CatalogueEntry]) -> None:
    from rich.console import Console
    from rich.text import Text

    console = Console(highlight=False)
    kind = ""
    for entry in found:
        if entry.kind != kind:
            kind = entry.kind
            console.print(Text(f"\n{kind}", style="bold underline"))
        origin = " (another package)" if entry.outside else " (library only)" if entry.library_only else ""
        _print_line(console, f"{entry.summary}{origin}", name=entry.name)
        for line in entry.formula:
            _print_line(console, line, style="cyan")
        if entry.source or entry.outside:
            _print_line(console, entry.source or "(no source given)", style="dim")
        if entry.parameters:
            _print_line(console, _parameter_line(entry))


def _print_line(console: Console, text: str, *, name: str = "", style: str = "") -> None:
    """Print a paragraph that starts with `name`, or an indented one. Output for a pipe is not wrapped."""
    from rich.padding import Padding
    from rich.text import Text

    if not console.is_terminal:
        console.print(Text(f"{name}  {text}" if name else f"      {text}"), soft_wrap=True)
    elif name:
        first, *others = Text.assemble((name, "bold"), f"  {text}").wrap(console, max(20, console.width - 6))
        console.print(first)
        for line in others:
            console.print(Text("      ") + line)
    else:
        console.print(Padding(Text(text, style=style), (0, 0, 0, 6), expand=False))


def _reflowed(text: str) -> str:
    """Join the lines of each paragraph of a docstring. Indented formulas are not changed."""
    return re.sub(r"(?<=\S)\n(?=\S)(?!(?:Shapes?|Source|Cost|Channels?|State):)", " ", text)


def _parameter_line(entry: CatalogueEntry) -> str:
    return "parameters: " + ", ".join(f"{p.name} = {p.default}" if p.default else p.name for p in entry.parameters)


def _print_whole(entry: CatalogueEntry) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 120  # of formulas in source files
    console.print(Text(f"{entry.kind} {entry.name}", style="bold underline"))
    console.print(Text(_reflowed(entry.text)))
    if entry.library_only:
        console.print(Text(f"\nLibrary only: {entry.library_only}."))
    if entry.kind == "recipe":
        return
    if not entry.parameters:
        console.print("\nIt takes no parameters.")
        return
    table = Table("parameter", "default", "takes", "meaning", box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for p in entry.parameters:
        table.add_row(p.name, p.default or "must be given", p.takes, p.meaning)
    console.print()
    console.print(table)
