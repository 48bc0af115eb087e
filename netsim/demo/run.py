"""The steps that all demos share.

plan ─▶ start the daemons and the training alone ─▶ poll (kill one, restart it) ─▶ stop
"""

import contextlib
import dataclasses
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen

from msgspec.structs import replace
from rich.console import Console

from netsim.demo.alone import training_alone
from netsim.demo.kill_one import KillOne
from netsim.demo.results import POLL_S, Display, say
from netsim.local_swarm import LocalDaemon, LocalSwarm, SwarmError, ends_all_on_second_interrupt
from peer.config.swarm_file import MembershipSettings, SwarmFile
from peer.config.template import swarm_toml
from peer.errors import ConfigError
from peer.planning.checks import min_members
from peer.planning.plan import SwarmPlan, SwarmRequest, plan_swarm
from peer.status.device import Status
from peer.status.waiting import Wait
from peer.system.atomic import atomic_write
from topology.registry import ComponentSpec

MAX_FAILURES = 3  # of a trainer in a row
MARKER = ".murmuration-demo"  # a folder without it is not ours to empty


@dataclass(frozen=True, kw_only=True)
class DemoOptions:
    """The options of all demos."""

    out: Path = Path("demo-output")
    num_devices: int = 3
    rounds: int | None = None  # None: the demo decides
    seed: int = 1
    method: str = ""  # a recipe; empty: the default of `swarm new`
    attack: ComponentSpec | None = None
    kill_one: bool = False

    def num_honest(self, num_devices: int) -> int:
        """Return the number of devices that do not attack. The last quarter attacks, and at least one device."""
        return num_devices if self.attack is None else num_devices - max(1, num_devices // 4)


def plan_demo(request: SwarmRequest, seed: int, *, tries: bool = True) -> SwarmPlan:
    """Return what `swarm new -y` chooses, for a swarm that never rests. Raises `ConfigError`."""
    plan = plan_swarm(request, tries=tries)
    check_members(plan, request, "leave out any --by, and use")
    swarm = replace(plan.swarm, seed=seed, rounds=replace(plan.swarm.rounds, patience=0))
    return dataclasses.replace(plan, swarm=swarm)


def check_members(plan: SwarmPlan, request: SwarmRequest, advice: str = "use") -> None:
    """Raise `ConfigError` if the method needs more devices than the demo starts."""
    least = min_members(plan.swarm.method)
    if request.start_members and request.start_members < least:
        cause = f"--method {request.method}" if request.method else "the mixing rule"
        raise ConfigError(f"{cause} mixes no models among {request.start_members} devices; {advice} --peers {least}")


def with_versions(plan: SwarmPlan) -> SwarmPlan:
    """Return the plan of an open swarm with versions, unless its method has no common model."""
    plan = plan.founded_by("the first daemon", SwarmRequest(name=plan.swarm.name))  # `LocalSwarm` fills in its peer id
    return dataclasses.replace(plan, swarm=replace(plan.swarm, membership=MembershipSettings()))


def show_notes(plan: SwarmPlan, console: Console) -> None:
    """Print the planner's notes."""
    for note in plan.notes:
        say(console, f"Note: {note}")


class DemoRun:
    """The daemons of a demo, which the user knows by `names`, and the same devices alone."""

    def __init__(self, swarm: LocalSwarm, names: Sequence[str], options: DemoOptions, console: Console) -> None:
        self.swarm = swarm
        self.names = names
        self.honest = swarm.daemons[: options.num_honest(len(names))]
        victim = self.honest[-1]
        self.kill_one = KillOne(victim, names[victim.index], swarm.swarm.rounds.total)
        self.display = Display(console)
        self.alone_log = options.out / "alone.log"
        self._options = options
        self._console = console
        self._alone: Popen[bytes] | None = None
        if options.attack is not None:
            swarm.make_attacker(range(len(self.honest), len(names)), options.attack)

    @contextlib.contextmanager
    def started(self, alone: SwarmFile | None = None, test: str = "") -> Iterator[str]:
        """Run all processes, and yield the bootstrap address. `alone` are the settings of any devices alone."""
        trainers: contextlib.AbstractContextManager[Popen[bytes] | None] = contextlib.nullcontext()
        if alone is not None:
            settings = self._options.out / "alone.toml"
            atomic_write(settings, swarm_toml(alone).encode())
            trainers = training_alone(settings, test, [daemon.folder for daemon in self.honest], self.alone_log)
        with ends_all_on_second_interrupt() as ended, self.swarm, trainers as self._alone:
            ended.append(self.swarm)
            yield self.swarm.start_together()

    def polls(self) -> Iterator[list[Status | None]]:
        """Yield the status of all daemons without end. Raises `SwarmError` if a process cannot go on."""
        while True:
            with ThreadPoolExecutor(len(self.names)) as pool:
                statuses = list(pool.map(LocalDaemon.status, self.swarm.daemons))
            if self._options.kill_one:
                self.kill_one.advance(statuses, self._console)
            yield statuses
            for daemon, name, status in zip(self.swarm.daemons, self.names, statuses, strict=True):
                if not self.kill_one.is_down(daemon):
                    raise_if_stuck(daemon, name, status)
            self.check_alone(waits=False)
            time.sleep(POLL_S)

    def check_alone(self, *, waits: bool) -> None:
        """Raise `SwarmError` if the training alone has failed. With `waits`, wait for its end first."""
        if self._alone is None:
            return
        exit_code = self._alone.wait() if waits else self._alone.poll()
        if exit_code:
            raise SwarmError(f"training alone failed; see {self.alone_log}")


def raise_if_stuck(daemon: LocalDaemon, name: str, status: Status | None) -> None:
    """Raise `SwarmError` if waiting cannot help this device."""
    if not daemon.is_running:
        raise SwarmError(f"the daemon of {name} ended; its log ends with:\n{daemon.log_tail()}")
    if status is None:
        return
    if status.wait_reason == Wait.CORRECTION:
        raise SwarmError(f"{name} needs {status.waiting_for}")
    if status.trainer.failures >= MAX_FAILURES:
        raise SwarmError(f"{name} cannot train: {status.trainer.last_error}")
    if blocking := next((notice for notice in status.notices if notice.is_blocking), None):
        raise SwarmError(f"{name} is stuck. {blocking.says} See {daemon.log_path}")
