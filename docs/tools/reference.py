"""Generates the reference pages in `docs/` from the declarations in the code: `python -m docs.tools.reference`.

A test fails if a committed page is stale.
"""

import inspect
import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

import msgspec
from prometheus_client.metrics_core import Metric

from aggregation.catalogue import entry_of
from peer.cli.methods import KINDS
from peer.config.declarations import Section, Setting, declared_settings
from peer.config.net_settings import PROFILES, NetTimeouts
from peer.config.peer_file import PeerFile
from peer.config.protocols import protocols
from peer.config.reading import expected_values
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import toml_value
from peer.status.device import Status
from peer.status.prometheus import DaemonMetrics
from peer.train import profiles

HEAD = "<!-- Made by `make reference` from the code: change it there. -->\n"

HIGH_LIMIT = 1_000_000
"""Tables omit upper limits from this number on."""

PREFIX = "murmuration_"

CONVENTIONS = """\
A value has the type of the one under *if omitted*, and numbers are not negative. That column also has further limits
and choices, except very high limits. A *component* is a table such as `{ name = "sgd", lr = 0.1 }`."""

NEW_SWARMS = """\
With the default method, `swarm new` chooses these settings for each kind of task. The last two columns show when models
are sent in half precision or as [quantized deltas](../concepts/averaging.md#compression). A script gets its
momentum (`script_momentum`), shared second moments and `mean_of_two` only [with Adam](../training/scripts.md)."""

PROTOCOL_MARKS = {"MoDeST: ": "modest", "Pairs: ": "pairs", "Pushes: ": "pushes"}
"""The help text of a counter begins with such a mark if only one protocol uses the counter."""


def settings_page() -> str:
    """Return `docs/reference/settings.md`."""
    return "\n".join(
        [
            HEAD,
            "# Settings",
            "",
            "A device has two files: [swarm.toml](#swarmtoml) and [peer.toml](#peertoml). `murmuration swarm new`,",
            "`join` and `init` write both. Their comments also explain the effect of a larger or smaller value.",
            "",
            "The column *if omitted* has the value that applies if neither the file nor its recipe sets the key.",
            "`swarm new` and `join` write other values for some keys, such as `method.step`, `rounds.quorum`,",
            "`membership.admission` and `net.listen`, so check your files.",
            "An unknown key or an invalid value is an error.",
            "",
            CONVENTIONS,
            "[Components](components.md) lists their names.",
            "",
            *file_tables("swarm.toml", SwarmFile),
            *_new_swarms(),
            *_protocols(),
            *file_tables("peer.toml", PeerFile),
            *_profiles(),
            *_environment(),
        ]
    )


def metrics_page() -> str:
    """Return `docs/reference/metrics.md`."""
    lines = [
        HEAD,
        "# Metrics",
        "",
        "The daemon serves these at `/metrics` in Prometheus' text format: on its unix socket, and on the addresses",
        "`control.http` and `net.metrics` in `peer.toml`. Labels never contain peer ids.",
        f"**All names begin with `{PREFIX}`**, which the tables omit.",
        "",
    ]
    rows: dict[str, list[str]] = {"gauge": [], "histogram": [], "counter": []}
    by_protocol: dict[str, list[str]] = {protocol: [] for protocol in PROTOCOL_MARKS.values()}
    for family in _families():
        name, text = f"`{_sample_name(family).removeprefix(PREFIX)}`", family.documentation
        if mark := next(filter(text.startswith, PROTOCOL_MARKS), ""):
            by_protocol[PROTOCOL_MARKS[mark]].append(name)
        else:
            rows[family.type].append(table_row(name, text[0].upper() + text[1:]))
    for kind, some in rows.items():
        lines += [f"## {kind.capitalize()}s", "", *table_head("metric", "meaning"), *some, ""]
    lines += ["## Counters of protocols", "", "The `HELP` lines of `/metrics` explain these counters.", ""]
    lines += [*(f"- **{protocol}:** {', '.join(names)}" for protocol, names in by_protocol.items()), ""]
    kinds = sorted(
        sample.labels["kind"] for family in _families() for sample in family.samples if "kind" in sample.labels
    )
    lines += ["## Faults", "", f"The label `kind` of `murmuration_faults_total` is one of `{' '.join(kinds)}`.", ""]
    return "\n".join(lines)


