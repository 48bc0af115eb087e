"""Check a scenario before it runs: every name, every parameter, and their compatibility.

An error is one line with the path of the key. The graph is drawn with the first seed, because some faults of a family
show only in a drawn graph.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from aggregation.algorithms import registry as algorithms
from aggregation.codecs import registry as codecs
from aggregation.errors import AggregationError, ConditionError
from aggregation.mixers import registry as mixers
from aggregation.outer import registry as outer
from aggregation.selectors import registry as selectors
from aggregation.steps import check_schedule
from aggregation.steps import registry as steps
from aggregation.store import Delivery
from aggregation.weights import registry as weights
from netsim.churn import registry as churns
from netsim.distributions import registry as distributions
from netsim.events import registry as happenings
from netsim.events.base import target
from netsim.events.builtin import AreaBlackout
from netsim.scenario.data_by_node import partition_of
from netsim.scenario.measured_links import device_speeds, pair_latency
from netsim.scenario.mixing_matrix import check_matrix
from netsim.scenario.network import check_network, is_physical
from netsim.scenario.peers import NodeNames, chosen, names_of, seed_for
from netsim.scenario.reading import (
    content_hash,
    graph_file,
    graph_moves,
    names_in_trace,
    nodes_of,
    warn_about_graph_file,
    warn_once,
)
from netsim.scenario.scenario_file import ATTACK_EVENTS, OF_SCRIPTS, Scenario
from peer.config.components import SCRIPT_TASK, check_codec, check_profiles
from peer.config.peer_file import check_attack
from peer.config.protocols import (
    Rounds,
    check_channels,
    check_secret,
    protocols,
    traits_of,
    unused_setting,
)
from peer.core.merge.messages import MAX_GROUP
from peer.core.messages import PeerId
from peer.errors import ConfigError, MurmurationError
from peer.planning.checks import (
    check_algorithm,
    check_contribution,
    check_first_weights,
    check_overlap,
    check_privacy,
    check_selector,
)
from peer.planning.unused import warnings_of_unused
from peer.train.local_task import LocalTask
from peer.train.task import tasks
from peer.train.team.task_files import task_files
from topology.disruption import registry as targets
from topology.errors import BadParameterError, TopologyError
from topology.families import registry as families
from topology.families.base import Family, places_of
from topology.graph import Graph
from topology.registry import ComponentSpec, Registry
from topology.samplers import registry as samplers

CONNECTED_BELOW = 20_001
"""The graph is drawn, to check connectivity and targets, only for fewer peers than this."""


NO_SCRIPTS = (
    "a training script computes in its own process and in real time, so only `emulate` can run it:"
    " murmuration emulate SCENARIO -- python train.py {site}"
)

Checks = Iterable[tuple[str, Callable[[], object]]]
"""Each check with the path of its key."""


def check_scenario(scenario: Scenario, source: str) -> None:
    """Raise `ConfigError`, beginning with `source` and the path of the key, for a scenario that cannot be run."""
    _run(_checks_of_task(scenario), source)
    _run(_checks_of_peers(scenario), source)
    _run(_checks_of_method(scenario), source)
    _run(_checks_of_world(scenario), source)


def check_world(scenario: Scenario, source: str) -> None:
    """Like `check_scenario`, but only for the peers, their network and the events. A script's planner does the rest."""
    _run(_checks_of_peers(scenario), source)
    _run(_checks_of_world(scenario), source)


def _run(checks: Checks, source: str) -> None:
    for path, check in checks:
        try:
            check()
        except (TopologyError, AggregationError, MurmurationError, ValueError) as error:
            where = f"{path}: " if path else ""
            raise ConfigError(f"{source}: {where}{error}") from error


def rejects_step(scenario: Scenario) -> bool:
    """Return whether the algorithm rejects the local step. `check_scenario` reports all other faults."""
    try:
        check_algorithm(replace(scenario.method, outer=None), scenario.task)
    except (TopologyError, AggregationError, MurmurationError, ValueError) as error:
        return isinstance(error, ConditionError)
    return False


