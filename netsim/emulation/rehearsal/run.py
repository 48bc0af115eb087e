"""One run of a rehearsal.

start the sites ─▶ the first step starts the clock ─▶ events ─▶ all scripts and daemons rest ─▶ stop and export
"""

import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from netsim.demo.outcome import VERSION_LIMIT_S
from netsim.demo.script import EXPORT, PROGRESS_BYTES, export_quietly
from netsim.emulation.backends import Backend
from netsim.emulation.population import make_folders
from netsim.emulation.rehearsal.hold import Hold
from netsim.emulation.rehearsal.last_models import LastModels
from netsim.emulation.rehearsal.plans import RunPlan
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.progress import EVERY_STEP, RETURNS, ProgressTimeline, time_of
from netsim.emulation.rehearsal.results import RunResult
from netsim.emulation.rehearsal.site import RehearsedSite
from netsim.emulation.rehearsal.stage import ScriptWorld
from netsim.emulation.rehearsal.waits import ShortWaits
from netsim.emulation.stage import LivePeer, stop_all
from netsim.local_swarm import SwarmError
from netsim.scenario.scenario_file import ScheduledEvent
from netsim.standstill import waits_for_site
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.schedule import EventSchedule
from peer.cli.swarm.versions import write_version_report
from peer.config.features import waits_for_sites
from peer.core.run.needs import MAX_SITES
from peer.errors import ConfigError, MurmurationError
from peer.status.waiting import Wait

POLL_S = 0.25
LOGS, VERSION_REPORT = "daemons", "version.html"
KEPT = ("daemon.log", "peer.toml", "swarm.toml")


