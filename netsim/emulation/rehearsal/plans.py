"""Reads a scenario for a script. `swarm new` decides each setting of the swarm that the scenario leaves out."""

import copy
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from aggregation.recipes import recipe_name
from netsim.demo.script import MAX_SITES, site_names
from netsim.emulation.differences import NAMED, REJECTED
from netsim.experiments.campaign import find_scenario
from netsim.experiments.running import parse_setting
from netsim.scenario.checks import check_world
from netsim.scenario.reading import ADVICE, absolute_value, graph_file, node_names, scenario_from_swarm, set_value
from netsim.scenario.scenario_file import Scenario, Site
from netsim.scenario.variants import merged, variant_tables
from peer.config.components import SCRIPT_TASK
from peer.config.reading import read_toml
from peer.config.toml_text import as_tables
from peer.errors import ConfigError
from peer.planning.checks import min_members
from peer.planning.plan import SwarmPlan, SwarmRequest, plan_swarm
from peer.quoting import listed
from topology.errors import ComponentError

Tables = dict[str, Any]

UNDISTURBED = "undisturbed"
"""The variant that all others are compared with. It also measures the length of the script's loop."""

OF_THE_SWARM = ("method", "protocol", "rounds", "membership", "limits", "privacy")
OF_A_DISASTER = ("timeline", "churn", "peers.classes[", "peers.classes.")
"""With these paths, --set changes only the chosen variant."""
OF_A_LINE = ("links.latency_s", "links.jitter_s", "links.up_bytes_s", "links.down_bytes_s")
NAME, SWARM = "name", "rehearsal"
DEFAULTS = {"world": {"spread": 0.0, "step_s": {"name": "constant", "value": 0.0}}}

_OWN_DATA = "a script reads its own data; put {site} into its command"
_OF_SWARM_NEW = "a script gets the settings of `swarm new`; change them with recipe, [method] and [rounds]"
NOT_FOR_SCRIPTS = {
    **REJECTED,
    **{path: reason for path, reason in NAMED.items() if path not in OF_A_LINE},
    "task": "a script brings its own model",
    "data": _OWN_DATA,
    "peers.sites.path": _OWN_DATA,
    "peers.sites.rows": _OWN_DATA,
    "peers.classes.holds_data": _OWN_DATA,
    "peers.classes.labels": _OWN_DATA,
    "measure": "a script measures its model with its function `evaluate`",
    "stop": "a script ends with its loop, or by rounds.total",
    "attack": "a script's sites are all honest",
    "baselines": "only `murmuration sim` has baselines",
    "swarm": _OF_SWARM_NEW,
    "fitted": _OF_SWARM_NEW,
    "paired": "a script sets its own seed",
    "rounds.start_members": "all sites start together, unless the event `join` or `churn` delays them",
    "world.step_samples": "a script has its own batches",
    "world.backend": "a script computes by itself",
    "world.device": "a script chooses its own device",
}
"""The reasons, by the path of a setting or a table."""


@dataclass(frozen=True)
class RunPlan:
    """One run of a rehearsal. `script` is the command, with `{site}` for a site's name."""

    variant: str
    scenario: Scenario
    seed: int
    request: SwarmRequest
    script: tuple[str, ...]

    @property
    def sites(self) -> tuple[str, ...]:
        return tuple(site.name for site in self.scenario.peers.sites)

    @property
    def needs_lengths(self) -> bool:
        """Whether an event is timed by a share of the undisturbed run."""
        return any(entry.at_share is not None for entry in self.scenario.timeline)

    def swarm_plan(self, num_first: int) -> SwarmPlan:
        """Return the plan of `swarm new`, for `num_first` sites that start together.

        No script waits for lost sites if the scenario brings none back.
        """
        settings = {**({"rounds.last_wait_s": 0.0} if self._has_only_losses else {}), **self.request.settings}
        return plan_swarm(dataclasses.replace(self.request, start_members=num_first, settings=settings))

    @property
    def _has_only_losses(self) -> bool:
        events = [entry.event for entry in self.scenario.timeline]
        ends = (event.name in ("heal", "return", "join") or "for_s" in event.params for event in events)
        return bool(events) and self.scenario.churn is None and not any(ends)


def plan_runs(
    source: str, script: Sequence[str], sites: str, seeds: Sequence[int], settings: Sequence[str]
) -> list[RunPlan]:
    """Return the runs of a scenario, the undisturbed ones first, for the option `sites`. Raises `ConfigError`."""
    file = find_scenario(source)
    changes = dict(map(parse_setting, settings))
    given = read_toml(file, advice=ADVICE)
    plans = []
    for name, tables in _variants(given, source, changes).items():
        title = f"{source}, variant {name!r}" if "variants" in given else source
        try:
            _check_meaning(tables)
            request, scenario = _planned(tables, file.absolute().parent, sites)
        except (ConfigError, ComponentError) as error:
            raise ConfigError(f"{title}: {str(error).removeprefix(f'{SWARM}: ')}") from error
        check_world(scenario, title)
        plans += [
            RunPlan(name, scenario, seed, request, tuple(script)) for seed in dict.fromkeys(seeds or scenario.seeds)
        ]
    if any(plan.needs_lengths for plan in plans if plan.variant == UNDISTURBED):
        raise ConfigError(f"{source}: the variant {UNDISTURBED!r} measures the run for at_share, so it cannot use that")
    if len({plan.sites for plan in plans}) > 1:
        raise ConfigError(f"{source}: peers: all variants of a script need the same sites")
    return plans