def _built(registry: Registry[Any], spec: ComponentSpec) -> Callable[[], object]:
    return lambda: registry.build(spec.name, spec.params)


def _checked(registry: Registry[Any], spec: ComponentSpec) -> Callable[[], object]:
    return lambda: registry.check(spec.name, spec.params)


def _checks_of_task(scenario: Scenario) -> Checks:
    yield "task", lambda: _check_task(scenario.task)
    yield "peers.sites", lambda: _check_sites(scenario)
    yield "data.path", lambda: _check_set(scenario)
    yield "protocol", _built(protocols, scenario.protocol)
    for number, entry in enumerate(scenario.timeline):
        for key in OF_SCRIPTS:
            yield f"timeline[{number}].{key}", partial(_check_unset, getattr(entry, key))


def _checks_of_peers(scenario: Scenario) -> Checks:
    for number, one in enumerate(scenario.peers.classes):
        path = f"peers.classes[{number}]"
        if one.who is not None:
            yield f"{path}.who", _built(targets, one.who)
        for key in ("up_bytes_s", "down_bytes_s"):
            if (spec := getattr(one, key)) is not None:
                yield f"{path}.{key}", _built(distributions, spec)
    yield "topology.family", _built(families, scenario.topology.family)
    yield "topology.family", lambda: warn_about_graph_file(scenario)
    yield "topology.overlay", _built(families, scenario.topology.method_graph)


def _checks_of_method(scenario: Scenario) -> Checks:
    yield "", lambda: partition_of(scenario)
    yield "topology.sampler", _built(samplers, scenario.topology.sampler)
    yield "topology.sampler", lambda: check_profiles(scenario.topology.sampler, scenario.protocol, scenario.privacy)
    method = scenario.method
    yield "method.step", _checked(steps, method.step)
    yield "method.step", lambda: check_schedule(method.step, scenario.rounds.total)
    yield "method.mixer", _checked(mixers, method.mixer)
    yield "method.weights", _checked(weights, method.weights)
    yield "method.weights", lambda: check_matrix(scenario, graph_file(scenario))
    yield "method.algorithm", _checked(algorithms, method.algorithm)
    if method.outer is not None:
        yield "method.outer", _checked(outer, method.outer)
    yield "method.selector", _checked(selectors, method.selector)
    yield "method.selector", lambda: check_selector(method.selector)
    if method.codec is not None:
        yield "method.codec", _checked(codecs, method.codec)
        yield "method.codec", lambda: _check_codec(scenario)
    yield "method.first_weights", lambda: check_first_weights(scenario.task, scenario.protocol, method)
    yield "method.contribution", lambda: check_contribution(method)
    yield "protocol", lambda: _check_schedule(scenario)
    yield "method.algorithm", lambda: check_channels(scenario.protocol, method.algorithm)
    yield "method.algorithm", lambda: check_algorithm(method, scenario.task)
    yield "protocol", lambda: check_overlap(scenario.task, scenario.protocol, method, scenario.privacy)
    yield "privacy.epsilon", lambda: _check_no_epsilon(scenario)
    yield "privacy", lambda: check_privacy(scenario.privacy, scenario.task, scenario.protocol, method)
    yield "", lambda: _check_protocol(scenario)
    yield "", lambda: _check_end(scenario)
    yield "", lambda: _warn_about_unused(scenario)


