"""One run of a scenario with real daemons, from their first start to the folder of results."""

import os
import platform
import resource
import shutil
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import cast

import numpy as np
import torch
from msgspec.structs import replace

from netsim.emulation.backends import (
    LIVE_WORLDS,
    Backend,
    ContainerBackend,
)
from netsim.emulation.measures import LiveRecorder, StoredModels
from netsim.emulation.population import SAMPLES, WIRING, LivePopulation, copy_task_files, make_folders
from netsim.emulation.stage import EmulatedWorld, LivePeer, stop_all
from netsim.local_swarm import SwarmError, ends_all_on_second_interrupt
from netsim.results.run_folder import (
    AFTER_MIXING,
    LiveRecord,
    Outcome,
    RunRecord,
    RunTiming,
    RunWriter,
    SoftwareVersions,
)
from netsim.scenario.network import is_physical
from netsim.scenario.reading import recorded, scenario_hash
from netsim.scenario.scenario_file import Scenario
from netsim.scenario.user_code import describe_plug_ins
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.cohorts.build import cohort_of
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.run import peer_records
from netsim.virtual.schedule import EventSchedule
from peer.config.protocols import traits_of
from peer.config.swarm_file import swarm_id
from peer.config.template import swarm_toml
from peer.release import VERSION
from peer.system.platforms import peak_memory_bytes


def fill_folders(population: LivePopulation, folders: Sequence[Path], num_first: int) -> Cohort:
    """Write each device's swarm file, task files and sample list. Return the cohort that evaluates models.

    `num_first` daemons begin together.
    """
    scenario = replace(population.scenario, measure=replace(population.scenario.measure, adaptive=False))
    swarm = population.swarm_file(num_first)
    cohort = cohort_of(scenario, population.roles, seed=population.seed, swarm=swarm_id(swarm))
    for peer, folder in enumerate(folders):
        (folder / "swarm.toml").write_text(swarm_toml(swarm))
        copy_task_files(scenario.task, folder)
        path, numbers = cohort.listed(peer)
        population.data_paths[peer] = path
        (folder / SAMPLES).write_text("".join(f"{number}\n" for number in numbers.tolist()))
    return cohort


POLL_S = 0.4
START_S = 300.0
"""Time for all initial daemons to find each other."""
STALL_S = 180.0
"""The run ends if no peer begins a new round for this long."""
MAX_FAILURES = 2
"""The run ends if a trainer fails so often in a row before the beginning."""
PLUG_IN_REMEDY = (
    "Containers see a plug-in's package and this Python's libraries, but no other file. Move the files that it reads"
    " into its package, or use --in namespaces."
)
LOGS = "daemons"

Watcher = Callable[["Emulation"], None]