class Rehearsal:
    """Runs `plan` on `backend`, with the devices' folders in `home`. `lengths` are the sites' undisturbed epochs."""

    def __init__(
        self, plan: RunPlan, population: ScriptPopulation, backend: Backend, home: Path, lengths: Sequence[float]
    ) -> None:
        folders = make_folders(population, home)
        self.sites = [_site(population, backend, peer, folder) for peer, folder in enumerate(folders)]
        self.queue = EventQueue()
        self.stage = ScriptWorld(population, [site.device for site in self.sites], backend, self.queue)
        self._plan = plan
        self._schedule = EventSchedule(
            plan.scenario, plan.seed, self.stage, self.queue, names=population.names, churns=population.roles.churns
        )
        if not (num_first := self._schedule.plan_arrivals()):
            raise ConfigError("no site is online at the start; keep one out of `join` and `churn`")
        population.fill(folders, num_first)
        self._timeline = ProgressTimeline(plan.sites, [site.progress for site in self.sites], lengths)
        self._waits = ShortWaits(self.sites, self.stage, self._timeline)
        self._needs_sites = waits_for_sites(population.swarm_file(num_first)) and len(self.sites) <= MAX_SITES
        self._hold = Hold(self.sites, self.stage)
        self._last_models = LastModels(self.sites)
        self._began_s: float | None = None
        self._last_change: tuple[object, float] = None, time.monotonic()

    @property
    def failed_site(self) -> RehearsedSite | None:
        return next((site for site in self.sites if site.script.failure), None)

    def play(self, watch: Callable[[Rehearsal], None]) -> None:
        """Run until the end, and call `watch` after each poll. Raises `SwarmError` if the run cannot go on."""
        self.queue.run(0.0)
        self.stage.live_graph.settle()
        with ThreadPoolExecutor(len(self.sites)) as pool:
            while True:
                for site in self.sites:
                    site.device.start_if_free()  # in this thread, because a daemon dies with the one that started it
                list(pool.map(RehearsedSite.look, self.sites))
                self._check_sites()
                self._advance()
                self._last_models.update()
                watch(self)
                if self._is_over():
                    return
                self._check_progress()
                time.sleep(POLL_S)

    def kill_all(self) -> None:
        for site in self.sites:
            site.device.kill()

    def conclude(self, folder: Path, failure: str = "") -> RunResult:
        """Stop the sites, and write their logs to the new `folder`. Export the model, unless there is a `failure`."""
        exporter = None if failure else next(site for site in self.sites if site.is_online)
        result = self._result(folder, exporter, failure)
        self._last_models.end_waits()
        stop_all([site.device for site in self.sites])
        result = replace(result, sites=self._last_models.added_to(result.sites))
        for site in self.sites:
            kept = folder / LOGS / site.name
            kept.mkdir(parents=True)
            for path in filter(Path.exists, map(site.device.daemon.folder.joinpath, KEPT)):
                shutil.copy(path, kept)
        if exporter is None:
            return result
        try:
            export_quietly(exporter.device.daemon.folder, folder / EXPORT)
            if exporter.version is not None:
                write_version_report(exporter.device.daemon.folder, None, folder / VERSION_REPORT)
        except MurmurationError as error:
            return replace(result, exported_by="", version=None, failure=f"the export has failed: {error}")
        return result

    def _advance(self) -> None:
        """Apply the events that are due, and give each script its next cue."""
        if not any(site.progress.last for site in self.sites):
            return
        if self._began_s is None:
            self._began_s = time.monotonic()
            self._plan_events()
        now_s = time.monotonic() - self._began_s
        self.queue.at(now_s, self._fire, now_s)
        self.queue.run(now_s)
        self._waits.update(now_s, awaits_return=self._awaits_planned_return or self._schedule.awaits_session)
        self._hold.update(now_s)
        for peer, site in enumerate(self.sites):
            site.sample(now_s)
            if site.device.is_wanted:  # a site that is leaving stays at its event
                cue = EVERY_STEP if self._hold.is_on else self._timeline.cue_of(peer)
                site.progress.give(replace(cue, slowdown=self.stage.slowdown_of(peer)))

    def _plan_events(self) -> None:
        self.stage.live_graph.cut_paths()
        for entry, action in self._schedule.actions():
            if entry.at_s is None:
                self._timeline.add(entry, action)
            else:
                self.queue.at(entry.at_s, action)

    def _fire(self, now_s: float) -> None:
        """Apply the events that the scripts have reached. The end of an outage holds them, unless they wait."""
        while True:
            self.stage.note_outages([site.name for site in self.sites if not site.is_ready])
            before = self.stage.faults()
            if (entry := self._timeline.fire_next()) is None:
                return
            is_awaited = entry.event.name == "return" and self._needs_sites and not self._waits.result.has_expired
            if before - self.stage.faults() and not is_awaited:
                self._hold.begin(now_s)

    def _is_over(self) -> bool:
        online = [site for site in self.sites if site.is_online]
        if not online or self._hold.is_on or not all(site.rests for site in online):
            return False
        if self._awaits_planned_return:  # it may change the version
            return False
        return all(self._agrees_with_its_side(site) for site in online)

    @property
    def _awaits_planned_return(self) -> bool:
        """Whether an outage lasts, and an event at a later second may end it."""
        returns = [entry for entry in self._plan.scenario.timeline if entry.event.name in (*RETURNS, "join")]
        planned_s = [self.stage.last_planned_s, *(entry.at_s or 0.0 for entry in returns)]
        return self.stage.is_disturbed and self.queue.now < max(planned_s)

    def _agrees_with_its_side(self, site: RehearsedSite) -> bool:
        side = [self.sites[device.index] for device in self.stage.reached_from(site.device.index)]
        return len({other.version and other.version.hash for other in side}) == 1

    def _check_sites(self) -> None:
        if (site := self.failed_site) is not None:
            raise SwarmError(f"site {site.name} has failed: {site.script.failure.removesuffix('.')}")
        for site in self.sites:
            if (status := site.device.status) is None:
                continue
            if status.wait_reason == Wait.CORRECTION:
                raise SwarmError(f"site {site.name} needs {status.waiting_for}")
            if blocking := next((notice for notice in status.notices if notice.is_blocking), None):
                raise SwarmError(f"site {site.name} is stuck: {blocking.says.removesuffix('.')}")

    def _check_progress(self) -> None:
        """The daemons notice a script that hangs, and give its last lines any time."""
        now_s, statuses = time.monotonic(), [site.device.status for site in self.sites if site.is_online]
        awaits_churn = not statuses and self._plan.scenario.churn is not None and len(self.queue) > 0
        is_waiting = self._awaits_planned_return or awaits_churn
        if not statuses and not is_waiting:
            raise SwarmError("no site is online, and no event brings one back")
        known = [status for status in statuses if status is not None]
        state = [(status.round, status.bytes_in // PROGRESS_BYTES) for status in known]
        is_working = any(status.trainer.state in ("starting", "busy") for status in known)
        busy = [site for site in self.sites if not (site.rests or self._last_models.is_waiting(site))]
        runs_last_lines = any(site.progress.has_ended and site.version for site in busy)
        is_waiting |= any(status.wait_reason == Wait.LOST_SITES for status in known)  # that wait has its own limit
        is_waiting |= self._schedule.awaits_session and any(map(waits_for_site, known))
        if state != self._last_change[0] or is_working or runs_last_lines or is_waiting:
            self._last_change = state, now_s
        elif now_s > self._last_change[1] + VERSION_LIMIT_S:
            waits = sorted(
                {f"; {status.name} waits for {status.waiting_for}" for status in known if status.waiting_for}
            )
            raise SwarmError(f"no progress for {VERSION_LIMIT_S:.0f} s{''.join(waits)}")

    def _result(self, folder: Path, exporter: RehearsedSite | None, failure: str) -> RunResult:
        version, failed = exporter.version if exporter else None, self.failed_site
        furthest = max(site.progress.epochs for site in self.sites)
        timed = [entry for entry in self._plan.scenario.timeline if (entry.at_s or 0.0) > self.queue.now]
        missed = [] if failure else [_too_late(entry) for entry in (*self._timeline.waiting, *timed)]
        return RunResult(
            variant=self._plan.variant,
            seed=self._plan.seed,
            folder=folder.name,
            seconds=round(self.queue.now, 1),
            metric=max(site.metric for site in self.sites),
            sites=tuple(site.result(version, furthest) for site in self.sites),
            outages=tuple(self.stage.outages),
            waits=self._waits.result,
            version=version,
            exported_by=exporter.name if exporter else "",
            warnings=(*self._hold.warnings, *missed),
            failure=failure,
            last_lines=tuple(failed.script.last_lines) if failed else (),
        )


def _site(population: ScriptPopulation, backend: Backend, peer: int, folder: Path) -> RehearsedSite:
    daemon = backend.daemon(peer, folder, population.identities[peer].peer_id)
    script = population.script_of(peer)
    daemon.script, daemon.default_environment = script.command, dict(script.environment)
    return RehearsedSite(population.sites[peer], LivePeer(daemon))


def _too_late(entry: ScheduledEvent) -> str:
    return f"The event {entry.event.name} did not happen, because the run ended before {time_of(entry)}."