def _checks_of_world(scenario: Scenario) -> Checks:
    first = _FirstSeed(scenario)
    for key in ("latency_s", "jitter_s", "up_bytes_s", "down_bytes_s"):
        if (spec := getattr(scenario.links, key)) is not None:
            yield f"links.{key}", _built(distributions, spec)
    yield "world.step_s", _built(distributions, scenario.world.step_s)
    if scenario.churn is not None:
        yield "churn", lambda: _check_churn(scenario)
    if scenario.battery.who is not None:
        yield "battery.who", _built(targets, scenario.battery.who)
    yield "battery.capacity_j", _built(distributions, scenario.battery.capacity_j)
    if scenario.attack.attack is not None:
        yield "attack.attack", partial(check_attack, scenario.attack.attack)
    yield "attack.who", _built(targets, scenario.attack.who)
    for number, entry in enumerate(scenario.timeline):
        yield f"timeline[{number}].event", _built(happenings, entry.event)
        yield f"timeline[{number}].event", partial(_check_timed_attack, entry.event, scenario)
        yield f"timeline[{number}].at_round", partial(_check_round, entry.at_round, scenario)
        yield f"timeline[{number}].at_s", partial(_check_time, entry.at_s, scenario)
    yield "topology.upkeep", lambda: _check_upkeep(scenario)
    yield "", lambda: check_network(scenario)
    yield "links", lambda: pair_latency(scenario.links, first.nodes)
    yield "peers.speeds", lambda: device_speeds(scenario.peers.speeds, first.nodes)
    for path, who in _targets(scenario):
        yield path, partial(first.nodes.resolved, who)
    for number, entry in enumerate(scenario.timeline):
        yield f"timeline[{number}].event", partial(_check_area, entry.event, scenario, first)
    yield "topology.family", lambda: _check_graph(scenario, first)
    if scenario.peers.count < CONNECTED_BELOW:
        for number, one in enumerate(scenario.peers.classes):
            if one.who is not None:
                yield f"peers.classes[{number}].who", partial(first.check_hits, one.who, "class", one.name)
        if scenario.battery.who is not None:
            yield "battery.who", partial(first.check_hits, scenario.battery.who, "battery")
        if scenario.attack.attack is not None:
            yield "attack.who", lambda: _check_attackers(scenario, first)


def _check_task(task: ComponentSpec) -> None:
    """Reject a task that cannot be built. A team's code is not run here, so the worker reports its faults."""
    if task.name == SCRIPT_TASK:
        raise ValueError(NO_SCRIPTS)
    if issubclass(tasks.piece(task.name), LocalTask):
        tasks.check(task.name, task.params)
    else:
        tasks.build(task.name, task.params)
    for file in task_files(task):
        content_hash(Path(file.name))


def _check_unset(value: object) -> None:
    if value not in (None, ""):
        raise ValueError(f"it follows a script's loop; use at_round or at_s, because {NO_SCRIPTS}")


def _check_set(scenario: Scenario) -> None:
    """Reject a `data.path` that the task does not use, or that it needs and cannot read."""
    name, is_given = scenario.task.name, bool(scenario.data.path)
    reads_files = issubclass(tasks.piece(name), LocalTask)
    has_all_files = bool(scenario.peers.sites) and all(site.path for site in scenario.peers.sites)
    if reads_files and not is_given and not has_all_files:
        raise ValueError(f"task {name!r} reads files: name the file or folder to split among the peers")
    if is_given and not reads_files:
        raise ValueError(f"task {name!r} brings its own set: leave it out")
    if is_given:
        content_hash(Path(scenario.data.path))


def _check_timed_attack(event: ComponentSpec, scenario: Scenario) -> None:
    if event.name not in ATTACK_EVENTS:
        return
    if scenario.attack.attack is None:
        raise ValueError('no peer attacks; add a line such as attack = { attack = { name = "sign-flip" } }')
    if scenario.stop.version:
        raise ValueError("attackers always lie about versions; end the run by stop.time_s or rounds.total instead")


def _targets(scenario: Scenario) -> Iterator[tuple[str, ComponentSpec]]:
    """Yield every target of a scenario with its path."""
    for number, one in enumerate(scenario.peers.classes):
        if one.who is not None:
            yield f"peers.classes[{number}].who", one.who
    if scenario.battery.who is not None:
        yield "battery.who", scenario.battery.who
    if scenario.attack.attack is not None:
        yield "attack.who", scenario.attack.who
    for number, entry in enumerate(scenario.timeline):
        if isinstance(who := entry.event.params.get("who"), dict) and isinstance(who.get("name"), str):
            params = {key: value for key, value in who.items() if key != "name"}
            yield f"timeline[{number}].event.who", ComponentSpec(who["name"], params)


