"""The events of a timeline, applied to real daemons: a crash is SIGKILL, a departure SIGTERM, an arrival a start.

Events choose their victims by the plan, and not by the real start times. So they hit the same peers as in a simulation.
"""

import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from netsim.emulation.backends import Backend
from netsim.emulation.graphs import LiveGraph
from netsim.emulation.population import ATTACKING, SAMPLES, LivePopulation
from netsim.local_swarm import LocalDaemon, SwarmError
from netsim.namespaces.plan import PUBLIC
from netsim.results.run_folder import EventRecord, LiveReturn
from netsim.virtual.event_queue import EventQueue
from peer.config.template import peer_toml
from peer.status.device import Status
from peer.status.waiting import Wait
from topology.registry import ComponentSpec

PERIOD_S = 0.2
"""Period of the CPU throttle: much longer than a process switch, much shorter than a round."""

Signalled = Callable[[signal.Signals], None]
"""Sends a signal to one process, on this machine or in a container."""


class CpuThrottle:
    """Slows trainers down by stopping them for a part of each period. Its thread starts on first use.

    `trainer_of(peer)` returns the peer's trainer, or None.
    """

    def __init__(self, trainer_of: Callable[[int], Signalled | None]) -> None:
        self._trainer_of = trainer_of
        self._share: dict[int, float] = {}
        self._is_over = threading.Event()
        self._thread: threading.Thread | None = None

    def set(self, peer: int, factor: float) -> None:
        """Let the peer's trainer run for 1 / `factor` of the time. 1 removes the throttle."""
        if factor > 1.0:
            self._share = {**self._share, peer: 1.0 / factor}
        else:
            self._share = {other: share for other, share in self._share.items() if other != peer}
        if self._share and self._thread is None:
            self._thread = threading.Thread(target=self._work, name="cpu-throttle", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Resume all trainers and end the thread."""
        self._is_over.set()
        if self._thread is not None:
            self._thread.join()

    def _work(self) -> None:
        while not self._is_over.is_set():
            began = time.monotonic()
            stopped = []
            for peer, share in sorted(self._share.items(), key=lambda entry: entry[1]):
                self._is_over.wait(max(0.0, began + share * PERIOD_S - time.monotonic()))
                if (trainer := self._trainer_of(peer)) is not None:
                    stopped.append(trainer)
                    trainer(signal.SIGSTOP)
            self._is_over.wait(max(0.0, began + PERIOD_S - time.monotonic()))
            for trainer in stopped:
                trainer(signal.SIGCONT)


GOODBYE_S = 20.0
"""Time for a daemon to save and end, if the run is over or its peer has returned already."""


class LivePeer:
    """One peer's daemon, across restarts. It `is_wanted` between `start` and `stop`, and should be running then.

    It `is_online` from when it takes part until `stop`. That is later than planned, because a start takes seconds.
    """

    def __init__(self, daemon: LocalDaemon) -> None:
        self.daemon = daemon
        self.index = daemon.index
        self.status: Status | None = None
        """The latest status since the daemon's last start."""
        self.round = 0
        """The peer's current round, or its last one while it is offline."""
        self.is_wanted = False
        self.is_online = False
        self.is_frozen = False
        self._earlier: Counter[str] = Counter()
        self._start_by: float | None = None  # set while the previous daemon is still ending

    def start(self) -> None:
        """Start the daemon. If the previous one is still saving, `start_if_free` starts it."""
        self.is_wanted, self.status, self._start_by = True, None, time.monotonic() + GOODBYE_S
        self.start_if_free()

    def start_if_free(self) -> None:
        """Do a start that waits for the previous daemon. Kill that daemon if its goodbye takes too long."""
        if self._start_by is None or self.is_frozen:
            return
        if time.monotonic() > self._start_by:
            self.kill()
        if not self.daemon.is_running:
            self._start_by = None
            self.daemon.start()

    def stop(self) -> None:
        """Record that the daemon is about to end or has ended, and keep its counts."""
        self.is_wanted = self.is_online = self.is_frozen = False
        self._earlier, self.status, self._start_by = self.counts, None, None

    def look(self) -> None:
        """Poll the daemon's status, unless it is frozen and would not answer."""
        if self._is_started and not self.is_frozen and (status := self.daemon.status()) is not None:
            self.status = status
            self.round = max(self.round, status.round)
            self.is_online |= self.has_begun

    @property
    def _is_started(self) -> bool:
        return self.is_wanted and self._start_by is None

    @property
    def has_died(self) -> bool:
        return self._is_started and not self.daemon.is_running

    @property
    def has_begun(self) -> bool:
        """Whether the peer trains, or is ready to train when its turn comes."""
        status = self.status
        if status is None or status.state in ("starting", "stopping"):
            return False
        return status.wait_reason not in (Wait.MEMBERS, Wait.TRAINER_RESTART)

    @property
    def is_done(self) -> bool:
        return self.status is not None and self.status.state == "done"

    @property
    def counts(self) -> Counter[str]:
        """The daemon's event and byte counts, summed over all its starts."""
        status = self.status
        if status is None:
            return self._earlier
        now = Counter(status.events)
        now.update(bytes_in=status.bytes_in, bytes_out=status.bytes_out)
        return self._earlier + now

    @property
    def models(self) -> Path:
        """The folder of the trainer's checkpoints."""
        return self.daemon.folder / "state" / "snapshots"

    @property
    def trainer(self) -> Signalled | None:
        if self.status is None or self.status.trainer.pid is None:
            return None
        return partial(self._signal, self.status.trainer.pid)

    def signal_trainer(self, number: signal.Signals) -> None:
        if (trainer := self.trainer) is not None:
            trainer(number)

    def _signal(self, pid: int, number: signal.Signals) -> None:
        """Skip the signal while the peer is frozen, because SIGCONT would wake the trainer without its daemon."""
        if not self.is_frozen:
            self.daemon.signal_trainer(pid, number)

    def freeze(self) -> None:
        self.is_frozen = True
        self.daemon.freeze()

    def thaw(self) -> None:
        self.is_frozen = False
        self.daemon.thaw()
        self.signal_trainer(signal.SIGCONT)  # the throttle may have stopped it before the freeze

    def kill(self) -> None:
        if self.daemon.is_running:
            self.daemon.cut_power()


def stop_all(devices: Sequence[LivePeer]) -> None:
    """Ask all daemons to save and end, and kill those that miss the deadline."""
    for device in devices:
        if device.is_frozen:
            device.thaw()
        device.daemon.ask_to_stop()
    deadline = time.monotonic() + GOODBYE_S
    while any(device.daemon.is_running for device in devices) and time.monotonic() < deadline:
        time.sleep(0.05)
    for device in devices:
        device.kill()


NUM_BOOTSTRAP = 3
"""Number of bootstrap addresses that a starting daemon gets."""
FIRST_S = 120.0
"""Time for the first daemon to start listening."""
SHOWN_S = 10.0
"""Time for which the progress shows an event that has no planned end."""


class EmulatedWorld:
    """The `netsim.events.base.WorldActions` of real daemons.

    `queue` runs in real time, from the beginning of training.
    """

    def __init__(
        self, population: LivePopulation, devices: Sequence[LivePeer], backend: Backend, queue: EventQueue
    ) -> None:
        self.has_begun = False
        """Whether the scenario's clock runs. Earlier starts are no returns."""
        self.counters: Counter[str] = Counter()
        self.events: list[EventRecord] = []
        self.slowed: set[int] = set()
        self.returns: list[LiveReturn] = []
        self._starting: dict[int, int] = {}  # the place in `returns` of each peer that is not online yet
        self._population = population
        self._devices = devices
        self._backend = backend
        self._queue = queue
        self.live_graph = LiveGraph(population, [device.daemon.folder for device in devices], queue)
        self._cpu_throttle = CpuThrottle(lambda peer: devices[peer].trainer)

    def close(self) -> None:
        """End the throttle's thread."""
        self._cpu_throttle.close()

    def everybody(self) -> list[int]:
        return list(range(len(self._devices)))

    def online(self) -> list[int]:
        """Return the peers that the plan has online, so that events choose the same ones as in a simulation."""
        return [device.index for device in self._devices if device.is_wanted]

    def start(self, peers: Iterable[int]) -> None:
        for device in map(self._devices.__getitem__, peers):
            if not device.is_wanted:
                self.counters["arrivals"] += 1
                self.live_graph.start(device.index)
                has_nats = self._population.roles.has_nats
                self._write_settings(
                    device, self._public_addresses(device) if has_nats else self._known_addresses(device)
                )
                device.start()
                self._note_start(device.index)

    def _note_start(self, peer: int) -> None:
        if self.has_begun:
            self._starting[peer] = len(self.returns)
            self.returns.append(LiveReturn(peer=peer, planned_s=round(self._queue.now, 3)))

    def note_returns(self, now_s: float) -> None:
        """Record the time of the peers that have come online since the last call."""
        for peer in [peer for peer in self._starting if self._devices[peer].is_online]:
            place = self._starting.pop(peer)
            self.returns[place] = replace(self.returns[place], online_s=round(now_s, 3))

    def current_event(self, now_s: float) -> str:
        """Return the text of the latest event until its end, or for `SHOWN_S` if it has no planned end."""
        if not self.events:
            return ""
        event = self.events[-1]
        return event.text if now_s < (event.ends_at_s or event.at_s + SHOWN_S) else ""

    def crash(self, peers: Iterable[int]) -> None:
        for device in map(self._devices.__getitem__, peers):
            if device.is_wanted:
                self.counters["crashes"] += 1
                device.stop()
                device.kill()
                self.live_graph.stop(device.index, says_goodbye=False)

    def leave(self, peers: Iterable[int]) -> None:
        for device in map(self._devices.__getitem__, peers):
            if device.is_wanted:
                self.counters["departures"] += 1
                device.stop()
                device.daemon.ask_to_stop()
                self.live_graph.stop(device.index, says_goodbye=True)

    def died(self, device: LivePeer) -> None:
        assert device.daemon.process is not None
        code = device.daemon.process.returncode
        self.counters["daemons_died"] += 1
        self.note(
            "died", f"the daemon of {self._population.names[device.index]} ended by itself, code {code}", [device.index]
        )
        device.stop()
        self.live_graph.stop(device.index, says_goodbye=False)

    def freeze(self, peers: Iterable[int]) -> None:
        for peer in peers:
            if self._devices[peer].is_wanted:
                self._devices[peer].freeze()
                self.live_graph.stop(peer, says_goodbye=False)

    def thaw(self, peers: Iterable[int]) -> None:
        for peer in peers:
            if self._devices[peer].is_frozen:
                self._devices[peer].thaw()
                self.live_graph.start(peer)

    def partition(self, groups: Sequence[Iterable[int]]) -> None:
        self._backend.partition(self.sides_of(groups))

    def sides_of(self, groups: Sequence[Iterable[int]]) -> list[int]:
        """Return the number of each peer's group, from 1. Peers in no group get 0."""
        sides = [0] * len(self._devices)
        for number, group in enumerate(groups, start=1):
            for peer in group:
                sides[peer] = number
        return sides

    def heal(self) -> None:
        self._backend.partition(None)

    def slow(self, peers: Iterable[int], factor: float) -> None:
        for peer in peers:
            self.slowed.add(peer)
            self._cpu_throttle.set(peer, factor)

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        self._backend.throttle(peers, factor)

    def lose(self, share: float) -> None:
        self._backend.lose(share)

    def forget_data(self, peers: Iterable[int]) -> None:
        """Empty the sample lists and kill the trainers. The daemons start new trainers, which find no data."""
        for device in map(self._devices.__getitem__, peers):
            (device.daemon.folder / SAMPLES).write_text("")
            device.signal_trainer(signal.SIGKILL)

    def attack(self, *, is_on: bool) -> Sequence[int]:
        attackers = self._population.roles.attackers
        for peer in attackers:
            switch = self._devices[peer].daemon.folder / ATTACKING
            if is_on:
                switch.touch()
            else:
                switch.unlink(missing_ok=True)
        return attackers

    def choose(self, who: ComponentSpec, number: int, *, among: Sequence[int] | None = None) -> tuple[int, ...]:
        population = self._population
        graph = population.upkeep.network if among is not None else population.upkeep.struck(self.live_graph.graph)
        return population.roles.hit_by(
            who, number, graph, self.online() if among is None else among, seed=population.seed
        )

    def split(self, how: str, shares: Sequence[float], number: int) -> list[tuple[int, ...]]:
        return self._population.roles.parts(how, shares, number, seed=self._population.seed)

    def after(self, delay_s: float, verb: Callable[..., None], *args: object) -> None:
        self._queue.after(delay_s, verb, *args)

    def note(self, name: str, text: str, peers: Sequence[int] = (), for_s: float = 0.0) -> None:
        now = round(self._queue.now, 3)
        ends_at_s = now + for_s if for_s else None
        self.events.append(EventRecord(at_s=now, name=name, text=text, peers=list(peers), ends_at_s=ends_at_s))

    def _known_addresses(self, newcomer: LivePeer) -> tuple[str, ...]:
        """Return addresses of some running daemons, reachable ones first. If none listens yet, wait for the first."""
        unreachable = self.live_graph.unreachable(newcomer.index)
        devices = sorted(self._devices, key=lambda device: device.index in unreachable)
        deadline = time.monotonic() + FIRST_S
        while running := [device for device in devices if device.is_wanted and not device.is_frozen]:
            known = [one.status.addresses[0] for one in running if one.status and one.status.addresses]
            if known:
                return tuple(known[:NUM_BOOTSTRAP])
            if running[0].has_died or time.monotonic() > deadline:
                raise SwarmError(f"a daemon did not start; its log ends with:\n{running[0].daemon.log_tail()}")
            time.sleep(0.05)
            running[0].start_if_free()
            running[0].look()
        return ()

    def _public_addresses(self, device: LivePeer) -> tuple[str, ...]:
        """Return addresses of some public peers, online ones first. Peers behind NATs find each other through these."""
        nats = self._population.roles.nats
        public = [other for other in self._devices if nats[other.index] == PUBLIC and other is not device]
        public.sort(key=lambda other: not other.is_wanted)
        return tuple(
            f"{self._backend.net(other.index).listen[0]}/p2p/{other.daemon.peer_id}" for other in public[:NUM_BOOTSTRAP]
        )

    def _write_settings(self, device: LivePeer, bootstrap: tuple[str, ...]) -> None:
        settings = self._population.peer_file(device.index, bootstrap, self._backend.net(device.index))
        (device.daemon.folder / "peer.toml").write_text(peer_toml(settings))
