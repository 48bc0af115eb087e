"""Runs a scenario in virtual time, measures it, and writes the folder of results."""

import math
import platform
import time
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import cast

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from aggregation.algorithms.pairwise import asks_for_graph
from aggregation.algorithms.push_sum import PushSum
from aggregation.attacks import registry as attacks
from aggregation.attacks.base import Attack
from aggregation.codecs import registry as codecs
from aggregation.errors import AggregationError
from aggregation.method import Method
from aggregation.outer import registry as outer
from aggregation.privacy import GaussianMechanism
from aggregation.steps import registry as steps
from aggregation.steps import scheduled
from aggregation.store import Delivery
from netsim.distributions import uniform_of
from netsim.results.histories import GraphHistory
from netsim.results.run_folder import (
    AFTER_MIXING,
    BY_TIME,
    Outcome,
    PeerWeights,
    RunPeer,
    RunRecord,
    RunTiming,
    RunWriter,
    SoftwareVersions,
    TotalsRow,
    exchanges_in,
)
from netsim.scenario.mixing_matrix import filled_weights
from netsim.scenario.network import is_physical
from netsim.scenario.reading import graph_file, node_names, recorded, scenario_hash
from netsim.scenario.scenario_file import ALONE, Scenario, StopSettings
from netsim.scenario.twins import twin_name
from netsim.scenario.user_code import describe_plug_ins
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.cohorts.build import cohort_of
from netsim.virtual.curve import Columns, CurveWriter, Instant, known
from netsim.virtual.exchanges.pairs import fit_to_world
from netsim.virtual.first_version import FirstVersion
from netsim.virtual.model_interface import RoundModels
from netsim.virtual.models.attacked_pairs import AttackedPairs
from netsim.virtual.models.events import PlannedEvents, PlannedPairs, PlannedPushes
from netsim.virtual.models.probe import ModelProbe, Quality, quality_of, scored
from netsim.virtual.models.rounds import PlannedRounds, RoundEffects, StepCounts
from netsim.virtual.models.work import DeferredModels, Evaluation
from netsim.virtual.native.adam import NativeAdam, with_native_adam
from netsim.virtual.native.models import NativeModels, why_not_native
from netsim.virtual.native.shares import NativeShares
from netsim.virtual.population import Population
from netsim.virtual.protocols import build_fast_protocol, why_slow
from netsim.virtual.sites import SiteSizes
from netsim.virtual.workload import counts_work
from netsim.virtual.world import World
from peer.config.features import features_of
from peer.config.protocols import Pairs, protocols, traits_of
from peer.config.sites import rule_by_rows, site_rule
from peer.config.traits import traits_in
from peer.core.messages import PeerId
from peer.errors import ConfigError, MurmurationError
from peer.planning.checks import overlap_of
from peer.release import VERSION
from peer.system.atomic import atomic_path
from peer.system.native import keep_freed_memory, speed_up_mixing
from peer.system.platforms import peak_memory_bytes
from peer.train.data.seeding import all_seeded
from peer.train.failures import describe_error, user_place, user_traceback
from peer.train.tensors import learned_values
from peer.train.trainer.optimizer_state import mean_moments, moments_of, start_moments
from peer.train.trainer.setup import build_method
from topology.errors import TopologyError
from topology.graph import Graph
from topology.registry import ComponentSpec, plug_in_points
from topology.samplers import Affinity, profile_of
from topology.spectra import Connectivity, connectivity

TAIL_GROWTH = 0.1  # of the time so far: the least gap between two rows while slow peers finish
PURPOSE = "measured"  # seeds the choice of the measured peers
BY_EVENTS: dict[Delivery | None, type[PlannedEvents]] = {Delivery.PAIR: PlannedPairs, Delivery.MASS: PlannedPushes}
"""The models of the protocols that have no common rounds."""

OnRow = Callable[[TotalsRow, float], None]
"""Called with each measured row, and the finished share of the run (0..1) as far as it is known."""