def _check_sites(scenario: Scenario) -> None:
    sites = scenario.peers.sites
    if sites and len(sites) != scenario.peers.count:
        raise ValueError(f"there are {len(sites)} sites, but peers.count is {scenario.peers.count}; leave it out")
    if sites and (scenario.data.partition or scenario.data.how in ("dirichlet", "shards")):
        raise ValueError("sites have their own data; leave out data.how and data.partition")
    for site in sites:
        if site.path and not issubclass(tasks.piece(scenario.task.name), LocalTask):
            raise ValueError(f"task {scenario.task.name!r} brings its own set: leave out the path of {site.name!r}")
        if site.path:
            content_hash(Path(site.path))


def _check_area(event: ComponentSpec, scenario: Scenario, first: _FirstSeed) -> None:
    """Reject a circle on the globe without a peer. Warn if an event on the map meets a file without coordinates."""
    built, file = happenings.build(event.name, event.params), graph_file(scenario)
    who = built.who if isinstance(built, AreaBlackout) else None
    kinds = (who and who.name, event.params.get("who", {}).get("name"), event.params.get("how"))
    if "region" in kinds:
        first.check_hits(who or target(event.params["who"]))
    elif "area" in kinds and file is not None and not file.places.on_map:
        warn_once(f"{file.config.path}: has no coordinates, so {event.name} finds its nodes at random places")


def _warn_about_unused(scenario: Scenario) -> None:
    if not scenario.variant:  # variants share settings that only some of them use
        for line in warnings_of_unused(scenario):
            warn_once(line)
    if scenario.swarm:
        warn_once(f"{scenario.name}: tickets, pauses by rounds.patience, and versions after the first are not played")
    elif scenario.rounds.patience:
        warn_once("rounds.patience has no effect in a simulation")
    if scenario.rounds.versions and not scenario.stop.version:
        warn_once("rounds.versions has no effect on the end; --set stop.version=true ends the run with a version")


def _check_codec(scenario: Scenario) -> None:
    check_codec(scenario.method, scenario.protocol.name)
    spec = scenario.method.codec
    if spec is None or scenario.attack.attack is None:
        return
    if codecs.build(spec.name, spec.params).carries == "part":
        raise ValueError(f"codec {spec.name!r} sends a part of each model, which no attack is written for yet")


def _check_protocol(scenario: Scenario) -> None:
    """Reject settings that the protocol would silently ignore."""
    name = scenario.protocol.name
    if unused := unused_setting(scenario.protocol, scenario.method):
        raise ValueError(f"method.{unused}: protocol {name!r} makes no use of it: leave it out")
    if not traits_of(name).all_members_train and scenario.measure.trained:
        raise ValueError(f"measure.trained: protocol {name!r} has one model, which is measured after averaging")
    if traits_of(name).is_asynchronous and name != "pairs" and scenario.attack.attack is not None:
        raise ValueError(f"attack.attack: no attack is written for protocol {name!r} yet")


def _check_schedule(scenario: Scenario) -> None:
    built = protocols.build(scenario.protocol.name, scenario.protocol.params)
    if isinstance(built, Rounds):
        built.check(scenario.method.codec, scenario.rounds.total)
        check_secret(scenario.protocol, scenario.method, scenario.peers.count)
        if built.config.group and scenario.peers.count > MAX_GROUP:
            raise ValueError(f"group is for up to {MAX_GROUP} peers, and there are {scenario.peers.count}")


def _check_round(at_round: int | None, scenario: Scenario) -> None:
    total = scenario.rounds.total
    if at_round is not None and total and at_round > total:
        raise ValueError(f"{at_round} is never reached: rounds.total is {total}; lower at_round, or raise rounds.total")