class Emulation:
    """One run. `play` runs it and writes the results to `folder`, which must not exist.

    `watch(emulation)` is called after each poll of the daemons. Their folders are temporary, to keep socket paths
    short. Their logs and settings are copied into the results. With `keeps`, containers keep running after the end, and
    `kept` explains how to inspect them.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        kind: str,
        folder: Path,
        *,
        replay: str,
        watch: Watcher,
        keeps: bool = False,
        twin: str = "",
        num_first: int = 0,
    ) -> None:
        self.population = LivePopulation(scenario, seed)
        self._is_sampled = not traits_of(scenario.protocol.name).all_members_train
        self.devices: list[LivePeer] = []
        self.queue = EventQueue()
        self.reason = ""
        self.note = ""
        """The text of the latest event, while it lasts."""
        self.now_s: float | None = None
        """The scenario's clock at the last poll. None: the first daemons are starting."""
        self.died: list[str] = []
        """The last log lines of each daemon that ended unexpectedly."""
        self.kept = ""
        self.num_first = num_first
        """The daemons that begin together. A twin gets the number of its run, because the swarm's id depends on it."""
        self._twin = twin
        self._keeps = keeps
        self._scenario = scenario
        self._hash = scenario_hash(scenario)  # of the code that the daemons begin with
        self._kind = kind
        self._folder = folder
        self._replay = replay
        self._watch = watch
        self._reached = 0
        self._at_round: list[tuple[int, Callable[[], None]]] = []
        self._progress = (0, 0.0)  # the sum of all rounds, and when it grew last
        self._late_rounds: list[tuple[int, int]] = []  # daemons train on between two polls
        self._event_delay_s = 0.0
        self._loads: list[float] = []
        self._training_s: dict[int, dict[int, float]] = {}  # by peer and round

    def _slowdown(self) -> float | None:
        """The factor by which a round's local steps have taken longer than `world.step_s` plans, if known."""
        method = self._scenario.method
        if method.step_count is not None or not self._training_s:
            return None
        factors = []
        for peer, times in self._training_s.items():
            steps = method.local_steps or method.local_epochs * -(-self._peers[peer].samples // method.batch_size)
            if planned_s := steps * self.population.step_s_of(peer):
                factors.append(statistics.median(times.values()) / planned_s)
        may_grow = method.max_growth and not method.local_steps and self._scenario.topology.method_graph.name == "hops"
        choose = min if may_grow else max  # in hops, all but the slowest may take more steps
        return round(choose(factors), 2) if factors else None

    def kill_all(self) -> None:
        for device in self.devices:
            device.kill()

    def play(self) -> RunRecord:
        """Run to the end. An interrupt or error ends the run early, and is raised again after the results are written.

        Raises `SwarmError` if the daemons do not start.
        """
        torch.set_num_threads(1)
        began, started = time.monotonic(), datetime.now(UTC)
        with ExitStack() as stack:
            running = stack.enter_context(ends_all_on_second_interrupt())
            home = Path(tempfile.mkdtemp(prefix="murmuration-"))
            stack.callback(self._remove, home)
            writer = stack.enter_context(RunWriter(self._folder))
            backend = stack.enter_context(LIVE_WORLDS[self._kind].backend(self.population, home))
            running.append(self)
            stack.callback(self.kill_all)
            stage = self._stage(home, backend)
            stack.callback(stage.close)
            measures = self._measures(stage, writer)
            interrupt = self._run(stage, measures)
            record = self._record(stage, measures, started)
            self._keep_logs(writer.part / LOGS)
            writer.finish(record, _timing(time.monotonic() - began))
            if self._keeps:
                self.kept = cast(ContainerBackend, backend).keep()
        if interrupt is not None:
            raise interrupt
        return record

    def _remove(self, home: Path) -> None:
        if not self.kept:
            shutil.rmtree(home, ignore_errors=True)

    def _stage(self, home: Path, backend: Backend) -> EmulatedWorld:
        """Make the folders of all daemons, and schedule their arrivals."""
        population = self.population
        for peer, folder in enumerate(make_folders(population, home)):
            self.devices.append(LivePeer(backend.daemon(peer, folder, population.identities[peer].peer_id)))
        stage = EmulatedWorld(population, self.devices, backend, self.queue)
        names, churns = population.names, population.roles.churns
        self._schedule = EventSchedule(self._scenario, population.seed, stage, self.queue, names=names, churns=churns)
        num_first = self._schedule.plan_arrivals()
        self.num_first = self.num_first or num_first
        stage.attack(is_on=self._scenario.attacks_at_once)
        return stage

    def _measures(self, stage: EmulatedWorld, writer: RunWriter) -> LiveRecorder:
        """Complete the folders of all daemons, and load the evaluator."""
        population = self.population
        cohort = fill_folders(population, [device.daemon.folder for device in self.devices], self.num_first)
        samples = [cohort.num_samples(device.index) for device in self.devices]
        self._peers = peer_records(self._scenario, population.roles, cohort, samples)
        ids = [identity.peer_id for identity in population.identities]
        models = StoredModels(self._scenario, cohort, [device.models for device in self.devices], ids)
        return LiveRecorder(population, self.devices, stage.live_graph, models, writer)

    def _run(self, stage: EmulatedWorld, measures: LiveRecorder) -> BaseException | None:
        """Run until the end and measure the final checkpoints. Return the interrupt or error, if there was one."""
        interrupt: BaseException | None = None
        with ThreadPoolExecutor(max_workers=min(16, len(self.devices))) as pool:
            self.queue.run(0.0)
            stage.live_graph.settle()
            held = self._wait_until_begun(stage, pool)
            stage.live_graph.cut_paths()
            stage.has_begun = True
            began = time.monotonic()
            self._schedule.plan_events(self._when_round)
            try:
                try:
                    measures.measure(0.0)  # trainers wait for this, or their events would come late
                finally:
                    for device in held:
                        device.signal_trainer(signal.SIGCONT)
                began = time.monotonic()
                while not self.reason:
                    self._poll(stage, pool)
                    self._step(stage, measures, time.monotonic() - began)
                    time.sleep(POLL_S)
            except KeyboardInterrupt as error:
                interrupt, self.reason = error, "interrupt"
            except Exception as error:
                interrupt, self.reason = error, "error"
        self.queue.now = time.monotonic() - began
        try:
            stop_all(self.devices)
            measures.finish(self.queue.now)
        except Exception as error:  # the earlier measurements are still worth saving
            interrupt, self.reason = interrupt or error, "error"
        return interrupt

    def _wait_until_begun(self, stage: EmulatedWorld, pool: ThreadPoolExecutor) -> list[LivePeer]:
        """Wait until all initial peers have begun. Return those whose trainers were stopped in their first step."""
        deadline = time.monotonic() + START_S
        first = [device for device in self.devices if device.is_wanted]
        held = [] if self._is_sampled else first  # in MoDeST only a sample trains
        while not all(device.has_begun for device in first):
            self._poll(stage, pool)
            for device in held:
                if device.has_begun:
                    device.signal_trainer(signal.SIGSTOP)
            self._watch(self)
            if why := self._why_not_up(first, deadline):
                raise SwarmError(f"the daemons did not come up: {why}")
            time.sleep(POLL_S)
        return held

    def _why_not_up(self, first: Sequence[LivePeer], deadline: float) -> str:
        """Return why the initial daemons cannot begin, or an empty string while they still may."""
        trainers = [device.status.trainer for device in first if device.status is not None]
        errors = [*self.died, *(one.last_error for one in trainers if one.failures >= MAX_FAILURES)]
        if errors:
            has_plug_ins = self._kind == "compose" and bool(self.population.plug_ins)
            return errors[0] + (f"\n{PLUG_IN_REMEDY}" if has_plug_ins else "")
        return f"they do not know each other after {START_S:g} s" if time.monotonic() > deadline else ""

    def _step(self, stage: EmulatedWorld, measures: LiveRecorder, now_s: float) -> None:
        """After a poll, fire due events, measure if due, and check for the end."""
        self.now_s = now_s
        stage.note_returns(now_s)
        self._event_delay_s = max(self._event_delay_s, now_s - self.queue.next_at()[0])
        self.queue.at(now_s, self._notice_rounds)
        self.queue.run(now_s)
        measures.look(now_s, self._reached)
        self.note = stage.current_event(now_s)
        self.reason = self._over(now_s, measures.last_accuracy or 0.0)
        self._watch(self)

    def _poll(self, stage: EmulatedWorld, pool: ThreadPoolExecutor) -> None:
        self._loads.append(os.getloadavg()[0])
        for device in self.devices:
            device.start_if_free()  # in this thread, because a daemon dies with the thread that started it
        list(pool.map(LivePeer.look, self.devices))
        for device in self.devices:
            if device.status and device.status.round_time and device.round > 1 and device.index not in stage.slowed:
                self._training_s.setdefault(device.index, {})[device.round] = device.status.round_time.training_s
            if device.has_died:
                self.died.append(device.daemon.log_tail())
                stage.died(device)

    def _when_round(self, round: int, action: Callable[[], None]) -> None:
        self._at_round.append((round, action))
        self._at_round.sort(key=lambda entry: entry[0])

    def _notice_rounds(self) -> None:
        """Update the round that most online peers have begun, and fire the events that wait for it."""
        rounds = sorted((device.round for device in self.devices if device.is_online), reverse=True)
        if rounds:
            is_common = self._is_sampled  # all peers count as being in the newest round
            self._reached = max(self._reached, rounds[0 if is_common else len(rounds) // 2])
        while self._at_round and self._at_round[0][0] <= self._reached:
            planned, action = self._at_round.pop(0)
            if planned < self._reached:
                self._late_rounds.append((planned, self._reached))
            action()

    def _over(self, now_s: float, accuracy: float) -> str:
        """Return the reason why the run is over, or an empty string."""
        stop, total = self._scenario.stop, self._scenario.rounds.total
        online = [device for device in self.devices if device.is_wanted]
        if online and all(device.is_done for device in online):
            return "rounds"
        if self._is_sampled and 0 < total <= self._reached:
            return "rounds"
        versions = [device.status and device.status.version for device in online]
        if online and all(one and (one.current or one.provisional) and one.state != "fetching" for one in versions):
            return "version"
        if stop.time_s and now_s >= stop.time_s:
            return "time"
        if stop.accuracy and accuracy >= stop.accuracy:
            return "accuracy"
        if not online and not len(self.queue):
            return "nothing left to happen"
        sum_of_rounds = sum(device.round for device in self.devices)
        if sum_of_rounds > self._progress[0] or len(self.queue):
            self._progress = sum_of_rounds, now_s
        return "no progress" if now_s > self._progress[1] + STALL_S else ""

    def _record(self, stage: EmulatedWorld, measures: LiveRecorder, started: datetime) -> RunRecord:
        scenario, population = self._scenario, self.population
        roles, index = population.roles, {name: i for i, name in enumerate(population.names)}
        counters = sum((device.counts for device in self.devices), stage.counters)
        if roles.has_nats:
            counters.update(measures.paths())
        if self._late_rounds:
            counters["events_late"] = len(self._late_rounds)

        return RunRecord(
            name=scenario.name,
            scenario=recorded(scenario),
            scenario_hash=self._hash,
            seed=population.seed,
            versions=SoftwareVersions(
                murmuration=VERSION,
                python=platform.python_version(),
                torch=str(torch.__version__),
                numpy=np.__version__,
                plug_ins=describe_plug_ins(recorded(scenario)),
            ),
            peers=self._peers,
            edges_before=[[index[a], index[b]] for a, b in population.whole.edges],
            edges_after=[[index[a], index[b]] for a, b in measures.graph().edges],
            alive_after=[device.index for device in self.devices if device.is_online],
            events=list(stage.events),
            counters=dict(sorted(counters.items())),
            outcome=Outcome(
                reason=self.reason,
                at_s=round(self.queue.now, 3),
                num_node_rounds=sum(device.round for device in self.devices),
                num_events=len(stage.events),
            ),
            command=self._replay,
            measured_after=AFTER_MIXING,
            twin=self._twin,
            network="physical" if is_physical(scenario) else "overlay",
            live=LiveRecord(
                world=self._kind,
                began=started.isoformat(timespec="seconds"),
                machine=platform.platform(),
                cores=os.cpu_count() or 1,
                load_mean=round(sum(self._loads) / len(self._loads), 1),
                load_max=round(max(self._loads), 1),
                libp2p=version("libp2p"),
                peer_ids=[identity.peer_id for identity in population.identities],
                returns=list(stage.returns),
                slowdown=self._slowdown(),
                late_rounds=list(self._late_rounds),
                event_delay_s=round(self._event_delay_s, 3),
            ),
        )

    def _keep_logs(self, folder: Path) -> None:
        for device in self.devices:
            kept = folder / device.daemon.folder.name
            kept.mkdir(parents=True)
            for name in ("daemon.log", "peer.toml", "swarm.toml", SAMPLES, WIRING):
                if (path := device.daemon.folder / name).exists():
                    shutil.copy(path, kept / name)


def _timing(wall_s: float) -> RunTiming:
    peak_bytes = max(peak_memory_bytes(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return RunTiming(wall_s=wall_s, events_per_s=0.0, peak_rss_bytes=peak_bytes, machine=platform.platform())