class Recorder:
    """Writes a row of results at the start, at the times or rounds that the scenario sets, and at the end."""

    def __init__(self, world: World, writer: RunWriter) -> None:
        scenario, learning = world.scenario, world.learning
        evaluation = learning if isinstance(learning, Evaluation) else None
        settings = (evaluation.cohort.measure if evaluation else None) or scenario.measure
        self._world = world
        self._traits = traits_of(scenario.protocol.name)
        self._is_by_round = bool(evaluation and not settings.every_s and self._traits.all_members_train)
        self._has_curve = not 0 < scenario.rounds.total <= settings.every_rounds
        self._version = FirstVersion(world, evaluation) if evaluation and scenario.stop.version else None
        self._curve = CurveWriter(writer, self._written)
        self._graphs = GraphHistory(writer.part, world.names)
        self._settings = settings
        self.on_row: Callable[[TotalsRow], None] | None = None
        attackers = set(world.population.attackers)
        honest = [peer for peer in world.everybody() if peer not in attackers]
        count = 0 if self._version else settings.peers  # a version has the models of all
        self.measured = sorted(measured_peers(honest, count, world.seed)) if count else honest
        self._probe = self._attach_probe()
        world.queue.at(0.0, self.measure)
        if settings.every_s:
            world.while_running(settings.every_s, self._again)
        else:
            world.on_round(self._at_round)
        if self._version is not None:
            world.on_round(self._check_version)

    def _attach_probe(self) -> ModelProbe | None:
        """Let the models report to a probe. It keeps no copies if only finished peers are measured."""
        scenario, settings, learning = self._world.scenario, self._settings, self._world.learning
        if not isinstance(learning, Evaluation):
            return None
        every = settings.every_rounds if self._is_by_round else 0
        keeps_newest = not every or self._has_curve or settings.trained or scenario.stop != StopSettings()
        learning.probe = ModelProbe(learning, scenario, self.measured, every=every, keeps_newest=keeps_newest)
        return learning.probe

    def _again(self) -> None:
        self.measure()
        self._world.while_running(self._settings.every_s, self._again)

    def _at_round(self, round: int) -> None:
        world, probe = self._world, self._probe
        if probe is not None and probe.is_due(round):
            instant = self._instant(self._here())
            self._curve.begin_round(round, instant)
            if self._has_curve:
                self._curve.write(instant, self._newest(), BY_TIME)
        elif round % self._settings.every_rounds == 0:
            self.measure()
        if probe is not None:
            slowest = min(map(world.round_of, self._here()), default=0)
            # Without common rounds, the exchanges after a round's local steps last until the next steps end.
            self._curve.write_rounds(probe.close, slowest - self._traits.is_asynchronous)
        if self._is_by_round and self._has_curve and round == world.scenario.rounds.total:
            self._plan_tail()

    def _plan_tail(self) -> None:
        """Keep measuring by time after the median peer's last round, because slow peers may need much longer."""
        world = self._world
        growth = max(TAIL_GROWTH, self._settings.every_rounds / world.scenario.rounds.total)
        if world.queue.now and not world.progress.are_all_done:
            world.while_running(growth * world.queue.now, self._measure_tail)

    def _measure_tail(self) -> None:
        self._curve.write(self._instant(self._here()), self._newest(), BY_TIME)
        self._plan_tail()

    def measure(self) -> None:
        """Write all waiting rows, and a row with the newest mixed models. It replaces a row of the same instant."""
        if self._probe is not None:
            self._curve.write_rounds(self._probe.close)
        quality = self._newest()
        if self._version is not None and self._world.stop_reason:
            quality = self._with_version(self._version, quality)
        instant = self._instant(self._here())
        self._curve.write(instant, quality)
        if self._is_by_round:
            self._curve.write(instant, quality, BY_TIME)

    @property
    def _are_done(self) -> bool:
        """Whether the current models are mixed ones. In a sample, a peer may be done and still have trained."""
        return self._world.progress.are_all_done and self._traits.all_members_train

    def _newest(self) -> Quality:
        """Measure the models that exist now. Under MoDeST, a peer counts with the newest model that it can reach."""
        if self._probe is None:
            return quality_of(self._world.learning, self._here(), has_merged=self._settings.merged)
        holders = self._holders()
        distinct = list(dict.fromkeys(holders.values()))
        quality = self._probe.newest(distinct, are_done=self._are_done)
        if len(distinct) == 1 and self._world.wire.routes is None:
            return quality
        accuracy = {peer: quality.accuracy[holder] for peer, holder in holders.items()}
        metrics = {peer: quality.metrics[holder] for peer, holder in holders.items() if quality.metrics}
        right = {peer: quality.right[holder] for peer, holder in holders.items() if quality.right}
        return quality._replace(accuracy=accuracy, metrics=metrics, right=right)

    def _holders(self) -> dict[int, int]:
        """Return for each measured online peer the peer that has its model."""
        world = self._world
        if self._traits.all_members_train:
            return {peer: peer for peer in self._here()}
        parts = world.wire.parts(filter(world.is_online, self.measured))
        return {peer: holder for part in parts for holder in world.protocol.measured(part) for peer in part}

    def _site_models(self) -> list[dict[int, torch.Tensor]]:
        """Return the models of each group of online sites that can make a version, the largest group first."""
        assert self._probe is not None
        world, holders = self._world, self._holders()
        newest = self._probe.newest_models(are_done=self._are_done)
        sites = [peer for peer in holders if world.learning.samples(peer)]
        parts = [[peer] for peer in sites] if world.scenario.variant == ALONE else world.wire.parts(sites)
        parts.sort(key=len, reverse=True)
        return [{peer: newest.models([holders[peer]])[0] for peer in part} for part in parts]

    def _check_version(self, _round: int) -> None:
        assert self._version is not None
        parts = self._site_models()
        for models in parts:
            self._version.note_round(models)
        if all([self._version.is_due(list(models)) for models in parts]):  # noqa: C419  each part must judge
            self._world.stop("version")

    def _with_version(self, version: FirstVersion, quality: Quality) -> Quality:
        """Return the measurements after the sites have adopted their version."""
        learning = cast(Evaluation, self._world.learning)
        scores: dict[int, npt.NDArray[np.float64]] = {}
        for models in self._site_models():
            scores |= dict.fromkeys(models, learning.scores_of(version.model(models)[None])[0])
        adopted = scored(learning, list(scores), np.array(list(scores.values()))) if scores else Quality({})
        merged = next(iter(adopted.accuracy.values()), math.nan)
        return quality._replace(accuracy=adopted.accuracy, right=adopted.right, merged=merged)

    def save_model(self, path: Path) -> None:
        """Write the mean of the measured peers' models and moments. Offline peers count only if none is online.

        A run or swarm that starts from this file begins its learning-rate schedule again.
        """
        learning = self._world.learning
        if isinstance(learning, Evaluation):
            scenario, peers, state = self._world.scenario, self._here() or self.measured, learning.method_state
            models: Iterable[torch.Tensor] = (learning.models([peer])[0] for peer in peers)
            if self._version is not None and (parts := self._site_models()):
                models = [self._version.model(parts[0])]
            names = () if scenario.privacy.is_on else _moments(scenario)  # they have no noise
            kept = {name: state[name][peers] for name in names if name in state}
            moments = mean_moments(learning.cohort.space, [kept])
            with atomic_path(path) as part:
                part.write_bytes(learned_values(learning.cohort.space, models, moments))

    def _written(self, row: TotalsRow) -> None:
        if self.on_row is not None:
            self.on_row(row)
        target = self._world.scenario.stop.accuracy
        if target and row.accuracy_mean is not None and row.accuracy_mean >= target:
            self._world.stop("accuracy")

    def _here(self) -> list[int]:
        return self._world.protocol.measured([peer for peer in self.measured if self._world.is_online(peer)])

    def _instant(self, here: list[int]) -> Instant:
        world = self._world
        world.check_sums()
        graph = live_graph(world)
        self._graphs.add(world.queue.now, graph)
        world.waits.measure(world.queue.now, lambda peer: not graph.degree(world.names[peer]))
        return Instant(self._totals(here, connectivity(graph)), self._columns(graph))

    def _totals(self, here: list[int], graph: Connectivity) -> TotalsRow:
        world = self._world
        rounds = sorted(world.online_rounds) or [0]
        return TotalsRow(
            at_s=world.queue.now,
            round_min=rounds[0],
            round_median=rounds[len(rounds) // 2],
            round_max=rounds[-1],
            num_alive=len(world.online()),
            num_components=graph.num_components,
            largest_component=graph.largest_component,
            num_isolated=graph.num_isolated,
            loss_mean=known(world.learning.mean_loss(here) if here else math.nan),
            bytes_sent=int(np.sum(world.wire.bytes_out)),
            messages_sent=world.wire.num_messages,
            transfers_broken=world.wire.num_broken,
            node_rounds=world.counters["node_rounds"],
            gradients=_gradients(world),
            exchanges=exchanges_in(world.protocol.counters()),
        )

    def _columns(self, graph: Graph[PeerId]) -> Columns:
        world, peers = self._world, self.measured
        return {
            "peer": np.array(peers, dtype=np.int32),
            "round": np.array([world.round_of(peer) for peer in peers], dtype=np.int32),
            "alive": np.array([world.is_online(peer) for peer in peers]),
            "degree": np.array(
                [graph.degree(world.names[peer]) if world.is_online(peer) else 0 for peer in peers], dtype=np.int32
            ),
            "bytes_in": np.array([world.wire.bytes_in[peer] for peer in peers], dtype=np.int64),
            "bytes_out": np.array([world.wire.bytes_out[peer] for peer in peers], dtype=np.int64),
        }


def _gradients(world: World) -> int | None:
    return round(world.workload.gradients) if counts_work(world.scenario) else None


def live_graph(world: World) -> Graph[PeerId]:
    """Return the graph of the neighbours that are online and can reach each other."""
    adjacency: dict[PeerId, list[PeerId]] = {}
    index = world.index_of
    for peer in world.online():
        name = world.names[peer]
        around = world.directory.neighbours(peer)
        adjacency[name] = [
            other for other in around if world.is_online(index[other]) and world.wire.can_reach(peer, index[other])
        ]
    mutual = {name: [other for other in around if name in adjacency[other]] for name, around in adjacency.items()}
    graph = Graph(mutual)
    return graph if traits_of(world.scenario.protocol.name).all_members_train else _with_paths(world, graph)


def _with_paths(world: World, graph: Graph[PeerId]) -> Graph[PeerId]:
    """Join the components that can reach each other, because a sample does not follow the edges."""
    firsts = [world.index_of[component[0]] for component in graph.components()]
    pairs = (pair for part in world.wire.parts(firsts) for pair in pairwise(part))
    joining = [(world.names[one], world.names[other]) for one, other in pairs]
    return Graph.from_edges(graph.nodes, [*graph.edges, *joining]) if joining else graph


def measured_peers(peers: list[int], count: int, seed: int) -> list[int]:
    """Return the `count` peers that are measured under this seed."""
    return sorted(peers, key=lambda peer: uniform_of(seed, PURPOSE, peer))[:count]


class SimulationError(MurmurationError):
    """A run has failed. The message has the seed and the command that repeats it."""


def run_scenario(
    scenario: Scenario,
    seed: int,
    folder: Path,
    *,
    threads: int = 1,
    replay: str = "",
    on_row: OnRow | None = None,
) -> RunRecord:
    """Run `scenario` with `seed`, write the results to the new `folder`, and return the record.

    `replay` is the command that repeats this run, for the record and for errors. Raises `ConfigError` for a scenario
    that cannot run, and `SimulationError` if the simulated code raises or breaks an invariant.
    """
    with all_seeded(seed):
        return _run_seeded(scenario, seed, folder, threads, replay, on_row)


def _run_seeded(
    scenario: Scenario, seed: int, folder: Path, threads: int, replay: str, on_row: OnRow | None
) -> RunRecord:
    torch.set_num_threads(1)
    began = time.perf_counter()
    world = _build_world(scenario, seed, threads, replay)
    with RunWriter(folder) as writer:
        before = world.directory.whole
        measures = Recorder(world, writer)
        if on_row is not None:
            measures.on_row = lambda row: on_row(row, _share_done(scenario, row))
        played = time.perf_counter()
        try:
            world.play()
            measures.measure()
        except MurmurationError as error:
            raise SimulationError(f"{error}{_plug_in_place(error)}{_again(replay)}") from error
        except Exception as error:
            raise _failure(error, f"{scenario.name}, seed {seed}, at {world.queue.now:.6f} s", replay) from error
        if scenario.measure.save_model:
            measures.save_model(writer.part / "model.safetensors")
        record = _record(world, before, replay)
        wall_s = time.perf_counter() - played
        writer.finish(
            record,
            RunTiming(
                wall_s=time.perf_counter() - began,
                events_per_s=world.queue.num_played / max(wall_s, 1e-9),
                peak_rss_bytes=peak_memory_bytes(),
                machine=platform.platform(),
                slow_because=why_slow(scenario.protocol, world),
            ),
        )
    return record


def _build_world(scenario: Scenario, seed: int, threads: int, replay: str) -> World:
    try:
        return World(scenario, seed, lambda world: learning_of(world, threads), make_exchange=build_fast_protocol)
    except MurmurationError:
        raise
    except (TopologyError, AggregationError) as error:
        raise ConfigError(f"seed {seed}: {error}{_plug_in_place(error)}") from error
    except Exception as error:
        raise _failure(error, f"{scenario.name}, seed {seed}, before it began", replay) from error


def _failure(error: Exception, where: str, replay: str) -> SimulationError:
    what = f"{type(error).__name__}: {' '.join(str(error).split())}"
    if user_traceback(error, max_chars=1):
        what = describe_error(error)  # with the line in the user's file
        what += "" if user_place(error) in what else user_place(error)
    return SimulationError(f"{where}: {what}{_again(replay)}")


def _plug_in_place(error: Exception) -> str:
    return user_place(error) if plug_in_points() else ""


def _again(replay: str) -> str:
    return f"; to repeat it: {replay}" if replay else ""


def _share_done(scenario: Scenario, row: TotalsRow) -> float:
    shares = []
    if scenario.rounds.total:
        shares.append(row.round_median / scenario.rounds.total)
    if scenario.stop.time_s:
        shares.append(row.at_s / scenario.stop.time_s)
    return min(1.0, max(shares, default=0.0))


def _moments(scenario: Scenario) -> tuple[str, ...]:
    """Return the names of the optimizers' state in a start file."""
    step, after = scheduled(scenario.method.step, scenario.rounds.total), scenario.method.outer
    return moments_of(steps.build(step.name, step.params), after and outer.build(after.name, after.params))


def learning_of(world: World, threads: int) -> RoundModels:
    """Build the models of a world for its scenario, with the optimizers' state in the task's start file."""
    learning, scenario = _new_learning(world, threads), world.scenario
    if isinstance(learning, Evaluation):
        moments = start_moments(_moments(scenario), scenario.task, learning.cohort.space, len(world.names))
        learning.method_state.update(moments)
    return learning


def _new_learning(world: World, threads: int) -> RoundModels:
    scenario = world.scenario
    attack = None
    if scenario.attack.attack is not None and world.population.attackers:
        attack = attacks.build(scenario.attack.attack.name, scenario.attack.attack.params)
    cohort = cohort_of(scenario, world.population, seed=world.seed, swarm=world.swarm, threads=threads, attack=attack)
    if isinstance(world.sampler, Affinity):  # all peers know all profiles from the start
        world.sampler.profiles = dict(zip(world.names, map(profile_of, cohort.label_counts), strict=False))
    method = scenario.method
    weights = filled_weights(method.weights, graph_file(scenario), world.names)
    fitted = msgspec.structs.replace(method, algorithm=fitted_to_graph(method.algorithm, world), weights=weights)
    composition = build_method(fitted, features_of(scenario), scenario.rounds.total)
    by_events = traits_of(scenario.protocol.name).is_asynchronous
    if scenario.world.backend != "torch":
        why_not = "peers attack" if attack else _why_not_native(scenario, cohort, composition)
        if not why_not:
            return (NativeShares if by_events else NativeModels)(
                cohort,
                composition,
                swarm=world.swarm,
                seed=world.seed,
                names=world.names,
                norm_cap_factor=scenario.limits.norm_cap_factor,
            )
        if scenario.world.backend == "native" and not by_events:  # released files may have this setting
            raise ConfigError(f'world.backend = "native": {why_not}; use "auto" or "torch"')
        composition = with_native_adam(composition, cohort)
    speed_up_mixing()
    keep_freed_memory()
    if by_events:
        return _by_events(world, cohort, composition, attack)
    effects = RoundEffects(
        norm_cap_factor=scenario.limits.norm_cap_factor,
        step_counts=_step_counts(world, composition),
        overlap=overlap_of(scenario.protocol),
        noise=GaussianMechanism(scenario.privacy.clip, scenario.privacy.noise) if scenario.privacy.is_on else None,
        codec=None if method.codec is None else codecs.build(method.codec.name, method.codec.params),
        attack=attack,
        attackers=world.population.attackers,
    )
    return PlannedRounds(
        cohort,
        composition,
        effects,
        swarm=world.swarm,
        seed=world.seed,
        names=world.names,
        total_rounds=scenario.rounds.total,
        counters=world.counters,
        sites=_site_sizes(world),
        tally=world.tally,
    )


def _site_sizes(world: World) -> SiteSizes | None:
    rule = site_rule(world.scenario)
    return None if rule is None else SiteSizes(world, rule, world.online)


def _why_not_native(scenario: Scenario, cohort: Cohort, method: Method) -> str:
    """Return why a scenario's models need torch, or "" if the C code can compute them."""
    if scenario.method.codec is not None or scenario.privacy.is_on:
        return "models are encoded or hidden in noise"
    if scenario.method.site_weights != "off":
        return "sites count by their sizes"
    if method.features.hops:
        return "models are averaged by all-reduce"
    if scenario.method.mean_rounds > 1 or method.features.squares_every:
        return "a running mean is kept, or second moments are shared"
    if overlap_of(scenario.protocol):
        return "local steps go on while models travel"
    delivery = traits_of(scenario.protocol.name).delivery
    if delivery is Delivery.PAIR or (delivery is Delivery.MASS) != (type(method.algorithm) is PushSum):
        return f"the protocol is {scenario.protocol.name}"
    names = _moments(scenario)
    if (names and scenario.measure.save_model) or start_moments(names, scenario.task, cohort.space):
        return "the optimizer's state is saved or loaded"
    return why_not_native(cohort, method)


def _step_counts(world: World, method: Method) -> StepCounts | None:
    """Return the step counts, if they change from round to round."""
    if method.step_count is None:
        return None

    @cache
    def rate(round: int) -> float:
        return float(method.step.rate(torch.tensor([round]))[0])

    return StepCounts(method.step_count, len(world.names), rate, world.step_time)


def fitted_to_graph(algorithm: ComponentSpec, world: World) -> ComponentSpec:
    """Return the algorithm with the parameters that it takes from the whole graph."""
    protocol = protocols.build(world.scenario.protocol.name, world.scenario.protocol.params)
    if not isinstance(protocol, Pairs) or not asks_for_graph(algorithm, traits_in(world.scenario.method, "algorithm")):
        return algorithm
    return fit_to_world(algorithm, world, protocol.config).algorithm


def _by_events(world: World, cohort: Cohort, method: Method, attack: Attack | None) -> RoundModels:
    scenario, codec = world.scenario, world.scenario.method.codec
    build: Callable[..., PlannedEvents] = BY_EVENTS[traits_of(scenario.protocol.name).delivery]
    if attack is not None:  # a scenario has none under `pushes`
        cap = scenario.limits.norm_cap_factor
        build = partial(AttackedPairs, attack=attack, attackers=world.population.attackers, norm_cap_factor=cap)
    planned = build(
        cohort,
        method,
        swarm=world.swarm,
        seed=world.seed,
        names=world.names,
        total_rounds=scenario.rounds.total,
        codec=None if codec is None else codecs.build(codec.name, codec.params),
        sites=_site_sizes(world),
    )
    return cast(RoundModels, planned)  # the protocol uses only its `EventModels` methods


def peer_records(scenario: Scenario, population: Population, cohort: Cohort, samples: Sequence[int]) -> list[RunPeer]:
    """Return the peers as `run.json` lists them."""
    attackers, nodes = set(population.attackers), node_names(scenario)
    return [
        RunPeer(
            id=name,
            group=population.groups[i],
            samples=samples[i],
            is_byzantine=i in attackers,
            position=list(population.positions[name]) if name in population.positions else None,
            node=nodes[i] if nodes else None,
            label=population.nodes.labels[i] if population.nodes.labels else "",
            files=cohort.files_of(i),
            labels=cohort.label_counts[i] if cohort.label_counts else {},
        )
        for i, name in enumerate(population.names)
    ]


def _with_weights(world: World, peers: list[RunPeer]) -> list[RunPeer]:
    """Add each peer's share in the model."""
    rule = rule_by_rows(world.scenario)
    cap = 0.0 if rule is None else rule.sizes(peer.samples for peer in peers).cap
    counted = [min(peer.samples, cap) if cap else 1.0 for peer in peers]
    total, steps = sum(counted), world.scenario.method.gossip_steps
    found = []
    for index, peer in enumerate(peers):
        due, part = counted[index] / total, world.tally.part_of(index)
        weights = PeerWeights(
            due=due,
            got=None if part is None else due * part.value,
            left_out="" if part is None or part.left_out is None else part.left_out.value,
            rounds_without_mix=int(world.tally.unmixed[index]) // steps,
        )
        found.append(msgspec.structs.replace(peer, weights=weights))
    return found


def _in_c(world: World) -> list[str]:
    """Return which parts of the models' arithmetic ran in C."""
    if isinstance(world.learning, NativeModels):
        return ["local steps", "mixing"]
    return ["local steps"] if isinstance(cast(DeferredModels, world.learning).local_step, NativeAdam) else []


def _record(world: World, before: Graph[PeerId], replay: str) -> RunRecord:
    scenario, index, after = world.scenario, world.index_of, live_graph(world)
    samples = [world.learning.samples(peer) for peer in world.everybody()]
    learning = cast(Evaluation, world.learning)
    learning.compute()
    measure = msgspec.structs.asdict(learning.cohort.measure or scenario.measure)
    return RunRecord(
        name=scenario.name,
        scenario=recorded(scenario),
        scenario_hash=scenario_hash(scenario),
        seed=world.seed,
        versions=SoftwareVersions(
            murmuration=VERSION,
            python=platform.python_version(),
            torch=str(torch.__version__),
            numpy=np.__version__,
            backend="native" if isinstance(world.learning, NativeModels) else "torch",
            in_c=_in_c(world),
            plug_ins=describe_plug_ins(recorded(scenario)),
        ),
        peers=_with_weights(world, peer_records(scenario, world.population, learning.cohort, samples)),
        edges_before=[[index[a], index[b]] for a, b in before.edges],
        edges_after=[[index[a], index[b]] for a, b in after.edges],
        alive_after=world.online(),
        events=list(world.events),
        counters=dict(sorted(world.all_counters().items())),
        outcome=Outcome(
            reason=world.stop_reason,
            at_s=world.queue.now,
            num_node_rounds=world.counters["node_rounds"],
            num_events=world.queue.num_played,
        ),
        command=replay,
        measured_after=AFTER_MIXING,
        network="physical" if is_physical(scenario) else "overlay",
        gradients=_gradients(world),
        measured_less={key: value for key, value in measure.items() if value != getattr(scenario.measure, key)},
        has_places=bool((file := graph_file(scenario)) and file.places.on_map),
        last_round=world.progress.reached,
        waits=world.waits.shares(),
        twin=twin_name(scenario, world.seed),
    )