def components_page() -> str:
    """Return `docs/reference/components.md`."""
    lines = [
        HEAD,
        "# Components",
        "",
        "A method consists of components. `murmuration methods KIND` lists all of a kind, and",
        "`murmuration methods NAME` shows the formula, the parameters and the source of one.",
        "Other packages [add components](../../CONTRIBUTING.md) by the entry points of each kind.",
        "Daemons reject protocol plug-ins, so these run only in the simulator.",
        "",
        *table_head("kind", "entry points", "names"),
    ]
    for registry in KINDS:
        entries = [entry_of(registry, name) for name in registry.builtin_names()]
        names = ", ".join(f"`{entry.name}`{' (library only)' if entry.library_only else ''}" for entry in entries)
        lines.append(table_row(registry.kind, f"`{registry.entry_point_group}`", names))
    return "\n".join([*lines, ""])


def _choices(values: Collection[str], meaning: str) -> str:
    """List the choices of a setting, unless its meaning explains each of them."""
    return "" if all(f"{value}: " in meaning for value in values) else ", ".join(values)


def _range(limits: Mapping[str, float]) -> str:
    """Describe limits, given by their signs (≥, >, ≤, <). The usual lower limit of 0 alone is omitted."""
    if limits.get("≥", 0) <= -HIGH_LIMIT:
        return "any number"
    shown = {sign: f"{limit:.10g}" for sign, limit in limits.items() if sign in "≥>" or limit < HIGH_LIMIT}
    if shown.keys() == {"≥", "≤"}:
        return " to ".join(shown.values())
    return "" if shown == {"≥": "0"} else ", ".join(f"{sign} {limit}" for sign, limit in shown.items())


def table_head(*names: str) -> list[str]:
    """Return the first two lines of a Markdown table."""
    return [table_row(*names), "|" + "---|" * len(names)]


def table_row(*cells: str) -> str:
    """Return a line of a Markdown table. Bars in the cells are escaped."""
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


PAGES: dict[str, Callable[[], str]] = {
    "settings.md": settings_page,
    "metrics.md": metrics_page,
    "components.md": components_page,
}


def write_pages(pages: Mapping[str, Callable[[], str]], folder: Path) -> None:
    """Write pages by name into `folder`."""
    for name, page in pages.items():
        (folder / name).write_text(page(), encoding="utf-8")


def file_tables(name: str, whole: type[Section], *, omit: Collection[str] = ()) -> Iterable[str]:
    """Yield the Markdown lines that list the settings of a file, after the docstring of its module.

    `omit` names tables to leave out.
    """
    yield from (f"## {name}", "", (sys.modules[whole.__module__].__doc__ or "").strip(), "")
    yield from _section_tables(
        [setting for setting in declared_settings(whole).values() if setting.name not in omit], ""
    )


def _section_tables(settings: Collection[Setting], prefix: str) -> Iterable[str]:
    if single := [setting for setting in settings if setting.section is None and setting.item_section is None]:
        yield from table_head("setting", "if omitted", "meaning")
        for setting in single:
            values = f" ({takes})" if (takes := _takes(setting)) else ""
            yield table_row(f"`{setting.name}`", _default(setting) + values, setting.meaning)
        yield ""
    for setting in settings:
        inner = setting.section or setting.item_section
        if inner is not None:
            head = f"[{prefix}{setting.name}]" if setting.section else f"[[{prefix}{setting.name}]]"
            yield from (f"### {head}", "", inspect.getdoc(inner) or "", "")
            yield from _section_tables(declared_settings(inner).values(), f"{prefix}{setting.name}.")