def _variants(given: Tables, source: str, changes: Mapping[str, Any]) -> dict[str, Tables]:
    """Return the tables of each variant that runs, with the `changes` of --set."""
    if key := next((key for key in changes if key.partition(".")[0] == "variants"), ""):
        raise ConfigError(f"--set: {key}: only the scenario's file can set it; add --set variant=NAME and a plain key")
    chosen = str(changes.get("variant", given.get("variant", "")))
    known = variant_tables({**given, "baselines": False}, source) or {str(given.get(NAME, "")): given}
    if chosen and chosen not in known:
        raise ConfigError(f"{source}: there is no variant {chosen!r}; known: {', '.join(known)}")
    variants = {name: _changed(tables, changes) for name, tables in known.items() if chosen in ("", name)}
    if UNDISTURBED in variants:
        return {UNDISTURBED: variants[UNDISTURBED], **variants}
    if UNDISTURBED not in known and not any(map(_has_shares, variants.values())):
        return variants
    of_all = {path: value for path, value in changes.items() if not path.startswith(OF_A_DISASTER)}
    calm = known.get(UNDISTURBED) or {key: given[key] for key in given.keys() - {"timeline", "churn", "variants"}}
    return {UNDISTURBED: _changed(calm, of_all), **variants}


def _changed(tables: Tables, changes: Mapping[str, Any]) -> Tables:
    tables = copy.deepcopy(tables)
    for path, value in changes.items():
        set_value(tables, path, absolute_value(path, value))
    tables.pop("variant", None)
    return tables


def _has_shares(tables: Tables) -> bool:
    return "timeline.at_share" in _paths(tables)


def _paths(value: object, prefix: str = "") -> Iterator[str]:
    """Yield the path of each table and setting, without places in lists."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield f"{prefix}{key}"
            yield from _paths(inner, f"{prefix}{key}.")
    elif isinstance(value, list):
        for item in value:
            yield from _paths(item, prefix)


def _check_meaning(tables: Tables) -> None:
    written = {key: value for key, value in tables.items() if (key, value) != ("task", {NAME: SCRIPT_TASK})}
    for path in _paths(written):
        if path in NOT_FOR_SCRIPTS:
            raise ConfigError(f"{path}: {NOT_FOR_SCRIPTS[path]}; leave it out")


def _planned(tables: Tables, folder: Path, sites: str) -> tuple[SwarmRequest, Scenario]:
    """Return the request for `swarm new`, and the scenario with its result."""
    if NAME not in tables:
        raise ConfigError('name is missing; write a line such as name = "outage"')
    settings = dict(_settings({key: tables[key] for key in OF_THE_SWARM if key in tables}))
    method = recipe_name(str(tables["recipe"])) if tables.get("recipe") else None
    request = SwarmRequest(name=SWARM, task=SCRIPT_TASK, method=method, settings=settings)
    world = merged(DEFAULTS, {key: tables[key] for key in tables.keys() - {*OF_THE_SWARM, "recipe"}})
    usual = plan_swarm(request).swarm
    topology = scenario_from_swarm(usual, folder, world).topology
    chosen = {"topology": (topology.method_graph, usual.topology), "sampler": (topology.sampler, usual.sampler)}
    graph = {path: as_tables(own) for path, (own, other) in chosen.items() if own != other}
    request = dataclasses.replace(request, settings={**graph, **settings})
    scenario = scenario_from_swarm(plan_swarm(request).swarm, folder, world)
    scenario = _with_sites(scenario, sites, has_count="count" in tables.get("peers", ()))
    _check_sites(scenario)
    return request, scenario


def _settings(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the paths and values for `swarm new --set`. A component with a name is one value."""
    for key, value in table.items():
        if isinstance(value, Mapping) and NAME not in value:
            yield from _settings(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _with_sites(scenario: Scenario, option: str, *, has_count: bool) -> Scenario:
    """Name the sites by --sites, or else by the scenario's sites, nodes or number of peers."""
    count = scenario.peers.count if has_count else None
    if count is not None and not 2 <= count <= MAX_SITES:
        raise ConfigError(f"peers.count: between 2 and {MAX_SITES} sites run at once")
    names = site_names(option or ",".join(node_names(scenario)), None if option or node_names(scenario) else count)
    if count not in (None, len(names)):
        raise ConfigError(f"peers.count is {count}, but {len(names)} sites are named; leave it out")
    if (file := graph_file(scenario)) is not None:
        if set(file.order) != set(names):
            raise ConfigError(f"topology.family: the sites must be its nodes, which are {listed(file.order)}")
        names = tuple(file.order)
    peers = replace(scenario.peers, count=len(names), sites=tuple(Site(name=name) for name in names))
    return replace(scenario, peers=peers)


def _check_sites(scenario: Scenario) -> None:
    names = node_names(scenario)
    if len(names) < (least := min_members(scenario.method)):
        raise ConfigError(f"this method mixes no models among {len(names)} sites; name at least {least} with --sites")
    for number, entry in enumerate(scenario.timeline):
        if entry.site not in ("", *names):
            raise ConfigError(f"timeline[{number}].site: there is no site {entry.site!r}; known: {', '.join(names)}")
        if entry.event.name == "data-loss":
            raise ConfigError(f"timeline[{number}].event: {_OWN_DATA}, so `data-loss` cannot take it away")