def _check_time(at_s: float | None, scenario: Scenario) -> None:
    end_s = scenario.stop.time_s
    if at_s is not None and end_s and at_s > end_s:
        raise ValueError(f"{at_s:g} is never reached: stop.time_s is {end_s:g}; lower at_s, or raise stop.time_s")


def _check_churn(scenario: Scenario) -> None:
    assert scenario.churn is not None
    churn = churns.build(scenario.churn.name, scenario.churn.params)
    names_in_trace(scenario, churn, names_of(scenario.peers.count))


def _check_upkeep(scenario: Scenario) -> None:
    if scenario.topology.upkeep == "repair" and scenario.world.membership == "gossip":
        raise ValueError('"repair" needs the full list of members: set world.membership = "directory"')


def _check_attackers(scenario: Scenario, first: _FirstSeed) -> None:
    if len(first.check_hits(scenario.attack.who, "attack")) == scenario.peers.count:
        raise ValueError("all peers are attackers; leave one honest peer")


def _check_end(scenario: Scenario) -> None:
    if not (scenario.rounds.total or scenario.stop.time_s or scenario.stop.has_budget or scenario.stop.version):
        raise ConfigError("nothing ends this scenario: set rounds.total or stop.time_s")


class _FirstSeed:
    """The graph and the targets of a scenario with its first seed, computed on demand."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._seed = scenario.seeds[0]
        self._names = names_of(scenario.peers.count)

    @cached_property
    def nodes(self) -> NodeNames:
        return nodes_of(self._scenario)

    @cached_property
    def _family(self) -> Family:
        spec = self._scenario.topology.family
        return families.build(spec.name, spec.params)

    @cached_property
    def graph(self) -> Graph[PeerId]:
        return self._family.build(self._names, self._seed)

    def check_hits(self, who: ComponentSpec, *purpose: str) -> tuple[PeerId, ...]:
        """Return the peers that a target selects. Reject an empty result, unless share or count is 0 (for sweeps)."""
        positions = places_of(self._family, self._names, self._seed)
        hit = chosen(
            who, self.graph, self._names, seed=seed_for(self._seed, *purpose), positions=positions, nodes=self.nodes
        )
        if not hit and 0 not in (who.params.get("share"), who.params.get("count")):
            raise ValueError("selects no peer under the first seed")
        return hit


def _check_graph(scenario: Scenario, first: _FirstSeed) -> None:
    """Reject a disconnected overlay, and a mixing rule that needs more models than any peer gets."""
    if scenario.peers.count >= CONNECTED_BELOW:
        return
    sampler = samplers.build(scenario.topology.sampler.name, scenario.topology.sampler.params)
    graph = first.graph
    traits = traits_of(scenario.protocol.name)
    needs_graph = traits.delivery is Delivery.PAIR or (traits.mixes_in_rounds and not sampler.changes)
    if not graph.is_connected() and not graph_moves(scenario):
        if graph_file(scenario) is not None or is_physical(scenario):
            sizes = [len(part) for part in graph.components()]
            warn_once(f"the graph has {len(sizes)} separate parts; the largest has {max(sizes)} of {len(graph)} peers")
        elif needs_graph:
            raise ValueError(
                "the graph is not connected under the first seed: some peers can never reach the others; "
                "--set topology.network=physical accepts that"
            )
    if needs_graph and mixers.is_builtin(scenario.method.mixer.name):
        if overlay := scenario.topology.overlay:
            graph = families.build(overlay.name, overlay.params).build(graph.nodes, scenario.seeds[0])
        most = max(graph.degree(name) for name in graph.nodes)
        mixer = scenario.method.mixer
        try:
            mixers.build(mixer.name, mixer.params).require(most + 1)
        except ConditionError as error:
            fewer = "lower method.mixer.f or " if "f" in mixer.params else ""
            raise ValueError(f"{error}; {fewer}give the peers more neighbours") from error


def _check_no_epsilon(scenario: Scenario) -> None:
    if scenario.privacy.epsilon:
        raise BadParameterError("only real devices protect single records; a simulation takes privacy.noise")
