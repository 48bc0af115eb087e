"""Read a scenario, override its settings, and compute its hash."""

import copy
import hashlib
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache, partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, Literal, cast

import msgspec

from netsim.churn.base import Churn
from netsim.churn.trace import Trace, peer_key
from netsim.scenario.from_swarm import swarm_tables
from netsim.scenario.mixing_matrix import unused_matrix, usual_weights, with_usual_weights
from netsim.scenario.peers import NodeNames, names_of
from netsim.scenario.scenario_file import BASELINES, MAX_PEERS, OF_SCRIPTS, FigureSettings, Scenario, Site
from netsim.scenario.user_code import code_digest, plug_ins_in
from netsim.scenario.variants import as_baseline, merged, variant_tables
from peer.config.declarations import Section, settings_by_path, value_at
from peer.config.editions import changes_for_edition
from peer.config.reading import read_swarm_file, read_toml, settings_of
from peer.config.recipes import DEFAULT, steps_without_hops, without_recipe
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import as_tables
from peer.config.traits import REGISTRIES, plug_ins, with_recorded_traits
from peer.core.messages import PeerId
from peer.errors import ConfigError
from peer.quoting import listed
from peer.tasks.least_squares import PARTS
from peer.train.client.trial import Trial
from peer.train.local_task import note
from topology.errors import TopologyError
from topology.families import registry as families
from topology.families.file import File
from topology.registry import ComponentSpec