def _default(setting: Setting) -> str:
    if setting.default is msgspec.NODEFAULT:
        return "required"
    if setting.default is None:
        return "[profile](#profiles)" if setting.name in NetTimeouts.__struct_fields__ else "not set"
    return f"`{toml_value(setting.default)}`"


def _takes(setting: Setting) -> str:
    """Return the choices or limits of a setting, or its type if it has no default value."""
    if values := expected_values(setting):
        return _choices(list(map(str, values)), setting.meaning)
    signs = {"≥": "ge", ">": "gt", "≤": "le", "<": "lt"}
    limits = {sign: limit for sign, name in signs.items() if (limit := getattr(setting.kind, name, None)) is not None}
    if limits:
        return _range(limits)
    if isinstance(setting.kind, msgspec.inspect.StrType) and (setting.kind.max_length or HIGH_LIMIT) < 1000:
        return f"≤ {setting.kind.max_length} characters"
    kinds = {
        "StrType": "text",
        "CustomType": "path",
        "StructType": "component",
        "DictType": "table",
        "VarTupleType": "list",
    }
    return kinds[type(setting.kind).__name__] if setting.default in (None, msgspec.NODEFAULT) else ""


def _new_swarms() -> Iterable[str]:
    yield from ("## New swarms", "", NEW_SWARMS, "")
    settings = ("round_momentum", "squares_every", "mean_rounds", "max_growth", "max_change", "rounds.leaves")
    sizes = (f"sent from {profiles.HALF_BYTES // 1000} kB", "quantized deltas from")
    yield from table_head("task", *(f"`{name}`" for name in settings), *sizes)
    for kind, row in profiles.PROFILES.items():
        numbers = (row.momentum, row.squares_every, row.mean_rounds, row.max_growth, row.max_change)
        cells = [f"{number:g}" if number else "off" for number in numbers]
        small = row.networks if row.squares_every else "float32"
        large = f"{row.changes_from / 1e6:g} M parameters" if row.changes_from < math.inf else "never"
        yield table_row(kind.value, *cells, "yes" if row.leaves else "no", small, large)
    yield ""


def _protocols() -> Iterable[str]:
    yield from ("## Protocols", "", 'Parameters follow the name: `protocol = { name = "rounds", group = true }`.')
    yield from ("`murmuration methods NAME` explains them.", "", *table_head("protocol", "exchange", "parameters"))
    for name in protocols.builtin_names():
        entry = entry_of(protocols, name)
        yield table_row(f"`{name}`", entry.summary, ", ".join(f"`{one.name}`" for one in entry.parameters))
    yield ""


def _profiles() -> Iterable[str]:
    yield from ("### Profiles", "", inspect.getdoc(NetTimeouts) or "", "")
    yield "| setting | " + " | ".join(PROFILES) + " |"
    yield "|---|" + "---|" * len(PROFILES)
    for name in NetTimeouts.__struct_fields__:
        yield f"| `{name}` | " + " | ".join(f"{getattr(timing, name):g}" for timing in PROFILES.values()) + " |"
    yield ""


def _environment() -> Iterable[str]:
    yield from (
        "## Environment",
        "",
        "| variable | meaning |",
        "|---|---|",
        "| `MURMURATION_PASSPHRASE` | Passphrase of the key file. The trainer does not get it. |",
        "| `CREDENTIALS_DIRECTORY` | Set by systemd: the file `murmuration-passphrase` in it holds the passphrase. |",
        "",
    )


def _families() -> list[Metric]:
    metrics = DaemonMetrics()
    nothing = Status(peer="", swarm="", swarm_id="", agent="", pid=0, uptime_s=0.0, state="starting")
    metrics.watch(lambda: nothing)
    return sorted(metrics.registry.collect(), key=lambda family: family.name)


def _sample_name(family: Metric) -> str:
    return f"{family.name}_total" if family.type == "counter" else family.name


if __name__ == "__main__":
    write_pages(PAGES, Path(sys.argv[1] if len(sys.argv) > 1 else "docs/reference"))