def content_hash(path: Path) -> bytes:
    """Return the SHA-256 of a file, or of the names and hashes of the files in a folder or pattern.

    Raises `ConfigError` if a file cannot be read or none exists.
    """
    try:
        if path.is_dir():
            return _of_all({file.relative_to(path).as_posix(): file for file in path.rglob("*") if file.is_file()})
        if not path.exists() and (found := _matches(path)):
            common = os.path.commonpath(found)
            return _of_all({os.path.relpath(file, common): file for file in found if file.is_file()})
        return _of_file(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None


def entries(path: Path) -> list[Path]:
    """Return the sorted entries of a folder or matches of a pattern. For a file, return just that file."""
    if path.is_dir():
        return sorted(entry for entry in path.iterdir() if not entry.name.startswith("."))
    return [path] if path.exists() else sorted(_matches(path))


def _matches(path: Path) -> list[Path]:
    root = Path(path.anchor)
    return list(root.glob(str(path.relative_to(root))))


def _of_all(files: dict[str, Path]) -> bytes:
    listed = b"".join(name.encode() + b"\0" + _of_file(file) for name, file in sorted(files.items()))
    return hashlib.sha256(listed).digest()


def _of_file(path: Path) -> bytes:
    now = path.stat()
    return _read(path, now.st_size, now.st_mtime_ns)


@lru_cache(maxsize=100_000)
def _read(path: Path, size_bytes: int, changed_ns: int) -> bytes:  # noqa: ARG001  they are the cache key
    """Hash a file. The result is cached, because each run of a sweep needs it."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def graph_file(scenario: Scenario) -> File | None:
    """Return the scenario's graph family if it is a readable file, otherwise None."""
    spec = scenario.topology.family
    if spec.name != "file":
        return None
    try:
        return cast("File", families.build(spec.name, spec.params))
    except TopologyError:  # `check_scenario` reports the error with its key
        return None


def graph_moves(scenario: Scenario) -> bool:
    """Return whether edges come and go, by a contact trace or by mobility."""
    file = graph_file(scenario)
    return bool(scenario.mobility.fastest_per_s or (file and file.contacts))


def is_peer_for_each_node(scenario: Scenario) -> bool:
    """Return whether the number of peers equals the number of the scenario's sites or nodes."""
    return len(node_names(scenario)) == scenario.peers.count


def with_peer_for_each_node(scenario: Scenario) -> Scenario:
    """Return the scenario with a peer for each node, if it has sites or a graph file. Raises `ConfigError`."""
    file, count = graph_file(scenario), len(node_names(scenario))
    if not count:
        return scenario
    if file is not None and count > MAX_PEERS:
        raise ConfigError(
            f"{file.config.path}: has {count} nodes, a scenario up to {MAX_PEERS} peers: set peers.count to take the"
            " first ones"
        )
    return msgspec.structs.replace(scenario, peers=msgspec.structs.replace(scenario.peers, count=count))


def node_names(scenario: Scenario) -> Sequence[str]:
    """Return the sites, or else the nodes of the graph file, in the order of their peers. There may be none."""
    file = graph_file(scenario)
    return [site.name for site in scenario.peers.sites] or (() if file is None else file.order)


def nodes_of(scenario: Scenario, names: Sequence[PeerId] = ()) -> NodeNames:
    """Return all names of the scenario's peers."""
    return NodeNames(names or names_of(scenario.peers.count), node_names(scenario), graph_file(scenario))


def names_in_trace(scenario: Scenario, churn: Churn, names: Sequence[str]) -> Sequence[str]:
    """Return the names that `churn` uses for the peers: those of nodes or their labels, if a trace has them.

    So a graph and a trace of the same devices fit together. Raises `BadParameterError` for a trace of other devices.
    """
    if isinstance(churn, Trace) and len(node_names(scenario)) >= len(names):
        found, traced = nodes_of(scenario), churn.peers
        pairs = zip_longest(found.nodes[: len(names)], found.labels[: len(names)])
        nodes = [label if label in traced else node for node, label in pairs]
        known = traced.intersection(map(peer_key, nodes))
        if known == traced or not all(map(str.isdecimal, known)):  # numbers may count peers, from 0
            names = nodes
    churn.require(names)
    return names


def warn_about_graph_file(scenario: Scenario) -> None:
    """Warn about nodes and edges of the graph file that are left out or may be duplicates."""
    file = graph_file(scenario)
    if file is None:
        return
    path, count, loops = file.config.path, scenario.peers.count, file.num_loops
    if count < len(file.graph):
        warn_once(f"{path}: has {len(file.graph)} nodes, of which peers.count = {count} takes the first")
    if reason := unused_matrix(scenario, file):
        warn_once(f"{path}: the weights of this mixing matrix are not used, because {reason}")
    if file.alike:
        warn_once(f"{path}: {file.alike[0]!r} and {file.alike[1]!r} are two nodes")
    if loops:
        warn_once(f"{path}: {loops} {'edge' if loops == 1 else 'edges'} from a node to itself left out")
    if guessed := file.places.guessed:
        warn_once(f"{path}: nodes without coordinates are placed amid their neighbours: {listed(guessed)}")
    if file.contacts:
        warn_once(
            f"{path}: its columns are read as time and two nodes: contacts of {file.contact_s:g} s each, over"
            f' {file.contacts[-1].at_s + file.contact_s:,.0f} s; format = "edges" reads an edge list'
        )


@lru_cache(maxsize=1000)
def warn_once(line: str) -> None:
    """Print a warning only for the first run of a sweep."""
    note(line)


def is_split_as_usual(scenario: Scenario) -> bool:
    """Return whether the scenario has its task's default split."""
    return scenario.data.how == _usual(scenario)


def split_as_usual(scenario: Scenario) -> Scenario:
    """Return the scenario with its task's default split: by its persons or parts if it has any, otherwise iid."""
    return msgspec.structs.replace(scenario, data=msgspec.structs.replace(scenario.data, how=_usual(scenario)))


def _usual(scenario: Scenario) -> Literal["groups", "iid"]:
    return "groups" if scenario.task.params.get("person") or scenario.task.name == "least-squares" else "iid"


def _with_parts_for_peers(changed: Scenario, earlier_count: int) -> Scenario:
    """Let a task that had one part for each peer follow their new count."""
    task, count = changed.task, changed.peers.count
    if task.name != "least-squares" or count == earlier_count or task.params.get("parts", PARTS) != earlier_count:
        return changed
    return msgspec.structs.replace(changed, task=ComponentSpec(task.name, {**task.params, "parts": count}))


ADVICE = "`murmuration sim --list` names those that come with murmuration"
Change = Callable[[Path], Path]
Trials = dict[str, Trial]
"""The trials of a file's fits by their settings, so that variants with the same recipe share one."""

IN_SCENARIOS = {"sampler": "topology.sampler", "topology": "topology.family"}
"""The key paths in a scenario for a recipe's settings outside `method`."""

HOPS = ComponentSpec("hops")

FILE_PARAMETERS = ("file", "path")
"""Parameters of pieces that name a file, relative to the folder of the scenario."""

FILE_SETTINGS = {"data": ("path", "test", "partition"), "peers": ("speeds",), "links": ("latency_matrix",)}
DURATIONS = ("over_s", "for_s")
"""Parameters of events that shrink with `stop.time_s`."""


def read_scenario(
    path: Path, overrides: Collection[str] = (), *, only: Collection[str] = (), keeps_step: bool = False
) -> Scenario:
    """Read a scenario file, and make the paths in it absolute. Raises `ConfigError`.

    With a graph file and no `peers.count`, there is a peer for each node. If the task names a person column and
    `data.how` is not set, samples are split by person. `checks.check_scenario` checks the components.
    `overrides` has the key paths that `with_settings` will change, because a fit must suit them.
    `only` names the variants that will run, if not all do. The others are left out, because a fit takes seconds.
    With `keeps_step`, a fit leaves the local step of a built-in task as it is.
    """
    folder = path.absolute().parent
    given = read_toml(path, advice=ADVICE)
    tables = variant_tables(given, str(path))
    complete = partial(_completed, folder=folder, overrides=overrides, keeps_step=keeps_step, trials={})
    if not tables:
        return complete(given, source=str(path))
    names = only or ([given["variant"]] if isinstance(given.get("variant"), str) and given["variant"] else tables)
    variants = {name: complete(_variant_in(tables, name), source=f"{path}, variant {name!r}") for name in names}
    if given.get("fitted") is True:  # the file itself never runs, so it needs no trial
        given = {key: value for key, value in given.items() if key not in ("fitted", "recipe", "method", "protocol")}
    scenario = complete(given, source=str(path))
    return msgspec.structs.replace(scenario, variants={name: as_tables(one) for name, one in variants.items()})


def _variant_in(variants: Mapping[str, Any], name: str) -> Any:
    if name not in variants:
        raise ConfigError(f"there is no variant {name!r}; known: {', '.join(variants) or 'none'}")
    return variants[name]


def scenario_from_swarm(swarm: SwarmFile, folder: Path, given: Mapping[str, Any]) -> Scenario:
    """Return the scenario of a swarm, with the tables `given` on top. Paths are relative to `folder`."""
    return _completed(_on_swarm(swarm, folder, given), folder, swarm.name)


def _on_swarm(swarm: SwarmFile, folder: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    tables = swarm_tables(swarm, folder)
    if "recipe" in given:
        tables = without_recipe(tables, places=IN_SCENARIOS)
    return merged(tables, given)


def _completed(
    given: Mapping[str, Any],
    folder: Path,
    source: str,
    overrides: Collection[str] = (),
    *,
    keeps_step: bool = False,
    trials: Trials | None = None,
) -> Scenario:
    """Return the scenario of a parsed file, with the settings that follow from others."""
    own_graph = None
    sets_steps = isinstance(method := given.get("method"), Mapping) and "gossip_steps" in method
    if given.get("fitted") is True:
        keeps_step = keeps_step or _tunes_step(given, overrides)
        swarm = _fitted(given, folder, source, {} if trials is None else trials, keeps_step=keeps_step)
        own_graph = swarm.topology
        given = _on_fitted(swarm, folder, given)
    elif isinstance(name := given.get("swarm"), str) and name:
        file = folder / Path(name).expanduser()
        file = file / "swarm.toml" if file.is_dir() else file
        swarm = read_swarm_file(file)
        own_graph = swarm.topology if swarm.topology.name == HOPS.name and "recipe" not in given else None
        given = _on_swarm(swarm, file.parent, given)
    scenario = _with_files(scenario_of(given, source), lambda file: folder / file.expanduser())
    scenario = _with_overlay(scenario, own_graph)
    if own_graph is not None and not sets_steps:
        scenario = _with_steps_for_graph(scenario, own_graph)
    replace, stop = msgspec.structs.replace, scenario.stop
    if "rounds" not in given and (stop.has_budget or stop.version or (scenario.variant and stop.time_s)):
        scenario = replace(scenario, rounds=replace(scenario.rounds, total=0))
    if given.get("measure", {}).get("every_rounds") == 1:
        scenario = replace(scenario, measure=replace(scenario.measure, adaptive=False))
    if scenario.swarm and not {"count", "sites"} & given.get("peers", {}).keys() and graph_file(scenario) is None:
        scenario = replace(scenario, peers=replace(scenario.peers, sites=_sites_in(scenario.data.path, source)))
    if "weights" not in given.get("method", ()):
        scenario = with_usual_weights(scenario, graph_file(scenario))
    if "how" not in given.get("data", ()):
        scenario = split_as_usual(scenario)
    return scenario if "count" in given.get("peers", ()) else with_peer_for_each_node(scenario)


def _tunes_step(given: Mapping[str, Any], overrides: Collection[str]) -> bool:
    """Return whether the file or an override changes a part of the local step, and neither replaces it."""
    if "method.step" in overrides:
        return False
    method = given.get("method")
    step = method.get("step") if isinstance(method, Mapping) else None
    if isinstance(step, Mapping):
        return "name" not in step
    return any(key.startswith("method.step.") for key in overrides)


def _fitted(given: Mapping[str, Any], folder: Path, source: str, trials: Trials, *, keeps_step: bool) -> SwarmFile:
    """Return the swarm that `swarm new` would create for a parsed file."""
    from netsim.scenario.fitted import fitted_swarm  # late, because it loads the planner

    if given.get("swarm"):
        raise ConfigError(f"{source}: fitted: `swarm` gives the settings already; leave out one of the two")
    without_method = {key: given[key] for key in given.keys() - {"fitted", "recipe", "method", "protocol"}}
    plain = _completed(without_method, folder, source)
    files = [Path(site.path) for site in plain.peers.sites if site.path]
    if not files and plain.data.path:
        path = Path(plain.data.path)
        files = [path] if path.exists() else entries(path) or [path]
    try:
        swarm, notes = fitted_swarm(plain, str(given.get("recipe", "")), files, trials, keeps_step=keeps_step)
    except (ConfigError, TopologyError) as error:
        raise ConfigError(f"{source}: fitted: {error}") from error
    for line in notes:
        warn_once(line)
    return swarm


def _on_fitted(swarm: SwarmFile, folder: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables `given` on top of a fitted swarm. It runs until its first version, if nothing else ends it."""
    tables = swarm_tables(swarm, folder)
    tables["rounds"]["patience"] = 0  # simulated peers never pause
    if "family" in given.get("topology", ()):  # as in variants that are not fitted
        del tables["topology"]["upkeep"]
    if given.get("stop") or "total" in given.get("rounds", ()):
        del tables["stop"]
    return merged(tables, {key: value for key, value in given.items() if key not in ("recipe", "task")})


def _with_overlay(scenario: Scenario, own_graph: ComponentSpec | None) -> Scenario:
    """Keep the method's `own_graph`, or that of the recipe hops, if `topology.family` describes a network."""
    topology = scenario.topology
    if own_graph is None and scenario.recipe == DEFAULT and not scenario.swarm and topology.family.name != HOPS.name:
        own_graph = HOPS
    if topology.overlay is not None or own_graph in (None, topology.family):
        return scenario
    if topology.network == "physical" or scenario.strikes_hubs or graph_moves(scenario):
        if topology.network != "physical" and (scenario.fitted or scenario.swarm):
            cause = "an event strikes its hubs" if scenario.strikes_hubs else "its edges move"
            warn_once(
                f"topology.family describes the network, because {cause}; each method keeps its own graph on top of it."
                " To make it the graph of the methods, set topology.overlay to the same family"
            )
        return msgspec.structs.replace(scenario, topology=msgspec.structs.replace(topology, overlay=own_graph))
    if scenario.fitted:
        warn_once(
            "all methods gossip along the edges of topology.family; to let each method keep its own graph on top of"
            ' it, write topology.network = "physical" in the file'
        )
    return scenario


def _with_steps_for_graph(scenario: Scenario, fitted_to: ComponentSpec) -> Scenario:
    """Return the scenario with its recipe's gossip steps, if another graph replaces the hops that stood for them."""
    if fitted_to.name != HOPS.name or scenario.topology.method_graph.name == HOPS.name:
        return scenario
    method = msgspec.structs.replace(scenario.method, gossip_steps=steps_without_hops(scenario.recipe, scenario.method))
    return msgspec.structs.replace(scenario, method=method)


def _sites_in(pattern: str, source: str) -> tuple[Site, ...]:
    """Return a site for each file or folder that `data.path` matches."""
    found = [] if Path(pattern).exists() else entries(Path(pattern))
    if not found:
        raise ConfigError(
            f"{source}: a swarm file lists no members; set peers.count, peers.sites, or a pattern for the sites' files"
            ' such as data.path = "sites/*.csv"'
        )
    common = os.path.commonpath([path.parent for path in found])
    return tuple(Site(name=str(path.relative_to(common).with_suffix("")), path=str(path)) for path in found)


def scenario_of(given: Mapping[str, Any], name: str) -> Scenario:
    """Turn parsed TOML into a scenario. Raises `ConfigError`, whose message begins with `name`."""
    scenario = settings_of(given, Scenario, name, places=IN_SCENARIOS)
    return msgspec.structs.replace(scenario, method=with_recorded_traits(scenario.method))


def scenario_hash(scenario: Scenario) -> str:
    """Return the SHA-256, in hex, of all inputs that the results depend on. Raises `ConfigError`.

    These are the settings except name, description, seeds, figure and twins. Named files count by their content.
    The code of plug-ins counts too, and so do the user's modules that this code or a named Python file imports.
    """
    plain = msgspec.structs.replace(scenario, name="x", about="", seeds=(1,), recipe="", swarm="", variants={})
    tables = _hashed_settings(plain)
    digest = hashlib.sha256(b"murmuration/scenario/1\0" + msgspec.json.encode(tables, order="sorted"))
    files = _files(plain)
    for path in files:
        digest.update(content_hash(path))
    try:
        digest.update(code_digest(plug_ins_in(tables), [path for path in files if _is_python(path)]))
    except OSError as error:
        raise ConfigError(f"{error.filename}: cannot be read: {error.strerror}") from None
    return digest.hexdigest()


def _is_python(path: Path) -> bool:
    return path.suffix == ".py" and path.is_file()


def recorded(scenario: Scenario) -> dict[str, Any]:
    """Return all settings as tables for a run's record. Some unset ones are left out, as in old records."""
    tables: dict[str, Any] = msgspec.to_builtins(scenario)
    for one in tables["peers"]["classes"]:
        for key in ("nat", "labels"):
            if not one[key]:
                del one[key]
    for entry in tables["timeline"]:
        for key in OF_SCRIPTS:
            if entry[key] in (None, ""):
                del entry[key]
    return tables


def completed(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run's record, with the defaults of those that its release did not have."""
    tables = dict(record)
    for path, setting in settings_by_path(Scenario).items():
        table, _, name = path.rpartition(".")
        if setting.is_newer and table in tables and name not in tables[table]:
            tables[table] = {**tables[table], name: msgspec.to_builtins(setting.default)}
    return tables


def swarm_of(scenario: Scenario) -> bytes:
    """Return the 32-byte swarm id: a hash of the settings that members share, without events and churn.

    So scenarios that differ only in a disaster start from the same model and draw the same batches. The number of
    rounds does not count either, so that a shorter run is the beginning of a longer one.
    """
    if scenario.paired:
        return hashlib.sha256(b"murmuration/paired swarm/1").digest()
    tables = _hashed_settings(scenario)
    tables["rounds"]["total"] = Scenario(name="x").rounds.total  # scenarios with the default keep their results
    tables["topology"].pop("network", None)
    tables["method"].pop("traits", None)
    for part, name, kind in plug_ins(scenario.method):  # a built-in class draws the same numbers under any name
        if tables["method"][part]["name"] == name:
            tables["method"][part]["name"] = REGISTRIES[part].builtin_name(kind) or name
    agreed = {name: tables[name] for name in ("task", "topology", "method", "rounds", "limits", "membership")}
    return hashlib.sha256(b"murmuration/virtual swarm/1\0" + msgspec.json.encode(agreed, order="sorted")).digest()


def _hashed_settings(scenario: Scenario) -> dict[str, Any]:
    """Return the settings without those that came after the first release and are at their defaults."""
    scenario = msgspec.structs.replace(scenario, figure=FigureSettings(), twins=True)  # no result depends on them
    tables = recorded(_with_files(scenario, _name_of))
    del tables["world"]["backend"], tables["world"]["device"]  # results are the same up to rounding
    for path, setting in settings_by_path(Scenario).items():
        if setting.is_newer and value_at(scenario, path) == setting.default:
            table, _, name = path.rpartition(".")
            (tables[table] if table else tables).pop(name, None)
            if table and not tables[table]:
                del tables[table]
    return tables


def _name_of(path: Path) -> Path:
    return Path(path.name)


def _files(scenario: Scenario) -> list[Path]:
    found: list[Path] = []

    def note(path: Path) -> Path:
        found.append(path)
        return path

    _with_files(scenario, note)
    return found


def _with_files(scenario: Scenario, change: Change) -> Scenario:
    """Return the scenario with `change` applied to the path of every file that it names."""
    changed: Scenario = _mapped(scenario, lambda spec: _renamed(spec, change))
    if metrics := changed.measure.metrics:
        measure = msgspec.structs.replace(changed.measure, metrics=str(change(Path(metrics))))
        changed = msgspec.structs.replace(changed, measure=measure)
    task = changed.task
    named = {key: task.params.get(key) for key in ("test", "public")}
    if files := {key: str(change(Path(name))) for key, name in named.items() if isinstance(name, str) and name}:
        task = ComponentSpec(task.name, {**task.params, **files})
    sections = {name: _with_paths(getattr(changed, name), keys, change) for name, keys in FILE_SETTINGS.items()}
    sites = tuple(_with_paths(site, ["path"], change) for site in changed.peers.sites)
    sections["peers"] = msgspec.structs.replace(sections["peers"], sites=sites)
    return msgspec.structs.replace(changed, task=task, **sections)


def _with_paths(section: Any, keys: Sequence[str], change: Change) -> Any:
    paths = {key: str(change(Path(getattr(section, key)))) for key in keys if getattr(section, key)}
    return msgspec.structs.replace(section, **paths)


def _renamed(spec: ComponentSpec, change: Change) -> ComponentSpec:
    return ComponentSpec(spec.name, _renamed_table(spec.params, change))


def _renamed_table(params: Mapping[str, Any], change: Change) -> dict[str, Any]:
    changed: dict[str, Any] = {}
    for key, value in params.items():
        if key in FILE_PARAMETERS and isinstance(value, str) and value:
            changed[key] = str(change(Path(value)))
        elif isinstance(value, Mapping):
            changed[key] = _renamed_table(value, change)
        else:
            changed[key] = value
    return changed


def absolute_value(path: str, value: Any) -> Any:
    """Return a copy of the value of `--set`, whose files are relative to the current folder."""
    table, _, key = path.rpartition(".")
    key = FILE_PARAMETERS[0] if key in FILE_SETTINGS.get(table, ()) else key
    return _renamed_table({key: copy.deepcopy(value)}, lambda file: file.expanduser().absolute())[key]


def _mapped(section: Any, change: Callable[[ComponentSpec], ComponentSpec]) -> Any:
    """Return the settings with `change` applied to every component."""
    if isinstance(section, ComponentSpec):
        return change(section)
    if isinstance(section, tuple):
        return tuple(_mapped(item, change) for item in section)
    if isinstance(section, Section):
        fields = section.__struct_fields__
        return msgspec.structs.replace(section, **{name: _mapped(getattr(section, name), change) for name in fields})
    return section


def with_settings(scenario: Scenario, settings: Mapping[str, Any]) -> Scenario:
    """Return the scenario with other values, given by key path: "links.loss", "topology.family.m".

    A new `recipe` keeps the method settings that were not part of the old recipe. A peer count or a split that follows
    from the graph file or the task is derived again. If the new end comes before an event, the timeline shrinks with
    the run. Raises `ConfigError` for a path or value that is invalid in a scenario file.
    """
    if key := next((path for path in settings if _steps(path)[:1] in (["swarm"], ["variants"], ["fitted"])), ""):
        raise ConfigError(f"--set: {key}: only the scenario's file can set it")
    if "variant" in settings:
        scenario = _variant(scenario, str(settings["variant"]))
    settings = {path: value for path, value in settings.items() if path not in ("variant", "baselines")}
    if scenario.fitted and (key := next((path for path in ("recipe", "task", "task.name") if path in settings), "")):
        raise ConfigError(f"--set: {key}: the other settings are fitted to it; write a variant into the file")
    changed = _overridden(scenario, settings)
    return as_baseline(changed) if changed.variant in BASELINES else changed


def _variant(scenario: Scenario, name: str) -> Scenario:
    return msgspec.structs.replace(scenario_of(_variant_in(scenario.variants, name), name), seeds=scenario.seeds)


def _overridden(scenario: Scenario, settings: Mapping[str, Any]) -> Scenario:
    table = as_tables(scenario)
    if settings.get("measure.every_rounds") == 1:
        table["measure"]["adaptive"] = False
    if "recipe" in settings:
        table = without_recipe(table, places=IN_SCENARIOS)
        if scenario.recipe == DEFAULT and scenario.topology.method_graph.name == HOPS.name:
            table["topology"].pop("overlay", None)
    if "method.edition" in settings:
        settings = {**changes_for_edition(as_tables(scenario), settings["method.edition"]), **settings}
    for path, value in settings.items():
        set_value(table, path, copy.deepcopy(value))  # a later path may lead into it
    changed = _with_files(scenario_of(table, "--set"), lambda file: file.expanduser().absolute())
    graph = scenario.topology.method_graph
    is_own = scenario.fitted or (scenario.swarm and graph.name == HOPS.name and "recipe" not in settings)
    changed = _with_overlay(changed, graph if is_own and graph.name != changed.topology.family.name else None)
    if is_own and settings.keys().isdisjoint(("method", "method.gossip_steps")):
        changed = _with_steps_for_graph(changed, graph)
    changed = _shortened(changed, "at_round", scenario.rounds.total, changed.rounds.total, settings)
    changed = _shortened(changed, "at_s", scenario.stop.time_s, changed.stop.time_s, settings)
    if settings.keys().isdisjoint(("task", "task.parts")):
        changed = _with_parts_for_peers(changed, scenario.peers.count)
    if settings.keys().isdisjoint(("data", "data.how")) and is_split_as_usual(scenario):
        changed = split_as_usual(changed)
    sets_weights = any(path == "method" or path.startswith("method.weights") for path in settings)
    if not sets_weights and scenario.method.weights == usual_weights(scenario, graph_file(scenario)):
        changed = with_usual_weights(changed, graph_file(changed))
    sets_count = not settings.keys().isdisjoint(("peers", "peers.count"))
    return changed if sets_count or not is_peer_for_each_node(scenario) else with_peer_for_each_node(changed)


def _shortened(scenario: Scenario, clock: str, old_end: float, end: float, settings: Mapping[str, Any]) -> Scenario:
    """Scale the times `clock` of the timeline from `old_end` to `end`, if an event would never be reached otherwise.

    Times and durations that `settings` give stay as they are.
    """
    given = [_steps(path) for path in settings]

    def is_given(*steps: int | str) -> bool:
        return any(["timeline", *steps][: len(path)] == path for path in given)

    times = {n: at for n, one in enumerate(scenario.timeline) if (at := getattr(one, clock)) and not is_given(n, clock)}
    if not 0 < end < max(times.values(), default=0) <= old_end:
        return scenario
    timeline = list(scenario.timeline)
    for number, at in times.items():
        event, moved = timeline[number].event, at * end / old_end
        if clock == "at_round":
            moved = max(1, round(moved))
        else:
            keys = [key for key in DURATIONS if not is_given(number, "event", key)]
            lasts = {key: last for key in keys if isinstance(last := event.params.get(key), int | float)}
            event = ComponentSpec(
                event.name, {**event.params, **{key: last * end / old_end for key, last in lasts.items()}}
            )
        timeline[number] = msgspec.structs.replace(timeline[number], event=event, **{clock: moved})
        warn_once(f"timeline[{number}].{clock}: moved from {at:g} to {moved:g}, because the run ends at {end:g}")
    return msgspec.structs.replace(scenario, timeline=tuple(timeline))


def _steps(path: str) -> list[int | str]:
    return [int(step) if step.isdecimal() else step for step in re.findall(r"[^.\[\]]+", path)]


def set_value(table: dict[str, Any], path: str, value: Any) -> None:
    """Write a value into the tables of a scenario, as `--set` does. Raises `ConfigError`."""
    steps = _steps(path)
    if not steps:
        raise ConfigError(f"--set: {path!r} is no key")
    place: Any = table
    for step in steps[:-1]:
        if isinstance(place, dict) and isinstance(step, str):
            place = place.setdefault(step, {})
        elif isinstance(place, list) and isinstance(step, int) and step < len(place):
            place = place[step]
        else:
            raise ConfigError(f"--set: {path}: there is no {step!r} here")
    last = steps[-1]
    fits_table = isinstance(place, dict) and isinstance(last, str)
    fits_list = isinstance(place, list) and isinstance(last, int) and last < len(place)
    if not (fits_table or fits_list):
        raise ConfigError(f"--set: {path}: there is no {last!r} here")
    setting = settings_by_path(Scenario).get(path)
    if setting is not None and setting.is_component and isinstance(value, str):
        value = {"name": value}
    place[last] = value
